//! Pins the JSON that released agents and clients exchange.

use serde_json::{Value, from_value, json};

use super::*;

#[test]
fn a_status_of_cluster_version_3_is_read_and_keeps_its_fields() {
    let mut status = json!({
        "cluster": "c", "node": "a", "leader": null, "voters": ["a"], "votersPinned": null, "votersWanted": 1,
        "members": [{
            "name": "a", "address": "10.0.0.1:7443", "state": "alive", "diskFull": false, "role": "voter", "id": "7",
            "versions": [1, 3], "podCIDR": "10.42.0.0/24", "noVoter": false,
        }],
        "feed": {"from": "b", "hops": 1, "entriesBehind": 2, "heardMsAgo": 3},
        "revision": 4, "objects": {"count": 5, "bytes": 6, "bytesAllowed": 7}, "appliedIndex": 8, "term": 9, "stateHash": "ab",
        "version": {"cluster": 3, "oldest": 1, "newest": 3, "waitsFor": ["b"]}, "advice": null,
        "keyring": {"holders": ["a"], "generation": 1, "recoveryKey": true, "note": null},
        "brake": true, "epoch": 1, "recoveries": [{"from": "a", "lastTerm": 2}],
    });

    let parsed_status: ClusterStatus<Value> = from_value(status.clone()).unwrap();
    status["images"] = Value::Null;
    status["timeoutFactor"] = json!(0);
    status["network"] = json!({"podCIDR": "10.42.0.0/16", "serviceCIDR": "10.43.0.0/16", "vxlanPort": 4789, "publishOnAllAddresses": false});
    status["members"][0]["networkBlocked"] = json!(false);
    status["members"][0]["peersUnreachable"] = json!(false);
    assert_eq!(json!(parsed_status), status);
}

#[test]
fn fields_that_another_release_lacks_or_adds_are_tolerated() {
    let removed: RemovedImage = from_value(json!({"removed": "a", "future": 1})).unwrap();
    assert_eq!(json!(removed), json!({"removed": "a", "untagged": [], "deleted": null}));

    let layer: LayerProgress = from_value(json!({"stage": "future", "from": null})).unwrap();
    assert!(matches!(layer.stage, LayerStage::Waiting));

    let request: RecoverRequest = from_value(json!({"lost": null, "really": true})).unwrap();
    assert_eq!(json!(request), json!({"lost": [], "really": true}));
}

#[test]
fn optional_fields_are_absent_and_not_null() {
    assert_eq!(json!(TransferEvent { layers: Some(Value::Null), error: None }), json!({"layers": null}));
    assert_eq!(json!(Sharing::default()), json!({"readers": [], "writers": [], "without": []}));
}

#[test]
fn a_build_ends_with_an_id_or_an_error() {
    let read = |line: &Value| from_value::<BuildOutcome<ImageId>>(line.clone()).ok().map(|end| json!(end));
    for line in [json!({"id": "sha256:aa"}), json!({"error": "failed", "line": 2})] {
        assert_eq!(read(&line), Some(line));
    }
    assert_eq!(read(&json!({"step": "RUN true"})), None);
}

#[test]
fn a_setup_response_has_only_the_fields_of_its_route() {
    let join = json!({"cluster": "c", "name": "a", "address": "10.0.0.1:7443"});
    let restore = json!({
        "cluster": "c", "name": "a", "address": "10.0.0.1:7443", "token": "t", "recoveryKey": "k",
        "from": "b", "objects": 0, "images": {}, "secretsKept": false,
    });

    for response in [join, restore] {
        assert_eq!(json!(from_value::<SetupResponse<Value>>(response.clone()).unwrap()), response);
    }
}

#[test]
fn a_build_request_keeps_its_field_names() {
    let options = json!({
        "dockerfile": "FROM a", "context": "/c", "ignore": "i", "args": {"a": "1"}, "labels": {"l": "2"},
        "secrets": {"s": [3]}, "target": "t", "noCache": true,
    });
    let mut request = json!({"wish": options, "tags": ["b"], "network": "n"});
    let parsed = json!(from_value::<BuildRequest>(request.clone()).unwrap());

    // Earlier clients omit these.
    request["hosts"] = json!([]);
    request["wish"]["contexts"] = json!({});
    request["wish"]["export"] = json!(null);
    assert_eq!(parsed, request);
}

#[test]
fn member_states_and_roles_keep_unknown_values() {
    for (state, role) in [
        ("alive", "leader"),
        ("suspected", "voter"),
        ("agent-away", "learner"),
        ("dead", "observer"),
        ("asleep", "witness"),
    ] {
        let member: MemberStatus = from_value(json!({"state": state, "role": role})).unwrap();
        assert_eq!(matches!(member.state, MemberState::Unknown(_)), state == "asleep");
        assert_eq!(matches!(member.role, MemberRole::Unknown(_)), role == "witness");
        assert_eq!([member.state.as_str(), member.role.as_str()], [state, role]);
        assert_eq!(json!([member.state, member.role]), json!([state, role]));
    }
}
