//! Images, networks and volumes through the Engine API, the group of its socket, and the words of its errors.

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::engine_api::call;
use crate::support::images::start_registry;
use crate::support::shell::{expect_exit, sh, try_sh};
use crate::support::world::World;

/// The body of a response that must have this status.
#[track_caller]
fn expect(world: &World, host: usize, request: &str, code: u16) -> String {
    let (status, body) = call(world, host, request);
    assert_eq!(status, code, "{request}: {body}");
    body
}

#[track_caller]
fn get(world: &World, host: usize, path: &str) -> Value {
    serde_json::from_str(&expect(world, host, &format!("GET {path}"), 200)).unwrap()
}

pub fn buildkit_clients_are_told_the_remedy(world: &World) {
    let inspect = "GET /containers/buildx_buildkit_default/json";
    for (request, code) in [
        (inspect, 501),
        ("POST /grpc", 501),
        ("POST /session", 501),
        ("POST /build?version=2", 400),
        ("POST /images/create?fromImage=moby/buildkit&tag=buildx-stable-1", 500),
    ] {
        let body = expect(world, 0, request, code);
        assert!(body.contains("DOCKER_BUILDKIT=0"), "{request}: {body}");
    }

    // A builder that the user creates, or that exists already, is a container like any other.
    expect(world, 0, "GET /containers/buildx_buildkit_own0/json", 404);
    sh(world, 0, "skein container create --name buildx_buildkit_default small:1");
    expect(world, 0, inspect, 200);
    sh(world, 0, "skein rm buildx_buildkit_default");
}

pub fn all_tags_are_transferred_and_an_id_is_loaded(world: &World) {
    let (_server, registry) = start_registry(world, 5007, false);
    let repository = format!("{registry}/all-tags");
    let names = format!("{repository}:1 {repository}:2");
    sh(world, 0, &format!("for name in {names}; do skein tag small:1 $name; done"));

    let pushed = expect(world, 0, &format!("POST /images/{repository}/push"), 200);
    assert!(pushed.contains("1: digest: ") && pushed.contains("2: digest: "), "{pushed}");
    sh(world, 0, &format!("skein rmi {names}"));

    let pulled = expect(world, 0, &format!("POST /images/create?fromImage={repository}"), 200);
    assert_eq!(pulled.matches("Downloaded newer image").count(), 2, "{pulled}");
    sh(world, 0, &format!("skein rmi {names}"));

    for missing in [format!("{repository}:3"), format!("{repository}-none")] {
        let body = expect(world, 0, &format!("POST /images/create?fromImage={missing}"), 404);
        assert!(body.contains("has no "), "{body}");
    }

    let build = "printf 'FROM small:1\\nLABEL by=id\\n' > Dockerfile; skein build -q -t by-id .";
    let id = sh(world, 0, &format!("mkdir /tmp/by-id; cd /tmp/by-id; {build}"));
    let id = id.trim();
    expect(world, 0, &format!("GET /images/{id}/get -o /tmp/by-id/image.tar"), 200);

    // The first load finds the image in the cluster, and must not keep it beyond its tag.
    for name in ["by-id", id] {
        let loaded = expect(world, 0, "POST /images/load --data-binary @/tmp/by-id/image.tar", 200);
        assert!(loaded.contains(&format!("Loaded image ID: {id}")), "{loaded}");

        expect(world, 0, &format!("DELETE /images/{name}"), 200);
        expect(world, 0, &format!("GET /images/{id}/json"), 404);
    }
}

