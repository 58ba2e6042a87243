//! Nodes that differ from the test hosts: in their resolver settings, and in their CPU architecture. `make vm` runs real ones.

use std::net::UdpSocket;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::support::images::{image_with, pack, start_registry, unpack};
use crate::support::shell::sh;
use crate::support::world::{World, pod};

const NATIVE_ARCH: &str = ::api::ARCHITECTURE;
const FOREIGN_ARCH: &str = if cfg!(target_arch = "aarch64") { "amd64" } else { "arm64" };

/// Answers the waiting queries: `mirror.lan` has this address, and no other name exists.
pub fn serve_dns(socket: &UdpSocket, address: [u8; 4]) {
    let mut buffer = [0; 512];
    while let Ok((_, client)) = socket.recv_from(&mut buffer) {
        // The question follows a 12-byte header: a name that ends with 0, then two bytes each for type and
        // class.
        let end = 12 + buffer[12..].iter().position(|byte| *byte == 0).unwrap() + 5;
        let is_known = buffer[12..end].starts_with(b"\x06mirror\x03lan\0");
        // Type 1 is an A record.
        let has_record = is_known && buffer[end - 3] == 1;

        let mut response = buffer[..end].to_vec();
        // Response code 3 is NXDOMAIN.
        let flags_and_code = if is_known { 0x80 } else { 0x83 };
        response[2..12].copy_from_slice(&[0x81, flags_and_code, 0, 1, 0, has_record.into(), 0, 0, 0, 0]);

        if has_record {
            // A pointer to the question's name, type A, class IN, a TTL of 60 s, and four bytes of data.
            response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4].into_iter().chain(address));
        }

        socket.send_to(&response, client).unwrap();
    }
}

#[test]
fn names_resolve_despite_unusual_resolvers() {
    let world = &World::cluster(2, "resolvers");
    let (_registry, address) = start_registry(world, 5004, false);
    std::fs::write(world.host(1).srv_path().join("app.tar"), image_with("www/a", b"a", "app:1")).unwrap();

    sh(
        world,
        1,
        &format!(
            "skopeo --insecure-policy copy --dest-tls-verify=false oci-archive:/srv/app.tar docker://{address}/app:1"
        ),
    );

    let sockets = [0, 1].map(|host| {
        let settings = "echo 'hosts: absent [UNAVAIL=return] files dns' >/etc/nsswitch.conf
            printf 'nameserver 127.0.0.54\\nnameserver 127.0.0.53\\nsearch lan\\n' >/etc/resolv.conf
            mkdir /etc/skein/certs.d/r.test && echo 'server = \"http://mirror.lan:5004\"' >/etc/skein/certs.d/r.test/hosts.toml";
        sh(world, host, settings);

        let bind = |address| world.host(host).within(|| UdpSocket::bind((address, 53))).unwrap().unwrap();
        let silent_server = bind("127.0.0.54");
let stub = bind("127.0.0.53");
        stub.set_nonblocking(true).unwrap();

        (silent_server, stub)
    });

    let policies = ["Default", "ClusterFirst"];
    for policy in policies {
        let line = "until busybox wget -qO- http://mirror:5004/v2/_catalog; do sleep 0.2; done";
        let mut pod = pod(&policy.to_lowercase(), line, "Never");
        pod["spec"]["containers"][0]["image"] = json!("r.test/app:1");
        pod["spec"]["dnsPolicy"] = json!(policy);
        world.apply(0, &pod);
    }

    world.until("both pods have reached a LAN host by its short name", || {
        for (_, stub) in &sockets {
            serve_dns(stub, world.host(1).address().octets());
        }
        policies.iter().all(|policy| world.pod_phase(0, &policy.to_lowercase()) == "Succeeded")
    });
}

