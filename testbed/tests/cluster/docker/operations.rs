//! Volume, image and network operations give the same result through the CLI and the Engine API.
//!
//! To test a race, a webhook holds one request between its checks and its transaction while another node writes.

use serde_json::{Value, json};
use testbed::KillMode;

use crate::api::admission::server::Server;
use crate::api::admission::{configure_webhooks, webhook};
use crate::support::cases::{cases, run_in_order};
use crate::support::shell::sh;
use crate::support::world::{World, pod, web_deployment};

const ENGINE_CURL: &str = "curl -gs --unix-socket /run/skein/docker.sock";
const CLAIMS: &str = "persistentvolumeclaims";
const DEPLOY: &str = "PATH=/srv/bin:$PATH skein stack deploy --wait shop";

#[test]
fn operations_spare_what_is_in_use() {
    let world = &World::cluster(3, "operations");
    let server = &Server::start(world);

    run_in_order(cases![
        cli_and_api_see_the_same_objects(world),
        volume_used_or_recreated_meanwhile_is_kept(world, server),
        network_or_container_used_meanwhile_is_kept(world, server),
        create_fails_if_volume_or_network_is_removed(world, server),
        terminating_claim_gets_no_new_users(world),
        deletions_are_authorized_and_audited(world),
        stack_and_compose_never_write_together(world),
        containers_of_a_dead_node_still_count(world),
    ]);
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "{expected:?} is not in {text:?}");
}

#[track_caller]
fn assert_refused(world: &World, line: &str, why: &str) {
    assert_contains(&world.fails(0, &["sh", "-c", line]), why);
}

fn engine(world: &World, host: usize, method: &str, rest: &str) -> Value {
    serde_json::from_str(&sh(world, host, &format!("{ENGINE_CURL} -X {method} localhost{rest}"))).unwrap()
}

/// A command whose first `operation` on a `resource` with the label `app=held` is delayed.
struct DelayedCommand<'a> {
    line: &'a str,
    operation: &'a str,
    resource: &'a str,
}

impl DelayedCommand<'_> {
    /// Runs `rival` on another node during the delay, and returns the output of the held command.
    fn overtaken_by(&self, world: &World, server: &Server, rival: &str) -> String {
        let mut hook = webhook(server, "gate", self.resource, "held");
        hook["rules"][0]["operations"] = json!([self.operation]);
        hook["timeoutSeconds"] = json!(30);
        configure_webhooks(world, 0, "validating", &[hook]);
        server.clear_reviews();

        testbed::clock::threads(|scope| {
            let gate = server.gate.lock();
            let held = scope.spawn(|| sh(world, 0, &format!("{} 2>&1 || true", self.line)));
            world.until("the request has passed its checks", || !server.reviews("/gate").is_empty());

            sh(world, 1, &format!("skein delete validatingwebhookconfiguration test && {rival}"));
            drop(gate);
            held.join().unwrap()
        })
    }
}

fn cli_and_api_see_the_same_objects(world: &World) {
    sh(world, 1, "skein volume create --label a=b My_data && skein run --rm -v My_data:/data small:1 true");
    sh(world, 0, "skein network create --label a=b lab");
    for (noun, name) in [("volume", "My_data"), ("network", "lab")] {
        let inspect_output: Value =
            serde_json::from_str(&sh(world, 0, &format!("skein {noun} inspect {name}"))).unwrap();
        assert_eq!(inspect_output[0], engine(world, 1, "GET", &format!("/{noun}s/{name}")));

        let list = format!("skein {noun} ls -f label=a=b --format '{{{{.Name}}}}'");
        assert_eq!(sh(world, 0, &list).trim(), name);
        assert_refused(world, &format!("skein {noun} ls -f size=1"), "invalid --filter");
        assert_refused(world, &format!("skein {noun} rm missing"), &format!("skein {noun} ls"));
        assert_eq!(sh(world, 0, &format!("skein {noun} rm -f missing")), "");
    }

    let anonymous_name = sh(world, 0, "skein volume create");
    assert_eq!(anonymous_name.trim().len(), 64);
    let prune_report = engine(world, 0, "POST", "'/volumes/prune?filters=%7B%22all%22:%5B%221%22%5D%7D'");
    assert_eq!(
        prune_report["VolumesDeleted"],
        json!([anonymous_name.trim()]),
        "another node's volume is kept"
    );
    assert_contains(&engine(world, 0, "DELETE", "/volumes/My_data").to_string(), "another node");
    assert_eq!(sh(world, 0, "skein volume prune -af"), "Deleted Volumes:\nMy_data\n");
    assert_eq!(engine(world, 0, "POST", "/networks/prune")["NetworksDeleted"], json!(["lab"]));

    world.apply(0, &web_deployment("resting", 0));
    sh(world, 0, "skein tag small:1 spare:1");
    assert_contains(&sh(world, 0, "skein system prune -af --volumes"), "Untagged: spare:1\nTotal");
    sh(world, 0, "skein tag small:1 spare:1");
    let prune_report = engine(world, 0, "POST", "'/images/prune?filters=%7B%22dangling%22:%5B%220%22%5D%7D'");
    assert_eq!(prune_report, json!({"ImagesDeleted": [{"Untagged": "spare:1"}], "SpaceReclaimed": 0}));
}