pub fn networks_are_found_by_their_ids(world: &World) {
    for mode in ["host", "none"] {
        let id = get(world, 0, &format!("/networks/{mode}"))["Id"].as_str().unwrap().to_string();
        let request = json!({"Image": "small:1", "HostConfig": {"NetworkMode": id}});
        expect(world, 0, &format!("POST /containers/create?name=by-id-{mode} -d '{request}'"), 201);

        // Portainer's requests when it recreates a container.
        for verb in ["disconnect", "connect"] {
            let body = json!({"Container": format!("by-id-{mode}")});
            expect(world, 0, &format!("POST /networks/{id}/{verb} -d '{body}'"), 200);
        }

        let details = get(world, 0, &format!("/containers/by-id-{mode}/json"));
        assert_eq!(details["HostConfig"]["NetworkMode"], mode);
        assert_eq!(details["NetworkSettings"]["Networks"][mode]["NetworkID"], id);
        expect(world, 0, &format!("DELETE /networks/{id}"), 403);
        expect(world, 0, &format!("DELETE /containers/by-id-{mode}"), 204);
    }

    let id = sh(world, 0, "skein network create --subnet 10.94.0.0/24 by-id");
    let id = id.trim();
    let dangling = || {
        let filters = r#"-G --data-urlencode 'filters={"dangling":["true"],"name":["by-id","host"]}'"#;
        get(world, 0, &format!("/networks {filters}")).as_array().unwrap().len()
    };
    assert_eq!(dangling(), 1);

    sh(world, 0, "skein run -d --stop-timeout 0 --name by-id --network by-id small:1 sleep 999");
    assert_eq!(dangling(), 0);

    let container = get(world, 0, "/containers/by-id/json");
    let endpoint_id = container["NetworkSettings"]["Networks"]["by-id"]["EndpointID"].as_str().unwrap();
    let members = &get(world, 0, "/networks/by-id")["Containers"];
    assert_eq!(endpoint_id.len(), 64);
    assert_eq!(members[container["Id"].as_str().unwrap()]["EndpointID"], endpoint_id);
    expect(world, 0, &format!(r#"POST /networks/{id}/connect -d '{{"Container":"by-id"}}'"#), 403);

    let dockerfile = "printf 'FROM small:1\\nRUN busybox ip address\\n' > Dockerfile";
    sh(
        world,
        0,
        &format!("mkdir /tmp/in-network; cd /tmp/in-network; {dockerfile}; tar -cf context.tar Dockerfile"),
    );
    let build =
        format!("POST /build?t=in-network&networkmode={id} --data-binary @/tmp/in-network/context.tar");
    let output = expect(world, 0, &build, 200);
    assert!(output.contains("inet 10.94.0."), "{output}");

    sh(world, 0, "skein rm -f by-id && skein network rm by-id && skein rmi in-network");
}

pub fn new_volume_has_a_directory_and_follows_its_first_user(world: &World) {
    let create = |name: &str| {
        let body = expect(world, 0, &format!("POST /volumes/create -d '{}'", json!({"Name": name})), 201);
        let volume: Value = serde_json::from_str(&body).unwrap();
        assert_eq!(volume, get(world, 0, &format!("/volumes/{name}")));
        volume["Mountpoint"].as_str().unwrap().to_string()
    };
    let node_of = |name: &str| get(world, 0, &format!("/volumes/{name}"))["Node"].clone();

    let path = create("early-filled");
    sh(world, 0, &format!("echo restored > {path}/note"));
    let read = "skein run --rm -v early-filled:/data small:1 cat /data/note";
    expect_exit(world, 1, read, 125, r#"volume "early-filled" is on node host1"#);
    assert_eq!(sh(world, 0, read), "restored\n");

    let foreign_path = get(world, 1, "/volumes/early-filled")["Mountpoint"].as_str().unwrap().to_string();
    expect_exit(world, 1, &format!("mkdir -p {foreign_path}/"), 1, "Not a directory");

    let path = create("early-container");
    sh(world, 1, "skein run --rm -v early-container:/data small:1 touch /data/note");
    assert_eq!(node_of("early-container"), "host2");
    sh(world, 0, &format!("test ! -e {path}"));

    create("early-stack");
    deploy_on_host3(world, "early-stack");
    assert_eq!(node_of("early-stack"), "host3");

    sh(world, 0, "skein volume create early-inspected");
    let path = get(world, 1, "/volumes/early-inspected")["Mountpoint"].as_str().unwrap().to_string();
    sh(world, 1, &format!("test -d {path}"));

    sh(world, 0, "skein stack rm early");
    sh(world, 0, "skein volume rm early-filled early-container early-stack early-inspected");
    world.until("the unused directory is removed", || try_sh(world, 1, &format!("test -e {path}")).0 == 1);
}

/// Deploys the stack `early`, whose service mounts an existing volume.
fn deploy_on_host3(world: &World, volume: &str) {
    let project = json!({
        "name": "early",
        "services": {"app": {
            "image": "small:1", "command": ["sleep", "999"], "stop_grace_period": "1s", "networks": {"default": null},
            "volumes": [{"type": "volume", "source": "data", "target": "/data"}],
            "deploy": {"placement": {"constraints": ["node.hostname == host3"]}},
        }},
        "networks": {"default": {"name": "early_default"}},
        "volumes": {"data": {"name": volume, "external": true}},
    });

    // A stand-in for Compose prints the project.
    let stand_in = r"printf '#!/bin/sh\ncat /srv/early/project.json\n' > docker; chmod +x docker";
    sh(world, 0, &format!("mkdir /srv/early; cd /srv/early; {stand_in}; echo '{project}' > project.json"));
    expect_exit(world, 0, "PATH=/srv/early:$PATH skein stack deploy --wait early", 0, "");
}

pub fn docker_style_errors_speak_of_containers(world: &World) {
    for command in ["logs", "stop", "start", "rm", "inspect", "wait", "commit", "top", "container port"] {
        expect_exit(world, 0, &format!("skein {command} the-pod"), 1, r#"container "the-pod" not found"#);
    }
    expect_exit(world, 0, "skein run --sysctl kernel.panic=1 small:1", 125, "A container may set");

    for command in ["get pod the-pod", "port-forward the-pod 80"] {
        expect_exit(world, 0, &format!("skein {command}"), 1, r#"pods "the-pod" not found"#);
    }
}

/// Restarts the first host's agent.
pub fn socket_group_reaches_only_the_socket(world: &World) {
    let restart = |flags: &[&str]| {
        world.host(0).stop_agent(Signal::SIGKILL).unwrap();
        world.host(0).start_agent_with(flags, true).unwrap();
        world.until("the agent is back", || try_sh(world, 0, "skein ps").0 == 0);
    };
    let as_user = |groups: &str, line: &str| {
        try_sh(world, 0, &format!("setpriv --reuid 4710 --regid 4710 --groups {groups} {line}"))
    };
    let list = "curl -sf --unix-socket /run/skein/docker.sock localhost/containers/json";

    expect_exit(world, 0, "skein agent --docker-socket-group no-such-group", 2, "groupadd");

    // The agent creates it with this mode, unlike the testbed.
    sh(world, 0, "chmod 700 /run/skein");
    restart(&["--docker-socket-group", "4711"]);
    sh(world, 0, "skein run -d --stop-timeout 0 --name grouped small:1 sleep 999");

    assert!(as_user("4711", list).1.contains("grouped"));
    assert_ne!(as_user("4712", list).0, 0);
    assert_ne!(as_user("4711", "ls /run/skein").0, 0);
    assert_eq!(
        sh(world, 0, "find /run/skein -mindepth 1 -maxdepth 1 -perm /077"),
        "/run/skein/docker.sock\n"
    );

    restart(&[]);
    assert_eq!(sh(world, 0, "stat -c '%a %g' /run/skein /run/skein/docker.sock"), "700 0\n600 0\n");
    sh(world, 0, "skein rm -f grouped");
}
