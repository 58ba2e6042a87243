//! The built-in registry with real clients.

use nix::sys::signal::Signal;
use serde_json::json;

use crate::support::images::image_with;
use crate::support::registry_client::Client;
use crate::support::shell::sh;
use crate::support::world::{World, pod};

const REGISTRY: &str = "registry.skein:5000";

/// Runs a command that must fail with this text.
fn fails(world: &World, host: usize, line: &str, words: &str) {
    fails_with_one_of(world, host, line, &[words]);
}

/// For errors whose wording depends on the client's version.
fn fails_with_one_of(world: &World, host: usize, line: &str, wordings: &[&str]) {
    let output = world.fails(host, &["sh", "-c", line]);
    assert!(wordings.iter().any(|words| output.contains(words)), "{wordings:?}: {output}");
}

fn assert_image_prints(world: &World, name: &str, image: &str, text: &str) {
    let mut pod = pod(name, "cat /www/pushed", "Never");
    pod["spec"]["containers"][0]["image"] = json!(image);
    world.apply(0, &pod);
    world.until("the pod has run", || world.pod_phase(0, name) == "Succeeded");
    assert_eq!(world.run(0, &["skein", "logs", name]), text);

    world.run(0, &["skein", "delete", "pod", name]);
}

/// `push` copies `/srv/pushed.tar` of the second host to a name of jane's.
fn pod_fetches_only_its_own_platform(world: &World, push: &str) {
    let client = Client::new(world, 1, "jane:secret");
    let platform = |architecture: &str, text: &str| {
        let archive = image_with("www/pushed", text.as_bytes(), "pushed:1");
        std::fs::write(world.host(1).srv_path().join("pushed.tar"), archive).unwrap();
        sh(world, 1, &format!("{push} --dest-creds jane:secret"));

        let manifest = client.get("/v2/jane/platforms/manifests/1");
        let layer = manifest.json()["layers"][0]["digest"].as_str().unwrap().replace("sha256:", "");
        let kind = manifest.header("content-type");
        let digest = manifest.header("docker-content-digest");
        let descriptor = json!({"mediaType": kind, "digest": digest, "size": manifest.body.len(),
            "platform": {"os": "linux", "architecture": architecture}});

        (descriptor, layer)
    };

    let native = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    // The largest blob decides which node holds the second copy, so the index brings nothing to the third node.
    let (foreign_descriptor, layer) = platform("s390x", &"far ".repeat(100_000));
    let (native, _) = platform(native, "near\n");
    let kind = "application/vnd.oci.image.index.v1+json";
    let index =
        json!({"schemaVersion": 2, "mediaType": kind, "manifests": [foreign_descriptor, native]}).to_string();
    let headers = format!("content-type: {kind}\r\n");
    assert_eq!(
        client.request("PUT", "/v2/jane/platforms/manifests/1", &headers, index.as_bytes()).status,
        201
    );

    let has_foreign_layer =
        |host: &usize| world.host(*host).data_path().join("blobs/sha256").join(&layer).exists();
    let third = (0..3).find(|host| !has_foreign_layer(host)).unwrap();
    let app = format!("{REGISTRY}/jane/platforms:1");
    assert!(sh(world, third, &format!("skein image inspect {app}")).contains("\"Architecture\""));

    let mut pod = pod("of-platforms", "cat /www/pushed", "Never");
    pod["spec"]["containers"][0]["image"] = json!(app);
    pod["spec"]["nodeName"] = json!(world.host(third).name());
    world.apply(0, &pod);
    world.until("the pod has run", || world.pod_phase(0, "of-platforms") == "Succeeded");
    assert_eq!(world.run(0, &["skein", "logs", "of-platforms"]), "near\n");
    assert!(!has_foreign_layer(&third), "the other platform's layer is not fetched");

    world.run(0, &["skein", "delete", "pod", "of-platforms"]);
}

