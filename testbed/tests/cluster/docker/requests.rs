//! What the agent decides for a new container: its name and its host ports. Also the commands that span nodes.

use std::collections::BTreeSet;

use serde_json::json;

use crate::support::shell::sh;
use crate::support::world::World;

/// The outputs of the same command, run on three nodes at once, twice on each. `$I` numbers them.
fn race(world: &World, line: &str) -> Vec<testbed::Output> {
    let start =
        |index: usize| world.host(index % 3).run(["sh", "-c", &format!("I={index}; {line}")]).unwrap();
    testbed::clock::threads(|scope| {
        let runs: Vec<_> = (0..6).map(|index| scope.spawn(move || start(index))).collect();
        runs.into_iter().map(|run| run.join().unwrap()).collect()
    })
}

pub fn concurrent_requests_get_distinct_ports_and_names(world: &World) {
    let run =
        "skein run -d -l racing --node host2 --name racer$I -p 18100-18105:80 small:1 sleep 999 >/dev/null";
    let ports =
        race(world, &format!("{run} && skein inspect -f '{{{{json .HostConfig.PortBindings}}}}' racer$I"));
    assert!(ports.iter().all(testbed::Output::success), "{ports:?}");
    assert_eq!(ports.iter().map(|output| &output.stdout).collect::<BTreeSet<_>>().len(), 6, "{ports:?}");

    let error = world.fails(1, &["skein", "run", "-v", "/data", "-p", "18100-18105:80", "small:1"]);
    assert!(error.contains("no host port from 18100 to 18105 is free"), "{error}");

    // After the first round, the key that locks this name exists.
    for round in 0..3 {
        let renames = race(world, "skein rename racer$I Winner");
        let (winners, losers): (Vec<_>, Vec<_>) = (0..6).partition(|index| renames[*index].success());
        assert!(
            winners.len() == 1 && losers.iter().all(|index| renames[*index].stderr.contains("is in use")),
            "{renames:?}"
        );

        if round < 2 {
            sh(world, 0, &format!("skein rename Winner racer{}", winners[0]));
        }
    }

    assert!(world.fails(0, &["skein", "create", "--name", "Winner", "small:1"]).contains("is in use"));
    sh(world, 0, "skein rm -f $(skein ps -aq -f label=racing)");
}

pub fn renamed_container_frees_its_name(world: &World) {
    let old_id = sh(world, 0, "skein run -d --name shop -e AGE=old small:1 sleep 999");
    sh(world, 1, "skein rename shop shop_old");
    assert!(world.fails(1, &["skein", "exec", "shop", "true"]).contains("not found"));

    let new_id = sh(world, 0, "skein run -d --name shop -e AGE=new small:1 sleep 999");
    assert_eq!(
        sh(world, 2, "for c in shop_old shop; do skein exec $c sh -c 'echo $AGE'; done"),
        "old\nnew\n"
    );
    assert_eq!(sh(world, 2, "skein inspect -f '{{.Id}}' shop_old shop"), old_id + &new_id);
    assert!(
        world.fails(2, &["skein", "exec", "-w", "/none", "shop", "true"]).contains("working directory /none")
    );

    sh(world, 2, "skein rm -f shop_old && skein exec shop true && skein rm -f shop");
}

pub fn create_route_accepts_dockers_request(world: &World) {
    let request = json!({"Image": "small:1", "Cmd": ["sleep", "999"], "Labels": {"a b": "c"}, "HostConfig": {"ShmSize": 1 << 20}});
    let post = |request: &serde_json::Value| {
        let curl = "curl -si --unix-socket /run/skein/agent.sock 'localhost/skein/v1/containers/default?name=posted&start=true'";
        sh(world, 0, &format!("{curl} -d '{request}'"))
    };

    for (pointer, value, words) in [
        ("/Image", json!("none:1"), "404"),
        ("/Cmd", json!(5), "invalid create request"),
        ("/HostConfig", json!({"DeviceRequests": [{}]}), "--device"),
    ] {
        let mut invalid_request = request.clone();
        *invalid_request.pointer_mut(pointer).unwrap() = value;
        assert!(post(&invalid_request).contains(words), "{invalid_request}: {}", post(&invalid_request));
    }

    let mut request = request;
    request["HostConfig"]["BlkioWeight"] = json!(500);
    let response = post(&request);
    assert!(
        response.contains("201 Created") && response.contains("--blkio-weight is not supported"),
        "{response}"
    );

    let description = world.api(1).get("/skein/v1/containers/default/posted").unwrap();
    assert_eq!(
        (&description["Config"]["Labels"]["a b"], &description["HostConfig"]["ShmSize"]),
        (&json!("c"), &json!(1 << 20))
    );

    sh(world, 0, "skein rm -f posted");
}

pub fn rm_asks_before_it_reaches_other_nodes(world: &World) {
    for (host, name) in [(0, "near"), (1, "far")] {
        sh(
            world,
            host,
            &format!(
                "skein run --detach=true -l asked --name {name} --cidfile /tmp/{name}.id small:1 sleep 999"
            ),
        );
    }

    let names = |flags: &str| {
        sh(world, 0, &format!("skein ps -f label=asked --format '{{{{.Names}}}}' {flags} | sort"))
    };
    assert_eq!([names("--node"), names("--node host2")], ["near\n", "far\n"]);
    assert_eq!(sh(world, 0, "cat /tmp/near.id; echo"), sh(world, 0, "skein inspect -f '{{.Id}}' near"));

    let remove =
        |answer| sh(world, 0, &format!("echo {answer} | script -qc 'skein rm -f near far' /dev/null"));
    let declined_output = remove("n");
    assert!(
        declined_output.contains("far on host2") && declined_output.contains("nothing was removed"),
        "{declined_output}"
    );
    assert_eq!(names(""), "far\nnear\n");

    remove("y");
    assert_eq!(names(""), "");
}
