//! The Docker-style image commands, against Debian's registry with authentication and against skopeo.

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::support::images::{image_with, pack, start_registry, unpack};
use crate::support::world::{World, pod};

/// A separate port, so that other cases can run their own registries.
const PORT: u16 = 5002;

fn skein(world: &World, host: usize, line: &str) -> String {
    world.run(host, &["sh", "-c", &format!("export DOCKER_CONFIG=/srv/docker; {line}")])
}

fn assert_refused(world: &World, line: &str, words: &str) {
    let output = world.fails(0, &["sh", "-c", &format!("export DOCKER_CONFIG=/srv/docker; {line}")]);
    assert!(output.contains(words), "{line}: {output}");
}

pub fn push_pull_save_and_load_follow_docker(world: &World) {
    let (_server, name) = start_registry(world, PORT, true);
    let archive = image_with("www/verbs", b"verbs\n", "verbs:1");
    std::fs::write(world.host(0).srv_path().join("verbs.tar"), archive).unwrap();
    assert_eq!(skein(world, 0, "cat /srv/verbs.tar | skein load"), "Loaded image: verbs:1\n");
    let app = format!("{name}/verbs/app:1");
    skein(world, 0, &format!("skein tag verbs:1 {app}"));

    assert_refused(world, &format!("skein push {app}"), &format!("'skein login {name}' first"));
    assert_refused(
        world,
        &format!("echo wrong | skein login -u user --password-stdin {name}"),
        "rejected the username",
    );
    assert_refused(world, &format!("skein login {name} </dev/null"), "--password-stdin");
    let login = format!("echo secret | skein login -u user --password-stdin {name}");
    assert_eq!(skein(world, 0, &login), "Login Succeeded\n");

    let push_output = skein(world, 0, &format!("skein push {app}"));
    assert!(push_output.contains(": Pushed\n"), "{push_output}");
    let digest_line = push_output.lines().last().unwrap().to_string();
    assert!(
        digest_line.starts_with("1: digest: sha256:") && digest_line.contains(" size: "),
        "{digest_line}"
    );

    let second_push_output = skein(world, 0, &format!("skein push {app}"));
    assert!(
        second_push_output.contains(": Layer already exists\n")
            && second_push_output.ends_with(&format!("{digest_line}\n")),
        "{second_push_output}"
    );

    let inspection = format!("skopeo inspect --tls-verify=false --creds user:secret docker://{app}");
    let inspection: Value = serde_json::from_str(&world.run(1, &["sh", "-c", &inspection])).unwrap();
    let digest = digest_line.split(' ').nth(2).unwrap();
    assert_eq!(inspection["Digest"], digest, "the registry has the digest that push printed");

    skein(world, 0, &format!("skein rmi {app} verbs:1"));
    assert_refused(
        world,
        &format!("DOCKER_CONFIG=/srv/none skein pull {app}"),
        "requires authentication for",
    );
    let pull_output = skein(world, 0, &format!("skein pull {app}"));
    assert!(
        pull_output.contains(&format!("Digest: {digest}\nStatus: Downloaded newer image for {app}")),
        "{pull_output}"
    );

    mirror_login_applies_to_the_mirrored_registry(world, &name);
    mistyped_image_names_are_explained(world);
    push_includes_all_platforms(world, &name);

    assert_eq!(
        skein(world, 0, &format!("skein logout {name}")),
        format!("Removing login credentials for {name}\n")
    );

    archives_are_interchangeable_with_other_tools(world, &app, digest);
    images_can_be_inspected(world, &app, digest);
}

/// The archive, with its manifest replaced by an index of two platforms.
fn for_two_platforms(archive: &[u8]) -> (Vec<u8>, String) {
    let mut files = unpack(archive);
    let position = files.iter().position(|(path, _)| path == "index.json").unwrap();
    let index: Value = serde_json::from_slice(&files.remove(position).1).unwrap();
    let native = &index["manifests"][0];

    let hex = |bytes: &[u8]| hex::encode(Sha256::digest(bytes));
    let path = |hex: &str| format!("blobs/sha256/{hex}");
    let native_path = path(&native["digest"].as_str().unwrap()["sha256:".len()..]);
    let mut foreign_manifest: Value =
        serde_json::from_slice(&files.iter().find(|(path, _)| *path == native_path).unwrap().1).unwrap();
    foreign_manifest["annotations"] = json!({"for": "s390x"});

    let entry = |digest: &str, size: usize, architecture: &str| {
        let platform = json!({"os": "linux", "architecture": architecture});
        json!({"mediaType": native["mediaType"], "digest": digest, "size": size, "platform": platform})
    };
    let foreign_manifest = foreign_manifest.to_string().into_bytes();
    let native_architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

    let native_size = usize::try_from(native["size"].as_u64().unwrap()).unwrap();
    let kind = "application/vnd.oci.image.index.v1+json";

    let two_platform_index = [
        entry(native["digest"].as_str().unwrap(), native_size, native_architecture),
        entry(&format!("sha256:{}", hex(&foreign_manifest)), foreign_manifest.len(), "s390x"),
    ];
    let two_platform_index = json!({"schemaVersion": 2, "mediaType": kind, "manifests": two_platform_index})
        .to_string()
        .into_bytes();
    let digest = format!("sha256:{}", hex(&two_platform_index));
    let top = json!({"mediaType": kind, "digest": digest, "size": two_platform_index.len()});

    files.push((path(&hex(&foreign_manifest)), foreign_manifest));
    files.push((path(&hex(&two_platform_index)), two_platform_index));
    files.push(("index.json".into(), json!({"schemaVersion": 2, "manifests": [top]}).to_string().into()));

    (pack(&files), digest)
}

