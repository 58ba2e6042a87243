//! Tests garbage collection, finalizers, namespace deletion and event expiry.

use serde_json::json;

use super::fixture::Fixture;

#[test]
fn deployment_deletion_cascades_to_sets_and_pods() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("web", 3);
    fixture.converge();
    fixture.delete("Deployment", "web", None);
    fixture.settle();
    assert!(fixture.list("ReplicaSet").is_empty());
    assert!(
        fixture
            .list("Pod")
            .iter()
            .all(|pod| pod.is_deleting() && pod.int("/metadata/deletionGracePeriodSeconds") == 30)
    );

    fixture.converge();
    assert!(fixture.list("Pod").is_empty());
}

#[test]
fn unscheduled_pods_are_deleted_immediately() {
    let mut fixture = Fixture::new(&[]);
    fixture.create_deployment("web", 2);
    fixture.settle();
    fixture.delete("Deployment", "web", None);
    fixture.settle();
    assert!(fixture.list("Pod").is_empty());
}

#[test]
fn foreground_deletion_waits_for_dependents() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("web", 2);
    fixture.converge();
    fixture.delete("Deployment", "web", Some("foregroundDeletion"));
    fixture.settle();
    assert!(fixture.get("Deployment", "web").is_some());

    fixture.converge();
    assert!(
        fixture.get("Deployment", "web").is_none()
            && fixture.list("ReplicaSet").is_empty()
            && fixture.list("Pod").is_empty()
    );
}

#[test]
fn orphans_stay_and_are_adopted_again() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("web", 2);
    fixture.converge();
    fixture.delete("Deployment", "web", Some("orphan"));
    fixture.converge();
    assert!(fixture.get("Deployment", "web").is_none());
    assert_eq!((fixture.list("ReplicaSet").len(), fixture.active_pods().len()), (1, 2));

    let web = fixture.create_deployment("web", 2);
    fixture.converge();
    let sets = fixture.list("ReplicaSet");
    assert_eq!((sets.len(), sets[0].controller_uid(), fixture.active_pods().len()), (1, Some(web.uid()), 2));
}

#[test]
fn owners_are_matched_by_uid_not_by_name() {
    let mut fixture = Fixture::new(&[]);
    fixture.create("ConfigMap", json!({"metadata": {"name": "owner"}}));

    let reference = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": "another"});
    fixture.create("ConfigMap", json!({"metadata": {"name": "owned", "ownerReferences": [reference]}}));

    let foreign_reference =
        json!({"apiVersion": "example.com/v1", "kind": "Thing", "name": "x", "uid": "unknown"});
    fixture.create(
        "ConfigMap",
        json!({"metadata": {"name": "foreign", "ownerReferences": [foreign_reference]}}),
    );
    fixture.settle();
    assert!(fixture.get("ConfigMap", "owned").is_none() && fixture.get("ConfigMap", "foreign").is_some());
}

#[test]
fn namespace_is_deleted_once_it_is_empty() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("web", 2);
    fixture.create("ConfigMap", json!({"metadata": {"name": "settings"}}));
    fixture.create("Service", json!({"metadata": {"name": "web"}, "spec": {"clusterIP": "10.43.1.1", "selector": {"app": "web"}, "ports": [{"port": 80, "nodePort": 30001}]}}));
    fixture.create("Event", json!({"metadata": {"name": "e"}, "lastTimestamp": "2027-01-15T08:00:00Z"}));

    for key in ["a/ip/10.43.1.1", "a/port/30001"] {
        let op = raft_store::Op::Put { key: raft_store::Key::from(key), value: "default/web".into() };
        fixture.transact(raft_store::Transaction { compares: vec![], ops: vec![op] }, None);
    }

    fixture.converge();
    fixture.change("Namespace", "default", |namespace| {
        namespace.set(&["metadata", "deletionTimestamp"], json!("2027-01-15T08:00:00Z"))
    });
    fixture.settle();
    assert!(fixture.active_pods().is_empty() && fixture.list("Pod").len() == 2);
    assert!(
        fixture.get("ConfigMap", "settings").is_some(),
        "other objects are kept until the pods are deleted"
    );

    let namespace = fixture.get("Namespace", "default").unwrap();
    let condition = |name: &str| crate::conditions::get(&namespace, name).unwrap().json().clone();
    assert_eq!(condition("NamespaceDeletionContentFailure")["status"], "False");
    assert!(condition("NamespaceContentRemaining")["message"].as_str().unwrap().contains("pods (2)"));

    fixture.converge();
    let view = fixture.view();
    let mut remaining_keys: Vec<_> =
        view.prefix(b"", None).map(|entry| String::from_utf8_lossy(entry.key()).into_owned()).collect();
    remaining_keys.retain(|key| !key.contains("classes/"));
    assert_eq!(
        remaining_keys,
        ["o/core/nodes/a", "o/networking.k8s.io/servicecidrs/kubernetes", "o/skein.dev/networks/default"]
    );
}

#[test]
fn events_expire_after_an_hour() {
    let mut fixture = Fixture::new(&[]);
    let time = api::duration::rfc3339(fixture.now().wall);
    for number in 0..450 {
        fixture.create("Event", json!({"metadata": {"name": format!("e{number}")}, "lastTimestamp": time}));
    }

    fixture.advance(3_590);
    assert_eq!(fixture.list("Event").len(), 450);

    fixture.advance(120);
    assert_eq!(fixture.list("Event").len(), 0);
}