fn volume_used_or_recreated_meanwhile_is_kept(world: &World, server: &Server) {
    let engine_remove = format!("{ENGINE_CURL} -X DELETE localhost/volumes/data");
    let mount = "skein create --name user -v data:/data small:1";
    let recreate = "skein volume rm data && skein volume create data";

    for (line, rival, expected) in [
        ("skein volume prune -af && echo nothing", mount, "nothing"),
        ("skein volume prune -af && echo nothing", recreate, "nothing"),
        ("skein volume rm data", recreate, "Precondition failed"),
        (engine_remove.as_str(), mount, "volume is in use by container user"),
    ] {
        sh(world, 0, "skein volume create --label app=held data");
        let output =
            DelayedCommand { line, operation: "DELETE", resource: CLAIMS }.overtaken_by(world, server, rival);
        assert_contains(output.lines().next().unwrap(), expected);

        let metadata = &world.get(0, CLAIMS, "data")["metadata"];
        assert!(
            metadata.is_object() && metadata["deletionTimestamp"].is_null(),
            "{line}, {rival}: {metadata}"
        );
        sh(world, 0, "skein rm -f user && skein volume rm data");
    }
}

fn network_or_container_used_meanwhile_is_kept(world: &World, server: &Server) {
    sh(world, 0, "skein network create --label app=held lab");
    let patch = json!({"spec": {"template": {"metadata": {"annotations": {"skein.dev/network": "lab"}}}}});
    let prune = DelayedCommand { line: "skein network prune -f", operation: "DELETE", resource: "networks" };
    assert_eq!(
        prune.overtaken_by(world, server, &format!("skein patch deployment resting -p '{patch}'")),
        ""
    );
    assert_refused(world, "skein network rm lab", "in use by deployment resting");
    sh(world, 0, "skein delete deployment resting && skein network rm lab");

    sh(world, 0, "skein create --name late --label app=held small:1 sleep 999");
    let prune = DelayedCommand { line: "skein prune -f", operation: "DELETE", resource: "pods" };
    assert_eq!(prune.overtaken_by(world, server, "skein start late"), "");
    sh(world, 0, "skein exec late true && skein stop -t 0 late");
    assert_contains(&sh(world, 0, "skein prune -f"), "Deleted Containers:");
}

fn create_fails_if_volume_or_network_is_removed(world: &World, server: &Server) {
    for (noun, flags) in [("volume", "-v gone:/data"), ("network", "--network gone")] {
        sh(world, 0, &format!("skein {noun} create gone"));
        let line = &format!("skein create --label app=held {flags} small:1");
        let create = DelayedCommand { line, operation: "CREATE", resource: "pods" };

        let output = create.overtaken_by(world, server, &format!("skein {noun} rm gone"));
        assert_contains(&output, &format!("{noun} gone was removed while"));
    }

    sh(world, 0, "skein network create gone && skein create --name late --label app=held small:1");
    let connect =
        DelayedCommand { line: "skein network connect gone late", operation: "UPDATE", resource: "pods" };
    assert_contains(&connect.overtaken_by(world, server, "skein network rm gone"), "not found");
    sh(world, 0, "skein rm late");
}

fn terminating_claim_gets_no_new_users(world: &World) {
    sh(world, 0, "skein run --name holder -v doomed:/data small:1 true");
    world.api(0).delete(&format!("/api/v1/namespaces/default/{CLAIMS}/doomed")).unwrap();
    assert_refused(world, "skein run -v doomed:/data small:1 true", "is being removed");

    let mut late_pod = pod("late", "true", "Never");
    late_pod["spec"]["nodeName"] = json!("host1");
    late_pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "doomed"}}]);
    world.apply(0, &late_pod);
    world.until("the pod says why it waits", || {
        sh(world, 0, "skein describe pod late").contains("is being deleted")
    });

    sh(world, 0, "skein start -a holder && skein rm holder && skein delete pod late");
    world.until("the claim is gone", || world.get_list(0, CLAIMS).is_empty());
}

