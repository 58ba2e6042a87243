//! Notifications and the heartbeat, with receivers in the testbed's external network.

use std::time::Duration;

use agent_cluster::identity::pki;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;
use testbed::formation::Formation;
use testbed::short_timers::{Divisor, Timer};

use crate::support::cases::{cases, run_in_order};
use crate::support::disks::{
    STORE_DIRECTORY, fill_store_disk, free_store_disk, with_small_disks, write_large_map,
};
use crate::support::receiver::{Behavior, Receiver};
use crate::support::shell::{expect_exit, expect_success, sh, try_sh};
use crate::support::short_timers::shorten_timers;
use crate::support::world::{World, web_deployment};

/// Part of every URL and token.
const SECRET: &str = "hunter2";
/// For the test that waits for the alert of a crash loop.
const DIVISOR: Divisor = Divisor::new(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

struct Fixture {
    world: World,
    /// Receives JSON over TLS.
    json: Receiver,
    /// Receives Slack's and ntfy's formats, and the heartbeat.
    text: Receiver,
    /// Hangs until a case lets it accept.
    late: Receiver,
}

impl Fixture {
    fn new(world: World) -> Fixture {
        world.load_image(0);

        let json = Receiver::with_tls(&world, 9443);
        let text = Receiver::start(&world, 9080);
        let late = Receiver::start(&world, 9081);
        late.set(Behavior::Hang);

        let directory = world.host(0).srv_path();
        std::fs::write(directory.join("ca.pem"), &json.ca_certificate).unwrap();
        std::fs::write(directory.join("token"), format!("token-{SECRET}\n")).unwrap();

        world.until("the cluster accepts receivers", || {
            try_sh(&world, 0, &format!("skein notifications add late {}/{SECRET}", late.url)).0 == 0
        });
        for arguments in [
            format!("add json {}/{SECRET} --ca-file /srv/ca.pem --token-file /srv/token", json.url),
            format!("add slack {}/slack/{SECRET} --format slack", text.url),
            format!("heartbeat {}/beat/{SECRET} --every 1s", text.url),
        ] {
            sh(&world, 0, &format!("skein notifications {arguments}"));
        }
        sh(
            &world,
            0,
            &format!("echo {}/ntfy/{SECRET} | skein notifications add ntfy - --format ntfy", text.url),
        );

        Fixture { world, json, text, late }
    }

    fn until_told(&self, receiver: &Receiver, change: &str) {
        self.world.until(change, || receiver.changes().iter().any(|told| told == change));
    }

    fn heartbeats(&self) -> usize {
        self.text.requests("/beat/").len()
    }

    fn await_heartbeats(&self, count: usize) {
        let expected = self.heartbeats() + count;
        self.world.until("heartbeats arrive", || self.heartbeats() >= expected);
    }

    fn leader(&self, seen_by: usize) -> usize {
        self.world.until("there is a leader", || self.world.leader(seen_by).is_some());
        self.world.leader(seen_by).unwrap()
    }
}

fn with_small_disks_and_short_timers(name: &str) -> World {
    let world = World::without_agents(3, name);
    shorten_timers(&world, DIVISOR);
    for index in 0..3 {
        world.run(index, &["mkdir", "-p", STORE_DIRECTORY]);
        world.run(index, &["mount", "-t", "tmpfs", "-o", "size=64m,mode=700", "small", STORE_DIRECTORY]);
    }

    world.start_agents(world.testbed.hosts()).unwrap();
    world.form_cluster();
    world
}

#[test]
fn leader_death_is_reported_despite_a_hanging_receiver() {
    let fixture = &Fixture::new(with_small_disks(3, "notify"));

    run_in_order(cases![
        test_message_shows_what_is_wrong(fixture),
        own_certificate_of_a_receiver_can_be_trusted(fixture),
        idle_cluster_sends_heartbeats_and_writes_nothing(fixture),
        next_leader_sends_what_the_dead_one_noticed(fixture),
    ]);
}

#[test]
fn problems_are_resolved_and_heartbeats_need_a_quorum() {
    let fixture = &Fixture::new(with_small_disks_and_short_timers("resolve"));

    run_in_order(cases![
        unfit_node_is_reported_and_resolved(fixture),
        receivers_can_be_filtered_and_silenced(fixture),
        rollback_is_resolved_by_the_next_rollout(fixture),
        receivers_survive_a_key_rotation(fixture),
        crash_is_reported_without_its_log(fixture),
        heartbeat_stops_without_a_quorum(fixture),
    ]);
}

fn test_message_shows_what_is_wrong(Fixture { world, json, .. }: &Fixture) {
    expect_exit(world, 1, "skein notifications test json", 0, "json accepted a test message from host2");
    let request = json.requests("/").remove(0);
    assert_eq!(request.header("authorization"), format!("Bearer token-{SECRET}"));
    assert_eq!(request.header("idempotency-key"), request.json()["id"]);

    let add = format!("skein notifications add json {}/{SECRET}", json.url);
    expect_exit(world, 0, &add, 1, "change it with --replace");
    expect_exit(world, 0, &format!("skein notifications add other {SECRET}"), 1, "must start with https://");
    expect_exit(world, 0, "skein notifications rm other", 1, "receivers \"other\" not found");

    expect_success(world, 0, &add.replace("add json", "add untrusted"));
    let error = expect_exit(world, 0, "skein notifications test untrusted", 1, "certificate");
    assert!(!error.contains(SECRET), "{error}");
    expect_success(world, 0, "skein notifications rm untrusted");
}

fn own_certificate_of_a_receiver_can_be_trusted(Fixture { world, .. }: &Fixture) {
    let receiver = Receiver::self_signed(world, 9444);
    std::fs::write(world.host(0).srv_path().join("server.crt"), &receiver.ca_certificate).unwrap();

    let add = format!("skein notifications add own {}", receiver.url);
    expect_success(world, 0, &format!("{add} --ca-file /srv/ca.pem"));
    expect_exit(world, 0, "skein notifications test own", 1, "certificate");

    expect_success(world, 0, &format!("{add} --ca-file /srv/server.crt --replace"));
    expect_exit(world, 0, "skein notifications test own", 0, "own accepted a test message");
    expect_success(world, 0, "skein notifications rm own");
}

fn idle_cluster_sends_heartbeats_and_writes_nothing(fixture: &Fixture) {
    let revision = || fixture.world.status(0).unwrap()["revision"].as_u64().unwrap();

    fixture.world.until("nothing is written between heartbeats", || {
        let before = revision();
        fixture.await_heartbeats(3);
        revision() == before
    });
}

fn expired_certificate() -> Value {
    let key = pki::new_key().unwrap();
    let request = pki::signing_request(&key).unwrap();
    let issued: Timestamp = "2020-01-01T00:00:00Z".parse().unwrap();
    let lifetime = std::time::Duration::from_secs(3_600);
    let authority = pki::Authority::create("test").unwrap();
    let certificate = authority.sign_member(&request, "old.test", &[], issued, lifetime).unwrap();

    json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "old"}, "type": "kubernetes.io/tls",
        "data": {"tls.crt": STANDARD.encode(certificate), "tls.key": STANDARD.encode(key)},
    })
}

