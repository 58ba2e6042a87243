//! What is known about a node that is to reboot, and the rules for what must wait. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use agent_cluster::mesh::wire::BootReport;
use api::skein_v1::RebootOptions;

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
    /// The count of the voters, if too few would remain without it.
    pub quorum_loss: Option<String>,
    /// Another node can take its vote during the drain.
    pub has_successor: bool,
    /// Running operations that a reboot would disturb, and exhausted disruption budgets. No option overrides them.
    pub delays: Vec<String>,
    /// The other nodes that are unhealthy.
    pub unhealthy_nodes: BTreeSet<String>,
    /// The unhealthy volumes that have a copy on it, each with its description.
    pub unhealthy_volumes: BTreeMap<String, String>,
    /// Its pods that have not ended.
    pub pods: Vec<PodFacts>,
    /// The workloads of all nodes, by `KIND NAMESPACE/NAME`.
    pub workloads: BTreeMap<String, Replicas>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodFacts {
    pub namespace: String,
    pub name: String,
    pub workload: String,
    pub is_ready: bool,
    pub is_terminating: bool,
    /// Why it is not evicted. The node's shutdown stops it instead.
    pub tie: Option<Tie>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tie {
    DaemonSet,
    LocalData,
    NoController,
    NoOtherNode,
    /// It asks to wait for its node, or tolerates the cordon, so that its replacement might return at once.
    Requested,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Replicas {
    pub desired: usize,
    pub ready: usize,
    pub unschedulable: usize,
}

impl NodeFacts {
    pub fn baseline(&self) -> Baseline {
        let ready_pods =
            self.pods.iter().map(|pod| (pod.workload.clone(), self.replicas(&pod.workload).ready));

        Baseline {
            was_cordoned: self.is_cordoned,
            ready_pods: ready_pods.take(MAX_BASELINE_ENTRIES).collect(),
            faults: self.faults().map(|(subject, _)| subject).take(MAX_BASELINE_ENTRIES).collect(),
        }
    }

    fn replicas(&self, workload: &str) -> Replicas {
        self.workloads.get(workload).copied().unwrap_or_default()
    }

    /// The subject and the description of each.
    fn faults(&self) -> impl Iterator<Item = (String, String)> {
        let nodes = self
            .unhealthy_nodes
            .iter()
            .map(|name| (format!("node/{name}"), format!("{name} is not healthy")));
        nodes.chain(self.unhealthy_volumes.clone())
    }

    pub fn new_fault(&self, baseline: &Baseline) -> Option<String> {
        self.faults()
            .find(|(subject, _)| !baseline.faults.contains(subject))
            .map(|(_, description)| description)
    }

    pub fn quorum_obstacle(&self, options: RebootOptions) -> Option<String> {
        let summary = self.quorum_loss.as_ref()?;
        (!options.allow_quorum_loss).then(|| format!("the cluster would lose its quorum: {summary}"))
    }

    /// Why no pod may be evicted now.
    pub fn drain_obstacle(&self, options: RebootOptions, baseline: &Baseline) -> Option<String> {
        let quorum = if self.has_successor { None } else { self.quorum_obstacle(options) };
        quorum.or_else(|| self.new_fault(baseline)).or_else(|| self.delays.first().cloned())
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

    pub fn leaving_pods(&self) -> impl Iterator<Item = &PodFacts> {
        self.pods.iter().filter(|pod| pod.tie.is_none())
    }

    /// Why a pod may not be evicted now. This protects workloads that have no disruption budget.
    pub fn eviction_obstacle(
        &self,
        pod: &PodFacts,
        options: RebootOptions,
        baseline: &Baseline,
    ) -> Option<String> {
        let PodFacts { namespace, name, workload, .. } = pod;
        if pod.is_terminating {
            return Some(format!("pod {namespace}/{name} is terminating"));
        }
        if !pod.is_ready {
            return None;
        }
        if let Some(shortage) = self.shortage(workload, baseline) {
            return Some(shortage);
        }

        let replicas = self.replicas(workload);
        let is_last = replicas.ready == 1 && replicas.desired > 1;
        (is_last && !options.allow_degraded)
            .then(|| format!("pod {namespace}/{name} is the last ready one of {workload}"))
    }

    /// The pods that are down for the whole reboot, each with the reason.
    pub fn outages(&self) -> Vec<String> {
        let describe = |pod: &PodFacts| {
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
            notes.push(match self.eviction_obstacle(pod, options, &Baseline::default()) {
                Some(obstacle) => format!("the reboot waits while {obstacle}"),
                None => format!(
                    "pod {}/{} is down while it moves: it has no other ready replica",
                    pod.namespace, pod.name
                ),
            });
        }

        if let Some(summary) = &self.quorum_loss
            && !self.has_successor
        {
            notes.push(format!("THE CLUSTER LOSES ITS QUORUM: {summary}"));
        }
        if self.is_cordoned {
            notes.push("it is cordoned, and stays so".into());
        }

        let verb = if options.allow_degraded { "proceeds although" } else { "waits while" };
        notes.extend(self.faults().map(|(_, description)| format!("the reboot {verb} {description}")));
        notes.extend(self.delays.iter().map(|delay| format!("the reboot waits while {delay}")));
        notes
    }

    /// Why a request is refused at once: waiting is unlikely to help.
    pub fn refusal(&self, options: RebootOptions) -> Option<String> {
        let Some(report) = &self.report else {
            return Some("its agent does not respond: start it, or remove the node".into());
        };

        let mut reasons = Vec::from_iter(report.failure.clone());
        if let Some(obstacle) = self.quorum_obstacle(options)
            && !self.has_successor
        {
            reasons.push(format!("{obstacle}. To accept that, add --allow-quorum-loss"));
        }
        if let Some(name) = self.unhealthy_nodes.first()
            && !options.allow_degraded
        {
            reasons
                .push(format!("{name} is not healthy: see 'skein why node/{name}', or add --allow-degraded"));
        }

        (!reasons.is_empty()).then(|| reasons.join("\n  "))
    }
}
