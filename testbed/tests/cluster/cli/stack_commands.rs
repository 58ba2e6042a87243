//! The daily commands for a stack, and the JSON form of every list.

use serde_json::{Value, json};

use crate::support::shell::{expect_exit, expect_success, sh, try_sh, until_prints};
use crate::support::world::World;

/// Parses standard output, without the warnings.
fn json_of(world: &World, command: &str) -> Value {
    let (_, output) = try_sh(world, 0, &format!("skein {command} -o json 2>/dev/null"));
    serde_json::from_str(&output).unwrap_or_else(|error| panic!("{command}: {error}: {output}"))
}

fn deploy(world: &World) {
    let service = |name: &str| {
        json!({
            "image": "small:1", "command": ["sh", "-c", format!("echo first-{name}; echo last-{name}; exec sleep 999")],
            "stop_grace_period": "1s", "networks": {"default": null},
        })
    };
    let project = json!({
        "name": "daily",
        "services": {"web": service("web"), "worker": service("worker")},
        "networks": {"default": {"name": "daily_default"}},
    });

    // A stand-in for Compose prints the project.
    let stand_in = r"printf '#!/bin/sh\ncat /srv/daily/project.json\n' > docker; chmod +x docker";
    sh(world, 0, &format!("mkdir /srv/daily; cd /srv/daily; {stand_in}; echo '{project}' > project.json"));

    world.create_namespace("daily");
    expect_success(world, 0, "PATH=/srv/daily:$PATH skein -n daily stack deploy --wait-timeout 5m daily");
}

pub fn stack_is_scaled_and_its_logs_are_followed(world: &World) {
    let stack = |line: &str| format!("skein -n daily stack {line}");
    deploy(world);

    until_prints(world, &stack("logs daily"), " | last-web");
    until_prints(world, &stack("logs daily"), " | last-worker");
    assert_eq!(expect_success(world, 0, &stack("logs --tail 1 --no-log-prefix daily web")), "last-web\n");
    expect_exit(world, 0, &stack("logs daily wbe"), 1, "its services are web, worker");
    expect_exit(world, 0, &stack("logs none"), 1, "stack none not found");

    until_prints(world, "skein -n daily why stack/daily", "No problems found in stack daily");
    expect_exit(world, 0, "skein -n daily why stack/none", 1, "stack none not found");

    expect_exit(world, 0, &stack("scale daily web=3 wbe=1"), 1, "has no service wbe");
    assert_eq!(json_of(world, "-n daily stack services daily")[0]["replicas"], 1);

    // The first replica shows its last line, and the later one its whole log.
    let follow = stack("logs -f --tail 1 daily web");
    sh(world, 0, &format!("({follow}; echo ended with $?) > /srv/daily/followed 2>&1 < /dev/null &"));
    until_prints(world, "cat /srv/daily/followed", "last-web");
    expect_exit(world, 0, &stack("scale daily web=2 worker=0"), 0, "deployment.apps/daily-worker scaled");
    until_prints(world, "grep -c last-web /srv/daily/followed", "2");
    assert_eq!(sh(world, 0, "grep -c first- /srv/daily/followed").trim(), "1");

    assert_eq!(json_of(world, "-n daily stack ls")[0]["services"], 2);
    assert_eq!(json_of(world, "-n daily stack ps daily")[0]["service"], "web");
    assert_eq!(json_of(world, "-n daily rollout history deployment/daily-web")[0]["revision"], 1);

    expect_success(world, 0, &stack("rm daily"));
    until_prints(world, "cat /srv/daily/followed", "ended with 0");
}

pub fn lists_are_printed_as_one_json_document(world: &World) {
    world.create_namespace("listed");
    let run = "skein -n listed run -d --name one --stop-timeout 1m -p 80 small:1 sh -c 'echo > /made; exec sleep 999'";
    expect_success(world, 0, run);
    until_prints(world, "skein -n listed diff one", "/made");

    for (command, pointer, expected) in [
        ("node ls", "/0/name", "host1"),
        ("doctor", "/0/findings/0/topic", ""),
        ("api-versions", "/0", "/v1"),
        ("api-resources --api-group apps", "/0/apiVersion", "apps/v1"),
        ("auth can-i --list", "/0/verbs/0", ""),
        ("images small:1", "/items/0/spec/reference", "small:1"),
        ("network ls", "/0/Name", ""),
        ("-n listed ps", "/0/Names", "one"),
        ("-n listed port one", "/0/port", "80/tcp"),
        ("-n listed container diff one", "/0/container", "one"),
        ("-n listed top one", "/0/command", "sleep"),
        ("-n listed top pods", "/0/name", "one"),
        ("-n listed stats --no-stream", "/0/name", "one"),
        ("-n listed events", "/kind", "List"),
    ] {
        let document = json_of(world, command);
        let text = document.pointer(pointer).and_then(Value::as_str);
        assert!(text.is_some_and(|text| text.contains(expected)), "{command}: {document}");
    }

    for command in
        ["token ls", "user ls", "repository ls", "address-pool ls", "cluster tls-san ls", "history small:1"]
    {
        assert!(json_of(world, command).is_array(), "{command}");
    }
    for command in ["stack ls", "volume ls", "logs --deleted"] {
        assert_eq!(json_of(world, &format!("-n listed {command}")), json!([]), "{command}");
    }

    expect_success(world, 0, "skein -n listed stop -t 0s one && skein -n listed rm one");
}
