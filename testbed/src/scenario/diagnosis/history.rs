//! What the list of problems contained over time, and what was done to the cluster meanwhile.

use api::skein_v1::{CLUSTER_KIND, ClusterPart, Diagnosis, Health, ObjectRef, Problems};
use scenario::fault::Fault;
use scenario::step::Action;
use serde::Serialize;

use crate::scenario::{freshness, workloads};

/// The reason with which a node reports the greedy client.
const CLIENT_LIMIT_REACHED: &str = "ClientLimitReached";
const PROBER_NAME: &str = "testbed-prober";
const NODE_KIND: &str = "Node";

#[derive(Debug, Serialize)]
pub struct History {
    pub setting: Setting,
    /// Each begins after the previous one has ended.
    pub readings: Vec<Reading>,
    pub injections: Vec<Injection>,
    pub maintenance: Vec<Maintenance>,
    pub recoveries: Vec<Recovery>,
    /// The position in `injections` of the fault that is being applied.
    #[serde(skip)]
    pending_injection: Option<usize>,
}

/// The properties of a run that decide what must be listed, and how soon.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Setting {
    pub nodes: usize,
    pub voters: usize,
    pub timeout_factor: u64,
    /// The factor by which this machine or driver stretches the testbed's timeouts.
    pub slowdown: u64,
    pub is_encrypted: bool,
    /// The application comes from a scenario file, and may be broken on purpose.
    pub has_own_application: bool,
    /// When the greedy client stops. `None` if there is none.
    pub flood_end_ms: Option<u64>,
}

/// One request for the list.
#[derive(Debug, Serialize)]
pub struct Reading {
    pub at_ms: u64,
    pub end_ms: u64,
    /// `None` if no agent was running.
    pub node: Option<String>,
    pub result: Result<Answer, String>,
}

#[derive(Debug, Serialize)]
pub struct Answer {
    pub is_stale: bool,
    pub findings: Vec<Finding>,
}

/// One cause of one listed object.
#[derive(Debug, Clone, Serialize)]
pub struct Finding {
    pub object: ObjectRef,
    pub health: Health,
    pub reason: String,
    pub message: String,
}

#[derive(Debug, Serialize)]
pub struct Injection {
    /// Its targets are names.
    pub fault: Fault,
    pub began_ms: u64,
    /// When it was fully in effect. `None` if the step failed.
    pub applied_ms: Option<u64>,
    /// When its repair began.
    pub ended_ms: Option<u64>,
}

/// A step that is no fault: a rollout, a drain, a command, or the addition or removal of a node.
#[derive(Debug, Serialize)]
pub struct Maintenance {
    pub at_ms: u64,
    pub drained_node: Option<String>,
}

/// A wait for an empty list, from the convergence of a healed cluster.
#[derive(Debug, Serialize)]
pub struct Recovery {
    pub at_ms: u64,
    pub end_ms: u64,
    /// What was still listed at the end. `None` if no node answered.
    pub remaining: Option<Vec<Finding>>,
}

/// What a listed object is part of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    Quorum,
    Node,
    /// The built-in database.
    Database,
    /// Another of the testbed's workloads.
    Testbed,
    /// The probed application.
    Application,
    /// Another cluster-wide object, such as the backups.
    Cluster,
}

impl History {
    pub fn new(setting: Setting) -> History {
        History {
            setting,
            readings: Vec::new(),
            injections: Vec::new(),
            maintenance: Vec::new(),
            recoveries: Vec::new(),
            pending_injection: None,
        }
    }

    pub fn begin_step(&mut self, action: &Action, at_ms: u64) {
        self.pending_injection = None;

        match action {
            // An episode repairs all of its faults together.
            Action::Fault(Fault::Heal { .. } | Fault::Start { .. } | Fault::Resume { .. }) => {
                for injection in self.injections.iter_mut().rev().take_while(|last| last.ended_ms.is_none()) {
                    injection.ended_ms = Some(at_ms);
                }
            }
            Action::Undrain(_) | Action::CheckFreshness => {}
            Action::Drain(node) => {
                self.maintenance.push(Maintenance { at_ms, drained_node: Some(node.clone()) });
            }
            Action::Fault(Fault::Add | Fault::Remove { .. })
            | Action::Rollout(_)
            | Action::Apply { .. }
            | Action::Skein(_) => self.maintenance.push(Maintenance { at_ms, drained_node: None }),
            Action::Fault(fault) => {
                self.pending_injection = Some(self.injections.len());
                let fault = fault.clone();
                self.injections.push(Injection { fault, began_ms: at_ms, applied_ms: None, ended_ms: None });
            }
        }
    }

