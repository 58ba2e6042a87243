//! Small runs as scripts: steps, the list's content over time, and a probe's failures.

use std::ops::Range;

use api::skein_v1::{Health, ObjectRef, Problems};
use serde::Deserialize;
use serde_json::json;

use super::check::{ProbeSamples, check};
use super::expectations::{are_listed_or_overdue, entry_for, have_lasted};
use super::history::{Answer, Finding, History, Reading, Recovery, Setting, Subject};
use crate::report::{Check, Sample, Verdict};

const SETTING: Setting = Setting {
    nodes: 3,
    voters: 3,
    timeout_factor: 1,
    slowdown: 1,
    is_encrypted: false,
    has_own_application: false,
    flood_end_ms: None,
};
const END_S: u64 = 300;

/// A run of five minutes whose list is read every other second. All times are in seconds.
struct Run {
    history: History,
    probes: Vec<ProbeSamples>,
}

fn finding(path: &str, health: Health, reason: &str) -> Finding {
    let (kind, rest) = path.split_once('/').unwrap();
    let (namespace, name) = rest.split_once('/').unwrap_or(("", rest));
    let object = ObjectRef {
        namespace: namespace.into(),
        kind: kind.into(),
        name: name.into(),
        ..ObjectRef::default()
    };

    Finding { object, health, reason: reason.into(), message: String::new() }
}

impl Run {
    /// It starts with a short fault that is listed, which makes it conclusive from second 20 on.
    fn new() -> Run {
        Run::with(SETTING)
    }

    fn with(setting: Setting) -> Run {
        let run = Run::empty(setting).step(1, "kill host3").listed(4..10, "Node/host3");
        run.step(10, "heal").recovery(18..20)
    }

    fn empty(setting: Setting) -> Run {
        let reading = |second: u64| Reading {
            at_ms: second * 1000,
            end_ms: second * 1000 + 100,
            node: Some("host1".into()),
            result: Ok(Answer { is_stale: false, findings: Vec::new() }),
        };

        let mut history = History::new(setting);
        history.readings = (0..END_S).step_by(2).map(reading).collect();
        Run { history, probes: Vec::new() }
    }

    fn step(mut self, second: u64, text: &str) -> Run {
        self.history.begin_step(&text.parse().unwrap(), second * 1000);
        self.history.complete_step(second * 1000);
        self
    }

    /// The steps take effect at second 30, and are healed at second 130.
    fn faults(self, steps: &[&str]) -> Run {
        steps.iter().fold(self, |run, step| run.step(30, step)).step(130, "heal")
    }

    fn edit(mut self, seconds: Range<u64>, change: impl Fn(&mut Reading)) -> Run {
        for reading in &mut self.history.readings {
            if seconds.contains(&(reading.at_ms / 1000)) {
                change(reading);
            }
        }
        self
    }

    fn listed(self, seconds: Range<u64>, path: &str) -> Run {
        self.listed_as(seconds, path, Health::Failing, "Broken")
    }

    fn listed_as(self, seconds: Range<u64>, path: &str, health: Health, reason: &str) -> Run {
        let finding = finding(path, health, reason);
        self.edit(seconds, |reading| reading.result.as_mut().unwrap().findings.push(finding.clone()))
    }

    fn without_quorum(self, seconds: Range<u64>) -> Run {
        let run = self.listed(seconds.clone(), "Cluster/quorum");
        run.edit(seconds, |reading| reading.result.as_mut().unwrap().is_stale = true)
    }

    /// Records a wait as the sampler does, from the readings up to its end.
    fn recovery(mut self, seconds: Range<u64>) -> Run {
        let at_ms = seconds.start * 1000;
        let end_ms = seconds.end * 1000;

        let later_readings = self.history.readings.split_off((seconds.end / 2) as usize);
        let remaining = self.history.remaining_since(at_ms);
        self.history.readings.extend(later_readings);

        self.history.recoveries.push(Recovery { at_ms, end_ms, remaining });
        self
    }

