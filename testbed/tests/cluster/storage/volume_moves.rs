//! Moving volumes between nodes: what arrives, and that no acknowledged write is lost when a move is disturbed.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::world::{World, pod};

const MOVES_PATH: &str = "/skein/v1/volume-moves";
const VOLUMES_DIRECTORY: &str = "/var/lib/skein/volumes";
/// The node that is never disturbed, and never has the database.
const WITNESS: usize = 2;

/// Appends the next number to the volume, then acknowledges it on its node's disk. It ignores SIGTERM while /srv/hold exists.
const WRITER: &str = "trap 'stop=1' TERM; touch /data/log; n=$(busybox wc -l < /data/log)
    while [ -z \"$stop\" ] || [ -e /srv/hold ]; do
        n=$((n + 1)); echo $n >> /data/log && echo $n >> /srv/acknowledged; sleep 0.05
    done";

/// Every kind of entry and of metadata.
const CREATE_TREE: &str = r#"mkdir -p d/empty && echo a > d/file && ln d/file hard && ln -s /etc/passwd out && ln -s d/file in
    mkfifo fifo && mknod null c 1 3 && echo b > "$(printf 'not\377utf8\nline')" && head -c 3M /dev/urandom > large
    truncate -s 1G sparse && echo end >> sparse && chown -h 12:34 d/file in fifo && chmod 4711 d/file && chmod 1700 d
    touch -h -d '2001-02-03 04:05:06.789' d/file in d"#;
const LIST_TREE: &str = r"find . ! -name log -printf '%p %y %m %U:%G %n %T@ %l\n' | sort | cat -v
    stat -c '%s %t:%T' sparse null; cat d/file not* large | cksum; tail -c 4 sparse";

/// The StatefulSet `db`, with the claims `data-db-0` and `wal-db-0`, on the first or the second node.
struct Database(World);

impl Database {
    fn start(name: &str) -> Database {
        let world = World::cluster(3, name);
        world.run(0, &["skein", "label", "node", "host1", "db=yes"]);
        world.run(0, &["skein", "label", "node", "host2", "db=yes"]);

        let mut spec = pod("db", WRITER, "Always")["spec"].clone();
        spec["terminationGracePeriodSeconds"] = json!(300);
        spec["nodeSelector"] = json!({"db": "yes"});
        spec["volumes"] = json!([{"name": "srv", "hostPath": {"path": "/srv"}}]);
        spec["containers"][0]["volumeMounts"] =
            json!(["data", "wal", "srv"].map(|name| json!({"name": name, "mountPath": format!("/{name}")})));

        let size = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        let claims = ["data", "wal"].map(|name| json!({"metadata": {"name": name}, "spec": size}));
        world.apply(0, &json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
            "spec": {"selector": {"matchLabels": {"app": "db"}}, "serviceName": "db", "volumeClaimTemplates": claims,
                "template": {"metadata": {"labels": {"app": "db"}}, "spec": spec}},
        }));

        world.until("the database runs", || world.pod_phase(0, "db-0") == "Running");
        Database(world)
    }

    fn skein(&self, words: &[&str]) -> String {
        self.0.run(WITNESS, &[&["skein"], words].concat())
    }

    /// The index of a claim's node, and its directory there.
    fn location(&self, claim: &str) -> (usize, String) {
        let volume: Value = serde_json::from_str(&self.skein(&["volume", "inspect", claim])).unwrap();
        let index = self.0.testbed.hosts().iter().position(|host| volume[0]["Node"] == host.name());
        (index.unwrap(), volume[0]["Mountpoint"].as_str().unwrap().into())
    }

    fn node(&self) -> usize {
        self.location("data-db-0").0
    }

    fn directory(&self) -> PathBuf {
        let (index, path) = self.location("data-db-0");
        self.0.host(index).data_path().join(path.strip_prefix("/var/lib/skein/").unwrap())
    }

    fn shell(&self, script: &str) -> String {
        let (index, path) = self.location("data-db-0");
        self.0.run(index, &["sh", "-ec", &format!("cd {path}; {script}")])
    }

    fn acknowledged_writes(&self, index: usize) -> Vec<usize> {
        let text = fs::read_to_string(self.0.host(index).srv_path().join("acknowledged"));
        text.unwrap_or_default().lines().map(|line| line.parse().unwrap()).collect()
    }

    /// Waits until the database writes on the node of its volumes and no other copy is left, and checks its log.
    fn verify_no_write_lost(&self, case: &str) -> usize {
        let world = &self.0;
        let node = self.node();
        assert_eq!(self.location("wal-db-0").0, node, "{case}");

        let earlier_writes = self.acknowledged_writes(node).len();
        world.until(&format!("{case}: the database writes"), || {
            let pod = world.get(WITNESS, "pod", "db-0");
            let is_current =
                pod["metadata"]["deletionTimestamp"].is_null() && pod["status"]["phase"] == "Running";
            is_current && self.acknowledged_writes(node).len() > earlier_writes
        });

        let copies = |index| world.run(index, &["sh", "-c", &format!("ls {VOLUMES_DIRECTORY} | wc -l")]);
        world.until(&format!("{case}: one copy is left"), || {
            copies(node) == "2\n" && copies(1 - node) == "0\n"
        });

        let acknowledged_numbers = [self.acknowledged_writes(0), self.acknowledged_writes(1)].concat();
        let log = fs::read_to_string(self.directory().join("log")).unwrap();
        assert!(log.lines().zip(1..).all(|(line, number)| line == number.to_string()), "{case}: {log}");
        assert!(
            acknowledged_numbers.iter().max() <= Some(&log.lines().count()),
            "{case}: an acknowledged write is missing"
        );
        assert_eq!(
            acknowledged_numbers.iter().collect::<BTreeSet<_>>().len(),
            acknowledged_numbers.len(),
            "{case}: a write was lost and repeated"
        );

        node
    }

    /// A budget that keeps a move which respects it in `Copying`.
    fn set_disruption_budget(&self, min_available: u32) {
        let spec = json!({"minAvailable": min_available, "selector": {"matchLabels": {"app": "db"}}});
        let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "db"}, "spec": spec});
        self.0.apply(WITNESS, &budget);
        self.0.until("the budget is in effect", || {
            let status = self.0.get(WITNESS, "pdb", "db")["status"].clone();
            status["desiredHealthy"].as_u64().unwrap_or(0) == u64::from(min_available)
        });
    }

    /// Starts a move to the other node, and returns the path of its status.
    fn start_move(&self, respects_budgets: bool) -> String {
        let world = &self.0;
        let node = self.0.host(1 - self.node()).name();
        let request = json!({"namespace": "default", "claims": ["data-db-0"], "node": node, "respectsBudgets": respects_budgets});
        let mut response = None;

        // A node that has just returned may not be ready yet.
        world.until("the move is accepted", || {
            response = world.api(WITNESS).post(MOVES_PATH, &request).ok();
            response.is_some()
        });

        format!("{MOVES_PATH}/{}", response.unwrap()["id"].as_str().unwrap())
    }

    fn until_status(&self, path: &str, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let mut status = Value::Null;
        self.0.until(what, || {
            status = self.0.api(WITNESS).get(path).unwrap_or_default();
            condition(&status)
        });
        status
    }

    fn until_blocked(&self, path: &str) {
        self.until_status(path, "the move waits", |status| {
            status["progress"]["waiting"].to_string().contains("budget")
        });
    }

    fn until_ended(&self, path: &str) -> Value {
        self.until_status(path, "the move ends", |status| {
            status["phase"] == "Moved" || status["phase"] == "Failed"
        })
    }

    fn hold_shutdown(&self, index: usize, is_held: bool) {
        let path = self.0.host(index).srv_path().join("hold");
        if is_held { fs::write(path, "").unwrap() } else { fs::remove_file(path).unwrap() }
    }

    /// Starts a move, and keeps it in a phase: by a budget, by the pod's shutdown, or by stopping the target's agent.
    fn start_move_until(&self, phase: &str) -> String {
        let source = self.node();
        if phase == "Copying" {
            self.set_disruption_budget(1);
            let path = self.start_move(true);
            self.until_blocked(&path);
            return path;
        }

        self.hold_shutdown(source, true);
        let path = self.start_move(false);
        self.until_status(&path, "the move stops the pod", |status| status["phase"] == "Stopping");
        self.0.until("the pod terminates", || {
            self.0.get(WITNESS, "pod", "db-0")["metadata"]["deletionTimestamp"].is_string()
        });

        if phase == "Finishing" {
            self.signal_agent(1 - source, Signal::SIGSTOP);
            self.hold_shutdown(source, false);
            self.until_status(&path, "the pod has stopped", |status| status["phase"] == "Finishing");
        }

        path
    }

    fn signal_agent(&self, index: usize, signal: Signal) {
        let host = self.0.host(index);
        let pid = host.machine_pid(host.agent_pid().unwrap().unwrap()).unwrap().unwrap();
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal).unwrap();
    }

    fn boot(&self, index: usize) {
        self.0.host(index).boot().unwrap();
        self.0.host(index).start_agent().unwrap();
    }
}

