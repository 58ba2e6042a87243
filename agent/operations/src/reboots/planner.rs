//! The leader's decisions about a run of reboots. Performs no I/O.
//!
//! Each node passes through the steps of [`RebootStep`], and is cordoned during the middle two. Only the timers are
//! in memory. They are monotonic, so a wrong clock cannot end a wait, and a new leader starts them again.

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use agent_cluster::mesh::wire::BootReport;
use api::skein_v1::{NodeReboot, RebootOptions, RebootRun, RebootState, RebootStep};
use control::obstacles::NodePod;
use jiff::Timestamp;

use super::facts::NodeFacts;
use crate::reboot_record::{Baseline, Record};

/// How long a drained node must be free to go. Its vote, addresses and volumes move in this time.
const DRAINED_MS: u64 = 5_000;
/// How long everything must be healthy after a reboot. At first, statuses may still be those of the previous boot.
const RECOVERED_MS: u64 = 10_000;
const MAX_MESSAGE_CHARS: usize = 1_000;
const NO_RESPONSE: &str = "its agent does not respond";

#[derive(Debug, Clone, Default)]
pub struct Input {
    pub wall: Timestamp,
    pub cluster_epoch: u64,
    /// When the window opened, if it is open.
    pub opening: Option<Timestamp>,
    /// The run's current node. `None` if that is not a member.
    pub node: Option<NodeFacts>,
    /// Why the previous plan's action has failed.
    pub action_failure: Option<String>,
}

/// The record, the cordon and the notice are written in one transaction. The action follows if that succeeds.
#[derive(Debug)]
pub struct Plan {
    pub record: Record,
    pub cordon: Option<Cordon>,
    pub notice: Option<Notice>,
    pub action: Option<Action>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cordon {
    Set,
    Restore { was_cordoned: bool },
}

/// An entry of the history, and an event of the current node.
#[derive(Debug)]
pub struct Notice {
    pub reason: &'static str,
    pub detail: String,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    Evict(Vec<NodePod>),
    Reboot { boot_id: String },
}

/// What follows from the current step.
enum Verdict {
    Wait(String),
    Act(Action, String),
    Identify { boot_id: String },
    Drain(Baseline),
    Order { outages: Vec<String>, handover_ms: u64 },
    Recover,
    Finish,
    Skip,
    End(RebootState, String),
}

#[derive(Debug, Default)]
pub struct Planner {
    /// The run and its node's state to which the timers belong.
    position: Option<(String, NodeReboot)>,
    entered_ms: u64,
    /// When the step last had something to wait for.
    blocked_ms: u64,
}

/// The leader is last, so that there is only one election.
pub fn in_order(mut nodes: Vec<String>, leader: &str) -> Vec<String> {
    nodes.sort();
    nodes.sort_by_key(|node| node == leader);
    nodes
}

pub fn new_run(
    id: String,
    user: Option<String>,
    started: Timestamp,
    options: RebootOptions,
    nodes: Vec<String>,
) -> RebootRun {
    let mut run = RebootRun {
        id,
        user,
        started,
        options,
        state: RebootState::Running,
        cancelled_by: None,
        message: String::new(),
        current: None,
        pending: nodes,
        rebooted: Vec::new(),
        skipped: Vec::new(),
    };

    select_next(&mut run);
    run
}

fn select_next(run: &mut RebootRun) {
    if run.pending.is_empty() {
        run.current = None;
        run.state = RebootState::Succeeded;
    } else {
        run.current =
            Some(NodeReboot { node: run.pending.remove(0), step: RebootStep::Checking, boot_id: None });
    }
}

/// Whether the window starts a run now.
pub fn is_window_due(last: Option<&Record>, opening: Option<Timestamp>, is_clock_trusted: bool) -> bool {
    let is_free =
        |last: &Record| !last.run.is_running() && !last.run.suspends_window() && last.used_opening != opening;
    opening.is_some() && is_clock_trusted && last.is_none_or(is_free)
}

/// Asks the leader to end a run, or dismisses its failure.
pub fn cancel(run: &mut RebootRun, user: &str) {
    if matches!(run.state, RebootState::Running | RebootState::Failed) {
        run.cancelled_by.get_or_insert_with(|| user.into());
    }
    if run.state == RebootState::Failed {
        run.state = RebootState::Cancelled;
    }
}

impl Planner {
    pub fn plan(&mut self, now_ms: u64, record: &Record, input: &Input) -> Plan {
        let mut plan = Plan { record: record.clone(), cordon: None, notice: None, action: None };
        let Some(current) = record.run.active() else { return plan };

        let position = Some((record.run.id.clone(), current.clone()));
        if self.position != position {
            *self = Planner { position, entered_ms: now_ms, blocked_ms: now_ms };
        }

        let verdict = self.with_timers(now_ms, decide(record, current, input), record.run.options);
        plan.apply(verdict, current, input);

        let run = &mut plan.record.run;
        run.message = truncated(&run.message);
        plan.cordon = match (holds_cordon(&record.run), holds_cordon(run)) {
            (false, true) => Some(Cordon::Set),
            (true, false) => Some(Cordon::Restore { was_cordoned: record.baseline.was_cordoned }),
            _ => None,
        };

        plan
    }