    /// A probe that fails on one route, and always succeeds through host1.
    fn outage(mut self, seconds: Range<u64>, subject: Subject, node: Option<&str>) -> Run {
        let sample = |second: u64, node: Option<&str>, has_failed: bool| Sample {
            at_ms: second * 1000,
            took_ms: 1,
            node: node.map(String::from),
            result: if has_failed { Err("refused".into()) } else { Ok(String::new()) },
        };
        let both_routes =
            |second| [sample(second, node, seconds.contains(&second)), sample(second, Some("host1"), false)];

        let samples = (0..END_S).flat_map(both_routes).collect();
        self.probes.push(ProbeSamples { name: "web".into(), subject, samples });
        self
    }

    fn check(&self) -> Check {
        check(&self.history, &self.probes)
    }

    #[track_caller]
    fn passes(&self) {
        let check = self.check();
        assert_eq!(check.verdict, Verdict::Passed, "{check:?}");
    }

    #[track_caller]
    fn fails_with(&self, expected: &str) {
        let check = self.check();
        assert!(matches!(&check.details[..], [detail] if detail.contains(expected)), "{check:?}");
        assert_eq!(check.verdict, Verdict::Failed);
    }
}

#[test]
fn run_without_a_listed_fault_or_a_recovery_is_inconclusive() {
    let never_listed = Run::empty(SETTING).step(1, "kill host3").step(10, "heal").recovery(18..20);
    let never_healed = Run::empty(SETTING).step(1, "kill host3").listed(4..END_S, "Node/host3");

    for run in [Run::empty(SETTING), never_listed, never_healed] {
        assert_eq!(run.check().verdict, Verdict::Inconclusive);
    }
    Run::new().passes();
}

#[test]
fn lasting_fault_must_be_listed_with_its_node() {
    let faults = [
        "kill host2",
        "stop-agent host2",
        "partition host2 host1,host3",
        "partition --port 4789/udp host2",
        "fill-disk host2",
        "clock host2 -400d",
        "clock host2 1970",
    ];

    for fault in faults {
        let run = || Run::new().faults(&[fault]);
        run().listed(40..130, "Node/host2").passes();
        run().fails_with("did not list node/host2");
        run().listed(40..130, "Node/host3").fails_with("did not list node/host2");
        run().listed_as(40..130, "Node/host2", Health::Progressing, "").fails_with("did not list node/host2");
    }
}

#[test]
fn lasting_fault_must_stay_listed() {
    let run = Run::new().faults(&["kill host2"]).listed(32..80, "Node/host2").listed(82..130, "Node/host2");
    run.fails_with("50.0 s after kill host2 at 0:30.0, host1 did not list node/host2");
}

#[test]
fn either_end_of_a_broken_link_may_be_listed() {
    for fault in ["partition --pair host2 host3", "partition --one-way host2 host3"] {
        let run = || Run::new().faults(&[fault]);
        run().listed(40..130, "Node/host3").passes();
        run().listed(40..130, "Node/host1").fails_with("node/host2 or node/host3");
    }
}

#[test]
fn faults_that_the_cluster_cannot_see_need_no_entry() {
    let faults = [
        "slow-cpu host2 30%",
        "slow-disk host2 300ms",
        "loss host2 5%",
        "delay host2 20ms",
        "clock host2 +30s",
        "reboot host2",
    ];
    for fault in faults {
        Run::new().faults(&[fault]).passes();
    }

    let overlay_cut = "partition --port 4789/udp host2".parse().unwrap();
    assert_eq!(entry_for(&overlay_cut, &Setting { is_encrypted: true, ..SETTING }), None);
}

