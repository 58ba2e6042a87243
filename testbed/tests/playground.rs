//! `testbed up` and every fault command, through the command line, each checked by its observable effect.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test's helpers fail as the test does")]

#[path = "cluster/support"]
mod support {
    pub mod cases;
    pub mod run_directory;
}

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use serde_json::Value;
use sha2::{Digest, Sha256};
use testbed::{clock, slowdown, small_image};

use support::cases::{cases, run_in_order};
use support::run_directory::{self, KeptOnFailure};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A copy of the two binaries under their packaged names, and a cluster directory. Dropping it runs `down`.
struct Playground {
    root: KeptOnFailure,
}

/// A link saves time and space, but cannot cross file systems.
fn link_or_copy(from: &Path, to: &Path) {
    if std::fs::hard_link(from, to).is_err() {
        std::fs::copy(from, to).unwrap();
    }
}

impl Playground {
    fn new(name: &str) -> Playground {
        let root = KeptOnFailure(run_directory::create(&format!("playground-{name}")));
        let testbed = Path::new(env!("CARGO_BIN_EXE_testbed"));
        let skein = std::env::var_os("SKEIN_BIN").map_or(testbed.with_file_name("skein"), PathBuf::from);

        link_or_copy(testbed, &root.join("skein-testbed"));
        link_or_copy(&skein, &root.join("skein"));
        Playground { root }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// With an empty environment, so that no proxy or cluster of the user's is involved.
    fn program(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new(program);
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("HOME", self.root.as_os_str());
        command.env("SKEIN_TEST_SLOWDOWN", slowdown::factor().unwrap().to_string());
        command.current_dir(self.root.as_os_str());
        command
    }

    fn command(&self, line: &str) -> Command {
        let mut words = line.split_whitespace();
        let mut command = self.program(self.path("skein-testbed"));
        command.args([words.next().unwrap(), "--directory", "cluster"]).args(words);
        command
    }

    fn run_ok(&self, line: &str) -> String {
        ok(&mut self.command(line))
    }

    fn assert_refused(&self, line: &str, expected: &str) {
        let output = self.command(line).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(expected), "{line}: {error}");
    }

    fn try_run_on(&self, node: &str, script: &str) -> Output {
        self.command(&format!("shell {node} bash -c")).arg(script).output().unwrap()
    }

    fn run_on(&self, node: &str, script: &str) -> String {
        ok(self.command(&format!("shell {node} bash -c")).arg(script))
    }

    fn skein(&self, line: &str) -> Command {
        let mut command = self.program(self.path("skein"));
        command.env("SKEIN_SOCKET", "cluster/skein.sock").args(line.split_whitespace());
        command
    }

    fn status(&self) -> Value {
        serde_json::from_str(&self.run_ok("status -o json")).unwrap()
    }

    fn state(&self, node: &str) -> Value {
        find_by_name(&self.status()["nodes"], node).unwrap()["state"].clone()
    }

    fn forward(&self, name: &str) -> Option<String> {
        Some(find_by_name(&self.status()["forwards"], name)?["local"].as_str()?.to_owned())
    }

    fn leader(&self) -> String {
        until("a leader", || self.status()["leader"].as_str().map(str::to_owned))
    }

    /// Applies a fault and returns the last node that it names.
    fn inject(&self, fault: &str) -> String {
        self.run_ok(fault).split_whitespace().last().unwrap().to_owned()
    }

    fn pings(&self, from: &str, to: &str) -> bool {
        self.try_run_on(from, &format!("ping -c1 -W0.5 {to}")).status.success()
    }

    fn wait_ready(&self, count: usize) {
        until("all nodes to be Ready", || {
            let nodes = text(self.skein("get nodes").output().unwrap());
            (nodes.matches(" Ready").count() == count && nodes.lines().count() == count + 1).then_some(())
        });
    }

    fn get(&self, address: &str) -> String {
        text(self.program("curl").args(["-s", "-m", "2", address]).output().unwrap())
    }
}

impl Drop for Playground {
    fn drop(&mut self) {
        let _ = self.command("down").output();

        // A failed test keeps the directory, but needs only its logs.
        for binary in ["skein-testbed", "skein", "original"] {
            let _ = std::fs::remove_file(self.path(binary));
        }
    }
}

