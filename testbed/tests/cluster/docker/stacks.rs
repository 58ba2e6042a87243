//! `skein stack`. A stand-in for Compose prints the project, which is written as `compose config` would print it.

use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::services::ECHO_SERVER;
use crate::support::shell::sh;
use crate::support::world::World;

const DEPLOY: &str = "PATH=/srv/bin:$PATH skein stack deploy --wait-timeout 40 --wait shop 2>&1";

fn project() -> Value {
    let after = |service: &str, condition: &str| json!({service: {"condition": condition, "required": true}});
    let serve = ECHO_SERVER.replace('$', "$$");
    let mut project = json!({
        "name": "shop",
        "services": {
            "db": {
                "command": ["sh", "-c", format!("echo start >> /data/starts; sleep 1; {serve}")],
                "hostname": "database", "networks": {"back": null},
                "healthcheck": {"test": ["CMD-SHELL", "wget -qO- 127.0.0.1:8080"], "interval": "1s", "start_period": "20s"},
                "volumes": [{"type": "volume", "source": "data", "target": "/data"}],
                "deploy": {"placement": {"constraints": ["node.hostname == host1"]}},
            },
            "setup": {"command": ["wget", "-qO-", "db:8080"], "networks": {"back": null}, "depends_on": after("db", "service_healthy")},
            "web": {
                "image": "shop-web", "build": {"context": "/srv/bin", "dockerfile_inline": "FROM small:1\nENV BUILT=1"},
                "command": ["sh", "-c", serve], "networks": {"back": null, "front": null},
                "ports": [{"mode": "ingress", "target": 8080, "published": "8081", "protocol": "tcp"}],
                "secrets": [{"source": "token"}],
                "depends_on": after("setup", "service_completed_successfully"),
                "deploy": {"replicas": 2, "placement": {"constraints": ["node.hostname != host1"]}},
            },
            "client": {
                "command": ["sleep", "999"], "networks": {"front": null}, "links": ["web:site"], "cgroup_parent": "a",
                "volumes": [{"type": "bind", "source": "/srv/bin", "target": "/host"}],
                "configs": [{"source": "motd"}], "user": "5",
            },
        },
        "networks": {"front": {"name": "shop_front", "ipam": {}}, "back": {"name": "shop_back", "internal": true}},
        "volumes": {"data": {"name": "shop_data"}},
        "secrets": {"token": {"name": "shop_token", "file": "/srv/token"}},
        "configs": {"motd": {"name": "shop_motd", "content": "$$5"}},
    });

    for service in project["services"].as_object_mut().unwrap().values_mut() {
        service["image"] = service.get("image").cloned().unwrap_or(json!("small:1"));
        service["stop_grace_period"] = json!("1s");
    }

    project
}

fn write_project(world: &World, project: &Value) {
    std::fs::write(world.host(0).srv_path().join("project.json"), project.to_string()).unwrap();
}

/// The objects that a deploy changes.
fn deploy_and_list_changes(world: &World, project: &Value) -> Vec<String> {
    write_project(world, project);
    let is_change =
        |line: &&str| [" created", " configured", " deleted"].iter().any(|word| line.ends_with(word));
    sh(world, 0, DEPLOY).lines().filter(is_change).map(String::from).collect()
}

#[track_caller]
fn assert_deploy_refused(world: &World, project: &Value, why: &str) {
    write_project(world, project);
    let text = sh(world, 0, &format!("! {DEPLOY}"));
    assert!(text.contains(why), "{text}");
}

fn exec_in_service(world: &World, service: &str, line: &str) -> String {
    sh(world, 0, &format!("skein exec deployment/shop-{service} -- sh -c 'exec 2>&1; {line}' || true"))
}