#[test]
fn bound_grows_with_the_timeout_factor_the_slowdown_and_load() {
    let listed_from = |setting, faults: &[&str], second| {
        Run::with(setting).faults(faults).listed(second..130, "Node/host2")
    };
    let cases = [
        (SETTING, &["kill host2"][..], 50),
        (Setting { timeout_factor: 3, ..SETTING }, &["kill host2"][..], 58),
        (Setting { slowdown: 2, ..SETTING }, &["kill host2"][..], 64),
        (Setting { flood_end_ms: Some(1000), ..SETTING }, &["kill host2"][..], 86),
        (SETTING, &["slow-disk host1 2s", "kill host2"][..], 86),
    ];

    for (setting, faults, last_second) in cases {
        listed_from(setting, faults, last_second).passes();
        listed_from(setting, faults, last_second + 2).fails_with("did not list node/host2");
    }
}

#[test]
fn lost_quorum_must_be_listed_with_the_nodes_that_are_down() {
    let run = || Run::new().faults(&["kill host2", "stop-agent host3"]).listed(40..130, "Node/host2");

    run().listed(40..130, "Node/host3").without_quorum(40..130).passes();
    run().without_quorum(40..130).fails_with("did not list node/host3");
    run().listed(40..130, "Node/host3").fails_with("did not list cluster/quorum");

    let not_stale = run().listed(40..130, "Node/host3").listed(40..130, "Cluster/quorum");
    not_stale.fails_with("did not list cluster/quorum");
}

#[test]
fn node_without_a_quorum_need_not_know_of_a_half_broken_node() {
    Run::new().faults(&["fill-disk host2"]).without_quorum(40..130).passes();
}

#[test]
fn list_must_be_available_while_an_agent_runs() {
    let time_out = |reading: &mut Reading| reading.result = Err("timeout".into());
    let run = || Run::new().faults(&["kill host2"]);

    run().edit(30..130, time_out).fails_with("no node answered with node/host2: timeout");
    run().listed(32..130, "Node/host2").edit(60..70, time_out).passes();
    run().edit(30..130, time_out).edit(30..130, |reading| reading.node = None).passes();
}

#[test]
fn greedy_client_must_be_listed_and_passes_for_no_other_fault() {
    let run = || Run::with(Setting { flood_end_ms: Some(200_000), ..SETTING });
    let flooded = || run().listed_as(20..250, "Node/host2", Health::Degraded, "ClientLimitReached");

    run().fails_with("the greedy client ran for 200.0 s");
    flooded().recovery(140..150).recovery(210..260).passes();
    flooded().faults(&["kill host2"]).fails_with("did not list node/host2");
    flooded().recovery(210..240).fails_with("ClientLimitReached");
}

#[test]
fn lasting_outage_needs_a_fault_of_its_workload_its_route_or_the_quorum() {
    let run = || Run::new().faults(&["loss host2 50%"]).outage(40..80, Subject::Application, Some("host2"));

    for path in ["Deployment/default/web", "Service/default/web", "Node/host2", "Cluster/quorum"] {
        run().listed(60..62, path).passes();
        run().listed(90..100, path).fails_with("probe web failed through host2 for 39.0 s from 0:40.0");
    }
    for path in ["Node/host3", "StatefulSet/chaos/database", "DaemonSet/default/testbed-prober"] {
        run().listed(40..80, path).fails_with("probe web failed");
    }

    run()
        .listed_as(40..80, "Cluster/quorum", Health::Degraded, "VotersMissing")
        .fails_with("probe web failed");
}

#[test]
fn short_outage_needs_no_entry() {
    Run::new().faults(&["loss host2 50%"]).outage(40..70, Subject::Application, Some("host2")).passes();
}

#[test]
fn outage_of_the_database_is_not_explained_by_its_node_alone() {
    let run = Run::new().faults(&["kill host1"]).listed(32..130, "Node/host1");
    let run = run.outage(30..130, Subject::Database, None);

    run.fails_with("probe web failed for");
    run.listed(40..130, "StatefulSet/chaos/database").passes();
}

#[test]
fn progressing_explains_an_outage_only_after_maintenance() {
    let slow_start = |run: Run| {
        let run = run.listed_as(30..80, "Deployment/default/web", Health::Progressing, "Starting");
        run.outage(31..80, Subject::Application, Some("host2"))
    };

    slow_start(Run::new().step(30, "rollout deployment/web")).passes();
    slow_start(Run::new()).fails_with("probe web failed");
}

