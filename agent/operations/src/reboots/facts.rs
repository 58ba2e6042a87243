//! What is known about a node that is to reboot, and which of its obstacles hold up each step. Performs no I/O.

use std::collections::BTreeMap;

use agent_cluster::mesh::wire::BootReport;
use api::skein_v1::RebootOptions;
use api::skein_v1::obstacles::{Obstacle, ObstacleKind};
use control::obstacles::{NodePod, Replicas, Tie};

use crate::reboot_record::Baseline;

/// Bounds each list of a [`Baseline`]. The scheduler puts at most 110 pods on a node.
const MAX_BASELINE_ENTRIES: usize = 256;

#[derive(Debug, Clone, Default)]
pub struct NodeFacts {
    /// `None` if its agent does not respond.
    pub report: Option<BootReport>,
    pub is_healthy: bool,
    pub is_cordoned: bool,
    /// How long it forwards the open connections of a load balancer address that has left it.
    pub handover_ms: u64,
    /// Another node can take its vote during the drain.
    pub has_successor: bool,
    pub obstacles: Vec<Obstacle>,
    /// Its pods that have not ended.
    pub pods: Vec<NodePod>,
    /// The workloads of all nodes, by `KIND NAMESPACE/NAME`.
    pub workloads: BTreeMap<String, Replicas>,
}

impl NodeFacts {
    pub fn baseline(&self) -> Baseline {
        let ready_pods =
            self.pods.iter().map(|pod| (pod.workload.clone(), self.replicas(&pod.workload).ready));

        Baseline {
            was_cordoned: self.is_cordoned,
            ready_pods: ready_pods.take(MAX_BASELINE_ENTRIES).collect(),
            faults: self.faults().map(|fault| fault.subject.clone()).take(MAX_BASELINE_ENTRIES).collect(),
        }
    }

    fn replicas(&self, workload: &str) -> Replicas {
        self.workloads.get(workload).copied().unwrap_or_default()
    }

    fn obstacles_of(&self, is_wanted: impl Fn(ObstacleKind) -> bool) -> impl Iterator<Item = &Obstacle> {
        self.obstacles.iter().filter(move |obstacle| is_wanted(obstacle.kind))
    }

    /// What `--allow-degraded` accepts if it exists when the drain begins.
    fn faults(&self) -> impl Iterator<Item = &Obstacle> {
        self.obstacles_of(is_fault)
    }

    /// The obstacles that are neither faults nor concern the quorum.
    fn delays(&self, options: RebootOptions) -> impl Iterator<Item = &Obstacle> {
        self.obstacles_of(move |kind| {
            let is_accepted = kind == ObstacleKind::LastReplica && options.allow_degraded;
            !(is_fault(kind) || kind.ends_quorum() || is_accepted)
        })
    }

    fn quorum_loss(&self) -> Option<&Obstacle> {
        self.obstacles_of(ObstacleKind::ends_quorum).next()
    }

    pub fn new_fault(&self, baseline: &Baseline) -> Option<String> {
        self.faults()
            .find(|fault| !baseline.faults.contains(&fault.subject))
            .map(|fault| fault.message.clone())
    }

    pub fn quorum_obstacle(&self, options: RebootOptions) -> Option<String> {
        let loss = self.quorum_loss()?;
        (!options.allow_quorum_loss).then(|| loss.message.clone())
    }

    /// Why no pod may be evicted now.
    pub fn drain_obstacle(&self, options: RebootOptions, baseline: &Baseline) -> Option<String> {
        let quorum = if self.has_successor { None } else { self.quorum_obstacle(options) };
        let delay = || self.delays(options).next().map(|delay| delay.message.clone());

        quorum.or_else(|| self.new_fault(baseline)).or_else(delay)
    }

    /// Why the node may not go down now.
    pub fn reboot_obstacle(&self, options: RebootOptions, baseline: &Baseline) -> Option<String> {
        self.quorum_obstacle(options)
            .or_else(|| self.drain_obstacle(options, baseline))
            .or_else(|| self.workload_obstacle(baseline))
    }

    /// How many ready pods a workload has to regain. It may have been scaled down since the baseline.
    fn expected_pods(&self, workload: &str, baseline: &Baseline) -> usize {
        baseline.ready_pods.get(workload).copied().unwrap_or(0).min(self.replicas(workload).desired)
    }

