//! Upgrades from 0.2.0, whose features must keep working while the nodes run different versions.

mod earlier_definitions;

use serde_json::json;

use super::release::THIRD_RELEASE;
use super::{
    HOSTS, cluster_of_release, keeps_workloads, until_version_is_raised, upgrade, upgrade_all,
    upgrade_by_own_command, upgrades_one_node_and_rolls_back,
};
use crate::support::shell::{sh, try_sh, until_prints};
use crate::support::volumes::{pod_with_claim, start_pod, storage_class, volume_path};
use crate::support::world::{World, pod};

#[test]
fn rolling_upgrade_disturbs_no_pod() {
    keeps_workloads(THIRD_RELEASE, |world, pods| upgrade_all(world, THIRD_RELEASE, pods));
}

#[test]
fn upgrade_command_installs_this_build() {
    keeps_workloads(THIRD_RELEASE, |world, _| upgrade_by_own_command(world));
}

#[test]
fn node_is_upgraded_and_rolled_back() {
    upgrades_one_node_and_rolls_back(THIRD_RELEASE);
}

#[test]
fn credentials_and_custom_resources_keep_working() {
    let world = &cluster_of_release(THIRD_RELEASE);
    sh(world, 0, "skein kubeconfig >/srv/old");
    define_widgets(world);

    for index in 0..HOSTS {
        upgrade(world, index, false);
        sh(world, 0, "skein kubeconfig --ttl 1h >/srv/new");

        for through in 0..HOSTS {
            let size = index * HOSTS + through + 1;
            assert_widget_is_applied(world, through, size);
            assert_kubeconfigs_work(world, through);
        }
    }

    until_version_is_raised(world);
    assert_widget_is_applied(world, 0, 100);
    assert_kubeconfigs_work(world, 0);
}

#[test]
fn volume_moves_between_versions_and_turns_private() {
    let world = &cluster_of_release(THIRD_RELEASE);
    world.apply(0, &storage_class("disk", "/srv/disk"));
    for name in ["stays", "moves"] {
        let mut pod = pod_with_claim(world, name, "disk");
        pod["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "host1"});
        start_pod(world, &pod);
        sh(world, 0, &format!("skein exec {name} -- sh -c 'echo one >/v/orders'"));
    }
    let path = volume_path(world, "stays");
    let read_as_nobody = format!("setpriv --reuid=65534 --regid=65534 --clear-groups cat {path}/orders");

    upgrade(world, 0, false);
    sh(world, 0, "skein delete pod moves && skein volume move moves host2 && skein volume move moves host1");
    assert_eq!(sh(world, 0, &format!("cat {}/orders", volume_path(world, "moves"))), "one\n");
    assert_eq!(sh(world, 0, &read_as_nobody), "one\n", "the layout stays while a rollback is possible");

    for index in 1..HOSTS {
        upgrade(world, index, false);
    }
    until_version_is_raised(world);
    until_prints(world, &read_as_nobody, "Permission denied");

    sh(world, 0, "skein exec stays -- sh -c 'echo two >>/v/orders'");
    assert_eq!(sh(world, 0, &format!("cat {path}/orders")), "one\ntwo\n");
    assert_eq!(world.get(0, "pod", "stays")["status"]["containerStatuses"][0]["restartCount"], 0);
}

#[test]
fn running_pod_gets_the_kubelets_log_paths_and_keeps_its_dns() {
    let world = &cluster_of_release(THIRD_RELEASE);
    let line = "echo first; while :; do nslookup -type=a kubernetes.default.svc.cluster.local >/dev/null && echo resolved || echo failed; sleep 0.1; done";
    let mut talker = pod("talker", line, "Always");
    talker["spec"]["nodeName"] = json!("host1");
    world.apply(0, &talker);
    until_prints(world, "skein logs talker", "resolved");

    let linked_log = || try_sh(world, 0, "cat /var/log/containers/talker_default_c-*.log").1;
    for index in 0..HOSTS {
        upgrade(world, index, false);
        let before = linked_log().matches("resolved").count();
        world.until("the linked log grows", || linked_log().matches("resolved").count() > before + 5);
    }

    until_version_is_raised(world);
    let log = sh(world, 0, "skein logs talker");
    assert!(log.starts_with("first\n") && !log.contains("failed"), "{log}");
    assert_eq!(world.get(0, "pod", "talker")["status"]["containerStatuses"][0]["restartCount"], 0);

    let listeners = sh(world, 0, "ss -lntu");
    assert!(!listeners.contains(":10250 ") && !listeners.contains(":53 "), "{listeners}");

    world.host(0).stop_agent(nix::sys::signal::Signal::SIGTERM).unwrap();
    world.host(0).start_agent_with(&["--kubelet-port", "10250", "--no-log-links"], true).unwrap();
    until_prints(world, "ss -ltn", ":10250 ");
    until_prints(world, "skein logs talker", "first");
    assert!(linked_log().contains("No such file"));
}

#[test]
fn probes_of_a_running_pod_still_take_a_redirect_for_a_success() {
    let world = &cluster_of_release(THIRD_RELEASE);
    let create = |name| {
        // The server redirects to /health/, which does not exist.
        let mut server = pod(name, "busybox mkdir /tmp/health; exec httpd -f -vv -p 8080 -h /tmp", "Always");
        server["spec"]["nodeName"] = json!("host1");
        server["spec"]["containers"][0]["readinessProbe"] =
            json!({"httpGet": {"path": "/health", "port": 8080}, "periodSeconds": 1});
        world.apply(0, &server);
    };
    let responses = |status| try_sh(world, 0, "skein logs old").1.matches(status).count();

    create("old");
    until_prints(world, "skein logs old", "response:302");
    upgrade(world, 0, false);

    create("new");
    until_prints(world, "skein logs new", "response:404");

    let before = responses("response:302");
    world.until("the new agent probes the old pod", || responses("response:302") > before + 3);
    assert_eq!(responses("response:404"), 0);
    assert_eq!(world.get(0, "pod", "old")["status"]["containerStatuses"][0]["ready"], true);
}

fn define_widgets(world: &World) {
    let spec = json!({
        "type": "object",
        "properties": {"size": {"type": "integer"}},
        "x-kubernetes-validations": [{"rule": "self.size > 0"}],
    });

    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"kind": "Widget", "plural": "widgets"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    });

    world.apply(0, &definition);

    for index in 0..HOSTS {
        world.until("widgets are served", || world.api(index).get("/apis/example.com/v1/widgets").is_ok());
    }
}