#[test]
fn list_must_become_empty_after_healing() {
    let run = || Run::new().faults(&["reboot host2"]);

    run().listed(30..190, "Node/host2").recovery(140..200).passes();
    run().listed(30..END_S, "Node/host2").recovery(140..200).fails_with("still listed: node/host2");

    let stuck = run().listed_as(30..END_S, "Deployment/default/web", Health::Progressing, "RollingOut");
    stuck.recovery(140..200).fails_with("RollingOut");

    let silent = run().edit(140..200, |reading| reading.result = Err("timeout".into()));
    silent.recovery(140..200).fails_with("no node had answered");
}

#[test]
fn images_may_be_progressing_because_pushes_continue() {
    let images = |health| Run::new().listed_as(20..END_S, "Cluster/images", health, "").recovery(40..50);

    images(Health::Progressing).passes();
    images(Health::Degraded).fails_with("still listed: cluster/images");
}

#[test]
fn leftover_is_reported_once() {
    let run = Run::new().faults(&["reboot host2"]).listed(30..END_S, "Node/host2");
    run.recovery(140..200).recovery(210..212).fails_with("after convergence at 2:20.0");
}

#[test]
fn maintenance_may_raise_a_fault_only_for_a_moment() {
    for step in ["rollout deployment/web", "drain host2", "add", "skein stop idle"] {
        let run = || Run::new().step(30, step);

        run().listed_as(30..60, "Deployment/default/web", Health::Progressing, "RollingOut").passes();
        run().listed(30..36, "Deployment/default/web").listed(38..44, "Deployment/default/web").passes();
        run().listed(30..38, "Deployment/default/web").fails_with("without a fault, listed for 5.9 s");
    }
}

#[test]
fn database_may_be_listed_while_its_node_is_drained() {
    let drain = |step| Run::new().step(30, step).listed(30..60, "StatefulSet/chaos/database");

    drain("drain host1").passes();
    drain("drain host2").fails_with("statefulset/chaos/database");
}

#[test]
fn scenario_may_break_its_own_objects() {
    let run = || Run::with(Setting { has_own_application: true, ..SETTING });

    run()
        .listed(20..END_S, "Job/default/broken")
        .listed(20..END_S, "Cluster/backups")
        .recovery(40..50)
        .passes();
    run().listed(20..END_S, "Deployment/chaos/guarded").recovery(40..50).fails_with("still listed");
}

#[test]
fn fault_is_held_until_it_is_listed_or_has_lasted() {
    let until = |mut run: Run, second: u64| {
        run.history.readings.retain(|reading| reading.at_ms < second * 1000);
        run.history
    };
    let unlisted = || Run::new().step(30, "kill host2");
    let listed = || unlisted().listed(34..END_S, "Node/host2");

    assert!(!are_listed_or_overdue(&until(listed(), 34)));
    assert!(are_listed_or_overdue(&until(listed(), 36)));
    assert!(!are_listed_or_overdue(&until(unlisted(), 54)));
    assert!(are_listed_or_overdue(&until(unlisted(), 56)));

    assert!(!have_lasted(&until(listed(), 64)));
    assert!(have_lasted(&until(listed(), 66)));
}

#[test]
fn answer_has_a_finding_for_each_cause() {
    let causes =
        json!([{"reason": "DiskPressure", "health": "degraded"}, {"reason": "New", "health": "progressing"}]);
    let list = json!({"isStale": true, "problems": [
        {"object": {"kind": "Cluster", "name": "quorum"}, "health": "failing"},
        {"object": {"kind": "Node", "name": "host1"}, "health": "degraded", "causes": causes},
    ]});

    let answer = Answer::of(&Problems::deserialize(list).unwrap());
    let findings: Vec<_> = answer.findings.iter().map(|each| (each.subject(), each.is_fault())).collect();
    assert_eq!(findings, [(Subject::Quorum, true), (Subject::Node, true), (Subject::Node, false)]);
    assert!(answer.is_stale);
}
