//! Server-side apply with kubectl and skein. `testbed/parity` compares its keys with Kubernetes.

use serde_json::{Value, json};

use crate::support::world::{World, web_deployment};

const KUBECTL: &str = "kubectl --kubeconfig /srv/kubeconfig --cache-dir /tmp/kube";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn config_map(name: &str, data: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
}

fn piped(document: &Value, command: &str) -> String {
    format!("echo '{document}' | {command} -f -")
}

fn run(world: &World, document: &Value, command: &str) -> String {
    world.run(0, &["sh", "-c", &piped(document, command)])
}

/// Stores an object by client-side apply, for [`assert_migrates`].
pub fn apply_client_side(world: &World, name: &str, program: &str) {
    run(
        world,
        &config_map(name, json!({"changed": "1", "dropped": "1", "later": "1"})),
        &format!("{program} apply"),
    );
}

/// Server-side applies change and remove the fields of a client-side apply without force, and keep those of others.
pub fn assert_migrates(world: &World, name: &str, program: &str) {
    let apply = format!("{program} apply --server-side");
    let data = || world.get(0, "configmap", name)["data"].clone();
    run(world, &config_map(name, json!({"changed": "2", "later": "1"})), &apply);
    assert_eq!(data(), json!({"changed": "2", "later": "1"}), "{program}");

    world.api(0).merge(&format!("{MAPS}/{name}"), &json!({"data": {"other": "1"}})).unwrap();
    run(world, &config_map(name, json!({"changed": "3"})), &apply);
    assert_eq!(data(), json!({"changed": "3", "other": "1"}), "{program}");

    // The annotation is current, so a return to client-side apply works too.
    run(world, &config_map(name, json!({"last": "1"})), &format!("{program} apply"));
    assert_eq!(data(), json!({"last": "1", "other": "1"}), "{program}");
}

pub fn client_side_apply_migrates_to_server_side(world: &World) {
    for (name, before, after) in
        [("ssa-a", KUBECTL, KUBECTL), ("ssa-b", "skein", KUBECTL), ("ssa-c", KUBECTL, "skein")]
    {
        apply_client_side(world, name, before);
        assert_migrates(world, name, after);
        world.run(0, &["skein", "delete", "configmap", name]);
    }
}

pub fn conflicts_are_reported_and_managed_fields_hidden(world: &World) {
    let apply = |flags: &str| format!("skein apply --server-side {flags}");
    let mut web = web_deployment("ssa", 0);
    let path = "/apis/apps/v1/namespaces/default/deployments/ssa";
    assert!(run(world, &web, &apply("--field-manager ci")).ends_with(" created\n"));

    world.run(0, &["skein", "rollout", "status", "ssa"]);
    assert!(run(world, &web, &apply("--field-manager ci")).ends_with(" unchanged\n"));
    assert_eq!(run(world, &web, "skein diff --server-side"), "");

    web["spec"]["template"]["spec"]["containers"][0]["image"] = json!("small:2");
    let refusal = world.fails(0, &["sh", "-c", &piped(&web, &apply(""))]);
    assert!(
        refusal.contains("conflict with \"ci\": .spec.template.spec.containers[name=\"c\"].image"),
        "{refusal}"
    );
    assert!(refusal.contains("--force-conflicts"), "{refusal}");
    assert!(
        world
            .fails(0, &["sh", "-c", &piped(&web, "skein apply --force-conflicts")])
            .contains("--server-side")
    );

    assert!(run(world, &web, &apply("--force-conflicts")).ends_with(" configured\n"));
    world.run(0, &["skein", "rollout", "status", "ssa"]);
    world.run(0, &["skein", "label", "deployment", "ssa", "a=b"]);

    let stored = world.api(0).get(path).unwrap();
    let mut managers: Vec<_> = stored["metadata"]["managedFields"]
        .as_array()
        .unwrap()
        .iter()
        .map(|entry| entry["manager"].as_str().unwrap())
        .collect();

    managers.sort_unstable();
    assert_eq!(managers, ["ci", "kubectl", "skein", "skein-controller"]);

    let sets =
        world.api(0).get("/apis/apps/v1/namespaces/default/replicasets?labelSelector=app%3Dssa").unwrap();
    assert!(sets["items"][1].is_object() && !sets.to_string().contains("managedFields"), "{sets}");

    let shows = |line: &str| world.run(0, &["sh", "-c", line]).contains("fieldsV1");
    for line in [
        "get deployment ssa -o yaml",
        "get deployments -o json",
        "describe deployment ssa",
        "create configmap ssa --dry-run=server -o yaml",
    ] {
        assert!(!shows(&format!("skein {line}")), "{line}");
    }

    assert!(
        !shows("EDITOR=cat skein edit deployment ssa")
            && shows("skein get deployment ssa -o yaml --show-managed-fields")
    );

    world.run(0, &["skein", "delete", "deployment", "ssa"]);
}

pub fn size_limit_covers_dry_runs_and_managed_fields(world: &World) {
    let send = |method: &str, path: &str, media: &str, body: &Value| {
        world.api(0).request(method, path, media, &body.to_string())
    };
    let mut web = web_deployment("ssa-large", 0);
    web["spec"]["template"]["spec"]["containers"][0]["args"] = json!(["a".repeat(2 << 20)]);

    for query in ["", "?dryRun=All"] {
        let response =
            world.api(0).post(&format!("/apis/apps/v1/namespaces/default/deployments{query}"), &web);
        assert!(response.unwrap_err().to_string().contains("too large: limit is 2097152"), "{query}");
    }

    // Its key names fit once, but not twice.
    let keys = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "ssa-large"},
        "data": (0..4_150).map(|index| (format!("{index:0250}"), json!(""))).collect::<Value>()});
    let response =
        send("PATCH", &format!("{MAPS}/ssa-large?fieldManager=a"), "application/apply-patch+yaml", &keys);
    assert!(response.unwrap_err().to_string().contains("too large"));

    world.api(0).post(MAPS, &keys).unwrap();
    assert_eq!(
        world.api(0).get(&format!("{MAPS}/ssa-large")).unwrap()["metadata"].get("managedFields"),
        None
    );

    world.api(0).delete(&format!("{MAPS}/ssa-large")).unwrap();
}
