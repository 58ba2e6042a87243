//! Runs the planner on a store, with scripted problems, receivers and leader changes.

use agent_cluster::config::short_timers::Timer;
use agent_cluster::testing::Bed;
use api::skein_v1::{AlertFilter, Severity};

use super::*;
use crate::notifications::alert::{AlertName, Explanation};
use crate::notifications::confirmation::{PATIENCE_MS, RECOVERY_MS};
use crate::notifications::quorum_loss::QuorumLoss;

const REFUSAL: &str = "400";
const WINDOW: Duration = Timer::AlertWindow.real();
const WINDOW_MS: u64 = WINDOW.as_millis() as u64;

struct Fixture {
    bed: Bed,
    planner: Planner,
    observations: Observations,
    now_ms: u64,
}

impl Fixture {
    fn new(receivers: &[&str]) -> Fixture {
        let mut fixture = Fixture {
            bed: Bed::upgraded(),
            planner: Planner::new(WINDOW),
            observations: Observations::new(),
            now_ms: 0,
        };

        for name in receivers {
            fixture.add_receiver(name);
        }
        fixture
    }

    fn add_receiver(&mut self, name: &str) {
        self.set_receiver(name, |_| {});
    }

    fn set_receiver(&mut self, name: &str, change: impl FnOnce(&mut Receiver)) {
        let filter = Some(AlertFilter::default());
        let mut receiver = Receiver { name: name.into(), id: name.into(), filter, ..Receiver::default() };
        change(&mut receiver);

        self.bed
            .commit(TransactionBuilder::new().put(&Receiver::key(name), json!(receiver).to_string()).build());
    }

    fn observe(&mut self, name: AlertName, subject: &str, reason: &str, kind: fn(Alert) -> Observation) {
        let id = AlertId { name, subject: subject.into() };
        let alert = Alert::new(id.clone(), reason, "").with_severity(Severity::Critical);
        self.observations.insert(id, kind(alert));
    }

    fn break_workload(&mut self, reason: &str, severity: Severity, dead_node: Option<&str>) {
        let id = AlertId { name: AlertName::WorkloadUnhealthy, subject: "web".into() };
        let alert = Alert::new(id.clone(), reason, "").with_severity(severity).in_namespace("shop");
        let cause = dead_node.map(|node| AlertId { name: AlertName::NodeDown, subject: node.into() });
        let explained_by = Explanation::new(vec![Vec::from_iter(cause)]);

        self.observations.insert(id, Observation::Unsteady { alert, explained_by });
    }

    /// Lets time pass in steps, and accepts what is sent. Each as `RECEIVER STATUS SUBJECT REASON`.
    fn changes_within(&mut self, duration_ms: u64) -> Vec<String> {
        let mut changes = Vec::new();
        for _ in 0..duration_ms / 5_000 {
            for delivery in self.run_after(5_000) {
                self.finish(&delivery, None);
                for Change { status, alert, .. } in &delivery.message.alerts {
                    changes.push(format!(
                        "{} {status:?} {} {}",
                        delivery.receiver.name, alert.id.subject, alert.reason
                    ));
                }
            }
        }

        changes.sort();
        changes
    }

    fn kill(&mut self, node: &str) {
        self.observe(AlertName::NodeDown, node, "Dead", Observation::Problem);
    }

    fn regain_quorum(&mut self) {
        let loss = QuorumLoss {
            started_at: Timestamp::constant(-30, 0),
            ended_at: Timestamp::UNIX_EPOCH,
            missing_voters: vec!["host2".into(), "host3".into()],
        };

        let history = TransactionBuilder::new().put("history/summary", "{}");
        let transaction = loss.announce(history, &self.bed.view());
        assert!(self.bed.commit(transaction.build()));
    }

    fn plan(&mut self) -> Plan {
        let wall = Timestamp::from_millisecond(self.now_ms.cast_signed()).unwrap();
        self.planner.plan(&self.bed.view(), &self.observations, Now { monotonic_ms: self.now_ms, wall })
    }

