//! Manifests in the encodings and layouts that editors produce, applied by skein and read back by kubectl.

use serde_json::{Value, json};

use crate::support::world::World;

/// Manifests with unusual formatting. `b.yaml` is invalid.
const MANIFEST_FILES: [(&str, &str); 4] = [
    (
        "a.yaml",
        "\u{feff}# Two objects\r\n---\r\napiVersion: gateway.networking.k8s.io/v1\r\nkind: Gateway\r\nmetadata: {name: door}\r\n---\r\n\
         apiVersion: v1\r\nkind: ConfigMap\r\nmetadata:\r\n  name: left\r\n  labels: &common {team: blue}\r\n\
         \x20 annotations: {<<: *common, more: '1'}\r\ndata:\r\n  empty:\r\n  k: v\r\n",
    ),
    ("b.yaml", "apiVersion: v1\nkind: ConfigMap\nmetadata:\n\tname: tab\n"),
    (
        "c.json",
        "{\"apiVersion\":\"v1\",\"kind\":\"ConfigMap\",\"metadata\":{\"name\":\"s1\"}}\n\
         {\"apiVersion\":\"v1\",\"kind\":\"ConfigMap\",\"metadata\":{\"name\":\"s2\"},\"data\":\
         {\"debug\":\"yes\",\"n\":\"1_000\",\"t\":\"12:30:45\",\"lines\":\"a\\n b\\n\\n\"}}\n",
    ),
    (
        "d.yaml",
        "apiVersion: apps/v1\nkind: DeploymentList\nitems:\n- metadata: {name: octal}\n  spec:\n    replicas: 0\n\
         \x20   selector: {matchLabels: {app: octal}}\n    template:\n      metadata: {labels: {app: octal}}\n      spec:\n\
         \x20       containers: [{name: c, image: 'small:1'}]\n        volumes: [{name: s, configMap: {name: left, defaultMode: 0755}}]\n",
    ),
];

pub fn manifests_in_any_encoding_round_trip(world: &World) {
    world.create_namespace("files");
    let directory = world.host(0).srv_path().join("files");
    std::fs::create_dir(&directory).unwrap();

    for (name, text) in MANIFEST_FILES {
        std::fs::write(directory.join(name), text).unwrap();
    }

    let shell = |line: &str| {
        let output = world.host(0).run(["sh", "-c", &format!("cd /srv; {line}")]).unwrap();
        (output.code().unwrap_or(-1), format!("{}{}", output.stdout, output.stderr))
    };
    let (code, output) = shell("skein apply -n files -f files");

    for words in [
        "files/a.yaml: document 1, line 3: no matches for kind \"Gateway\" in version \"gateway.networking.k8s.io/v1\"",
        "files/b.yaml: document 1, line 4: this line is indented with a tab",
        "configmap/left created\n",
        "configmap/s1 created\n",
        "configmap/s2 created\n",
        "deployment.apps/octal created\n",
        "error: some resources could not be applied\n",
    ] {
        assert!(code == 1 && output.contains(words), "{words}: {output}");
    }

    let get = |kind: &str, name: &str| -> Value {
        let text = world.run(0, &["skein", "get", "-n", "files", kind, name, "-o", "json"]);
        serde_json::from_str(&text).unwrap()
    };
    let left_map = get("configmap", "left");
    assert_eq!(left_map["data"], json!({"empty": "", "k": "v"}));

    let annotations = &left_map["metadata"]["annotations"];
    assert_eq!((&annotations["team"], &annotations["more"]), (&json!("blue"), &json!("1")));

    let octal = get("deployment", "octal");
    assert_eq!(octal["spec"]["template"]["spec"]["volumes"][0]["configMap"]["defaultMode"], 0o755);

    let (code, output) = shell("cat files/a.yaml | skein apply -n files files/c.json -f -");
    assert!(
        code == 1 && output.contains("standard input: document 1") && output.contains("left unchanged"),
        "{output}"
    );
    assert!(output.contains("s1 unchanged") && output.contains("s2 unchanged"), "{output}");

    let kubectl = "kubectl --kubeconfig /srv/kubeconfig --cache-dir /tmp/kube";
    let (code, output) = shell(&format!(
        "skein get -n files configmaps,deployments -o yaml > out.yaml && {kubectl} replace -f out.yaml"
    ));
    assert!(code == 0 && output.contains("configmap/s2 replaced"), "{output}");

    let lines = json!({"debug": "yes", "n": "1_000", "t": "12:30:45", "lines": "a\n b\n\n"});
    assert_eq!(
        (&get("configmap", "s2")["data"], &get("configmap", "left")["data"]),
        (&lines, &left_map["data"])
    );

    // The object that was read back has the applied configuration exactly once.
    let (code, output) = shell("skein get -n files configmap s2 -o yaml | skein apply -f -");
    assert!(code == 0 && output.contains("configmap/s2 configured"), "{output}");
    assert!(
        !get("configmap", "s2")["metadata"]["annotations"]
            .to_string()
            .contains("\\\"annotations\\\":{\\\"kubectl")
    );

    // kubectl also reports the missing kind and continues.
    let (code, output) = shell(&format!("{kubectl} apply -n files -f files/a.yaml"));
    assert!(
        code == 1 && output.contains("no matches for kind \"Gateway\"") && output.contains("configmap/left "),
        "{output}"
    );

    let (code, output) = shell("skein delete -n files configmap nobody s1");
    assert!(
        code == 1 && output.contains("\"nobody\" not found") && output.contains("configmap/s1 deleted"),
        "{output}"
    );

    let (code, output) = shell("skein delete -n files --ignore-not-found -f files");
    assert!(
        code == 1 && output.contains("\"Gateway\"") && output.contains("some resources could not be deleted"),
        "{output}"
    );

    let leftovers = world.run(0, &["skein", "get", "-n", "files", "configmaps,deployments", "-o", "name"]);
    assert_eq!(leftovers, "configmap/kube-root-ca.crt\n");
}