fn set_owners(fixture: &mut Fixture, kind: &str, name: &str, owners: &[&str]) {
    let reference = |owner: &&str| {
        let uid = fixture.get(kind, owner).unwrap().uid().to_string();
        json!({"apiVersion": "v1", "kind": kind, "name": owner, "uid": uid, "blockOwnerDeletion": true})
    };
    let references: Vec<_> = owners.iter().map(reference).collect();
    fixture.change(kind, name, |object| object.set(&["metadata", "ownerReferences"], json!(references)));
}

#[test]
fn foreground_deletion_of_a_cycle_completes() {
    for (kind, nodes) in [("ConfigMap", &[][..]), ("Pod", &[]), ("Pod", &["a"])] {
        for size in 1..=3 {
            let mut fixture = Fixture::new(nodes);
            let names = &["o0", "o1", "o2"][..size];
            for name in names {
                let spec = json!({"containers": [{"name": "c", "image": "x:1"}]});
                fixture.create(kind, json!({"metadata": {"name": name}, "spec": spec}));
            }

            for index in 0..size {
                set_owners(&mut fixture, kind, names[index], &[names[(index + 1) % size]]);
            }

            fixture.converge();
            fixture.delete(kind, "o0", Some("foregroundDeletion"));

            for _ in 0..size {
                fixture.settle();
                let released_pods = fixture.list("Pod").into_iter().filter(|pod| pod.finalizers().is_empty());
                for pod in released_pods.filter(|pod| !pod.text("/spec/nodeName").is_empty()) {
                    fixture.remove(&pod);
                }
            }

            assert!(
                names.iter().all(|name| fixture.get(kind, name).is_none()),
                "{size} of {kind} on {nodes:?}"
            );
        }
    }
}

#[test]
fn cycle_waits_only_for_its_unshared_dependents() {
    let mut fixture = Fixture::new(&[]);
    for name in ["a", "b", "leaf", "shared", "other"] {
        let finalizers = if name == "leaf" { json!(["example.com/wait"]) } else { json!([]) };
        fixture.create("ConfigMap", json!({"metadata": {"name": name, "finalizers": finalizers}}));
    }

    for (name, owners) in [("a", &["b"][..]), ("b", &["a"]), ("leaf", &["b"]), ("shared", &["a", "other"])] {
        set_owners(&mut fixture, "ConfigMap", name, owners);
    }

    fixture.delete("ConfigMap", "a", Some("foregroundDeletion"));
    fixture.settle();
    assert!(fixture.get("ConfigMap", "a").is_some() && fixture.get("ConfigMap", "b").is_some());

    fixture.delete("ConfigMap", "leaf", None);
    fixture.settle();
    assert!(fixture.get("ConfigMap", "a").is_none() && fixture.get("ConfigMap", "b").is_none());
    assert_eq!(fixture.get("ConfigMap", "shared").unwrap().list("/metadata/ownerReferences").len(), 1);
}

#[test]
fn reference_to_an_absent_owner_is_removed() {
    let mut fixture = Fixture::new(&[]);
    for name in ["gone", "stays", "shared"] {
        fixture.create("ConfigMap", json!({"metadata": {"name": name}, "data": {"k": "v"}}));
    }
    set_owners(&mut fixture, "ConfigMap", "shared", &["gone", "stays"]);
    fixture.settle();

    fixture.delete("ConfigMap", "gone", None);
    fixture.settle();
    let shared = fixture.get("ConfigMap", "shared").unwrap();
    let owners: Vec<_> = shared.meta().owner_references().map(|owner| owner.name()).collect();
    assert_eq!(owners, ["stays"]);
    assert_eq!(shared.text("/data/k"), "v");
    assert_eq!(fixture.settle(), 0);
}

#[test]
fn owner_stays_until_its_references_are_removed() {
    const DEPENDENTS: usize = 600;

    for (finalizer, owners) in [("foregroundDeletion", &["owner", "other"][..]), ("orphan", &["owner"])] {
        let mut fixture = Fixture::new(&[]);
        for name in owners {
            fixture.create("ConfigMap", json!({"metadata": {"name": name}}));
        }
        let names: Vec<_> = (0..DEPENDENTS).map(|number| format!("d{number}")).collect();
        for name in &names {
            fixture.create("ConfigMap", json!({"metadata": {"name": name}}));
            set_owners(&mut fixture, "ConfigMap", name, owners);
        }
        fixture.settle();
        fixture.delete("ConfigMap", "owner", Some(finalizer));

        // Each time, another client updates a dependent while several rounds are in flight.
        for attempt in 0..5 {
            let batches: Vec<_> = (0..3).flat_map(|_| fixture.plan()).collect();
            fixture.change("ConfigMap", "d0", |map| map.set_label("attempt", &attempt.to_string()));

            for batch in batches {
                fixture.apply(batch);
            }
            assert!(fixture.get("ConfigMap", "owner").is_some(), "{finalizer}, attempt {attempt}");
        }

        fixture.advance(10);
        assert!(fixture.get("ConfigMap", "owner").is_none(), "{finalizer}");
        for name in &names {
            let dependent = fixture.get("ConfigMap", name).unwrap();
            assert_eq!(dependent.list("/metadata/ownerReferences").len(), owners.len() - 1);
        }
    }
}