pub fn registry_works_with_real_clients(world: &World) {
    for user in ["jane", "eve"] {
        sh(world, 0, &format!("echo secret | skein user add {user} --password-stdin"));
    }

    for host in 0..3 {
        sh(world, host, "skein registry trust");
    }

    let archive = image_with("www/pushed", b"pushed\n", "pushed:1");
    std::fs::write(world.host(1).srv_path().join("pushed.tar"), archive).unwrap();

    let skopeo = "skopeo --insecure-policy";
    let app = format!("{REGISTRY}/jane/app:1");
    let push = format!("{skopeo} copy oci-archive:/srv/pushed.tar docker://{app}");
    fails(world, 1, &push, "authentication required");
    fails(world, 1, &format!("{push} --dest-creds jane:wrong"), "authentication required");

    let foreign_push = format!("{push} --dest-creds eve:secret");
    fails_with_one_of(world, 1, &foreign_push, &["403 (Forbidden)", "StatusCode: 403"]);

    sh(world, 1, &format!("{push} --dest-creds jane:secret"));
    assert_image_prints(world, "of-skopeo", &app, "pushed\n");

    let inspect = format!("{skopeo} inspect docker://{app} --format '{{{{.Digest}}}}' --creds");
    let digest = sh(world, 2, &format!("{inspect} jane:secret"));
    fails(world, 2, &format!("{inspect} eve:secret"), "eve may not read jane/app");

    // The owner can share a repository, from any node.
    let share = "curl -sf --cacert /etc/docker/certs.d/registry.skein:5000/ca.crt -X PUT https://registry.skein:5000/skein/v1/repositories/jane/app";
    world.fails(2, &["sh", "-c", &format!("{share} -u eve:secret -d '{{\"readers\": [\"eve\"]}}'")]);
    sh(world, 2, &format!("{share} -u jane:secret -d '{{\"readers\": [\"eve\"]}}'"));
    assert_eq!(sh(world, 2, &format!("{inspect} eve:secret")), digest);

    let anonymous_inspect = inspect.replace("--creds", "--no-creds");
    fails(world, 2, &anonymous_inspect, "unauthorized");
    sh(world, 0, "skein repository share jane/app --public");
    assert_eq!(sh(world, 2, &anonymous_inspect), digest);

    fails(world, 0, "skein repository share jane/app:1 --private", "use jane/app");
    assert!(sh(world, 0, "skein repository ls").contains("\njane/app "));

    // A new user of the same name does not inherit the access.
    sh(world, 0, "skein repository share jane/app --private; skein user rm eve");
    sh(world, 0, "echo secret | skein user add eve --password-stdin");
    fails(world, 2, &format!("{inspect} eve:secret"), "eve may not read jane/app");

    let line = "nslookup registry.skein && nc registry.skein 5000 </dev/null && echo reached";
    world.apply(0, &pod("of-pods", line, "Never"));
    world.until("a pod reaches the registry", || world.pod_phase(0, "of-pods") == "Succeeded");
    world.run(0, &["skein", "delete", "pod", "of-pods"]);

    // The vfs driver needs nothing from the kernel, which all hosts share.
    let podman = "podman --storage-driver vfs --root /srv/podman --runroot /srv/podman-run";
    sh(world, 2, &format!("{podman} login {REGISTRY} -u jane -p secret"));
    sh(world, 2, &format!("{podman} pull {app} && {podman} tag {app} {REGISTRY}/jane/podman:1"));
    sh(world, 2, &format!("{podman} push {REGISTRY}/jane/podman:1 && {podman} rmi --all --force"));
    assert_image_prints(world, "of-podman", &format!("{REGISTRY}/jane/podman:1"), "pushed\n");

    let buildah = "buildah --storage-driver vfs --root /srv/buildah --runroot /srv/buildah-run";
    let build = format!(
        "made=$({buildah} from {app}) && echo built > /srv/text && {buildah} copy $made /srv/text /www/pushed && {buildah} commit $made docker://{REGISTRY}/jane/buildah:1 && {buildah} rm $made && {buildah} rmi --all --force"
    );
    sh(world, 2, &build);
    assert_image_prints(world, "of-buildah", &format!("{REGISTRY}/jane/buildah:1"), "built\n");

    pod_fetches_only_its_own_platform(world, &push.replace("jane/app", "jane/platforms"));
    let tags = format!("{skopeo} list-tags docker://{REGISTRY}/jane/app --creds jane:secret");
    assert!(sh(world, 0, &tags).contains("\"1\""));

    sh(world, 0, &format!("{skopeo} delete docker://{app} --creds jane:secret"));
    fails_with_one_of(world, 0, &tags, &["404 (Not Found)", "repository jane/app not found"]);
    sh(world, 0, "skein user rm jane eve");
}

#[test]
fn registry_fails_over_while_an_agent_is_down() {
    let world = World::cluster(3, "away");
    sh(&world, 0, "echo secret | skein user add jane --password-stdin --admin");
    sh(&world, 2, "skein registry trust");
    sh(&world, 0, "skein tag small:1 registry.skein:5000/app:1");

    let inspect = "skopeo --insecure-policy inspect docker://registry.skein:5000/app:1 --creds jane:secret";
    sh(&world, 2, inspect);
    world.host(2).stop_agent(Signal::SIGKILL).unwrap();
    world.until("the image is still there", || world.host(2).run(["sh", "-c", inspect]).unwrap().success());

    moved_registry_keeps_its_name(&world, inspect);
}

/// The last host's agent is down, so its clients use the registry of another.
fn moved_registry_keeps_its_name(world: &World, inspect: &str) {
    let flags = ["--registry-port", "5050"];
    let succeeds = |host: usize, line: &str| world.host(host).run(["sh", "-c", line]).unwrap().success();

    for host in [0, 1] {
        world.host(host).stop_agent(Signal::SIGKILL).unwrap();
        world.host(host).start_agent_with(&flags, true).unwrap();
    }
    world.until("another node's registry answers", || succeeds(2, inspect));

    // The name also has the fallback address, which would hide a failure of the first.
    sh(world, 0, "skein registry trust");
    let curl = "curl -sf -u jane:secret --cacert /etc/docker/certs.d/registry.skein:5000/ca.crt";
    for (port, address) in [(5000, "10.43.0.10".to_string()), (5050, world.host(1).address().to_string())] {
        let url = format!("https://registry.skein:{port}/v2/app/tags/list");
        let list_tags = format!("{curl} --resolve registry.skein:{port}:{address} {url}");
        world.until(&list_tags, || succeeds(0, &list_tags));
    }

    sh(world, 0, "skein run -d -p 5000:80 registry.skein:5000/app:1 httpd -f -h /www");
    let published = format!("{}:5000", world.host(0).address());
    world.until("the container has the port", || {
        world.http(&published).is_some_and(|text| text.contains("hello"))
    });
    sh(world, 0, inspect);
}
