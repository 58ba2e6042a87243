//! Whatever fails during a backup's pause, the pod continues, unless something else has frozen it.

use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::{SharedPage, clock};

use super::{set_max_pause, writer};
use crate::support::backup_steps::{
    self, FREEZER, Held, Step, copies, find_process, hold, until_clean, until_ended,
};
use crate::support::faults::isolate;
use crate::support::shell::{expect_exit, sh};
use crate::support::waits::holds_throughout;
use crate::support::workloads::{last_beat, uptime};
use crate::support::world::World;

const VOLUMES: &str = "/var/lib/skein/volumes";

/// A cluster with the writer on a follower, whose volumes are on a small disk.
struct Fixture {
    world: World,
    host: usize,
}

impl Fixture {
    fn new(name: &str, workload: fn(&str) -> Value) -> Fixture {
        let world = World::cluster(3, name);
        let host = world.follower();
        sh(
            &world,
            host,
            &format!("mkdir -p {VOLUMES}; mount -t tmpfs -o size=256m,mode=700 small {VOLUMES}"),
        );

        let mut set = workload(world.host(host).name());
        let probe = json!({"exec": {"command": ["true"]}, "periodSeconds": 1, "timeoutSeconds": 5, "failureThreshold": 1});
        set["spec"]["template"]["spec"]["containers"][0]["livenessProbe"] = probe;
        world.apply(0, &set);
        backup_steps::configure(&world, "--max-pause 1m");

        let fixture = Fixture { world, host };
        fixture.until_running("db");
        fixture
    }

    fn sh(&self, line: &str) -> String {
        sh(&self.world, self.host, line)
    }

    fn until_running(&self, name: &str) {
        let since = uptime();
        self.world.until("it writes", || last_beat(&self.world, self.host, name) > since);
    }

    fn assert_stays_frozen(&self, name: &str) {
        let beat = || last_beat(&self.world, self.host, name);
        let last = beat();
        assert!(holds_throughout(Duration::from_secs(1), || beat() <= last), "{name} runs");
    }

    fn hold_pause(&self) -> Held {
        let held = hold(&self.world, self.host, Step::Pause);
        self.world.until("the pod is frozen", || uptime() - last_beat(&self.world, self.host, "db") > 0.5);
        held
    }

    fn freezer(&self) -> Option<i32> {
        find_process(&self.world, self.host, FREEZER)
    }

    fn agent(&self) -> i32 {
        self.world.host(self.host).agent_pid().unwrap().unwrap()
    }

    fn assert_read_in_place(&self, id: &str, cause: &str) {
        let run = until_ended(&self.world, id);
        assert!(run["result"] == "complete" && run["warnings"].to_string().contains(cause), "{run}");
        assert_eq!(copies(&self.world, id)[0]["consistency"], "changed");

        self.until_running("db");
        until_clean(&self.world, self.host);
    }

    fn assert_interrupted(&self, id: &str) {
        backup_steps::release(&self.world, self.host);
        assert_ne!(until_ended(&self.world, id)["result"], "complete");

        self.until_running("db");
        until_clean(&self.world, self.host);
    }
}

#[test]
fn pause_ends_when_a_process_dies_or_the_node_is_cut_off() {
    let fixture = Fixture::new("pause-kills", writer);
    let host = fixture.world.host(fixture.host);

    let held = fixture.hold_pause();
    fixture.sh(&format!("kill -KILL {}", fixture.freezer().unwrap()));
    fixture.assert_read_in_place(&held.id, "could not be kept paused");

    // No new agent is needed.
    let held = fixture.hold_pause();
    host.stop_agent(Signal::SIGKILL).unwrap();
    fixture.until_running("db");
    host.start_agent().unwrap();
    fixture.assert_interrupted(&held.id);

    // Neither can act on the other's death.
    let held = fixture.hold_pause();
    let both = format!("{} {}", fixture.agent(), fixture.freezer().unwrap());
    fixture.sh(&format!("kill -STOP {both}; kill -KILL {both}"));
    fixture.assert_interrupted(&held.id);

    let held = fixture.hold_pause();
    isolate(&fixture.world, fixture.host);
    until_ended(&fixture.world, &held.id);
    fixture.world.testbed.heal().unwrap();
    fixture.assert_interrupted(&held.id);
}