fn push_includes_all_platforms(world: &World, name: &str) {
    let (archive, digest) = for_two_platforms(&image_with("www/two", b"two\n", "two:1"));
    std::fs::write(world.host(0).srv_path().join("two.tar"), archive).unwrap();
    skein(world, 0, "echo secret | skein user add verbs --password-stdin; skein registry trust");

    let built_in = "registry.skein:5000/verbs/two:1";
    let copy = "skopeo --insecure-policy copy --all --preserve-digests --dest-creds verbs:secret oci-archive:/srv/two.tar";
    skein(world, 0, &format!("{copy} docker://{built_in}"));
    assert_eq!(
        skein(world, 0, "echo secret | skein login -u verbs --password-stdin registry.skein:5000"),
        "Login Succeeded\n"
    );

    let push_output =
        skein(world, 0, &format!("skein tag {built_in} {name}/verbs/two:1; skein push {name}/verbs/two:1"));
    assert!(push_output.contains(&format!("\n1: digest: {digest} size: ")), "{push_output}");

    let raw =
        format!("skopeo inspect --raw --tls-verify=false --creds user:secret docker://{name}/verbs/two:1");
    assert!(skein(world, 0, &raw).contains("s390x"));

    skein(world, 0, &format!("skein rmi {built_in} {name}/verbs/two:1; skein user rm verbs"));
}

/// The mirrored registry does not exist.
fn mirror_login_applies_to_the_mirrored_registry(world: &World, mirror: &str) {
    let folder = "/etc/skein/certs.d/mirrored.invalid";
    let text =
        format!("server = \"http://127.0.0.1:1\"\n[host.\"https://{mirror}\"]\nca = \"/srv/{PORT}.crt\"");
    for host in 0..world.testbed.hosts().len() {
        skein(world, host, &format!("mkdir -p {folder}; echo '{text}' > {folder}/hosts.toml"));
    }

    let image = "mirrored.invalid/verbs/app:1";
    assert_refused(
        world,
        &format!("DOCKER_CONFIG=/srv/none skein pull {image}"),
        &format!("its mirror was tried first: registry {mirror} requires authentication for verbs/app"),
    );

    skein(world, 0, &format!("skein pull {image}; skein rmi {image}"));
}

fn mistyped_image_names_are_explained(world: &World) {
    skein(world, 0, "skein load --name localhost/built:1 /srv/verbs.tar");
    assert_refused(
        world,
        "skein tag built:1 other:1",
        "use that name, or run 'skein tag localhost/built:1 built:1'",
    );

    assert_refused(world, "skein pull built:1", "but there is localhost/built:1 (podman adds");
    skein(world, 0, "skein rmi localhost/built:1");

    let words = "registry is registry.skein:5000, not registry.skein: include the port";
    assert_refused(world, "skein pull registry.skein/jane/app", words);
    assert_refused(world, "echo secret | skein login registry.skein -u jane --password-stdin", words);
}

fn archives_are_interchangeable_with_other_tools(world: &World, app: &str, digest: &str) {
    skein(world, 0, &format!("skein save -o /srv/saved.tar {app}"));
    for (from, to) in [("docker-archive:/srv/saved.tar", "old"), ("oci-archive:/srv/saved.tar", "new")] {
        let copy = format!("skopeo --insecure-policy copy {from} docker-archive:/srv/{to}.tar:verbs-{to}:1");
        skein(world, 0, &copy);
        let load_output = skein(world, 0, &format!("skein load -i /srv/{to}.tar"));
        assert_eq!(load_output, format!("Loaded image: verbs-{to}:1\n"));
    }

    let mut reader = pod("verbs", "cat /www/verbs", "Never");
    reader["spec"]["containers"][0]["image"] = json!("verbs-old:1");
    world.apply(0, &reader);
    world.until("an image of docker's archive runs", || world.pod_phase(0, "verbs") == "Succeeded");
    assert_eq!(world.run(0, &["skein", "logs", "verbs"]), "verbs\n");

    world.run(0, &["skein", "delete", "pod", "verbs"]);

    // By ID, from another node, without a name.
    let id = &digest["sha256:".len()..][..12];
    let output = skein(world, 2, &format!("skein save {id} | skein load --name by-id:1"));
    assert_eq!(output, "Loaded image: by-id:1\n");

    assert_refused(world, "skein save nothing:1 >/srv/none.tar", "nothing:1");
}

fn images_can_be_inspected(world: &World, app: &str, digest: &str) {
    let inspection: Value =
        serde_json::from_str(&skein(world, 0, &format!("skein image inspect {app}"))).unwrap();
    let image = &inspection[0];
    assert_eq!((&image["Id"], &image["Os"]), (&json!(digest), &json!("linux")));

    let tags: Vec<&str> = image["RepoTags"].as_array().unwrap().iter().filter_map(Value::as_str).collect();
    assert!(tags.contains(&app) && tags.contains(&"by-id:1"), "{tags:?}");

    let id = &digest["sha256:".len()..][..12];
    assert_eq!(skein(world, 0, &format!("skein image inspect -f '{{{{.Id}}}}' {id}")), format!("{digest}\n"));
    assert!(skein(world, 0, &format!("skein history {app}")).contains(id));

    assert_refused(world, &format!("skein rmi {id}"), "has several names");
    skein(world, 0, &format!("skein tag {id} registry.skein:5000/verbs:1"));
    let push_output = skein(world, 0, "skein push registry.skein:5000/verbs:1");
    assert!(push_output.contains(&format!("1: digest: {digest} size: ")), "{push_output}");

    let rmi_output = skein(world, 0, &format!("skein rmi -f {id}"));
    assert!(rmi_output.ends_with(&format!("Deleted: {digest}\n")), "{rmi_output}");
}