    fn with_timers(&mut self, now_ms: u64, verdict: Verdict, options: RebootOptions) -> Verdict {
        let is_late = (now_ms - self.entered_ms) / 1_000 >= options.timeout_seconds;
        let unblocked_ms = now_ms - self.blocked_ms;

        match &verdict {
            Verdict::Wait(reason) | Verdict::Act(_, reason) if is_late => {
                let timeout = api::duration::human(options.timeout_seconds.cast_signed());
                Verdict::End(RebootState::Failed, format!("after {timeout}, {reason}"))
            }
            Verdict::Wait(_) | Verdict::Act(..) => {
                self.blocked_ms = now_ms;
                verdict
            }
            Verdict::Order { handover_ms, .. } if unblocked_ms < DRAINED_MS.max(*handover_ms) => {
                Verdict::Wait(String::new())
            }
            Verdict::Finish if unblocked_ms < RECOVERED_MS => Verdict::Wait(String::new()),
            _ => verdict,
        }
    }
}

fn holds_cordon(run: &RebootRun) -> bool {
    run.active().is_some_and(|current| matches!(current.step, RebootStep::Draining | RebootStep::Rebooting))
}

fn truncated(text: &str) -> String {
    text.chars().take(MAX_MESSAGE_CHARS).collect()
}

fn decide(record: &Record, current: &NodeReboot, input: &Input) -> Verdict {
    if record.cluster_epoch != input.cluster_epoch {
        return Verdict::End(RebootState::Failed, "the cluster was recovered from a quorum loss".into());
    }

    let Some(node) = &input.node else {
        if current.step < RebootStep::Rebooting {
            return Verdict::Skip;
        }
        return Verdict::End(RebootState::Failed, "it was removed from the cluster".into());
    };

    if let Some(reason) = cancellation(&record.run, current, node, input) {
        return Verdict::End(RebootState::Cancelled, reason);
    }

    let Some(report) = &node.report else {
        let reason = if current.step == RebootStep::Rebooting { "it has not returned" } else { NO_RESPONSE };
        return Verdict::Wait(reason.into());
    };

    // A reboot for any other reason counts too.
    let has_rebooted = current.boot_id.as_ref().is_some_and(|boot_id| *boot_id != report.boot_id);
    let is_unneeded = current.boot_id.is_none() && report.is_required == Some(false);

    match current.step {
        RebootStep::Recovering => recover(record, node),
        _ if has_rebooted => Verdict::Recover,
        _ if is_unneeded => Verdict::Skip,
        _ if let Some(failure) = &report.failure => Verdict::End(RebootState::Failed, failure.clone()),
        _ if current.boot_id.is_none() => Verdict::Identify { boot_id: report.boot_id.clone() },
        RebootStep::Checking => check(record.run.options, node),
        RebootStep::Draining => drain(record, node, input),
        RebootStep::Rebooting => reboot(record, node, report, input),
    }
}

/// Why the run ends early without a failure.
fn cancellation(run: &RebootRun, current: &NodeReboot, node: &NodeFacts, input: &Input) -> Option<String> {
    // A node that may have accepted its order is awaited. Otherwise the next run could take down a second one.
    let is_untouched =
        |report: &BootReport| !report.is_rebooting && current.boot_id.as_ref() == Some(&report.boot_id);
    if current.step == RebootStep::Rebooting && !node.report.as_ref().is_some_and(is_untouched) {
        return None;
    }

    if let Some(user) = &run.cancelled_by {
        Some(format!("cancelled by {user}"))
    } else if run.user.is_none() && input.opening.is_none() && current.step != RebootStep::Recovering {
        Some("the window has closed".into())
    } else if holds_cordon(run) && !node.is_cordoned {
        Some("it was uncordoned".into())
    } else {
        None
    }
}

fn check(options: RebootOptions, node: &NodeFacts) -> Verdict {
    let mut baseline = node.baseline();
    if !options.allow_degraded {
        baseline.faults.clear();
    }

    match node.drain_obstacle(options, &baseline) {
        Some(obstacle) => Verdict::Wait(obstacle),
        None => Verdict::Drain(baseline),
    }
}

fn drain(Record { run, baseline, .. }: &Record, node: &NodeFacts, input: &Input) -> Verdict {
    if let Some(obstacle) = node.drain_obstacle(run.options, baseline) {
        return Verdict::Wait(obstacle);
    }

    // One ready pod of each workload at a time.
    let mut disrupted_workloads = BTreeSet::new();
    let mut evictions = Vec::new();
    let mut first_obstacle = None;
    for pod in node.leaving_pods() {
        if let Some(obstacle) = node.eviction_obstacle(pod, baseline) {
            first_obstacle.get_or_insert(obstacle);
        } else if !pod.is_ready || disrupted_workloads.insert(&pod.workload) {
            evictions.push(pod.clone());
        }
    }

    if !evictions.is_empty() {
        let reason = input.action_failure.as_deref().unwrap_or("pods are being evicted");
        return Verdict::Act(Action::Evict(evictions), reason.into());
    }

    match first_obstacle.or_else(|| node.reboot_obstacle(run.options, baseline)) {
        Some(obstacle) => Verdict::Wait(obstacle),
        None => Verdict::Order { outages: node.outages(), handover_ms: node.handover_ms },
    }
}

/// The order is repeated until the node has accepted it, each time after all checks.
fn reboot(record: &Record, node: &NodeFacts, report: &BootReport, input: &Input) -> Verdict {
    if report.is_rebooting {
        return Verdict::Wait("it has not shut down yet".into());
    }
    if let Some(obstacle) = node.reboot_obstacle(record.run.options, &record.baseline) {
        return Verdict::Wait(obstacle);
    }

    let reason = input.action_failure.as_deref().unwrap_or("it has not shut down yet");
    Verdict::Act(Action::Reboot { boot_id: report.boot_id.clone() }, reason.into())
}

fn recover(Record { baseline, .. }: &Record, node: &NodeFacts) -> Verdict {
    if !node.is_healthy {
        return Verdict::Wait("it is not healthy".into());
    }

    node.new_fault(baseline)
        .or_else(|| node.workload_obstacle(baseline))
        .map_or(Verdict::Finish, Verdict::Wait)
}

impl Plan {
    fn apply(&mut self, verdict: Verdict, current: &NodeReboot, input: &Input) {
        let Record { run, baseline, used_opening, ordered_at, .. } = &mut self.record;
        let at_step = |step| Some(NodeReboot { step, ..current.clone() });
        let notice = |reason, detail: &str| Some(Notice { reason, detail: truncated(detail) });
        run.message.clear();

        match verdict {
            Verdict::Wait(reason) => run.message = reason,
            Verdict::Act(action, reason) => {
                self.action = Some(action);
                run.message = reason;
            }
            Verdict::Identify { boot_id } => {
                run.current = Some(NodeReboot { boot_id: Some(boot_id), ..current.clone() })
            }
            Verdict::Drain(state_before) => {
                *baseline = state_before;
                run.current = at_step(RebootStep::Draining);
            }
            Verdict::Order { outages, .. } => {
                let boot_id = current.boot_id.as_deref().unwrap_or_default();
                let mut details = vec![format!("ending boot {boot_id}, for {}", run.initiator())];
                details.extend(outages);

                self.notice = notice("RebootStarted", &details.join("; "));
                *ordered_at = Some(input.wall);
                run.current = at_step(RebootStep::Rebooting);
            }
            Verdict::Recover => run.current = at_step(RebootStep::Recovering),
            Verdict::Finish => {
                self.notice = notice("Rebooted", "the node, its volumes and its workloads are healthy again");
                *baseline = Baseline::default();
                run.rebooted.push(current.node.clone());
                select_next(run);
            }
            Verdict::Skip => {
                *baseline = Baseline::default();
                run.skipped.push(current.node.clone());
                select_next(run);
            }
            Verdict::End(state, reason) => {
                // The window must not start again what has just been stopped.
                *used_opening = input.opening.or(*used_opening);
                run.state = state;
                run.message = format!("stopped while {} {}: {reason}", current.step, current.node);

                let event = if state == RebootState::Failed { "RebootFailed" } else { "RebootCancelled" };
                self.notice = notice(event, &run.message);
            }
        }
    }
}