fn find_by_name(list: &Value, name: &str) -> Option<Value> {
    list.as_array()?.iter().find(|item| item["name"] == name).cloned()
}

fn text(output: Output) -> String {
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn ok(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    text(output)
}

fn until<T>(what: &str, check: impl FnMut() -> Option<T>) -> T {
    clock::poll(TIMEOUT, Duration::from_millis(100), check).unwrap_or_else(|| panic!("timed out: {what}"))
}

const WEB: &str = r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 0
      volumes: [{name: srv, hostPath: {path: /srv}}]
      containers:
      - name: web
        image: small:1
        command: [sh, -c, 'echo hello >/srv/index.html; httpd -h /srv; while :; do echo >>/srv/ticks; sleep 0.05; done']
        volumeMounts: [{name: srv, mountPath: /srv}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}
"#;

#[test]
fn every_fault_command_has_its_effect() {
    let play = Playground::new("faults");
    assert!(play.run_ok("up --nodes 3").contains("skein-testbed kill"));
    deploy_web(&play);

    run_in_order(cases![
        invalid_commands_are_refused(&play),
        clients_use_forwards(&play),
        kubeconfigs_are_renewed(&play),
        partitions(&play),
        bad_links(&play),
        bad_disks(&play),
        stops(&play),
        power_cuts(&play),
        membership(&play),
        down_keeps_only_logs(&play),
    ]);
}

/// Writes the kubeconfig, and starts the workload that the cases observe.
fn deploy_web(play: &Playground) {
    small_image::write(&play.path("small.tar")).unwrap();
    ok(&mut play.skein("image load small.tar"));

    std::fs::write(play.path("web.yaml"), WEB).unwrap();
    std::fs::write(play.path("kubeconfig"), play.run_ok("kubeconfig")).unwrap();
    ok(play.program("kubectl").args(["--kubeconfig", "kubeconfig", "apply", "-f", "web.yaml"]));
}

fn invalid_commands_are_refused(play: &Playground) {
    play.assert_refused("up", "already running");
    play.assert_refused("kill host9", "the nodes are host1, host2, host3");
    play.assert_refused("start host1", "already running");
    play.assert_refused("shell host1 skein upgrade /usr/local/bin/skein", "up --upgradable");

    let outside = play.skein("upgrade skein --backups backups").output().unwrap();
    assert!(String::from_utf8_lossy(&outside.stderr).contains("run the command on a node"), "{outside:?}");
}

fn kubeconfigs_are_renewed(play: &Playground) {
    let read = |name: &str| std::fs::read_to_string(play.path(name)).unwrap();
    let old_outside = read("cluster/outside.kubeconfig");

    assert_ne!(play.run_ok("kubeconfig"), read("kubeconfig"));
    assert_ne!(read("cluster/outside.kubeconfig"), old_outside);
    play.run_on("outside", "kubectl get nodes");
}

fn down_keeps_only_logs(play: &Playground) {
    let api = play.forward("api").unwrap();
    play.run_ok("down");
    assert!(TcpStream::connect(api).is_err());
    assert!(!play.path("cluster/host1/disk").exists() && play.path("cluster/host1/agent.log").exists());

    play.assert_refused("status", "no cluster is running");
}

fn clients_use_forwards(play: &Playground) {
    assert_eq!(ok(&mut play.skein("run --rm testbed-busybox:1 echo preloaded")), "preloaded");
    play.assert_refused("forward 0", "0 is not in 1..");

    for name in ["service default/web:80", "ingress http"] {
        until(name, || (play.get(&play.forward(name)?) == "hello").then_some(()));
    }

    assert_eq!(play.get(&play.run_ok("forward 80 --address 10.77.0.12 --local 0")), "hello");
    assert_eq!(play.run_on("outside", "kubectl get nodes -o name | wc -l"), "3");
    assert_eq!(play.run_on("host2", "hostname"), "host2");
}

fn partitions(play: &Playground) {
    play.assert_refused("partition host1,host2,host3", "separate groups with spaces");
    let links =
        || [("host1", "host2"), ("host1", "host3"), ("host2", "host3")].map(|(a, b)| play.pings(a, b));
    for (fault, expected) in [
        ("partition host1 host2,host3", [false, false, true]),
        ("partition host3", [true, false, false]),
        ("partition --pair host1 host2", [false, true, true]),
    ] {
        play.run_ok(fault);
        assert_eq!(links(), expected, "{fault}");
        assert_eq!(play.status()["faults"][0], fault);
        assert!(play.pings("outside", "10.77.0.11"));

        play.run_ok("heal");
        until("the links", || (links() == [true; 3]).then_some(()));
    }

    // The agents ping each other too, but through the overlay.
    let counter = "nft 'add table inet pings; add chain inet pings input { type filter hook input priority 0; }; \
                   add rule inet pings input iifname eth0 icmp type echo-request counter'";
    for node in ["host1", "host2"] {
        play.run_on(node, counter);
    }

    let requests = |node| play.run_on(node, "nft list table inet pings | grep counter");
    let before = (requests("host1"), requests("host2"));
    play.run_ok("partition --one-way host1 host2");
    assert!(!play.pings("host1", "host2") && !play.pings("host2", "host1"));
    assert!(requests("host1") != before.0 && requests("host2") == before.1);

    play.run_ok("heal");

    let connects = |port| {
        play.try_run_on("host1", &format!("timeout 1 bash -c ': </dev/tcp/host2/{port}'")).status.success()
    };
    play.run_ok("partition --port 6443/udp host2");
    until("TCP to pass", || connects(6443).then_some(()));
    play.run_ok("partition --port 6443/tcp host2");
    assert!(!connects(6443) && connects(80));

    play.run_ok("heal");
}

fn bad_links(play: &Playground) {
    let reply_count = || play.run_on("outside", "ping -c200 -i0.002 -W1 10.77.0.12 | grep -c 'bytes from'");
    play.run_ok("loss host2 30%");

    // 49% of the round trips survive; these bounds are seven standard deviations away.
    assert!((48..148).contains(&reply_count().parse::<u32>().unwrap()));

    play.run_ok("heal");
    assert_eq!(reply_count(), "200");

    let fastest_ms = || {
        let summary = play.run_on("outside", "ping -c3 -i0.05 10.77.0.12 | awk -F'[ /]' '/^rtt/ {print $7}'");
        summary.parse::<f64>().unwrap()
    };
    play.run_ok("delay host2 200ms");
    assert!((200.0..400.0).contains(&fastest_ms()));

    play.run_ok("reboot host2");
    assert!(fastest_ms() >= 200.0, "the delay outlasts a reboot");

    until("TCP over the delayed link", || {
        (text(play.try_run_on("outside", "curl -s -m 5 10.77.0.12")) == "hello").then_some(())
    });
    play.run_ok("heal");
    assert!(fastest_ms() < 100.0);

    let has_address = || play.run_on("host2", "ip -4 address show dev eth0").contains("10.77.0.12");
    play.run_ok("remove-address host2");
    assert!(!has_address() && play.run_ok("status").contains("remove-address host2"));
    play.run_ok("reboot host2");
    assert!(!has_address(), "the fault outlasts a reboot");
    play.run_ok("heal");
    assert!(has_address() && play.run_on("host2", "ip route").contains("default via"));

    play.wait_ready(3);
}

fn bad_disks(play: &Playground) {
    let sync = || {
        let started = clock::now();
        let pod = ok(&mut play.skein("get pods -o name --field-selector spec.nodeName=host3"));
        let synced = play.skein(&format!("exec {pod} -- busybox sync -d /srv/index.html")).output().unwrap();
        synced.status.success().then(|| started.elapsed())
    };
    until("a container on host3", sync);
    play.run_ok("slow-disk host3 2s");
    assert!(until("a slow sync", sync) >= Duration::from_secs(2));
    play.run_ok("heal");
    until("a fast sync", || sync().filter(|took| *took < Duration::from_secs(2)));

    let write = || play.try_run_on("host3", "head -c 20M /dev/zero >/var/lib/skein/probe");
    let is_store_full = || text(play.try_run_on("host3", "skein node ls")).contains("disk full");
    play.run_ok("fill-disk host3");
    assert!(is_store_full());
    assert!(!play.run_on("host1", "skein get configmaps -A").contains("ballast"));
    assert!(String::from_utf8_lossy(&write().stderr).contains("No space left"));
    let image = std::fs::metadata(play.path("cluster/host3/disk")).unwrap();
    assert!(std::os::unix::fs::MetadataExt::blocks(&image) * 512 < 1 << 30, "the machine's disk is spared");
    play.run_ok("heal");
    until("the store to recover", || {
        (!play.run_on("host3", "skein node ls").contains("disk full")).then_some(())
    });

    play.run_ok("fill-disk host3");
    play.run_ok("reboot host3");
    until("a full store after the reboot", || is_store_full().then_some(()));

    // A node that is down during `heal` gets its space back when it starts.
    play.run_ok("kill host3");
    play.run_ok("heal --all");
    assert!(write().status.success());
    play.wait_ready(3);
}

fn stops(play: &Playground) {
    let ticks =
        |node: &str| std::fs::metadata(play.path(&format!("cluster/{node}/srv/ticks"))).unwrap().len();
    let progresses = |node: &str| {
        let before = ticks(node);
        until("the container to run", || (ticks(node) > before).then_some(()));
    };
    let leader = play.leader();
    progresses(&leader);
    assert_eq!(play.inject("pause leader"), leader);

    let before = ticks(&leader);
    let successor = play.leader();
    assert!(successor != leader && !play.pings(&successor, &leader));
    assert_eq!((ticks(&leader), play.state(&leader)), (before, "paused".into()));

    play.assert_refused(&format!("shell {leader} true"), "is paused");
    assert_eq!(play.inject("resume"), leader);

    progresses(&leader);
    play.wait_ready(3);

    let follower = play.inject("stop-agent follower");
    assert!(!play.try_run_on(&follower, "skein get nodes").status.success());
    assert_eq!(play.state(&follower), "agent-stopped");

    progresses(&follower);
    play.run_ok(&format!("start {follower}"));
    until("the agent", || play.try_run_on(&follower, "skein get nodes").status.success().then_some(()));
    play.wait_ready(3);
}

/// Writes two files on host1, and syncs one. The kernel would write the other back after 30 seconds.
fn write_before_power_cut(play: &Playground, name: &str) {
    // An agent that unpacks an image syncs the whole file system.
    play.run_ok("stop-agent host1");
    play.run_on(
        "host1",
        &format!("cd /var/lib/skein && echo unsynced >{name}.1 && echo synced >{name}.2 && sync {name}.2 ."),
    );
}

fn assert_only_synced_data_is_kept(play: &Playground, name: &str) {
    assert_eq!(play.run_on("host1", &format!("cat /var/lib/skein/{name}.*")), "synced");
}

fn power_cuts(play: &Playground) {
    play.run_on("host1", "touch /run/volatile");
    write_before_power_cut(play, "killed");
    play.run_ok("kill host1");
    assert!(!play.pings("outside", "10.77.0.11"));
    assert_eq!(play.state("host1"), "down");
    assert_ne!(play.leader(), "host1");
    ok(play.program("kubectl").args(["--kubeconfig", "kubeconfig", "create", "configmap", "written"]));
    ok(&mut play.skein("get configmap written"));
    assert_eq!(play.inject("start random"), "host1");
    assert_only_synced_data_is_kept(play, "killed");

    play.run_on("host1", "test ! -e /run/volatile && touch /run/volatile");
    write_before_power_cut(play, "rebooted");
    play.run_ok("reboot host1");
    play.run_on("host1", "test ! -e /run/volatile");
    assert_only_synced_data_is_kept(play, "rebooted");
    play.wait_ready(3);

    // Power returns to all nodes at once.
    for node in ["host1", "host2", "host3"] {
        play.run_ok(&format!("kill {node}"));
    }
    assert_eq!(play.run_ok("start"), "start host1 host2 host3");
    play.wait_ready(3);
    until("the last write", || {
        play.skein("get configmap written").output().unwrap().status.success().then_some(())
    });
}

fn membership(play: &Playground) {
    assert_eq!(play.inject("add"), "host4");
    play.wait_ready(4);
    let removed_node = play.inject("remove leader");
    play.wait_ready(3);
    assert!(!ok(&mut play.skein("get nodes")).contains(&removed_node));
    assert!(!play.pings("host4", &removed_node));
    play.assert_refused(&format!("start {removed_node}"), "was removed");

    // A node that the user has already taken off the member list is only powered off.
    play.run_ok("kill host4");
    until("the removal", || {
        play.skein("node rm host4 --force").output().unwrap().status.success().then_some(())
    });
    play.run_ok("start host4");
    play.run_ok("remove host4");
    assert_eq!(play.state("host4"), "removed");
}

#[test]
fn clock_fault_offsets_only_skein_across_reboots() {
    const DAY_S: i64 = 86_400;
    let play = Playground::new("clock");
    play.run_ok("up --nodes 1");

    // The agent stamps a new object, and its log, with its own time.
    let agent_time = || {
        let object: Value = until("the agent's time", || {
            let output = play.skein("create configmap stamped --dry-run=server -o json").output().unwrap();
            serde_json::from_slice(&output.stdout).ok()
        });
        object["metadata"]["creationTimestamp"].as_str().unwrap().parse::<jiff::Timestamp>().unwrap()
    };
    let days_from_now =
        |seconds: i64| (seconds - agent_cluster::clock::wall().as_second() + DAY_S / 2).div_euclid(DAY_S);

    assert_eq!(play.run_ok("clock leader +400d"), "clock host1 +400d");
    assert_eq!(days_from_now(agent_time().as_second()), 400);
    assert_eq!(days_from_now(play.run_on("host1", "date +%s").parse().unwrap()), 0);

    play.run_ok("clock host1 -2d");
    assert_eq!(days_from_now(agent_time().as_second()), -2);

    play.run_ok("clock host1 1970");
    play.run_ok("reboot host1");
    assert_eq!(play.status()["faults"][0], "clock host1 1970");
    assert!(agent_time().as_second() < DAY_S);
    let log = std::fs::read_to_string(play.path("cluster/host1/agent.log")).unwrap();
    assert!(log.contains("1970-01-01T"), "libraries read the same clock: {log}");

    play.run_ok("heal");
    assert_eq!(days_from_now(agent_time().as_second()), 0);
    assert_eq!(play.status()["faults"], serde_json::json!([]));
}

#[test]
fn upgrade_is_rehearsed_on_copies_of_the_binary() {
    let play = Playground::new("upgrade");
    ok(play.program("sh").args(["-ec", "strip -o original skein; rm skein; cp original skein"]));
    play.run_ok("up --nodes 2 --upgradable");

    // With a container, the first agent's sync delayer outlives it.
    deploy_web(&play);
    ok(&mut play.skein("rollout status daemonset/web"));

    let output =
        play.run_on("host1", "cd /srv; { cat /usr/local/bin/skein; echo newer; } >new; skein upgrade new");
    assert!(output.ends_with("All 2 nodes run the new binary."), "{output}");

    play.run_ok("add");
    play.run_ok("reboot host2");
    play.wait_ready(3);
    for node in ["host1", "host2", "host3"] {
        let agent = "$(dirname $(grep -als 'skein.[a]gent' /proc/[0-9]*/cmdline | head -1))";
        assert_eq!(play.run_on(node, &format!("tail -c 6 {agent}/exe")), "newer", "{node}");
    }

    play.run_ok("down");
    ok(play.program("cmp").args(["skein", "original"]));
    assert!(!play.path("cluster/host1/srv").exists());
}

#[test]
fn killed_owner_leaks_nothing_and_down_cleans_up() {
    let play = Playground::new("owner");
    play.assert_refused("up --nodes 0", "1 to 250");
    play.run_ok("up --nodes 1");
    play.assert_refused("remove host1", "no other node");

    let init = testbed::init_of(&play.path("cluster"), "host1").unwrap();
    play.run_ok("pause host1");

    let disk = play.path("cluster/host1/disk");
    let devices = || ok(Command::new("losetup").arg("--associated").arg(&disk));
    assert_ne!(devices(), "");

    ok(Command::new("sh").args(["-c", &format!("kill -KILL {}", play.status()["pid"])]));
    until("the node to end", || {
        (testbed::process_start(init).is_none() && devices().is_empty()).then_some(())
    });
    play.assert_refused("status", "has died");
    play.run_ok("down");
    assert!(!disk.exists());

    play.assert_refused("status", "no cluster is running");
}

/// Leaves a background process and a daemon running in the clients' network, and returns their PIDs.
fn leave_outside_processes(play: &Playground) -> Vec<i32> {
    let in_background = "sleep 600 >/dev/null 2>&1 & echo $!";
    let output = play.run_on("outside", &format!("{in_background}; setsid --wait sh -c '{in_background}'"));

    let pids: Vec<i32> = output.lines().map(|line| line.parse().unwrap()).collect();
    assert_eq!(running_count(&pids), 2, "{output}");
    pids
}

fn running_count(pids: &[i32]) -> usize {
    pids.iter().filter_map(|pid| testbed::process_start(*pid)).count()
}

#[test]
fn outside_processes_end_with_their_own_cluster() {
    let stopped = Playground::new("stopped");
    stopped.run_ok("up --nodes 1");
    let stopped_pids = leave_outside_processes(&stopped);

    let killed = Playground::new("killed");
    killed.run_ok("up --nodes 1");
    let killed_pids = leave_outside_processes(&killed);

    stopped.run_ok("down");
    until("the processes to end with 'down'", || (running_count(&stopped_pids) == 0).then_some(()));
    assert_eq!(running_count(&killed_pids), 2, "those of another cluster continue");

    ok(Command::new("sh").args(["-c", &format!("kill -KILL {}", killed.status()["pid"])]));
    until("the processes to end with the owner", || (running_count(&killed_pids) == 0).then_some(()));
}

/// Serves the small image on loopback under any name, also when it is asked as a proxy. It answers a
/// CONNECT itself, and sends the head of every request to the channel.
fn start_mock_registry() -> (u16, std::sync::mpsc::Receiver<String>) {
    let digest = |bytes: &[u8]| format!("sha256:{}", hex::encode(Sha256::digest(bytes)));
    let layer = small_image::layer().unwrap();
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let rootfs = serde_json::json!({"type": "layers", "diff_ids": [digest(&layer)]});
    let config =
        serde_json::json!({"architecture": architecture, "os": "linux", "config": {}, "rootfs": rootfs});
    let config = config.to_string().into_bytes();

    let describe = |kind: &str, bytes: &[u8]| serde_json::json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest(bytes), "size": bytes.len()});
    let kind = "application/vnd.oci.image.manifest.v1+json";
    let config_descriptor = describe("config.v1+json", &config);
    let layers = [describe("layer.v1.tar", &layer)];
    let manifest = serde_json::json!({"schemaVersion": 2, "mediaType": kind, "config": config_descriptor, "layers": layers});
    let manifest = manifest.to_string().into_bytes();

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();

    let (head_sender, heads) = std::sync::mpsc::channel();
    let serve = move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head = lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
            let body =
                [&layer, &config].into_iter().find(|blob| head.contains(&digest(blob))).unwrap_or(&manifest);
            let status = if head.starts_with("CONNECT") { "403 Forbidden" } else { "200 OK" };

            let _ = head_sender.send(head);
            let length = body.len();
            let _ = write!(
                stream,
                "HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
            );
            let _ = stream.write_all(body);
        }
    };

    clock::thread("registry", serve).unwrap();
    (port, heads)
}