#[test]
fn move_keeps_metadata_and_drain_moves_back() {
    let db = Database::start("move");
    let world = &db.0;
    let source = db.node();
    let from = world.host(source).name();
    let to = world.host(1 - source).name();
    db.shell(CREATE_TREE);
    xattr::set(db.directory().join("d/file"), "user.note", b"\0kept").unwrap();

    let original_listing = db.shell(LIST_TREE);
    let assert_refused = |words: &[&str], expected: &str| {
        let output = world.fails(WITNESS, &[&["skein"], words].concat());
        assert!(output.contains(expected), "{output}");
    };
    assert_refused(&["volume", "move", "none", to], "no such volume");
    assert_refused(&["volume", "move", "data-db-0", "host3"], "pod db-0 does not fit there");
    assert_refused(&["volume", "move", "--cancel", "data-db-0"], "is not being moved");

    // A container that uses one of the volumes prevents the move.
    db.skein(&[
        "run",
        "-d",
        "--name",
        "reader",
        "--node",
        from,
        "-v",
        "wal-db-0:/wal",
        "small:1",
        "sleep",
        "999",
    ]);

    assert_refused(&["volume", "move", "data-db-0", to], "skein rm -f reader");
    assert_refused(&["node", "drain", from, "--move-volumes"], "skein rm -f reader");
    db.skein(&["rm", "-f", "reader"]);

    // A container without volumes also stops the drain, before anything has moved.
    db.skein(&["run", "-d", "--reschedule", "--name", "other", "--node", from, "small:1", "sleep", "999"]);
    assert_refused(&["node", "drain", from, "--move-volumes"], "--reschedule applies only to a failed node");
    db.skein(&["rm", "-f", "other"]);

    let output = db.skein(&["volume", "move", "data-db-0", to]);
    assert!(output.contains(&format!("Volumes data-db-0, wal-db-0 are now on {to}")), "{output}");
    assert_eq!(db.verify_no_write_lost("moved"), 1 - source);
    assert_eq!(db.shell(LIST_TREE), original_listing);
    assert_eq!(xattr::get(db.directory().join("hard"), "user.note").unwrap().unwrap(), b"\0kept");
    assert!(fs::metadata(db.directory().join("sparse")).unwrap().blocks() < 1024);

    let description = db.skein(&["describe", "pvc", "data-db-0"]);
    assert!(description.contains(&format!("Moved the volume from {from} to {to}")), "{description}");

    // A drain moves the volumes back, once the budget allows it.
    db.set_disruption_budget(1);
    let drain = world.host(WITNESS).spawn(["skein", "node", "drain", to, "--move-volumes"]).unwrap();
    world.until("the drain waits", || drain.stderr().contains("a disruption budget protects pod db-0"));
    assert!(db.skein(&["volume", "ls"]).contains(&format!("{to} (moving to {from})")));

    db.set_disruption_budget(0);
    drain.wait(std::time::Duration::from_secs(60)).unwrap().ok().unwrap();
    assert_eq!(db.verify_no_write_lost("drained"), source);
    assert_eq!(db.shell(LIST_TREE), original_listing);
}

