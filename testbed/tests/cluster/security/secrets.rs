//! Creating Secrets with each client, using them in pods, and the errors for missing ones.

use serde_json::{Value, json};

use crate::support::shell::kubectl;
use crate::support::world::{World, pod};

fn secret(name: &str, text: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": {"password": text, "user": "me"}})
}

pub fn secrets_reach_pods_as_variables_and_files(world: &World) {
    let line = "echo $PASSWORD $ALL_user; stat -f -c %T /files; sleep 999";
    let mut reader = pod("reads-secrets", line, "Always");
    reader["spec"]["volumes"] =
        json!([{"name": "files", "secret": {"secretName": "login", "defaultMode": 256}}]);

    let container = &mut reader["spec"]["containers"][0];
    container["env"] =
        json!([{"name": "PASSWORD", "valueFrom": {"secretKeyRef": {"name": "login", "key": "password"}}}]);
    container["envFrom"] = json!([{"prefix": "ALL_", "secretRef": {"name": "login"}}]);
    container["volumeMounts"] = json!([{"name": "files", "mountPath": "/files"}]);
    world.apply(0, &reader);

    let waiting_state =
        || world.get(0, "pod", "reads-secrets")["status"]["containerStatuses"][0]["state"]["waiting"].clone();
    world.until("it says what it waits for", || waiting_state()["message"] == "secret \"login\" not found");
    assert_eq!(waiting_state()["reason"], "CreateContainerConfigError");

    world.apply(1, &secret("login", "hunter2"));
    world.until("it runs", || world.pod_phase(0, "reads-secrets") == "Running");

    let logs = || world.run(0, &["skein", "logs", "reads-secrets"]);
    world.until("it has them", || logs().contains("hunter2 me\ntmpfs"));
    let read = || world.run(0, &["skein", "exec", "reads-secrets", "--", "cat", "/files/password"]);
    assert_eq!(read(), "hunter2");

    world.apply(2, &secret("login", "changed"));
    world.until("the file follows", || read() == "changed");
}

pub fn kubectl_creates_and_validates_secrets(world: &World) {
    let run = |words: &[&str]| {
        let (code, output) = kubectl(world, words, "");
        assert_eq!(code, 0, "{words:?}: {output}");
        output
    };

    run(&["create", "secret", "generic", "plain", "--from-literal=a=1", "--from-literal=b=2"]);
    let login = ["--docker-server=registry.example", "--docker-username=me", "--docker-password=hunter2"];
    run(&[&["create", "secret", "docker-registry", "pull"][..], &login].concat());
    let description = run(&["describe", "secret", "plain"]);
    assert!(description.contains("a:  1 bytes") && description.contains("Opaque"), "{description}");

    let listing =
        run(&["get", "secrets", "--field-selector=type=kubernetes.io/dockerconfigjson", "--no-headers"]);
    assert!(listing.starts_with("pull") && listing.lines().count() == 1, "{listing}");
    assert!(run(&["get", "secret", "plain", "-o", "jsonpath={.data.b}"]).contains("Mg=="));

    run(&["patch", "secret", "plain", "-p", "{\"stringData\":{\"b\":\"3\"}}"]);
    assert!(
        run(&["get", "secret", "plain", "-o", "jsonpath={.data}"])
            .contains("{\"a\":\"MQ==\",\"b\":\"Mw==\"}")
    );

    let (code, output) =
        kubectl(world, &["create", "secret", "generic", "t", "--type=kubernetes.io/tls"], "");
    assert!(code == 1 && output.contains("data[tls.crt]: Required value"), "{output}");

    run(&["delete", "secret", "plain", "pull"]);
}