#[test]
fn stack_starts_in_order_updates_and_fails_over() {
    let world = &World::cluster(3, "stacks");
    let mut project = project();
    let stand_in = r"printf '#!/bin/sh\ncat /srv/project.json\n' > /srv/bin/docker; chmod +x /srv/bin/docker";
    sh(world, 0, &format!("mkdir /srv/bin; {stand_in}; printf one > /srv/token"));
    write_project(world, &project);

    let manifests = sh(world, 0, &DEPLOY.replace("2>&1", "--dry-run -o yaml"));
    assert!(
        manifests.contains("kind: Job") && !sh(world, 0, "skein network ls").contains("shop"),
        "{manifests}"
    );

    // The job has one attempt, so it succeeds only if it waits for the database.
    let text = sh(world, 0, DEPLOY);

    for words in ["service client: pinned to node host1", "services.client.cgroup_parent is not supported"] {
        assert!(text.contains(words), "{text}");
    }

    assert_eq!(
        sh(world, 0, "skein stack ls").split_whitespace().skip(3).collect::<Vec<_>>(),
        ["shop", "4", "4"]
    );
    assert!(sh(world, 0, "skein stack services shop").contains("*:8081->8080/tcp"));
    assert_eq!(exec_in_service(world, "web", "cat /run/secrets/token; echo $BUILT"), "one1\n");
    assert_eq!(exec_in_service(world, "client", "cat /motd; id -u"), "$55\n");
    assert!(exec_in_service(world, "web", "wget -qO- db:8080").starts_with("database "));
    assert!(exec_in_service(world, "client", "wget -qO- site:8080").starts_with("shop-web-"));
    assert!(exec_in_service(world, "client", "wget -qO- db:8080").contains("bad address"));

    let is_served = |host: usize| {
        world.http(&format!("10.77.0.1{host}:8081")).is_some_and(|text| text.contains("shop-web-"))
    };
    world.until("every node serves the port", || (1..=3).all(is_served));

    // A deploy changes only what has changed in the project.
    assert_eq!(deploy_and_list_changes(world, &project), [""; 0]);
    sh(world, 0, "printf two > /srv/token");
    assert_eq!(
        deploy_and_list_changes(world, &project),
        ["secret/shop-token configured", "deployment.apps/shop-web configured"]
    );

    project["services"]["setup"]["environment"] = json!({"A": "1"});
    assert_eq!(
        deploy_and_list_changes(world, &project),
        ["job.batch/shop-setup deleted", "job.batch/shop-setup created"]
    );

    // Deploys that fail say why.
    let mut broken_project = project.clone();
    broken_project["services"]["web"]["ports"][0]["published"] = json!("6443");
    assert_deploy_refused(world, &broken_project, "cannot publish port 6443 on all nodes");

    broken_project = project.clone();
    broken_project["services"]["setup"]["command"] = json!(["sh", "-c", "exit 1"]);
    assert_deploy_refused(world, &broken_project, "service setup did not complete: it failed");

    broken_project = project.clone();
    broken_project["services"]["client"]["command"] = json!(["sh", "-c", "sleep 1; exit 7"]);
    write_project(world, &broken_project);

    let text = sh(world, 0, &format!("! {}", DEPLOY.replace("40", "9")));
    assert!(text.contains("Waiting for client to"), "{text}");

    world.until("the exit code is shown", || sh(world, 0, "skein stack ps shop").contains("exit code 7"));
    deploy_and_list_changes(world, &project);

    // A node with a replica dies.
    let nodes = || {
        let listing = sh(world, 0, "skein stack ps shop");
        let running = listing.lines().filter(|line| line.starts_with("web") && line.contains(" Running"));
        running.map(|line| line.split_whitespace().nth(2).unwrap().to_string()).collect::<Vec<_>>()
    };

    let victim = nodes().remove(0);
    world.testbed.hosts().iter().find(|host| host.name() == victim).unwrap().kill(KillMode::Silent).unwrap();
    world.until(
        "the replicas have moved",
        || matches!(&nodes()[..], replica_nodes @ [_, _] if !replica_nodes.contains(&victim)),
    );

    let fetch_eight_times = "for i in 1 2 3 4 5 6 7 8; do busybox timeout 1 wget -qO- web:8080; done";
    world.until("the name has only live replicas", || {
        exec_in_service(world, "client", fetch_eight_times).matches("shop-web-").count() == 8
    });
    assert!(is_served(1));

    project["services"].as_object_mut().unwrap().remove("client");
    assert_eq!(
        deploy_and_list_changes(world, &project),
        ["deployment.apps/shop-client deleted", "configmap/shop-motd deleted"]
    );

    let text = sh(world, 0, "skein stack rm shop 2>&1");
    assert!(text.contains("volume shop_data kept"), "{text}");

    let leftovers = sh(world, 0, "skein network ls; skein get deployments,jobs,services,secrets,configmaps");
    assert!(!leftovers.contains("shop"), "{text}{leftovers}");
    assert_eq!(sh(world, 0, "skein run --rm -v shop_data:/data small:1 cat /data/starts"), "start\n");
}