#[test]
fn move_loses_no_write_when_a_node_is_killed() {
    let db = Database::start("move-kills");
    db.shell("head -c 4M /dev/urandom > ballast");

    for phase in ["Copying", "Stopping", "Finishing"] {
        for kills_source in [true, false] {
            let source = db.node();
            let case = format!("{phase}, source killed: {kills_source}");
            let victim = if kills_source { source } else { 1 - source };
            let path = db.start_move_until(phase);
            db.0.host(victim).kill(KillMode::Silent).unwrap();

            match (phase, kills_source) {
                ("Stopping", _) => db.hold_shutdown(source, false),
                ("Finishing", true) => db.signal_agent(1 - source, Signal::SIGCONT),
                ("Finishing", false) => {
                    assert_eq!(db.until_ended(&path)["phase"], "Failed", "{case}");
                    let before = db.acknowledged_writes(source).len();
                    db.0.until("the pod runs without the target", || {
                        db.acknowledged_writes(source).len() > before
                    });
                }
                _ => {}
            }

            db.boot(victim);
            if phase == "Copying" {
                db.set_disruption_budget(0);
            }

            let final_status = db.until_ended(&path);
            assert!(
                phase != "Copying" || final_status["phase"] == "Moved",
                "{case}: it continues: {final_status}"
            );
            assert_eq!(
                db.verify_no_write_lost(&case) != source,
                final_status["phase"] == "Moved",
                "{case}: {final_status}"
            );
        }
    }
}