    /// Lets time pass, and plans until nothing is left to write.
    fn run_after(&mut self, delay_ms: u64) -> Vec<Delivery> {
        self.now_ms += delay_ms;

        let mut deliveries = Vec::new();
        for _ in 0..10 {
            let plan = self.plan();
            deliveries.extend(plan.deliveries);
            if plan.writes.is_empty() {
                return deliveries;
            }

            for write in plan.writes {
                assert!(self.bed.commit(write));
            }
        }

        panic!("the planner keeps writing");
    }

    /// The deliveries that start once the present changes have been grouped.
    fn run_group(&mut self) -> Vec<Delivery> {
        let mut deliveries = self.run_after(0);
        deliveries.extend(self.run_after(GROUP_MS));
        deliveries
    }

    fn finish(&mut self, delivery: &Delivery, error: Option<&str>) {
        let outcome = Outcome {
            receiver_id: delivery.receiver.id.clone(),
            key: delivery.key.clone(),
            error: error.map(String::from),
            is_refusal: error == Some(REFUSAL),
        };
        self.planner.record(outcome, self.now_ms);
    }

    /// Accepts messages until there are no more, and describes each.
    fn accept_all(&mut self) -> Vec<String> {
        let mut messages = Vec::new();
        loop {
            let deliveries = self.run_group();
            if deliveries.is_empty() {
                return messages;
            }

            for delivery in deliveries {
                messages.push(describe(&delivery));
                self.finish(&delivery, None);
            }
        }
    }

    fn stored_keys(&self) -> usize {
        self.bed.view().prefix(queue::PREFIX.as_bytes(), None).count()
    }
}

/// `RECEIVER: +FIRING -RESOLVED`.
fn describe(delivery: &Delivery) -> String {
    let word = |change: &Change| {
        let sign = if change.status == Status::Firing { '+' } else { '-' };
        format!("{sign}{}", change.alert.id.subject)
    };
    let words: Vec<String> = delivery.message.alerts.iter().map(word).collect();

    format!("{}: {}", delivery.receiver.name, words.join(" "))
}

#[test]
fn changes_are_grouped_and_resolved_once() {
    let mut fixture = Fixture::new(&["r"]);
    fixture.kill("b");
    assert!(fixture.run_after(0).is_empty());
    assert_eq!(fixture.plan().wake_ms, Some(GROUP_MS));

    fixture.kill("a");
    assert!(fixture.run_after(GROUP_MS - 1).is_empty());
    assert_eq!(fixture.accept_all(), ["r: +b +a"]);

    let plan = fixture.plan();
    assert!(plan.writes.is_empty() && plan.wake_ms.is_none(), "a lasting problem causes no work");

    fixture.observations.clear();
    assert_eq!(fixture.accept_all(), ["r: -a -b"]);
    assert_eq!(fixture.stored_keys(), 0);
}

#[test]
fn new_leader_sends_what_the_last_one_noticed() {
    let mut fixture = Fixture::new(&["r"]);
    fixture.kill("a");
    fixture.run_after(0);

    fixture.planner = Planner::new(WINDOW);
    fixture.observations.clear();
    let first_attempt = fixture.run_group().remove(0);
    assert_eq!(describe(&first_attempt), "r: +a -a");

    fixture.planner = Planner::new(WINDOW);
    assert_eq!(fixture.run_after(0)[0].message, first_attempt.message, "the same ID and content");
}

#[test]
fn hanging_receiver_delays_no_other_and_misses_nothing() {
    let mut fixture = Fixture::new(&["hanging", "r"]);
    fixture.kill("a");
    let deliveries = fixture.run_group();
    fixture.finish(&deliveries[1], None);

    fixture.observations.clear();
    assert_eq!(fixture.accept_all(), ["r: -a"]);

    fixture.finish(&deliveries[0], Some("timed out"));
    assert_eq!(fixture.accept_all(), ["hanging: +a", "hanging: -a"]);
    assert_eq!(fixture.stored_keys(), 0);
}