fn next_leader_sends_what_the_dead_one_noticed(fixture: &Fixture) {
    let Fixture { world, json, text, late } = fixture;
    let leader = fixture.leader(0);
    let survivor = (leader + 1) % 3;
    let list = || sh(world, survivor, "skein notifications ls");

    // Two problems begin, and one of them ends before the leader dies.
    let mut stuck = web_deployment("stuck", 1);
    stuck["spec"]["progressDeadlineSeconds"] = json!(1);
    stuck["spec"]["template"]["spec"]["nodeSelector"] = json!({"no": "node"});
    world.apply(survivor, &stuck);
    world.apply(survivor, &expired_certificate());

    world.until("both are noticed", || list().contains("default/stuck") && list().contains("default/old"));
    sh(world, survivor, "skein delete secret old");
    world.until("the end is noticed", || !list().contains("default/old"));
    world.host(leader).kill(KillMode::Silent).unwrap();

    let node = world.host(leader).name();
    let changes = [
        "firing RolloutFailed deployment/default/stuck TimedOut".into(),
        "firing CertificateExpiring secret/default/old Expired".into(),
        "resolved CertificateExpiring secret/default/old Expired".into(),
        format!("firing NodeDown node/{node} Dead"),
    ];
    for change in &changes {
        fixture.until_told(json, change);
    }

    let has_cause =
        json.requests("/").iter().any(|request| request.body.contains("No node has the label no=node"));
    assert!(has_cause, "the alert of the rollout names the cause that 'why' knows");

    for path in ["/slack/", "/ntfy/"] {
        let is_told =
            || text.requests(path).iter().any(|request| request.body.contains(&format!("{node} is down")));
        world.until(path, is_told);
    }
    assert!(text.requests("/ntfy/")[0].header("title").starts_with("skein cluster "));
    fixture.await_heartbeats(1);

    // The receiver that has hung all the time now fails, and then recovers.
    world.until("a request hangs", || !late.requests("/").is_empty());
    assert!(late.changes().is_empty());
    late.set(Behavior::Refuse);
    world.until("the error is listed", || list().contains("503 Service Unavailable"));
    let report = expect_exit(world, survivor, "skein doctor", 1, "the receiver late has accepted no message");

    late.set(Behavior::Accept);
    for change in &changes {
        fixture.until_told(late, change);
    }
    world.until("the error is gone", || !list().contains("503"));

    let attempts = late.requests("/");
    assert_eq!(attempts[0].body, attempts[1].body, "a retry has the same ID and content");

    let texts = [report, list(), world.agent_log(0), world.agent_log(1), world.agent_log(2)];
    assert!(texts.iter().all(|text| !text.contains(SECRET)));
    expect_exit(
        world,
        survivor,
        &format!("grep -rl {SECRET} /var/lib/skein/store /var/lib/skein/audit"),
        1,
        "",
    );
}