/// Applies a Widget server-side through one node, which must also enforce its rule and its field's owner.
fn assert_widget_is_applied(world: &World, through: usize, size: usize) {
    let apply = |manager: &str, size: usize| {
        let path = format!("/apis/example.com/v1/namespaces/default/widgets/one?fieldManager={manager}");
        let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "one"}, "spec": {"size": size}});
        world.api(through).request("PATCH", &path, "application/apply-patch+yaml", &widget.to_string())
    };

    apply("owner", size).unwrap();
    assert_eq!(world.get((through + 1) % HOSTS, "widget", "one")["spec"]["size"], size);

    let validation_error = apply("owner", 0).unwrap_err().to_string();
    assert!(validation_error.contains("self.size > 0"), "{validation_error}");
    let conflict = apply("other", size + 1).unwrap_err().to_string();
    assert!(conflict.contains("conflict"), "{conflict}");
}

fn assert_kubeconfigs_work(world: &World, through: usize) {
    let server = format!("https://{}:6443", world.host(through).address());
    for file in ["/srv/old", "/srv/new"] {
        world.run(0, &["kubectl", "--kubeconfig", file, "--server", &server, "get", "nodes"]);
    }
}

#[test]
fn stack_gets_stable_addresses_without_new_pods() {
    let world = &cluster_of_release(THIRD_RELEASE);
    world.load_image(0);

    let service = |command: &str| json!({"image": "small:1", "command": ["sh", "-c", command], "networks": {"default": null}});
    let mut project = json!({
        "services": {"app": service("httpd -f -p 80 -h /www"), "client": service("sleep 999")},
        "networks": {"default": {}}, "volumes": {"data": {}},
    });
    project["services"]["app"]["volumes"] = json!([
        {"type": "volume", "source": "data", "target": "/data"},
        {"type": "bind", "source": "/srv/bin", "target": "/programs", "read_only": true},
    ]);

    // A stand-in for Compose prints the project.
    std::fs::write(world.host(0).srv_path().join("project.json"), project.to_string()).unwrap();
    sh(world, 0, r"printf '#!/bin/sh\ncat /srv/project.json\n' > /srv/bin/docker; chmod +x /srv/bin/docker");

    let in_client = |line: &str| sh(world, 0, &format!("skein exec deployment/shop-client -- {line}"));
    let deploy = || {
        sh(world, 0, "skein stack deploy --wait shop");
        assert_eq!(in_client("wget -qO- app"), "hello\n");
        sh(world, 0, "skein get pods -o name")
    };

    let pods = deploy();
    let pod_address =
        sh(world, 0, "skein get pods -l skein.dev/service=app -o jsonpath='{.items[0].status.podIP}'");
    let resolves_to_pod = || {
        in_client("nslookup -type=a app.default.svc.cluster.local")
            .lines()
            .any(|line| line.ends_with(pod_address.trim()))
    };

    upgrade(world, 0, false);
    assert_eq!(deploy(), pods);
    assert!(resolves_to_pod(), "older nodes cannot translate a stable address");

    for index in 1..HOSTS {
        upgrade(world, index, false);
    }

    until_version_is_raised(world);
    world.until("the name has a stable address", || !resolves_to_pod());
    assert_eq!(deploy(), pods);
}