#[test]
fn retries_back_off_and_write_an_error_once() {
    let mut fixture = Fixture::new(&["r"]);
    fixture.kill("a");
    let mut delivery = fixture.run_group().remove(0);

    let mut revisions = Vec::new();
    for delay_s in [1, 2, 4, 8, 16, 32, 60, 60] {
        fixture.finish(&delivery, Some("refused"));
        assert!(fixture.run_after(delay_s * 1_000 - 1).is_empty());

        delivery = fixture.run_after(1).remove(0);
        revisions.push(fixture.bed.view().revision());
    }

    assert_eq!(revisions.first(), revisions.last());
    assert_eq!(Queue::of(&fixture.bed.view(), "r").failure().unwrap().error, "refused");
}

#[test]
fn replaced_receiver_is_retried_at_once() {
    let mut fixture = Fixture::new(&["r"]);
    fixture.kill("a");
    let delivery = fixture.run_group().remove(0);
    fixture.finish(&delivery, Some("refused"));
    assert!(fixture.run_after(0).is_empty());

    let receiver = Receiver { sealed: "new".into(), ..delivery.receiver };
    let replacement = TransactionBuilder::new().put(&Receiver::key("r"), json!(receiver).to_string());
    assert!(fixture.bed.commit(replacement.build()));
    let retry = fixture.run_after(0).remove(0);

    // The backoff starts over.
    fixture.finish(&retry, Some("busy"));
    assert!(fixture.run_after(FIRST_RETRY_MS - 1).is_empty());
    let retry = fixture.run_after(1).remove(0);

    fixture.finish(&retry, None);
    fixture.run_after(0);
    assert!(Queue::of(&fixture.bed.view(), "r").failure().is_none());
}

#[test]
fn accepted_message_is_not_repeated_while_writes_fail() {
    let mut fixture = Fixture::new(&["r"]);
    fixture.kill("a");
    let delivery = fixture.run_group().remove(0);
    fixture.finish(&delivery, None);

    for _ in 0..3 {
        let plan = fixture.plan();
        assert_eq!((plan.writes.len(), plan.deliveries.len()), (1, 0));
    }
}

#[test]
fn plan_on_an_outdated_view_has_no_effect() {
    let mut fixture = Fixture::new(&["r"]);
    fixture.kill("a");
    let outdated_write = fixture.plan().writes.remove(0);

    fixture.kill("b");
    fixture.run_after(0);

    assert!(!fixture.bed.commit(outdated_write));
    assert_eq!(fixture.accept_all(), ["r: +a +b"]);
}

#[test]
fn full_queue_stops_growing_and_catches_up_later() {
    let mut fixture = Fixture::new(&["r"]);
    let mut deliveries = Vec::new();
    for round in 0..2 * MAX_MESSAGES {
        fixture.observations.clear();
        fixture.kill(&format!("n{round}"));
        deliveries.extend(fixture.run_group());
    }

    let view = fixture.bed.view();
    let queue = Queue::of(&view, "r");
    assert_eq!((queue.message_count(), queue.group().len()), (MAX_MESSAGES, MAX_CHANGES));

    fixture.finish(&deliveries[0], Some("timed out"));
    let text = fixture.accept_all().join(" ");
    assert_eq!(text.matches('+').count(), text.matches('-').count() + 1, "all but one are resolved: {text}");
    assert!(text.contains(&format!("+n{}", 2 * MAX_MESSAGES - 1)), "{text}");
}

#[test]
fn many_failed_rollouts_do_not_hold_back_a_dead_node() {
    let mut fixture = Fixture::new(&["r"]);
    for number in 0..3 * MAX_CHANGES {
        fixture.observe(AlertName::RolloutFailed, &format!("d{number}"), "", Observation::Problem);
    }
    fixture.run_after(0);
    fixture.kill("node");

    let messages = fixture.accept_all();
    assert!(messages[1].starts_with("r: +node "), "{messages:?}");
    assert_eq!(messages.concat().matches('+').count(), 3 * MAX_CHANGES + 1);
}