    /// A replacement that fits nowhere else cannot start while the node is cordoned, so it is not awaited until then.
    fn shortage(&self, workload: &str, baseline: &Baseline) -> Option<String> {
        let Replicas { ready, unschedulable, .. } = self.replicas(workload);
        let excused = if self.is_cordoned { unschedulable } else { 0 };
        let expected = self.expected_pods(workload, baseline);

        (ready + excused < expected).then(|| format!("{workload} has {ready} of {expected} pods ready"))
    }

    pub fn workload_obstacle(&self, baseline: &Baseline) -> Option<String> {
        baseline.ready_pods.keys().find_map(|workload| self.shortage(workload, baseline))
    }

    pub fn leaving_pods(&self) -> impl Iterator<Item = &NodePod> {
        self.pods.iter().filter(|pod| pod.tie.is_none())
    }

    /// Why a pod may not be evicted now. Its workload loses one ready pod at a time.
    pub fn eviction_obstacle(&self, pod: &NodePod, baseline: &Baseline) -> Option<String> {
        if pod.is_terminating {
            Some(format!("pod {}/{} is terminating", pod.namespace, pod.name))
        } else if pod.is_ready {
            self.shortage(&pod.workload, baseline)
        } else {
            None
        }
    }

    /// The pods that are down for the whole reboot, each with the reason.
    pub fn outages(&self) -> Vec<String> {
        let describe = |pod: &NodePod| {
            let reason = match pod.tie? {
                Tie::DaemonSet => return None,
                Tie::LocalData => "its data is on this node",
                Tie::NoController => "it has no controller",
                Tie::NoOtherNode => "no other node can run it",
                Tie::Requested => "its tolerations or annotations keep it here",
            };
            Some(format!("pod {}/{} is down during the reboot: {reason}", pod.namespace, pod.name))
        };

        self.pods.iter().filter_map(describe).collect()
    }

    /// What an operator should know beforehand.
    pub fn notes(&self, options: RebootOptions) -> Vec<String> {
        let mut notes = self.outages();
        for pod in self.leaving_pods().filter(|pod| pod.is_ready && self.replicas(&pod.workload).ready == 1) {
            if self.delays(options).all(|delay| delay.subject != pod.workload) {
                let NodePod { namespace, name, .. } = pod;
                notes.push(format!(
                    "pod {namespace}/{name} is down while it moves: it has no other ready replica"
                ));
            }
        }

        if let Some(loss) = self.quorum_loss()
            && self.is_quorum_loss_lasting()
        {
            notes.push(format!("THE CLUSTER LOSES ITS QUORUM: {}", loss.subject));
        }
        if self.is_cordoned {
            notes.push("it is cordoned, and stays so".into());
        }

        let verb = if options.allow_degraded { "proceeds although" } else { "waits while" };
        notes.extend(self.faults().map(|fault| format!("the reboot {verb} {}", fault.message)));
        notes.extend(self.delays(options).map(|delay| format!("the reboot waits while {}", delay.message)));
        notes
    }

    /// It ends if another node takes the vote, and probably with the upgrade of another voter.
    fn is_quorum_loss_lasting(&self) -> bool {
        let is_upgrading = self.obstacles.iter().any(|obstacle| obstacle.kind == ObstacleKind::Upgrade);
        let is_only_voter = self.obstacles.iter().any(|obstacle| obstacle.kind == ObstacleKind::OnlyVoter);

        !self.has_successor && (is_only_voter || !is_upgrading)
    }

    /// Why a request is refused at once: waiting is unlikely to help.
    pub fn refusal(&self, options: RebootOptions) -> Option<String> {
        let Some(report) = &self.report else {
            return Some("its agent does not respond: start it, or remove the node".into());
        };

        let mut reasons = Vec::from_iter(report.failure.clone());
        if let Some(obstacle) = self.quorum_obstacle(options)
            && self.is_quorum_loss_lasting()
        {
            reasons.push(format!("{obstacle}. To accept that, add --allow-quorum-loss"));
        }
        if let Some(Obstacle { subject, message, .. }) =
            self.obstacles_of(|kind| kind == ObstacleKind::UnhealthyNode).next()
            && !options.allow_degraded
        {
            reasons.push(format!("{message}: see 'skein why {subject}', or add --allow-degraded"));
        }

        (!reasons.is_empty()).then(|| reasons.join("\n  "))
    }
}

fn is_fault(kind: ObstacleKind) -> bool {
    matches!(kind, ObstacleKind::UnhealthyNode | ObstacleKind::UnhealthyVolume)
}
