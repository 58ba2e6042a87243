//! `testbed run` and `testbed chaos`, used as CI would use them. No test asserts a failover time.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test's helpers fail as the test does")]

mod random_user;
#[path = "../cluster/support/run_directory.rs"]
mod run_directory;

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use testbed::slowdown::{self, stretch};

use run_directory::KeptOnFailure;

const CHECKERS: [&str; 12] = [
    "writes",
    "images",
    "fencing",
    "addresses",
    "policy",
    "network",
    "freshness",
    "convergence",
    "agents",
    "leaks",
    "diagnosis",
    "steps",
];

struct Run {
    code: Option<i32>,
    output: String,
    report: Value,
}

fn new_directory(name: &str) -> KeptOnFailure {
    KeptOnFailure(run_directory::create(&format!("scenario-{name}")))
}

fn run_testbed(directory: &Path, args: &[&str]) -> Run {
    let output = Command::new(env!("CARGO_BIN_EXE_testbed"))
        .args(args)
        .arg("--directory")
        .arg(directory)
        .output()
        .unwrap();

    let report = fs::read_to_string(directory.join("report.json"))
        .map_or(Value::Null, |text| serde_json::from_str(&text).unwrap());
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();

    Run { code: output.status.code(), output: text, report }
}

fn run_scenario(directory: &Path, text: &str) -> Run {
    let web = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/scenarios/apps/web.yaml");
    let file = directory.join("scenario.yaml");
    fs::write(&file, format!("manifests: ['{}']\n{text}", web.display())).unwrap();
    run_testbed(directory, &["run", file.to_str().unwrap()])
}

/// The time between a probe's samples.
struct Interval {
    usual_ms: u64,
    /// Most probes start processes, which would saturate a slow machine even at the stretched usual interval.
    slow_machine_ms: u64,
}

/// The fields that set a probe's interval and timeout, for this machine.
fn pace(interval: Interval, timeout: Duration) -> String {
    let is_slow = slowdown::factor().unwrap() > 1;
    let interval = Duration::from_millis(if is_slow { interval.slow_machine_ms } else { interval.usual_ms });

    format!("every: {}ms, timeout: {}ms", stretch(interval).as_millis(), stretch(timeout).as_millis())
}

impl Run {
    fn checks(&self, verdict: &str) -> Vec<&str> {
        let checks = self.report["checks"].as_array().into_iter().flatten();
        checks
            .filter(|check| check["verdict"] == verdict)
            .map(|check| check["name"].as_str().unwrap())
            .collect()
    }

    fn event_count(&self, kind: &str) -> usize {
        self.report["events"].as_array().unwrap().iter().filter(|event| event["kind"] == kind).count()
    }
}

#[test]
fn chaos_for_a_minute_breaks_no_guarantee() {
    let directory = new_directory("chaos");
    let run = run_testbed(&directory, &["chaos", "--minutes", "1", "--seed", "3"]);
    assert_eq!((run.code, run.checks("passed")), (Some(0), CHECKERS.to_vec()), "{}", run.output);
}

#[test]
fn sabotage_fails_every_targeted_checker() {
    let targets = [
        "writes",
        "images",
        "fencing",
        "addresses",
        "policy",
        "network",
        "freshness",
        "convergence",
        "leaks",
        "diagnosis",
    ];

    let directory = new_directory("sabotage");
    let run = run_testbed(
        &directory,
        &["chaos", "--minutes", "0.01", "--seed", "1", "--sabotage", &targets.join(",")],
    );
    assert_eq!((run.code, run.checks("failed")), (Some(1), targets.to_vec()), "{}", run.output);

    // The other sabotages leave problems in the list too.
    assert!(
        run.report["checks"].to_string().contains("still listed: service/chaos/orphan"),
        "{}",
        run.output
    );
}