#[test]
fn tentative_problem_must_last_and_a_new_reason_is_announced() {
    let mut fixture = Fixture::new(&["r"]);
    fixture.observe(AlertName::NodeDown, "a", "AgentStopped", Observation::Tentative);
    fixture.run_after(0);
    fixture.run_after(PATIENCE_MS - 1);
    assert_eq!((fixture.stored_keys(), fixture.plan().wake_ms), (0, Some(PATIENCE_MS)));

    fixture.run_after(1);
    assert_eq!(fixture.accept_all(), ["r: +a"]);

    fixture.planner = Planner::new(WINDOW);
    assert!(fixture.accept_all().is_empty(), "a new leader's patience resolves nothing");

    fixture.kill("a");
    assert_eq!(fixture.accept_all(), ["r: +a"]);

    fixture.observe(AlertName::NodeDown, "a", "", |_| Observation::Undecided);
    assert!(fixture.accept_all().is_empty());
}

#[test]
fn new_receiver_hears_of_present_problems_and_leaves_nothing_behind() {
    let mut fixture = Fixture::new(&["old"]);
    fixture.kill("a");
    fixture.accept_all();

    fixture.add_receiver("new");
    let delivery = fixture.run_group().remove(0);
    assert_eq!(describe(&delivery), "new: +a");

    fixture.bed.commit(TransactionBuilder::new().delete(&Receiver::key("new")).build());
    fixture.run_after(0);
    fixture.finish(&delivery, Some("refused"));

    assert!(fixture.accept_all().is_empty());
    assert_eq!(fixture.stored_keys(), 1, "the other receiver's alert");
}

#[test]
fn crash_loop_is_one_problem_and_a_short_fault_is_none() {
    let mut fixture = Fixture::new(&["a"]);

    fixture.break_workload("ContainerFails", Severity::Critical, None);
    let mut changes = fixture.changes_within(WINDOW_MS / 2);
    fixture.observations.clear();
    changes.extend(fixture.changes_within(2 * WINDOW_MS));
    assert_eq!(changes, [""; 0]);

    for _ in 0..20 {
        fixture.break_workload("ReadinessProbeFails", Severity::Warning, None);
        changes.extend(fixture.changes_within(5_000));
        fixture.break_workload("ContainerFails", Severity::Critical, None);
        changes.extend(fixture.changes_within(10_000));
        fixture.observations.clear();
        changes.extend(fixture.changes_within(RECOVERY_MS / 2));
    }
    assert_eq!(changes, ["a Firing web ContainerFails"]);
    assert_eq!(fixture.changes_within(WINDOW_MS), ["a Resolved web ContainerFails"]);
}

#[test]
fn effects_of_a_dead_node_go_only_to_receivers_that_do_not_hear_of_it() {
    let mut fixture = Fixture::new(&["all"]);
    for name in ["shop", "other"] {
        let filter = AlertFilter { namespaces: vec![name.into()], ..AlertFilter::default() };
        fixture.set_receiver(name, |receiver| receiver.filter = Some(filter));
    }

    fixture.kill("host2");
    fixture.break_workload("NodeDown", Severity::Critical, Some("host2"));
    assert_eq!(fixture.changes_within(5 * WINDOW_MS), ["all Firing host2 Dead", "shop Firing web NodeDown"]);

    // The node returns, and the workload needs a moment.
    fixture.observations.clear();
    fixture.break_workload("ReadinessProbeFails", Severity::Critical, None);
    assert_eq!(fixture.changes_within(WINDOW_MS / 2), ["all Resolved host2 Dead"]);

    fixture.observations.clear();
    assert_eq!(fixture.changes_within(2 * WINDOW_MS), ["shop Resolved web NodeDown"]);
}

#[test]
fn problem_that_becomes_critical_is_announced_again() {
    let mut fixture = Fixture::new(&["all"]);
    let filter = AlertFilter { severity: Severity::Critical, ..AlertFilter::default() };
    fixture.set_receiver("pager", |receiver| receiver.filter = Some(filter));

    for (severity, expected) in [
        (Severity::Warning, &["all Firing web Crash"][..]),
        (Severity::Critical, &["all Firing web Crash", "pager Firing web Crash"]),
        (Severity::Warning, &[]),
    ] {
        fixture.break_workload("Crash", severity, None);
        assert_eq!(fixture.changes_within(3 * WINDOW_MS), expected);
    }
}