#[test]
fn volumes_are_read_in_place_without_time_or_space() {
    let fixture = Fixture::new("pause-limits", writer);
    let world = &fixture.world;

    // Longer than the liveness probe tolerates.
    set_max_pause(world, "8s");
    fixture.assert_read_in_place(&fixture.hold_pause().id, "within a pause of 8s");
    assert_eq!(world.get(0, "pod", "db-0")["status"]["containerStatuses"][0]["restartCount"], 0);

    let held = hold(world, fixture.host, Step::Upload);
    fixture.sh(&format!("fallocate -l 160M {VOLUMES}/filler"));
    fixture.assert_read_in_place(&held.id, "its disk was running low");

    fixture.assert_read_in_place(&backup_steps::start(world), "no room for a temporary copy");

    // restic's own directory is full too.
    fixture.sh("cd /var/lib/skein; mount -t tmpfs -o size=1m full restic; fallocate -l 1M restic/filler");
    fixture.assert_read_in_place(&backup_steps::start(world), "No space left");
}

/// A pod gets a lease only if it could be replaced on another node, so its claims are ephemeral.
fn fenced_writer(node: &str) -> Value {
    let mut set = writer(node);
    let claims = set["spec"]["volumeClaimTemplates"].take();

    let volumes = set["spec"]["template"]["spec"]["volumes"].as_array_mut().unwrap();
    for claim in claims.as_array().unwrap() {
        let source = json!({"volumeClaimTemplate": {"spec": claim["spec"]}});
        volumes.push(json!({"name": claim["metadata"]["name"], "ephemeral": source}));
    }

    set
}

#[test]
fn backup_thaws_nothing_that_a_user_or_fencing_has_frozen() {
    let fixture = Fixture::new("pause-frozen", fenced_writer);
    let world = &fixture.world;

    let beat = "while :; do read now _ </proc/uptime; echo $now >>/srv/box; sleep 0.1; done";
    fixture
        .sh(&format!("skein run -d --name box -v c:/c -v /srv:/srv small:1 sh -c '{beat}'; skein pause box"));

    let id = backup_steps::start(world);
    until_ended(world, &id);
    assert_eq!(copies(world, &id)[0]["consistency"], "instant");
    fixture.assert_stays_frozen("box");

    fixture.sh("skein unpause box");
    fixture.until_running("box");
    fixture.sh("skein rm -f box");

    // The agent hangs, so the pod's lease expires before the pause does.
    let node = world.get(0, "node", world.host(fixture.host).name());
    assert!(node["metadata"]["annotations"]["skein.dev/fenced-pods"].to_string().contains("db-0"));
    fixture.sh("skein backup configure --max-pause 20s");

    let held = fixture.hold_pause();
    fixture.sh(&format!("kill -STOP {}", fixture.agent()));
    world.until("the pause has ended", || fixture.freezer().is_none());
    fixture.assert_stays_frozen("db");

    fixture.sh(&format!("kill -CONT {}", fixture.agent()));
    assert_ne!(until_ended(world, &held.id)["result"], "complete");
    until_clean(world, fixture.host);
}

#[test]
fn mapped_writes_are_noticed_and_reach_the_next_backup() {
    let world = &World::cluster(1, "backup-mmap");
    sh(world, 0, "skein run --rm -v data:/data small:1 sh -c 'echo >/data/mapped'");
    backup_steps::configure(world, "");

    let volume = sh(world, 0, &format!("ls {VOLUMES}"));
    let path = world.host(0).data_path().join("volumes").join(volume.trim()).join("mapped");
    let mut page = SharedPage::map(&path).unwrap();

    // The page is dirty again right after each writeback.
    let backup = world.host(0).spawn(["skein", "backup", "create"]).unwrap();
    let is_named = clock::poll(Duration::from_secs(120), Duration::ZERO, || {
        page.write(b'1');
        backup.stdout().contains("default/data").then_some(())
    });
    assert!(is_named.is_some(), "{}", backup.stdout());

    page.write(b'2');
    let id = backup_steps::start(world);
    until_ended(world, &id);
    assert_eq!(copies(world, &id)[0]["consistency"], "unchanged");

    expect_exit(world, 0, "skein volume restore copy --from data", 0, "");
    assert_eq!(sh(world, 0, "skein run --rm -v copy:/data small:1 cat /data/mapped"), "2");
}