#[test]
fn scenario_passes_with_every_kind_of_probe() {
    let often = pace(Interval { usual_ms: 100, slow_machine_ms: 250 }, Duration::from_secs(2));
    let seldom = pace(Interval { usual_ms: 500, slow_machine_ms: 2_000 }, Duration::from_secs(2));
    let client = pace(Interval { usual_ms: 2_000, slow_machine_ms: 5_000 }, Duration::from_secs(20));

    let scenario = format!(
        "probes:
  - {{http: 'http://any-node:30080/', expect: hello from web, {often}}}
  - {{tcp: 'any-node:30080', {often}}}
  - {{dns: web, expect: 10.43., {seldom}}}
  - {{command: 'curl -s --noproxy \"*\" -m 1 10.77.0.11:30080 || curl -s --noproxy \"*\" 10.77.0.12:30080', {seldom}}}
  - {{name: client, command: 'test -S $SKEIN_SOCKET && kubectl get --raw /version', {client}}}
  - {{name: inner-http, http: 'http://web/', expect: hello, {seldom}}}
  - {{name: inner-tcp, tcp: 'web:80', {seldom}}}
  - {{name: inner-command, command: 'wget -qO- web | grep hello', from: cluster, {seldom}}}
timeline:
  - {{at: 1s, do: kill leader}}
  - {{at: 3s, do: check-freshness}}
  - {{at: 4s, do: skein wait --for=condition=Available deployment/web --timeout=60s}}
duration: 7s
budget: 60s"
    );
    let directory = new_directory("holds");
    let run = run_scenario(&directory, &scenario);

    assert_eq!((run.code, run.checks("passed").len()), (Some(0), 10), "{}", run.output);
    assert_eq!((&run.report["version"], run.event_count("fault")), (&Value::from(1), 1));
    assert!(run.event_count("leader") >= 2, "{}", run.output);
    assert!(fs::read_to_string(directory.join("report.html")).unwrap().contains("<svg"));
}

#[test]
fn full_store_node_follows_changes_or_is_not_ready() {
    let directory = new_directory("full-store");
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenarios/full-store.yaml");
    let run = run_testbed(&directory, &["run", file.to_str().unwrap()]);
    assert_eq!(run.code, Some(0), "{}", run.output);
}

#[test]
fn scenario_over_budget_fails_and_keeps_logs() {
    let directory = new_directory("exceeds");
    let run = run_scenario(
        &directory,
        "nodes: 1
probes: [{name: web, http: 'http://host1:30080/', timeout: 500ms}]
timeline: [{at: 1s, do: kill host1}]
duration: 2s
budget: 2s",
    );

    assert_eq!((run.code, run.checks("failed")), (Some(1), vec!["budget:web"]), "{}", run.output);
    assert!(directory.join("evidence/host1.log").exists() && run.output.contains("--seed"));
}

#[test]
fn invalid_file_is_rejected_before_a_cluster_starts() {
    let directory = new_directory("invalid");
    let run = run_scenario(&directory, "probes: [{dns: web}]\ntimeline:\n  - {at: 1s, do: kill host7}\n");
    assert_eq!(run.code, Some(2));
    assert!(run.output.contains("scenario.yaml:4: unknown node 'host7'"), "{}", run.output);
    assert!(!directory.join("cluster").exists());

    let run = run_scenario(&directory, "probes: [{dns: web}]\nsetup: [skein get nodes, skein scael]\n");
    assert!(run.output.contains("scenario.yaml:3: unknown command 'skein scael'"), "{}", run.output);
}

#[test]
fn interrupted_run_reports_and_locks_its_directory() {
    let directory = new_directory("interrupted");
    let file = directory.join("scenario.yaml");
    fs::write(&file, "nodes: 1\nprobes: [{tcp: 'host1:6443'}]\nduration: 5m\n").unwrap();

    let mut command = Command::new(env!("CARGO_BIN_EXE_testbed"));
    command.arg("run").arg(&file).arg("--directory").arg(directory.as_os_str()).stdout(Stdio::piped());

    let mut first = command.spawn().unwrap();
    let mut lines = BufReader::new(first.stdout.take().unwrap()).lines().map(Result::unwrap);
    let has_started = lines.any(|line| line == "The timeline starts.");
    let second = run_testbed(&directory, &["run", file.to_str().unwrap()]);

    kill(Pid::from_raw(first.id().cast_signed()), Signal::SIGINT).unwrap();
    let output = lines.collect::<Vec<_>>().join("\n");
    assert_eq!((has_started, first.wait().unwrap().code()), (true, Some(130)), "{output}");
    assert!(output.contains("was interrupted"), "{output}");
    assert!(fs::read_to_string(directory.join("report.html")).unwrap().contains(">interrupted<"));

    let down = run_testbed(&directory, &["down"]);
    assert!(down.output.contains("The cluster is down"), "{}", down.output);
    assert!(second.code == Some(2) && second.output.contains(&first.id().to_string()), "{}", second.output);
}

#[test]
fn foreign_report_is_kept() {
    let directory = new_directory("foreign");
    fs::write(directory.join("report.json"), "7").unwrap();
    let run = run_scenario(&directory, "probes: [{dns: web}]");
    assert_eq!((run.code, run.report), (Some(2), Value::from(7)), "{}", run.output);
}
