//! Loading and removing images: invalid archives, and copies on other nodes.

use serde_json::json;

use crate::support::images::{append_file, image_with, pack, start_registry, unpack};
use crate::support::world::{World, pod};

/// The archive with one file changed, or left out.
fn with_changed_file(archive: &[u8], path: &str, change: impl Fn(Vec<u8>) -> Option<Vec<u8>>) -> Vec<u8> {
    let files = unpack(archive).into_iter().filter_map(|(name, bytes)| {
        if name == path { Some((name, change(bytes)?)) } else { Some((name, bytes)) }
    });
    pack(&files.collect::<Vec<_>>())
}

fn bad_archives(good: &[u8]) -> Vec<(&'static str, Vec<u8>, &'static str)> {
    let files = unpack(good);
    let largest = files.iter().max_by_key(|(_, bytes)| bytes.len()).unwrap();
    let layer = largest.0.clone();
    let size = largest.1.len();
    // Finds an offset inside the layer, by searching the archive for 64 of the layer's bytes.
    let in_layer = good.windows(64).position(|window| window == &largest.1[512 * 20..512 * 20 + 64]).unwrap();
    let mut flipped_archive = good.to_vec();
    flipped_archive[in_layer] ^= 1;

    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let unknown_digest = format!("sha256:{}", "0".repeat(64));
    let wrong_digest = with_changed_file(good, "index.json", |bytes| {
        let mut index: serde_json::Value = serde_json::from_slice(&bytes).unwrap();
        index["manifests"][0]["digest"] = json!(unknown_digest);
        Some(index.to_string().into_bytes())
    });

    let mut escape = tar::Builder::new(Vec::new());
    append_file(&mut escape, "../../etc/evil", b"x");

    let docker = pack(&[
        (
            "manifest.json".into(),
            br#"[{"Config":"c.json","RepoTags":["x:1"],"Layers":["l/layer.tar"]}]"#.to_vec(),
        ),
        ("c.json".into(), b"{}".to_vec()),
        ("l/layer.tar".into(), largest.1.clone()),
    ]);

    vec![
        ("empty", Vec::new(), "the archive is empty"),
        ("cut in the first header", good[..100].to_vec(), "corrupted or truncated"),
        ("cut in the layer", good[..size / 2].to_vec(), "corrupted or truncated"),
        ("cut near the end", good[..good.len() - 2048].to_vec(), "; recreate"),
        ("a flipped byte in the layer", flipped_archive, "has the digest"),
        ("a wrong digest in the index", wrong_digest, "is incomplete: the blob sha256:0000"),
        ("no layer", with_changed_file(good, &layer, |_| None), "is incomplete: the blob"),
        ("no index", with_changed_file(good, "index.json", |_| None), "neither index.json nor manifest.json"),
        (
            "half an index",
            with_changed_file(good, "index.json", |b| Some(text(&b)[..20].into())),
            "index.json is not valid",
        ),
        ("of old docker, its configuration empty", docker, "is not a valid document"),
        ("no tar at all", "this is a text\n".repeat(200).into_bytes(), "corrupted or truncated"),
        ("a gzip that ends", vec![0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 3, 1, 2], "corrupted or truncated"),
        ("a path that leads out", escape.into_inner().unwrap(), "points outside the archive"),
    ]
}

#[test]
fn bad_archives_are_refused_and_change_nothing() {
    let world = World::cluster(1, "archive");
    let store_state = || {
        let line = "cd /var/lib/skein && find blobs staging | sort";
        (world.get_list(0, "images"), world.run(0, &["sh", "-c", line]))
    };
    let before = store_state();

    // The blobs must be new, because the store skips those that it has.
    let new_archive = image_with("www/other", b"other\n", "other:1");
    let file = world.host(0).srv_path().join("bad.tar");

    for (what, bytes, words) in bad_archives(&new_archive) {
        std::fs::write(&file, bytes).unwrap();
        let output = world.fails(0, &["skein", "image", "load", "/srv/bad.tar"]);
        assert!(output.starts_with("error: ") && output.contains(words), "{what}: {output}");
        assert_eq!(output.trim().lines().count(), 1, "{what}: {output}");
        assert_eq!(store_state(), before, "{what}");
    }

    std::fs::write(&file, &new_archive).unwrap();
    world.run(0, &["skein", "image", "load", "/srv/bad.tar"]);

    let mut reader = pod("o", "cat /www/other", "Never");
    reader["spec"]["containers"][0]["image"] = json!("other:1");
    world.apply(0, &reader);
    world.until("the intact archive runs", || world.pod_phase(0, "o") == "Succeeded");
    assert_eq!(world.run(0, &["skein", "logs", "o"]), "other\n");

    prune_spares_images_in_use(&world);
}