/// An archive whose index has an image for each architecture, or with `is_indexed` off the first image alone.
fn archive(architectures: &[&str], is_indexed: bool) -> Vec<u8> {
    let mut files = vec![("oci-layout".to_string(), br#"{"imageLayoutVersion":"1.0.0"}"#.to_vec())];
    let mut add = |kind: &str, bytes: Vec<u8>| {
        let hex = hex::encode(Sha256::digest(&bytes));
        let size = bytes.len();
        files.push((format!("blobs/sha256/{hex}"), bytes));
        json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": format!("sha256:{hex}"), "size": size})
    };

    let mut manifests = Vec::new();
    for architecture in architectures {
        let image = unpack(&image_with("www/which", format!("built for {architecture}").as_bytes(), "a:1"));
        let layer =
            add("layer.v1.tar", image.into_iter().map(|(_, bytes)| bytes).max_by_key(Vec::len).unwrap());
        let config = json!({"architecture": architecture, "os": "linux", "config": {"Env": ["PATH=/bin"]},
            "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}});
        let config = add("config.v1+json", config.to_string().into());

        let kind = "application/vnd.oci.image.manifest.v1+json";
        let manifest = json!({"schemaVersion": 2, "mediaType": kind, "config": config, "layers": [layer]});
        manifests.push(add("manifest.v1+json", manifest.to_string().into()));

        if is_indexed {
            manifests.last_mut().unwrap()["platform"] = json!({"os": "linux", "architecture": architecture});
        }
    }

    let index = |manifests: &[Value]| {
        let kind = "application/vnd.oci.image.index.v1+json";
        json!({"schemaVersion": 2, "mediaType": kind, "manifests": manifests}).to_string().into_bytes()
    };
    let top = if is_indexed { add("index.v1+json", index(&manifests)) } else { manifests.remove(0) };
    files.push(("index.json".into(), index(&[top])));

    pack(&files)
}

#[test]
fn images_are_kept_for_every_nodes_architecture() {
    let world = &World::cluster(2, "platforms");
    let (_registry, address) = start_registry(world, 5004, false);

    let write = |architectures: &[&str], is_indexed| {
        std::fs::write(world.host(1).srv_path().join("a.tar"), archive(architectures, is_indexed)).unwrap();
    };
    let push = |architectures: &[&str], name: &str| {
        write(architectures, true);
        sh(
            world,
            1,
            &format!(
                "skopeo --insecure-policy copy --all --dest-tls-verify=false oci-archive:/srv/a.tar docker://{address}/{name}"
            ),
        );
    };

    let recorded_architectures = |name: &str| -> Vec<String> {
        let images = world.get_list(1, "images");
        let image =
            images.iter().find(|image| image["spec"]["reference"].as_str().unwrap().ends_with(name)).unwrap();
        let platforms =
            image["spec"]["platforms"].as_array().unwrap().iter().filter(|entry| entry["digest"].is_string());
        let mut platforms: Vec<String> =
            platforms.map(|entry| entry["architecture"].as_str().unwrap().into()).collect();
        platforms.sort();

        platforms
    };

    let run = |name: &str, image: &str, words: &str| {
        let mut pod = pod(name, "cat /www/which", "Never");
        pod["spec"]["containers"][0]["image"] = json!(image);
        world.apply(0, &pod);
        let line = format!("skein logs {name} 2>&1; skein describe pod {name}");
        world.until(words, || sh(world, 0, &line).contains(words));
    };

    assert_eq!(world.get(0, "node", "host2")["metadata"]["labels"]["kubernetes.io/arch"], NATIVE_ARCH);
    push(&[FOREIGN_ARCH, "s390x", NATIVE_ARCH], "both:1");
    sh(world, 1, &format!("skein pull {address}/both:1"));
    assert_eq!(recorded_architectures("both:1"), [NATIVE_ARCH]);

    // Stands in for a node that has joined.
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "pi"}, "spec": {"unschedulable": true}});
    world.api(0).post("/api/v1/nodes", &node).unwrap();

    let status = json!({"status": {"nodeInfo": {"architecture": FOREIGN_ARCH}}});
    world.api(0).merge("/api/v1/nodes/pi/status", &status).unwrap();
    world.until("both nodes know it", || {
        (0..2).all(|host| world.get(host, "node", "pi")["status"]["nodeInfo"]["architecture"] == FOREIGN_ARCH)
    });
    sh(world, 1, &format!("skein pull {address}/both:1; skein load --name loaded:1 /srv/a.tar"));

    for (pod, name) in [("pulled", format!("{address}/both:1")), ("loaded", "loaded:1".into())] {
        assert_eq!(recorded_architectures(&name), ["amd64", "arm64"], "{name}");
        run(pod, &name, &format!("built for {NATIVE_ARCH}"));
    }

    let mismatch = format!("is for {FOREIGN_ARCH}, but this node is {NATIVE_ARCH}");
    push(&[FOREIGN_ARCH], "foreign:1");
    run("foreign", &format!("{address}/foreign:1"), &mismatch);
    write(&[FOREIGN_ARCH], false);
    assert!(sh(world, 1, "skein load --name lone:1 /srv/a.tar 2>&1").contains(&mismatch));

    run("lone", "lone:1", "ImagePlatformMismatch");
    sh(world, 1, "mkdir /srv/b && echo 'FROM lone:1' >/srv/b/Dockerfile && skein build -t derived:1 /srv/b");
    assert_eq!(recorded_architectures("derived:1"), [FOREIGN_ARCH]);
    assert!(sh(world, 1, "skein run --rm derived:1 true 2>&1").contains(&mismatch));
}
