//! ValidatingAdmissionPolicies on a cluster: what the comparison with kube-apiserver (`make parity`) cannot show.

use serde_json::{Value, json};

use super::{CONFIGURATIONS, MAPS, assert_fails, config_map};
use crate::support::shell::sh;
use crate::support::world::{World, web_deployment};

const POLICIES: &str = "validatingadmissionpolicies";
const BINDINGS: &str = "validatingadmissionpolicybindings";

/// A policy for all operations on some resources.
fn policy(resources: &[&str], expression: &str) -> Value {
    let rule = json!({"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": resources});

    json!({
        "matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": expression, "message": "not by policy"}],
    })
}

/// Creates the policy and the binding `test`. Other nodes must obey them at once.
fn enforce(world: &World, host: usize, policy: Value, mut binding: Value) {
    binding["policyName"] = json!("test");
    binding["validationActions"] = json!(["Deny", "Audit"]);

    for (resource, spec) in [(POLICIES, policy), (BINDINGS, binding)] {
        let body = json!({"metadata": {"name": "test"}, "spec": spec});
        world.api(host).post(&format!("{CONFIGURATIONS}/{resource}"), &body).unwrap();
    }
}

fn remove(world: &World, host: usize) {
    for resource in [POLICIES, BINDINGS] {
        world.api(host).delete(&format!("{CONFIGURATIONS}/{resource}/test")).unwrap();
    }
}

pub fn apply_on_every_node_at_once(world: &World) {
    let secrets = "/api/v1/namespaces/default/secrets";
    let mut spec = policy(&["configmaps"], "params.data.mode == 'b3Blbg=='");
    spec["paramKind"] = json!({"apiVersion": "v1", "kind": "Secret"});
    enforce(world, 0, spec, json!({"paramRef": {"name": "gate", "parameterNotFoundAction": "Deny"}}));
    assert_fails(world.api(1).post(MAPS, &config_map("a")), "no params found");

    world
        .api(2)
        .post(secrets, &json!({"metadata": {"name": "gate"}, "stringData": {"mode": "open"}}))
        .unwrap();
    world.api(1).post(MAPS, &config_map("a")).unwrap();

    world.api(0).merge(&format!("{secrets}/gate"), &json!({"stringData": {"mode": "closed"}})).unwrap();
    let error = world.fails(2, &["skein", "create", "configmap", "denied"]);
    assert!(error.contains("with binding 'test' denied request: not by policy"), "{error}");

    world.until("the failure is in the audit log", || {
        sh(world, 2, "cat /var/lib/skein/audit/* || true")
            .contains("policy.admission.k8s.io/validation_failure")
    });

    remove(world, 0);
    world.api(2).post(MAPS, &config_map("a")).unwrap();
}

pub fn apply_to_docker_requests(world: &World) {
    let engine = |path: &str, body: Value| {
        let curl = "curl -s --unix-socket /run/skein/docker.sock -H content-type:application/json";
        sh(world, 0, &format!("{curl} -d '{body}' localhost{path}"))
    };

    sh(world, 0, "skein run -d --name guarded small:1 sleep 1000");
    let expression = "request.operation == 'CONNECT' && object.?command == optional.of(['true'])";
    enforce(
        world,
        1,
        policy(&["pods", "pods/exec", "pods/attach", "pods/portforward"], expression),
        json!({}),
    );

    for command in ["run -d small:1 true", "exec guarded id", "cp guarded:/www /tmp/www"] {
        let output = sh(world, 0, &format!("skein {command} 2>&1 || true"));
        assert!(output.contains("not by policy"), "{command}: {output}");
    }

    for endpoint in ["attach/default/guarded", "port-forward/default/guarded?port=80"] {
        assert_fails(world.api(2).post(&format!("/skein/v1/{endpoint}"), &json!({})), "not by policy");
    }

    for (path, body) in [
        ("/containers/create", json!({"Image": "small:1", "Cmd": ["true"]})),
        ("/containers/guarded/exec", json!({"Cmd": ["id"]})),
        ("/containers/guarded/update", json!({"CpuShares": 512})),
        ("/containers/guarded/attach?stdout=1", json!({})),
    ] {
        let response = engine(path, body);
        assert!(response.contains("not by policy"), "{path}: {response}");
    }

    let response = engine("/containers/guarded/exec", json!({"Cmd": ["true"]}));
    assert!(response.contains("\"Id\""), "{response}");
    sh(world, 0, "skein exec guarded true");

    remove(world, 1);
    sh(world, 0, "skein rm -f guarded");
}

pub fn cannot_block_their_own_removal(world: &World) {
    enforce(world, 0, policy(&["*/*"], "object.missing.field == 1"), json!({}));
    assert_fails(world.api(1).post(MAPS, &config_map("a")), "no such key: missing");

    let path = format!("{CONFIGURATIONS}/{POLICIES}/test");
    world.api(1).merge(&path, &json!({"metadata": {"labels": {"a": "b"}}})).unwrap();
    world.until("the leader writes its status", || {
        world.api(1).get(&path).unwrap()["status"]["observedGeneration"] == 1
    });

    remove(world, 2);
    world.api(1).post(MAPS, &config_map("a")).unwrap();
}

pub fn that_mutate_are_listed_but_refused(world: &World) {
    for resource in ["mutatingadmissionpolicies", "mutatingadmissionpolicybindings"] {
        let path = format!("{CONFIGURATIONS}/{resource}");
        let body = json!({"metadata": {"name": "a"}, "spec": {}});
        assert_fails(world.api(0).post(&path, &body), "use a MutatingWebhookConfiguration");

        assert_eq!(world.api(0).get(&path).unwrap()["items"], json!([]));
        assert_eq!(world.api(0).watch(&format!("{path}?watch=true&timeoutSeconds=1")).unwrap().count(), 0);
    }
}

/// Runs a pod on every node, and then forbids their replacements, and all writes of nodes and of pods' status.
pub fn forbid_replacements(world: &World, host: usize) {
    world.apply(host, &web_deployment("ruled", 3));
    world.until("pods run on every node", || world.running_pod_nodes(host, "ruled").len() == 3);

    let expression = "request.operation == 'CREATE' && object.metadata.?labels.?app.orValue('') != 'ruled'";
    enforce(world, host, policy(&["pods", "pods/status", "nodes", "nodes/status"], expression), json!({}));
}

/// After a node has died.
pub fn keep_the_lost_pod_until_they_are_removed(world: &World, host: usize, dead_node: &str) {
    let lost_pod = || {
        let mut pods = world.get_list(host, "pods").into_iter();
        pods.find(|pod| pod["metadata"]["labels"]["app"] == "ruled" && pod["spec"]["nodeName"] == dead_node)
    };

    world.until("the pod says why it is kept", || {
        lost_pod().is_some_and(|pod| pod["status"].to_string().contains("not by policy"))
    });
    assert_eq!(world.pod_names(host, "ruled").len(), 3);

    remove(world, host);
    world.until("the pod is replaced", || {
        world.running_pod_nodes(host, "ruled").iter().filter(|node| *node != dead_node).count() == 3
    });
}