#[test]
fn failed_move_leaves_the_volume_in_place() {
    let db = Database::start("move-faults");
    let world = &db.0;
    let source = db.node();
    let from = world.host(source).name();
    let to = world.host(1 - source).name();

    // The source is cut off.
    let path = db.start_move_until("Stopping");
    world.testbed.partition(&[&[from], &[to, "host3"]]).unwrap();
    assert_eq!(db.until_ended(&path)["reason"], format!("node {from} is unreachable"));
    db.hold_shutdown(source, false);
    world.testbed.heal().unwrap();
    assert_eq!(db.verify_no_write_lost("partition"), source);

    // The move is cancelled.
    db.start_move_until("Stopping");
    db.skein(&["volume", "move", "--cancel", "wal-db-0"]);
    db.hold_shutdown(source, false);
    assert_eq!(db.verify_no_write_lost("cancelled"), source);

    // The target's disk is too small.
    world.run(1 - source, &["mount", "-t", "tmpfs", "-o", "size=16m", "small", VOLUMES_DIRECTORY]);
    let path = db.start_move_until("Copying");
    db.shell("head -c 20M /dev/urandom > grown");
    let reason = db.until_ended(&path)["reason"].to_string();
    assert!(reason.contains("not enough disk space") || reason.contains("No space left"), "{reason}");
    assert_eq!(db.verify_no_write_lost("full during the copy"), source);
    let output = world.fails(WITNESS, &["skein", "volume", "move", "data-db-0", to]);
    assert!(
        output.contains("not enough disk space") && output.contains(&format!("unchanged on {from}")),
        "{output}"
    );
    assert_eq!(db.verify_no_write_lost("too small from the start"), source);
}

#[test]
fn move_copies_writes_to_a_dirty_mapping() {
    let db = Database::start("move-mapped");
    let path = db.directory().join("mapped");
    fs::write(&path, [0; 4096]).unwrap();

    let mut page = testbed::SharedPage::map(&path).unwrap();
    page.write(1);

    let modified_at = fs::metadata(&path).unwrap().modified().unwrap();
    // Only then may a pass record the file as sent.
    db.0.until("the file has settled", || modified_at.elapsed().is_ok_and(|age| age.as_millis() > 2_100));

    let source = db.node();
    let status_path = db.start_move_until("Stopping");
    page.write(2);
    drop(page);
    db.hold_shutdown(source, false);
    assert_eq!(db.until_ended(&status_path)["phase"], "Moved");
    assert_eq!(fs::read(db.directory().join("mapped")).unwrap()[0], 2);
}