fn prune_spares_images_in_use(world: &World) {
    let prune = |line: &str| world.run(0, &["sh", "-c", line]);
    world.run(0, &["skein", "tag", "other:1", "unused:1"]);

    let digest = world.run(0, &["skein", "image", "inspect", "-f", "{{.Id}}", "other:1"]);
    world.run(0, &["skein", "tag", "other:1", &format!("dangling@{}", digest.trim())]);
    let declined_output = prune("echo n | skein image prune -a");
    assert!(declined_output.contains("[y/N]") && !declined_output.contains("Untagged"), "{declined_output}");

    let output = prune("echo y | skein image prune");
    assert!(output.contains("Untagged: dangling@sha256:") && !output.contains("unused:1"), "{output}");

    let output = prune("skein image prune -a -f");
    assert!(output.contains("Untagged: unused:1") && output.contains("Total reclaimed space: "), "{output}");

    let remaining_images = prune("skein images --format '{{.Repository}}'");
    assert!(remaining_images.contains("other") && !remaining_images.contains("unused"), "{remaining_images}");
}

pub fn layer_that_escapes_its_root_writes_nothing(world: &World) {
    let archive = image_with("../../../../../../srv/evil", b"x", "evil:1");
    std::fs::write(world.host(0).srv_path().join("evil.tar"), archive).unwrap();
    world.run(0, &["skein", "image", "load", "/srv/evil.tar"]);

    let mut evil = pod("e", "true", "Never");
    evil["spec"]["containers"][0]["image"] = json!("evil:1");
    world.apply(0, &evil);
    world.until("the entry is named", || {
        world.run(0, &["skein", "describe", "pod", "e"]).contains("srv/evil")
    });
    assert!(!world.host(0).srv_path().join("evil").exists(), "nothing was written");

    world.apply(0, &pod("g", "true", "Never"));
    world.until("other images run", || world.pod_phase(0, "g") == "Succeeded");
}

pub fn missing_image_backs_off_until_loaded(world: &World) {
    let mut waiting_pod = pod("late", "true", "Never");
    waiting_pod["spec"]["containers"][0]["image"] = json!("late:1");
    world.apply(0, &waiting_pod);
    world.until("the pod waits for its image", || {
        world.run(0, &["skein", "get", "pod", "late"]).contains("ImagePullBackOff")
    });

    let text = world.run(0, &["skein", "describe", "pod", "late"]);
    for words in [
        "ImagePullBackOff",
        "Back-off pulling image \"late:1\"",
        "image late:1 is not in this cluster: to run it without a registry, load it with",
    ] {
        assert!(text.contains(words), "{words}: {text}");
    }

    assert!(world.run(0, &["skein", "events"]).contains("image late:1 is not in this cluster"));
    world.run(0, &["skein", "image", "load", "--name", "late:1", "/srv/small.tar"]);
    world.until("the pod has run", || world.pod_phase(0, "late") == "Succeeded");
}

fn pull_tag_list_and_remove(world: &World, app: &str) {
    let skein = |words: &[&str]| world.run(0, &[&["skein"], words].concat());
    assert!(skein(&["pull", app]).contains(&format!("Status: Image is up to date for {app}")));
    assert!(world.fails(0, &["skein", "pull", &format!("{app}9")]).contains("has no team/app:19"));

    skein(&["tag", app, "mine:2"]);
    let is_listed =
        || skein(&["images"]).lines().any(|line| line.starts_with("mine ") && line.contains(" 2 "));
    assert!(is_listed());
    assert_eq!(skein(&["rmi", "mine:2"]), "Untagged: mine:2\n");
    assert!(!is_listed());
}

/// Flips a bit in the image's top layer, which the registry then serves without noticing.
fn corrupt_top_layer(world: &World, image: &str) {
    let manifest =
        world.run(1, &["skopeo", "inspect", "--raw", "--tls-verify=false", &format!("docker://{image}")]);
    let manifest: serde_json::Value = serde_json::from_str(&manifest).unwrap();
    let digest = manifest["layers"].as_array().unwrap().last().unwrap()["digest"].as_str().unwrap();
    let path =
        world.run(1, &["find", "/srv/registry", "-path", &format!("*/{}/data", &digest["sha256:".len()..])]);

    let file = world.host(1).srv_path().join(path.trim().trim_start_matches("/srv/"));
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(file, bytes).unwrap();
}