fn unfit_node_is_reported_and_resolved(fixture: &Fixture) {
    let Fixture { world, json, .. } = fixture;

    // The leader itself, which hands over when its disk is full.
    let victim = fixture.leader(0);
    let observer = (victim + 1) % 3;
    let alert = format!("NodeUnfit node/{} StoreFull", world.host(victim).name());

    fill_store_disk(world, victim);
    let mut count = 0;
    world.until("the store is full", || {
        count += 1;
        let _ = write_large_map(world, observer, &format!("m{count}"));
        sh(world, observer, "skein node ls").contains("disk full")
    });
    fixture.until_told(json, &format!("firing {alert}"));

    free_store_disk(world, victim);
    fixture.until_told(json, &format!("resolved {alert}"));
}

/// Also starts the crash loop, whose alert is delayed.
fn receivers_can_be_filtered_and_silenced(Fixture { world, text, .. }: &Fixture) {
    for (name, flags) in [("shop", "--namespaces shop --severity critical"), ("quiet", "")] {
        expect_success(world, 0, &format!("skein notifications add {name} {}/{name}/ {flags}", text.url));
    }
    expect_exit(world, 0, "skein notifications silence quiet 1h", 0, "is silenced until");
    expect_exit(world, 0, "skein notifications silence quiet 31d", 1, "at most 30d");
    expect_exit(world, 0, "skein notifications ls", 0, "critical in shop");

    let mut crashing = web_deployment("crash", 1);
    crashing["metadata"]["namespace"] = json!("shop");
    crashing["spec"]["template"]["spec"]["containers"][0]["command"] =
        json!(["sh", "-c", "echo $((6*7))-secrets; exit 1"]);
    world.create_namespace("shop");
    world.apply(0, &crashing);
}