#[test]
fn allow_pulls_works_directly_and_through_a_proxy() {
    let play = Playground::new("pulls");
    let (port, heads) = start_mock_registry();
    let proxy = format!("http://me:secret@127.0.0.1:{port}");
    ok(play.command("up --nodes 1 --allow-pulls").env("HTTPS_PROXY", &proxy).env("HTTP_PROXY", &proxy));
    let take_requests = || heads.try_iter().collect::<Vec<_>>().join("\n");
    let local = format!("host.skein.internal:{port}");
    let directory = format!("/etc/skein/certs.d/{local}");
    play.run_on(
        "host1",
        &format!("mkdir {directory}; echo 'server = \"http://{local}\"' >{directory}/hosts.toml"),
    );
    ok(&mut play.skein(&format!("pull {local}/small:1")));
    let direct_requests = take_requests();
    assert!(
        direct_requests.contains("GET /v2/small/blobs/") && !direct_requests.contains("Proxy-Authorization"),
        "{direct_requests}"
    );

    let tunnel_response =
        play.run_on("host1", &format!("curl -sS -p -x 10.77.0.100:3128 http://{local}/v2/"));
    assert!(tunnel_response.contains("schemaVersion"));

    assert!(!play.skein("pull registry.invalid/small:1").output().unwrap().status.success());
    let proxy_requests = take_requests();
    assert!(
        proxy_requests.contains("CONNECT registry.invalid:443")
            && proxy_requests.contains("Basic bWU6c2VjcmV0"),
        "{proxy_requests}"
    );
}