fn deletions_are_authorized_and_audited(world: &World) {
    let rules = json!([
        {"verbs": ["get", "list"], "apiGroups": ["*"], "resources": ["*"]},
        {"verbs": ["delete"], "apiGroups": ["*"], "resources": ["*"], "resourceNames": ["mine"]},
    ]);
    let role = json!({"metadata": {"name": "ann"}, "rules": rules});
    world.api(0).post("/apis/rbac.authorization.k8s.io/v1/clusterroles", &role).unwrap();
    sh(world, 0, "skein user add ann --no-password && skein kubeconfig --user ann >/srv/ann");
    sh(world, 0, "skein create clusterrolebinding ann --clusterrole ann --user ann");

    for name in ["mine", "theirs"] {
        sh(world, 0, &format!("skein volume create {name} && skein network create {name}"));
    }

    sh(world, 0, "skein create --name theirs small:1");

    let as_ann = "skein --kubeconfig /srv/ann";
    assert_eq!(sh(world, 0, &format!("{as_ann} network prune -f")), "mine\n");
    assert_eq!(sh(world, 0, &format!("! {as_ann} volume prune -af")), "Deleted Volumes:\nmine\n");

    for line in ["volume rm theirs", "network rm theirs", "prune -f", "image prune -af"] {
        assert_refused(world, &format!("{as_ann} {line}"), "cannot delete");
    }

    for line in ["volume create new", "network create new"] {
        assert_refused(world, &format!("{as_ann} {line}"), "cannot create");
    }

    world.until("the pruned claim is in the audit log", || {
        let logs: String = (0..3).map(|host| sh(world, host, "cat /var/lib/skein/audit/* || true")).collect();
        logs.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()).any(|entry| {
            entry["user"]["username"] == "ann"
                && entry["verb"] == "delete"
                && entry["objectRef"] == json!({"resource": CLAIMS, "namespace": "default", "name": "mine"})
                && entry["responseStatus"]["code"] == 200
        })
    });

    sh(world, 0, "skein rm theirs && skein volume rm theirs && skein network rm theirs");
}

fn stack_and_compose_never_write_together(world: &World) {
    let service = json!({
        "image": "small:1", "command": ["sleep", "999"], "stop_grace_period": "1s", "networks": {"default": null},
        "volumes": [{"type": "volume", "source": "data", "target": "/data"}],
    });
    let project = json!({
        "name": "shop", "services": {"db": service},
        "networks": {"default": {"name": "shop_default"}}, "volumes": {"data": {"name": "shop_data"}},
    });
    std::fs::write(world.host(0).srv_path().join("project.json"), project.to_string()).unwrap();
    // A stand-in for `docker compose config`.
    sh(
        world,
        0,
        r"mkdir /srv/bin; printf '#!/bin/sh\ncat /srv/project.json\n' >/srv/bin/docker; chmod +x /srv/bin/*",
    );

    let run = "skein run -d --node host3 --label com.docker.compose.project=shop -v shop_data:/data";
    sh(world, 0, &format!("{run} --name shop-db-1 small:1 sleep 999"));
    assert_refused(world, DEPLOY, "skein compose down");
    assert_eq!(sh(world, 0, "skein network ls -q -f name=shop"), "", "a refused deploy changes nothing");

    sh(world, 0, &format!("skein stop -t 0 shop-db-1 && {DEPLOY}"));
    for line in ["skein start shop-db-1", "skein restart shop-db-1", &format!("{run} small:1 true")] {
        assert_refused(world, line, "skein stack rm shop");
    }
    assert_contains(
        &engine(world, 2, "POST", "/containers/shop-db-1/start").to_string(),
        "skein stack rm shop",
    );

    sh(world, 0, &format!("{} --rm --name once small:1 true", run.replace("run -d", "create")));
    assert_contains(&engine(world, 2, "POST", "/containers/once/start").to_string(), "two writers");
    world.until("the refused container is removed", || world.get(0, "pod", "once").is_null());

    sh(world, 0, "skein scale deployment/shop-db --replicas 0");
    world.until("the stack's pod has stopped", || world.get_list(0, "pods").len() == 1);
    sh(world, 0, "skein start shop-db-1");
    assert_refused(world, "skein scale deployment/shop-db --replicas 1", "skein compose down");
    sh(world, 0, "skein stack rm shop");
}

fn containers_of_a_dead_node_still_count(world: &World) {
    world.host(2).kill(KillMode::Silent).unwrap();
    world.until("the container's state is unknown", || {
        sh(world, 0, "skein inspect -f '{{.State.Status}}' shop-db-1 || true") == "unknown\n"
    });

    assert_eq!(sh(world, 0, "skein prune -f && skein volume prune -af"), "");
    assert_refused(world, DEPLOY, "skein compose down");
}