fn crash_is_reported_without_its_log(fixture: &Fixture) {
    let Fixture { world, json, text, .. } = fixture;
    let has_crash =
        |path| text.requests(path).iter().any(|request| request.body.contains("deployment/shop/crash"));

    // A crash must last for a window, and a new leader restarts that timer.
    let timeout = Timer::AlertWindow.shortened(DIVISOR) * 2 + Duration::from_secs(60);
    let has_arrived = testbed::clock::poll(timeout, POLL_INTERVAL, || has_crash("/shop/").then_some(()));
    assert!(has_arrived.is_some(), "{}", sh(world, 0, "skein notifications ls"));
    fixture.until_told(json, "firing WorkloadUnhealthy deployment/shop/crash ContainerFails");

    assert_eq!(text.requests("/shop/").len(), 1, "the rollout in another namespace is filtered out");
    assert!(text.requests("/").iter().all(|request| !request.body.contains("42-secrets")));
    expect_exit(world, 0, "skein doctor | grep problem", 0, "deployment/shop/crash is ");

    assert!(text.requests("/quiet/").is_empty());
    expect_exit(world, 0, "skein notifications silence quiet off", 0, "is not silenced");
    world.until("the silence has ended", || has_crash("/quiet/"));
    sh(world, 0, "skein delete -n shop deployment crash");
}

fn rollback_is_resolved_by_the_next_rollout(fixture: &Fixture) {
    let Fixture { world, json, .. } = fixture;
    let alert = "RolloutFailed deployment/default/web RolledBack";

    let mut web = web_deployment("web", 1);
    web["metadata"]["annotations"] = json!({"skein.dev/rollback-on-failure": "true"});
    world.apply(0, &web);
    sh(world, 0, "skein rollout status web");

    let mut broken = web.clone();
    broken["spec"]["progressDeadlineSeconds"] = json!(1);
    broken["spec"]["template"]["spec"]["nodeSelector"] = json!({"no": "node"});
    world.apply(0, &broken);
    fixture.until_told(json, &format!("firing {alert}"));
    assert!(sh(world, 0, "skein notifications ls").contains("Rolling back to revision 1"));

    web["spec"]["template"]["metadata"]["annotations"] = json!({"version": "2"});
    world.apply(0, &web);
    fixture.until_told(json, &format!("resolved {alert}"));
}

fn receivers_survive_a_key_rotation(fixture: &Fixture) {
    expect_success(&fixture.world, 0, "skein cluster rotate");
    expect_success(&fixture.world, 0, "skein cluster rotate --finish");

    expect_success(&fixture.world, 0, "skein notifications test json");
    fixture.await_heartbeats(2);
}

fn heartbeat_stops_without_a_quorum(fixture: &Fixture) {
    let Fixture { world, json, .. } = fixture;
    let leader = fixture.leader(0);
    let others = [(leader + 1) % 3, (leader + 2) % 3];

    for index in others {
        world.host(index).stop_agent(Signal::SIGKILL).unwrap();
    }
    world.until("the leader has stepped down", || world.leader(leader).is_none());

    // Each request waits three seconds for a leader.
    expect_exit(world, leader, "skein notifications ls", 1, "");
    let count = fixture.heartbeats();
    expect_exit(world, leader, "skein notifications ls", 1, "");
    assert_eq!(fixture.heartbeats(), count);

    world.host(others[0]).start_agent().unwrap();
    fixture.await_heartbeats(1);

    let alert = format!("NodeDown node/{} AgentStopped", world.host(others[1]).name());
    fixture.until_told(json, &format!("firing {alert}"));
    world.host(others[1]).start_agent().unwrap();
    fixture.until_told(json, &format!("resolved {alert}"));
    fixture.until_told(json, "resolved WorkloadUnhealthy deployment/shop/crash ContainerFails");

    let mut changes = json.changes();
    changes.retain(|change| change.contains("QuorumLost"));
    assert_eq!(
        changes,
        ["firing QuorumLost cluster/quorum NoQuorum", "resolved QuorumLost cluster/quorum NoQuorum"]
    );
}
