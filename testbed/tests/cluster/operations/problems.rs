//! Entries of the list of problems that take minutes to appear, or that need a cluster of their own.

use std::time::Duration;

use serde_json::{Value, json};
use testbed::short_timers::{Divisor, Timer};

use crate::support::cases::{cases, run_in_order};
use crate::support::disks::{STORE_DIRECTORY, delay_syncs, free_store_disk, with_small_disks};
use crate::support::gateway;
use crate::support::ingress::{deploy_web, ingress, web_tls_spec, write_certificate};
use crate::support::services::apply_service;
use crate::support::shell::{expect_exit, sh, try_sh, until_prints};
use crate::support::short_timers::shorten_timers;
use crate::support::world::{World, pod};

/// A CronJob must miss three runs.
const TIMEOUT: Duration = Duration::from_secs(240);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const EXIT_FAULT: i32 = 3;
const VOLUMES_DIRECTORY: &str = "/var/lib/skein/volumes";

/// Waits until the list has exactly these reasons for the object `KIND/NAME`.
#[track_caller]
fn until_listed(world: &World, object: &str, reasons: &[&str]) {
    let (kind, name) = object.split_once('/').unwrap();
    let mut output = String::new();

    let outcome = testbed::clock::poll(TIMEOUT, POLL_INTERVAL, || {
        output = try_sh(world, 0, "skein why -A -o json").1;
        let list: Value = output.parse().ok()?;
        let entries = list["problems"].as_array()?.iter();
        let entries =
            entries.filter(|entry| entry["object"]["kind"] == kind && entry["object"]["name"] == name);
        let causes = entries.flat_map(|entry| entry["causes"].as_array().unwrap());

        causes.map(|cause| cause["reason"].as_str().unwrap()).eq(reasons.iter().copied()).then_some(())
    });

    assert!(outcome.is_some(), "{object} should have {reasons:?}: {output}");
}

#[test]
fn slow_faults_are_listed_until_they_are_repaired() {
    let world = &with_small_disks(1, "problems");
    world.load_image(0);
    deploy_web(world, 1);

    // It misses its runs during the other cases.
    let job = json!({"spec": {"template": {"spec": pod("", "exec sleep 9999", "Never")["spec"]}}});
    let spec = json!({"schedule": "* * * * *", "concurrencyPolicy": "Forbid", "jobTemplate": job});
    world.apply(
        0,
        &json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "dump"}, "spec": spec}),
    );

    run_in_order(cases![
        gateway_names_its_missing_issuer(world),
        certificate_for_another_host_is_listed(world),
        separate_store_disk_is_listed_before_it_is_full(world),
        separate_volume_disk_is_listed_before_it_is_full(world),
        pool_outside_the_subnet_is_in_every_view(world),
        hung_job_blocks_its_cron_job(world),
    ]);

    until_prints(world, "skein why -A", "No problems found");
}

fn gateway_names_its_missing_issuer(world: &World) {
    gateway::install_definitions(world, 0);

    let tls = json!({"certificateRefs": [{"name": "shop-tls"}]});
    let listener =
        json!({"name": "shop", "protocol": "HTTPS", "port": 443, "hostname": "shop.test", "tls": tls});
    let mut edge =
        gateway::object("Gateway", "edge", json!({"gatewayClassName": "skein", "listeners": [listener]}));
    edge["metadata"]["annotations"] = json!({"cert-manager.io/cluster-issuer": "own"});
    world.apply(0, &edge);

    let rule = json!({"matches": [gateway::path_prefix("/")], "backendRefs": [gateway::backend("web", 1)]});
    world.apply(
        0,
        &gateway::object("HTTPRoute", "shop", json!({"parentRefs": [{"name": "edge"}], "rules": [rule]})),
    );

    until_listed(world, "HTTPRoute/shop", &["MissingIssuer"]);
    expect_exit(world, 0, "skein why gateway/edge", EXIT_FAULT, "ClusterIssuer own does not exist");

    let issuer = json!({
        "apiVersion": "cert-manager.io/v1", "kind": "ClusterIssuer", "metadata": {"name": "own"}, "spec": {"selfSigned": {}},
    });
    world.apply(0, &issuer);
    until_listed(world, "HTTPRoute/shop", &[]);
    until_listed(world, "Gateway/edge", &[]);
}

fn certificate_for_another_host_is_listed(world: &World) {
    world.apply(0, &ingress("web", json!({}), web_tls_spec()));

    for (host, reasons) in [("other.test", &["CertificateForOtherHost"][..]), ("web.test", &[])] {
        write_certificate(world, "web", &format!("DNS:{host}"));
        sh(world, 0, "skein delete secret web-tls --ignore-not-found");
        sh(world, 0, "skein create secret tls web-tls --cert /srv/web.crt --key /srv/web.key");
        until_listed(world, "Ingress/web", reasons);
    }
}

