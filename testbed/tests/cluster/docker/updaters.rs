//! Replays the Engine API requests with which an updater such as Watchtower replaces a container.

use serde_json::{Value, json};

use super::engine_api::call;
use crate::support::shell::sh;
use crate::support::world::World;

/// The body of a response that must be a success.
fn send(world: &World, request: &str) -> Value {
    let (status, body) = call(world, 0, request);
    assert!((200..300).contains(&status), "{request}: {status} {body}");

    serde_json::from_str(&body).unwrap_or_default()
}

fn post(world: &World, path: &str, body: &Value) -> Value {
    send(world, &format!("POST {path} -d '{body}'"))
}

fn inspect(world: &World, name: &str) -> Value {
    send(world, &format!("GET /containers/{name}/json"))
}

/// Removes a container, and creates it again from its inspect response. Returns the new one's response.
fn update(world: &World, name: &str) -> Value {
    let old = inspect(world, name);
    send(world, &format!("GET /images/{}/json", old["Image"].as_str().unwrap()));
    send(world, &format!("POST /containers/{name}/kill"));
    send(world, &format!("DELETE /containers/{name}?force=1&v=1"));

    // Older APIs take one network at creation. Watchtower passes any, disconnects it, and then connects all.
    let networks = old["NetworkSettings"]["Networks"].as_object().unwrap();
    let (any_network, its_settings) = networks.iter().next().unwrap();

    let mut request = old["Config"].clone();
    request["HostConfig"] = old["HostConfig"].clone();
    request["NetworkingConfig"] = json!({"EndpointsConfig": {any_network: its_settings}});
    let created = post(world, &format!("/containers/create?name=/{name}"), &request);
    assert_eq!(created["Warnings"], json!([]), "{name}");

    if old["HostConfig"]["NetworkMode"] != "host" {
        let disconnection = json!({"Container": created["Id"], "Force": true});
        post(world, &format!("/networks/{any_network}/disconnect"), &disconnection);

        for (network, settings) in networks {
            let connection = json!({"Container": created["Id"], "EndpointConfig": settings});
            post(world, &format!("/networks/{network}/connect"), &connection);
        }
    }
    send(world, &format!("POST /containers/{name}/start"));

    let new = inspect(world, name);
    assert_ne!(new["Id"], old["Id"]);
    assert_eq!(new["State"]["Status"], "running", "{name}");
    assert_eq!(new["Config"], old["Config"], "{name}");
    assert_eq!(new["HostConfig"], old["HostConfig"], "{name}");
    new
}

pub fn updater_recreates_containers_from_inspect(world: &World) {
    let run = |name: &str, flags: &str| {
        let command = format!("skein run -d -l updated --node host1 --name {name} {flags} small:1 sleep 999");
        sh(world, 0, &command);
    };
    sh(
        world,
        0,
        "skein network create --subnet 10.93.0.0/24 updated-front && skein network create updated-back",
    );

    run("updated-db", "-v updated-data:/data -p 80 --restart unless-stopped");
    sh(world, 0, "skein exec updated-db touch /data/kept");
    update(world, "updated-db");

    run("updated-app", "--link updated-db:db --volumes-from updated-db:ro --tmpfs /t:size=1m -v /cache");
    update(world, "updated-app");
    let mounts =
        sh(world, 0, "skein exec updated-app sh -c 'ls /data; busybox stat -fc %T /t; ! touch /data/new'");
    assert_eq!(mounts, "kept\ntmpfs\n");

    run("updated-web", "--network updated-front --ip 10.93.0.9 --network name=updated-back,alias=shop");
    let networks = &update(world, "updated-web")["NetworkSettings"]["Networks"];
    assert_eq!(networks["updated-front"]["IPAddress"], "10.93.0.9");
    assert_eq!(networks["updated-back"]["Aliases"], json!(["shop"]));
    assert_eq!(networks["updated-back"]["IPAMConfig"], Value::Null, "its address has not become fixed");

    for mode in ["none", "host"] {
        let name = format!("updated-{mode}");
        run(&name, &format!("--network {mode}"));
        update(world, &name);
    }
    assert_eq!(sh(world, 0, "skein exec updated-host hostname"), "host1\n");

    sh(world, 0, "skein rm -fv $(skein ps -aq -f label=updated) && skein volume rm updated-data");
    sh(world, 0, "skein network rm updated-front updated-back");
}