pub fn pods_pull_from_the_registry_they_name(world: &World) {
    let (public_server, public_registry) = start_registry(world, 5004, false);
    let (_private_server, private_registry) = start_registry(world, 5003, true);

    let push = |text: &str, to: &str| {
        let archive = image_with("www/pulled", text.as_bytes(), "pulled:1");
        std::fs::write(world.host(1).srv_path().join("pulled.tar"), archive).unwrap();
        let from = [
            "--dest-tls-verify=false",
            "oci-archive:/srv/pulled.tar",
            &format!("docker://{public_registry}/{to}"),
        ];
        world.run(1, &[&["skopeo", "--insecure-policy", "copy"], &from[..]].concat());
    };

    push("pulled\n", "team/app:1");
    let run = |name: &str, image: &str, policy: &str, secret: &str| {
        let mut pod = pod(name, "cat /www/pulled", "Never");
        pod["spec"]["containers"][0]["image"] = json!(image);
        pod["spec"]["containers"][0]["imagePullPolicy"] = json!(policy);
        pod["spec"]["imagePullSecrets"] = json!([{"name": secret}]);
        world.apply(0, &pod);
    };

    let until_described = |pod: &str, words: &str| {
        world.until(words, || world.run(0, &["skein", "describe", "pod", pod]).contains(words));
    };
    let assert_prints = |pod: &str, text: &str| {
        world.until("the pod has run", || world.pod_phase(0, pod) == "Succeeded");
        assert_eq!(world.run(0, &["skein", "logs", pod]), text);
    };

    let app = format!("{public_registry}/team/app:1");
    run("of-never", &app, "Never", "none");
    until_described("of-never", "ErrImageNeverPull");

    run("of-nobody", &format!("{private_registry}/team/app:1"), "IfNotPresent", "none");
    until_described("of-nobody", "add a pull secret to its imagePullSecrets");
    until_described("of-nobody", "Cannot use the image pull secret none: it does not exist");
    run("of-no-tag", &format!("{public_registry}/team/app:2"), "IfNotPresent", "none");
    until_described("of-no-tag", "has no team/app:2");

    let directory = "/etc/skein/certs.d/registry.invalid";
    let line = format!(
        "mkdir -p {directory} && echo 'server = \"http://registry.invalid\"' > {directory}/hosts.toml"
    );
    for host in 0..world.testbed.hosts().len() {
        world.run(host, &["sh", "-c", &line]);
    }

    run("of-nowhere", "registry.invalid/app:1", "IfNotPresent", "none");
    until_described("of-nowhere", "cannot resolve registry host registry.invalid");

    run("of-all", &app, "IfNotPresent", "none");
    assert_prints("of-all", "pulled\n");
    until_described("of-all", "Successfully pulled image");

    // Only `Always` follows a tag that has moved.
    push("moved\n", "team/app:1");
    run("of-old", &app, "IfNotPresent", "none");
    assert_prints("of-old", "pulled\n");
    run("of-new", &app, "Always", "none");
    assert_prints("of-new", "moved\n");
    pull_tag_list_and_remove(world, &app);

    // Credentials come from the pod, or from its service account.
    let auths =
        json!({"auths": {private_registry.clone(): {"username": "user", "password": "secret"}}}).to_string();
    world.apply(
        0,
        &json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "mine"},
            "type": "kubernetes.io/dockerconfigjson", "stringData": {".dockerconfigjson": auths},
        }),
    );

    run("of-a-user", &format!("{private_registry}/team/app:1"), "IfNotPresent", "mine");
    assert_prints("of-a-user", "moved\n");

    push("account\n", "team/app:3");

    let account = json!({
        "apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "puller"},
        "imagePullSecrets": [{"name": "mine"}],
    });
    world.apply(0, &account);

    let mut of_account = pod("of-account", "cat /www/pulled", "Never");
    of_account["spec"]["containers"][0]["image"] = json!(format!("{private_registry}/team/app:3"));
    of_account["spec"]["serviceAccountName"] = json!("puller");
    world.apply(0, &of_account);
    assert_prints("of-account", "account\n");

    push("spoilt\n", "team/app:4");
    corrupt_top_layer(world, &format!("{public_registry}/team/app:4"));
    run("of-a-liar", &format!("{public_registry}/team/app:4"), "IfNotPresent", "none");
    until_described(
        "of-a-liar",
        &format!("cannot store the image from registry {public_registry}: blob sha256:"),
    );

    drop(public_server);
    run("of-silence", &app, "Always", "none");
    assert_prints("of-silence", "moved\n");
    until_described("of-silence", "which may be outdated: registry");

    for pod in [
        "never", "nobody", "no-tag", "nowhere", "all", "old", "new", "a-user", "account", "a-liar", "silence",
    ] {
        world.run(0, &["skein", "delete", "pod", &format!("of-{pod}")]);
    }
}

/// A careful administrator's shell has a strict umask.
#[test]
fn agent_umask_does_not_affect_containers() {
    let world = World::without_agents(1, "umask");
    let host = world.host(0);
    let line = format!("umask 077; exec skein agent --cgroup-parent {}", host.cgroup_parent());
    host.start_program_as_agent(["sh", "-c", &line].map(String::from).to_vec(), true).unwrap();
    world.wait_for_unjoined_agent(0);
    world.form_cluster();

    // The layer has no entries for the file's directories.
    std::fs::write(host.srv_path().join("deep.tar"), image_with("opt/deep/file", b"text\n", "deep:1"))
        .unwrap();
    world.run(0, &["skein", "load", "/srv/deep.tar"]);

    let mut reader = pod("reader", "cat /opt/deep/file && pwd", "Never");
    reader["spec"]["securityContext"] = json!({"runAsUser": 101});
    reader["spec"]["containers"][0]["image"] = json!("deep:1");
    reader["spec"]["containers"][0]["workingDir"] = json!("/made/for/it");
    world.apply(0, &reader);
    world.until("the pod has ended", || ["Succeeded", "Failed"].contains(&&*world.pod_phase(0, "reader")));
    assert_eq!(world.run(0, &["skein", "logs", "reader"]), "text\n/made/for/it\n");
}
