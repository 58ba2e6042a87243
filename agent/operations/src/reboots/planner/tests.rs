//! The planner's decision at each step, under each condition.

use api::skein_v1::RebootStep::{Checking, Draining, Rebooting, Recovering};
use api::skein_v1::obstacles::{Obstacle, ObstacleKind};
use control::obstacles::{Replicas, Tie, last_replicas};

use super::*;

const OPENING: Option<Timestamp> = Some(Timestamp::UNIX_EPOCH);

/// A run over `a` and `b` in a healthy cluster. The workload `web` has two ready pods on other nodes.
struct Case {
    record: Record,
    input: Input,
}

impl Case {
    fn at(step: RebootStep) -> Case {
        let nodes = vec!["a".into(), "b".into()];
        let mut run = new_run(
            "run".into(),
            Some("root".into()),
            Timestamp::UNIX_EPOCH,
            RebootOptions::default(),
            nodes,
        );
        run.current = Some(NodeReboot { node: "a".into(), step, boot_id: Some("1".into()) });

        let node = NodeFacts {
            report: Some(BootReport { boot_id: "1".into(), ..BootReport::default() }),
            is_healthy: true,
            is_cordoned: holds_cordon(&run),
            workloads: [("web".into(), Replicas { desired: 2, ready: 2, unschedulable: 0 })].into(),
            ..NodeFacts::default()
        };
        let baseline = Baseline { ready_pods: [("web".into(), 2)].into(), ..Baseline::default() };

        Case {
            record: Record { baseline, ..Record::new(run, 0, None) },
            input: Input { node: Some(node), ..Input::default() },
        }
    }

    fn node(&mut self) -> &mut NodeFacts {
        self.input.node.as_mut().unwrap()
    }

    fn report(&mut self) -> &mut BootReport {
        self.node().report.as_mut().unwrap()
    }

    fn set_web(&mut self, desired: usize, ready: usize, unschedulable: usize) {
        self.node().workloads.insert("web".into(), Replicas { desired, ready, unschedulable });
    }

    fn add_pod(&mut self, tie: Option<Tie>) {
        self.node().pods.push(NodePod { workload: "web".into(), is_ready: true, tie, ..NodePod::default() });
    }

    fn add_obstacle(&mut self, kind: ObstacleKind, subject: &str) {
        self.node().obstacles.push(Obstacle::new(kind, subject, subject.into()));
    }

    fn with(mut self, conditions: &str) -> Case {
        for condition in conditions.split_whitespace() {
            match condition {
                "no-quorum" => self.add_obstacle(ObstacleKind::Quorum, "too few"),
                "balancer" => self.node().handover_ms = 15_000,
                "successor" => self.node().has_successor = true,
                "other-down" => self.add_obstacle(ObstacleKind::UnhealthyNode, "node/b"),
                "degraded" => self.add_obstacle(ObstacleKind::UnhealthyVolume, "db"),
                "was-degraded" => self.record.baseline.faults = ["db".into()].into(),
                "delayed" => self.add_obstacle(ObstacleKind::Budget, "a budget"),
                "apt" => self.add_obstacle(ObstacleKind::PackageManager, "dpkg"),
                "unfit" => self.node().is_healthy = false,
                "silent" => self.node().report = None,
                "removed" => self.input.node = None,
                "uncordoned" => self.node().is_cordoned = false,
                "unidentified" => self.record.run.current.as_mut().unwrap().boot_id = None,
                "not-required" => self.report().is_required = Some(false),
                "accepted" => self.report().is_rebooting = true,
                "refuses" => self.report().failure = Some("no".repeat(MAX_MESSAGE_CHARS)),
                "new-boot" => self.report().boot_id = "2".into(),
                "pod" => self.add_pod(None),
                "local-pod" => self.add_pod(Some(Tie::LocalData)),
                "starting" => self.set_web(2, 1, 0),
                "no-room" => self.set_web(2, 1, 1),
                "scaled-down" => self.set_web(1, 1, 0),
                "cancelled" => cancel(&mut self.record.run, "jane"),
                "recovered" => self.input.cluster_epoch = 1,
                "scheduled" => self.record.run.user = None,
                "open" => self.input.opening = OPENING,
                "--allow-quorum-loss" => self.record.run.options.allow_quorum_loss = true,
                "--allow-degraded" => self.record.run.options.allow_degraded = true,
                _ => panic!("unknown condition {condition}"),
            }
        }

        if let Some(node) = &mut self.input.node {
            node.obstacles.extend(last_replicas(&node.pods, &node.workloads));
        }
        self
    }

    fn plan_after(&self, elapsed_ms: u64) -> Plan {
        let mut planner = Planner::default();
        planner.plan(0, &self.record, &self.input);
        planner.plan(elapsed_ms, &self.record, &self.input)
    }
}

fn summary(plan: &Plan) -> String {
    match (&plan.action, plan.record.run.active()) {
        (Some(Action::Evict(pods)), _) => format!("evict {}", pods.len()),
        (Some(Action::Reboot { boot_id }), _) => format!("end boot {boot_id}"),
        (None, Some(current)) => format!("{} {}", current.step, current.node),
        (None, None) => format!("{:?}", plan.record.run.state),
    }
}