    /// The step that began last has succeeded.
    pub fn complete_step(&mut self, at_ms: u64) {
        if let Some(position) = self.pending_injection.take() {
            self.injections[position].applied_ms = Some(at_ms);
        }
    }

    /// The readings that lie entirely within a period.
    pub fn readings_within(&self, from_ms: u64, to_ms: u64) -> &[Reading] {
        let later_readings = &self.readings[self.readings.partition_point(|each| each.at_ms < from_ms)..];
        &later_readings[..later_readings.partition_point(|each| each.end_ms <= to_ms)]
    }

    /// What keeps the newest answer since a time from being empty. `None` if there is no such answer.
    pub fn remaining_since(&self, since_ms: u64) -> Option<Vec<Finding>> {
        let mut readings = self.readings_within(since_ms, u64::MAX).iter().rev();
        let (reading, answer) = readings.find_map(|reading| Some((reading, reading.answer()?)))?;

        let is_flooded = self.setting.flood_end_ms.is_some_and(|end_ms| reading.at_ms < end_ms);
        let remaining = answer.findings.iter().filter(|finding| {
            let is_expected = finding.is_new_image() || (is_flooded && finding.is_client_limit());
            self.must_clear(finding) && !is_expected
        });
        Some(remaining.cloned().collect())
    }

    /// Whether a finding must be absent from a cluster without faults. One that has outlasted a wait is reported
    /// once, so that every later episode does not wait for it again.
    pub fn must_clear(&self, finding: &Finding) -> bool {
        let is_scenarios_choice = matches!(finding.subject(), Subject::Application | Subject::Cluster);
        if self.setting.has_own_application && is_scenarios_choice {
            return false;
        }

        let mut reported = self.recoveries.iter().flat_map(|recovery| recovery.remaining.iter().flatten());
        !reported.any(|earlier| earlier.object == finding.object && earlier.reason == finding.reason)
    }
}

impl Reading {
    pub fn answer(&self) -> Option<&Answer> {
        self.result.as_ref().ok()
    }

    /// Without the greedy client's, which would otherwise pass for any fault of a node.
    pub fn faults(&self) -> impl Iterator<Item = &Finding> {
        self.findings().filter(|finding| finding.is_fault() && !finding.is_client_limit())
    }

    pub fn findings(&self) -> impl Iterator<Item = &Finding> {
        self.answer().into_iter().flat_map(|answer| &answer.findings)
    }
}

impl Answer {
    pub fn of(list: &Problems) -> Answer {
        Answer { is_stale: list.is_stale, findings: list.problems.iter().flat_map(Finding::all_of).collect() }
    }
}

impl Finding {
    fn all_of(entry: &Diagnosis) -> Vec<Finding> {
        let finding = |health, reason: &str, message: &str| Finding {
            object: entry.object.clone(),
            health,
            reason: reason.into(),
            message: message.into(),
        };

        if entry.causes.is_empty() {
            return vec![finding(entry.health, "", &entry.summary)];
        }
        entry.causes.iter().map(|cause| finding(cause.health, &cause.reason, &cause.message)).collect()
    }

    pub fn path(&self) -> String {
        self.object.path()
    }

    pub fn describe(&self) -> String {
        format!("{} ({}, {}: {})", self.path(), self.health.as_str(), self.reason, self.message)
    }

    pub fn is_fault(&self) -> bool {
        self.health.is_fault()
    }

    pub fn is_client_limit(&self) -> bool {
        self.reason == CLIENT_LIMIT_REACHED
    }

    /// The testbed keeps pushing images, and each has a single copy at first.
    fn is_new_image(&self) -> bool {
        self.object == ClusterPart::Images.reference() && !self.is_fault()
    }

    pub fn is_about_node(&self, name: &str) -> bool {
        self.object.kind == NODE_KIND && self.object.name == name
    }

    pub fn subject(&self) -> Subject {
        let ObjectRef { namespace, kind, name, .. } = &self.object;

        match namespace.as_str() {
            "" if kind == NODE_KIND => Subject::Node,
            "" if kind == CLUSTER_KIND && name == ClusterPart::Quorum.name() => Subject::Quorum,
            "" => Subject::Cluster,
            // Also its pod, its claim and its Service.
            workloads::NAMESPACE if name.contains(workloads::DATABASE) => Subject::Database,
            workloads::NAMESPACE | freshness::NAMESPACE => Subject::Testbed,
            _ if name == PROBER_NAME => Subject::Testbed,
            _ => Subject::Application,
        }
    }
}