#[test]
fn earlier_receiver_gets_the_same_alerts_and_fields_as_before() {
    let mut fixture = Fixture::new(&[]);
    let stored = r#"{"name":"old","id":"old","format":"json","origin":"","sealed":""}"#;
    fixture.bed.commit(TransactionBuilder::new().put(&Receiver::key("old"), stored).build());

    fixture.kill("host2");
    fixture.break_workload("Crash", Severity::Critical, None);
    let delivery = fixture.run_group().remove(0);
    let fields: Vec<String> =
        json!(delivery.message.alerts[0]).as_object().unwrap().keys().cloned().collect();

    assert_eq!(fields.len(), 6, "{fields:?}");
    fixture.finish(&delivery, None);
    assert_eq!(fixture.changes_within(3 * WINDOW_MS), [""; 0]);
}

#[test]
fn newer_alerts_wait_for_the_upgrade() {
    let mut fixture = Fixture { bed: Bed::at_version(features::NOTIFICATIONS, &[]), ..Fixture::new(&[]) };
    fixture.add_receiver("a");

    fixture.regain_quorum();
    fixture.kill("host2");
    fixture.break_workload("Crash", Severity::Critical, None);
    assert_eq!(fixture.changes_within(3 * WINDOW_MS), ["a Firing host2 Dead"]);
}

#[test]
fn silenced_receiver_later_hears_only_of_what_remains() {
    let mut fixture = Fixture::new(&[]);
    fixture.set_receiver("a", |receiver| receiver.silenced_until = Some(Timestamp::constant(120, 0)));

    fixture.kill("host2");
    assert_eq!(fixture.changes_within(50_000), [""; 0]);
    fixture.observations.clear();
    fixture.kill("host3");
    assert_eq!(fixture.changes_within(50_000), [""; 0]);

    assert_eq!(fixture.plan().wake_ms, Some(120_000));
    assert_eq!(fixture.changes_within(50_000), ["a Firing host3 Dead"]);
}

#[test]
fn refused_message_is_shortened_and_blocks_no_later_one() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.kill("host2");

    let mut delivery = fixture.run_group().remove(0);
    fixture.kill("host3");
    for _ in 0..MAX_REFUSALS {
        assert_eq!(delivery.message.alerts[0].alert.id.subject, "host2");
        fixture.finish(&delivery, Some(REFUSAL));
        delivery = fixture.run_after(MAX_RETRY_MS).remove(0);
    }

    assert_eq!(delivery.message.alerts[0].alert.id.name, AlertName::MessageRefused);
    fixture.finish(&delivery, None);
    assert_eq!(fixture.changes_within(WINDOW_MS), ["a Firing host3 Dead"]);
}

#[test]
fn repaired_cause_gives_way_to_a_milder_one() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.break_workload("MissingConfigMap", Severity::Critical, None);
    assert_eq!(fixture.changes_within(15_000), [""; 0]);

    fixture.break_workload("MissingService", Severity::Warning, None);
    assert_eq!(fixture.changes_within(3 * WINDOW_MS), ["a Firing web MissingService"]);
}

#[test]
fn lost_quorum_joins_the_open_group_of_receivers_that_want_it() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.kill("host2");
    fixture.run_after(0);
    fixture.observations.clear();

    fixture.set_receiver("basic", |receiver| receiver.filter = None);
    fixture.set_receiver("quiet", |receiver| receiver.silenced_until = Some(Timestamp::constant(20, 0)));
    fixture.regain_quorum();

    let expected = [
        "a Firing cluster/quorum NoQuorum",
        "a Firing host2 Dead",
        "a Resolved cluster/quorum NoQuorum",
        "a Resolved host2 Dead",
    ];
    assert_eq!(fixture.changes_within(3 * WINDOW_MS), expected);
}