#[track_caller]
fn assert_outcomes(step: RebootStep, rows: &[(&str, &str)]) {
    for (conditions, expected) in rows {
        let plan = Case::at(step).with(conditions).plan_after(RECOVERED_MS);
        assert_eq!(summary(&plan), *expected, "{conditions}");
        assert!(plan.record.run.message.len() <= MAX_MESSAGE_CHARS);
    }
}

#[test]
fn a_drain_starts_only_after_all_checks() {
    let rows = [
        ("", "draining a"),
        ("unfit", "draining a"),
        ("silent", "checking a"),
        ("no-quorum --allow-degraded", "checking a"),
        ("no-quorum successor", "draining a"),
        ("no-quorum --allow-quorum-loss", "draining a"),
        ("other-down", "checking a"),
        ("degraded", "checking a"),
        ("other-down degraded --allow-degraded", "draining a"),
        ("delayed --allow-degraded --allow-quorum-loss", "checking a"),
        ("apt --allow-degraded", "checking a"),
        ("local-pod starting", "checking a"),
        ("local-pod starting --allow-degraded", "draining a"),
        ("unidentified not-required refuses", "checking b"),
        ("removed", "checking b"),
        ("refuses", "Failed"),
        ("cancelled silent", "Cancelled"),
        ("scheduled open", "draining a"),
        ("scheduled", "Cancelled"),
    ];
    assert_outcomes(Checking, &rows);
}

#[test]
fn a_drain_takes_one_replica_at_a_time_and_awaits_its_replacement() {
    let rows = [
        ("", "rebooting a"),
        ("balancer", "draining a"),
        ("pod pod", "evict 1"),
        ("pod other-down", "draining a"),
        ("pod starting --allow-degraded", "draining a"),
        ("pod no-room", "draining a"),
        ("pod no-room --allow-degraded", "evict 1"),
        ("pod scaled-down", "evict 1"),
        ("local-pod", "rebooting a"),
        ("starting", "draining a"),
        ("no-room", "rebooting a"),
        ("no-quorum successor", "draining a"),
        ("degraded --allow-degraded", "draining a"),
        ("degraded was-degraded", "rebooting a"),
        ("new-boot", "recovering a"),
        ("uncordoned", "Cancelled"),
    ];
    assert_outcomes(Draining, &rows);
}

#[test]
fn an_order_is_sent_only_while_it_is_safe_and_wanted() {
    let rows = [
        ("", "end boot 1"),
        ("no-quorum", "rebooting a"),
        ("apt", "rebooting a"),
        ("degraded", "rebooting a"),
        ("accepted", "rebooting a"),
        ("accepted refuses", "Failed"),
        ("new-boot", "recovering a"),
        ("cancelled", "Cancelled"),
        ("cancelled accepted", "rebooting a"),
        ("cancelled silent", "rebooting a"),
        ("scheduled", "Cancelled"),
        ("recovered", "Failed"),
        ("removed", "Failed"),
    ];
    assert_outcomes(Rebooting, &rows);
}

#[test]
fn the_next_node_waits_until_everything_has_recovered() {
    let rows = [
        ("", "checking b"),
        ("unfit", "recovering a"),
        ("degraded", "recovering a"),
        ("starting", "recovering a"),
        ("no-room", "recovering a"),
        ("scaled-down", "checking b"),
        ("scheduled", "checking b"),
        ("cancelled", "Cancelled"),
    ];
    assert_outcomes(Recovering, &rows);
    assert_eq!(summary(&Case::at(Recovering).plan_after(RECOVERED_MS - 1)), "recovering a");
}

#[test]
fn a_second_pass_of_a_wait_changes_nothing() {
    for step in [Checking, Draining, Rebooting, Recovering] {
        let mut case = Case::at(step).with("degraded");
        case.record = case.plan_after(0).record;

        let plan = case.plan_after(RECOVERED_MS);
        assert_eq!(plan.record, case.record);
        assert!(plan.cordon.is_none() && plan.notice.is_none() && plan.action.is_none());
    }
}

#[test]
fn a_node_that_does_not_return_suspends_the_window_until_it_is_dismissed() {
    let next_opening = Some(Timestamp::MAX);
    let Plan { mut record, notice, .. } = Case::at(Rebooting).with("silent open").plan_after(1_800_000);
    assert_eq!(record.run.message, "stopped while rebooting a: after 30m, it has not returned");
    assert_eq!(notice.unwrap().reason, "RebootFailed");
    assert!(!is_window_due(Some(&record), next_opening, true));

    cancel(&mut record.run, "jane");
    assert!(!is_window_due(Some(&record), OPENING, true));
    assert!(is_window_due(Some(&record), next_opening, true));

    let blocked = Case::at(Checking).with("delayed").plan_after(1_800_000).record;
    assert!(is_window_due(Some(&blocked), next_opening, true));
}

#[test]
fn the_window_needs_a_trusted_clock_and_no_other_run() {
    assert!(is_window_due(None, OPENING, true));
    assert!(!is_window_due(None, OPENING, false));
    assert!(!is_window_due(None, None, true));
    assert!(!is_window_due(Some(&Case::at(Checking).record), OPENING, true));
}

#[test]
fn the_leader_is_last() {
    assert_eq!(in_order(["c", "a", "b"].map(String::from).into(), "a"), ["b", "c", "a"]);
}
