//! Image volumes, RuntimeClasses and `hostnameOverride`, as cases of the shared cluster.

use serde_json::{Value, json};

use crate::support::images::image_with;
use crate::support::shell::{expect_exit, sh, until_prints};
use crate::support::world::{World, pod};

fn load_model(world: &World, content: &str) {
    let archive = image_with("www/model", content.as_bytes(), "volume-model:1");
    std::fs::write(world.host(0).srv_path().join("volume-model.tar"), archive).unwrap();
    sh(world, 0, "skein load /srv/volume-model.tar");
}

fn with_image_volume(mut pod: Value, source: &Value, mounts: &Value) -> Value {
    pod["spec"]["volumes"] = json!([{"name": "v", "image": source}]);
    pod["spec"]["containers"][0]["volumeMounts"] = mounts.clone();
    pod
}

fn until_waiting(world: &World, name: &str, text: &str) {
    world.until(&format!("{name} waits with {text}"), || {
        world.get(0, "pod", name)["status"]["containerStatuses"][0]["state"]["waiting"]
            .to_string()
            .contains(text)
    });
}

pub fn image_volume_is_read_only_and_keeps_its_image(world: &World) {
    load_model(world, "first\n");
    let mounts = json!([
        {"name": "v", "mountPath": "/all"},
        {"name": "v", "mountPath": "/directory", "subPath": "www"},
        {"name": "v", "mountPath": "/file", "subPath": "www/model"},
    ]);
    let script = "cat /all/www/model /directory/model /file; until [ -e /tmp/exit ]; do sleep 0.1; done";
    let source = json!({"reference": "volume-model:1"});
    world.apply(0, &with_image_volume(pod("mounts-image", script, "Always"), &source, &mounts));

    until_prints(world, "skein logs mounts-image", "first\nfirst\nfirst\n");
    expect_exit(world, 0, "skein exec mounts-image -- touch /all/new", 1, "Read-only file system");

    load_model(world, "second\n");
    sh(world, 0, "skein exec mounts-image -- touch /tmp/exit; true");
    world.until("the container has restarted", || {
        let status = &world.get(0, "pod", "mounts-image")["status"]["containerStatuses"][0];
        status["restartCount"] == 1 && status["ready"] == true
    });

    assert_eq!(sh(world, 0, "skein exec mounts-image -- cat /file"), "first\n");
    sh(world, 0, "skein delete pod mounts-image && skein rmi volume-model:1");
}

pub fn image_volume_reports_why_it_is_missing(world: &World) {
    for (name, source, sub_path, text) in [
        (
            "image-absent",
            json!({"reference": "volume-absent:1", "pullPolicy": "Never"}),
            "",
            "ErrImageNeverPull",
        ),
        ("image-path-absent", json!({"reference": "small:1"}), "absent", "the image has no such path"),
    ] {
        let mounts = json!([{"name": "v", "mountPath": "/v", "subPath": sub_path}]);
        world.apply(0, &with_image_volume(pod(name, "true", "Never"), &source, &mounts));

        until_waiting(world, name, text);
        sh(world, 0, &format!("skein delete pod {name}"));
    }
}

pub fn runtime_class(name: &str, handler: &str) -> Value {
    json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": name}, "handler": handler})
}

pub fn runtime_class_needs_a_known_handler(world: &World) {
    let pod_of_class = |class: &str| {
        let mut pod = pod(class, "true", "Never");
        pod["spec"]["runtimeClassName"] = json!(class);
        pod
    };

    let refusal =
        world.api(0).post("/api/v1/namespaces/default/pods", &pod_of_class("class-built-in")).unwrap_err();
    assert!(refusal.to_string().starts_with("403"), "{refusal}");

    for (class, handler) in [("class-built-in", "skein"), ("class-unknown", "kata")] {
        world.apply(0, &runtime_class(class, handler));
        world.apply(0, &pod_of_class(class));
    }

    world.until("the built-in handler has run its pod", || {
        world.pod_phase(0, "class-built-in") == "Succeeded"
    });
    until_waiting(world, "class-unknown", "--runtime-handler kata=PROGRAM");
    until_prints(world, "skein events --for pod/class-unknown", "FailedCreatePodSandBox");
    assert_eq!(world.pod_phase(0, "class-unknown"), "Pending");

    sh(world, 0, "skein delete pod class-built-in class-unknown");
}

pub fn hostname_override_replaces_the_name(world: &World) {
    let mut pod = pod("renamed-host", "echo $(hostname) $(hostname -f) $HOSTNAME", "Never");
    pod["spec"]["hostnameOverride"] = json!("mail.example.test");
    pod["spec"]["hostname"] = json!("other");
    pod["spec"]["subdomain"] = json!("sub");
    world.apply(0, &pod);

    until_prints(world, "skein logs renamed-host", &["mail.example.test"; 3].join(" "));
    sh(world, 0, "skein delete pod renamed-host");
}