/// Leaves 4 MiB free.
fn nearly_fill(world: &World, directory: &str) {
    let free_kib = format!("$(df --output=avail -k {directory} | tail -n 1)");
    sh(world, 0, &format!("fallocate --length $(({free_kib} - 4096))KiB {directory}/filler"));
}

fn separate_store_disk_is_listed_before_it_is_full(world: &World) {
    nearly_fill(world, STORE_DIRECTORY);
    until_listed(world, "Node/host1", &["StoreDiskLow"]);
    assert_eq!(world.get(0, "node", "host1")["spec"]["taints"], Value::Null);

    free_store_disk(world, 0);
    until_listed(world, "Node/host1", &[]);
}

fn separate_volume_disk_is_listed_before_it_is_full(world: &World) {
    world.run(0, &["mkdir", "-p", VOLUMES_DIRECTORY]);
    world.run(0, &["mount", "-t", "tmpfs", "-o", "size=64m,mode=700", "small", VOLUMES_DIRECTORY]);
    nearly_fill(world, VOLUMES_DIRECTORY);
    sh(world, 0, "skein run --rm --volume data:/data small:1 true");
    until_listed(world, "PersistentVolumeClaim/data", &["VolumeDiskNearlyFull"]);

    sh(world, 0, &format!("rm {VOLUMES_DIRECTORY}/filler"));
    until_listed(world, "PersistentVolumeClaim/data", &[]);
}

/// As after a move of all nodes to another subnet.
fn pool_outside_the_subnet_is_in_every_view(world: &World) {
    let spec = json!({"addresses": ["192.0.2.10-192.0.2.20"]});
    world.apply(0, &json!({"apiVersion": "skein.dev/v1", "kind": "AddressPool", "metadata": {"name": "old"}, "spec": spec}));
    apply_service(world, "web", json!({"type": "LoadBalancer"}));

    until_listed(world, "Service/web", &["PoolOutsideSubnet"]);
    expect_exit(world, 0, "skein cluster status", 0, "are not in the nodes' subnet");
    expect_exit(
        world,
        0,
        "skein doctor | grep problem",
        0,
        "addresspool/old is degraded (PoolOutsideSubnet)",
    );

    sh(world, 0, "skein delete service/web ingress/web httproute/shop gateway/edge");

    // The proxy's Service keeps its address without any route.
    let (namespace, name) = api::ingress::SERVICE;
    expect_exit(world, 0, "skein delete addresspool old", 1, name);
    sh(world, 0, &format!("skein delete -n {namespace} service {name} && skein delete addresspool old"));
}

fn hung_job_blocks_its_cron_job(world: &World) {
    until_listed(world, "CronJob/dump", &["BlockedByJob"]);
    expect_exit(world, 0, "skein why cronjob/dump", EXIT_FAULT, "skein delete job dump-");

    sh(world, 0, "skein delete cronjob dump");
}

#[test]
fn hanging_disk_of_an_idle_node_is_reported_until_it_recovers() {
    const DIVISOR: Divisor = Divisor::new(4);
    /// Longer than the pending syncs. Each must exceed the threshold of a hang, which is never shortened.
    const SYNC_TIME: Duration = Duration::from_secs(80);

    let world = &World::without_agents(3, "hanging-disk");
    shorten_timers(world, DIVISOR);
    for index in 0..3 {
        world.start_agent_under(index, &["delay-syncs", "/srv/sync-ms"]);
        world.wait_for_unjoined_agent(index);
    }

    world.form_cluster();
    world.until("there is a leader", || world.leader(0).is_some());
    let leader = world.leader(0).unwrap();
    let victim = (leader + 1) % 3;

    let is_reported = || {
        let node = world.get(leader, "node", world.host(victim).name());
        let mut conditions = node["status"]["conditions"].as_array().unwrap().iter();
        conditions.any(|condition| condition["type"] == "StoreDiskHangs" && condition["status"] == "True")
    };

    delay_syncs(world, victim, 18_000);
    sh(world, leader, "skein create configmap written");
    world.until("the hang is reported", is_reported);

    let idle_time = SYNC_TIME + Timer::DiskRecovery.shortened(DIVISOR);
    let withdrawal = testbed::clock::poll(idle_time, POLL_INTERVAL, || (!is_reported()).then_some(()));
    assert!(withdrawal.is_none(), "the report has ended although the disk still hangs");

    delay_syncs(world, victim, 0);
    world.until("the report ends", || !is_reported());
}
