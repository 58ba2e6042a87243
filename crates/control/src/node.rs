//! The node fields that the controllers and the scheduler read most often.

use api::Object;
use api::fitness::{self, Cause};
use api::prefix::Ipv4Net;
use api::quantity::Quantity;
use api::typed::{Node, TaintEffect};

use crate::conditions;
use crate::health::Health;

/// The fields of a node that every scheduling pass reads, parsed once per change.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct NodeSummary {
    pub cpu_millis: i64,
    pub memory_bytes: i64,
    pub max_pods: i64,
    pub pod_cidr: Option<Ipv4Net>,
    pub health: Health,
    pub unfit_cause: Option<Cause>,
    pub cannot_start_pods: bool,
    has_taints: bool,
    pub has_no_execute_taint: bool,
    pub is_cordoned: bool,
    pub is_witness: bool,
    pub is_deleting: bool,
    pub ready: bool,
}

impl NodeSummary {
    pub fn read(node: &Object) -> NodeSummary {
        let spec = Node::of(node).spec();
        let allocatable = Node::of(node).status().allocatable();
        NodeSummary {
            cpu_millis: allocatable.quantity("cpu").map_or(0, Quantity::millis),
            memory_bytes: allocatable.quantity("memory").map_or(0, Quantity::units),
            max_pods: allocatable.quantity("pods").map_or(0, Quantity::units),
            pod_cidr: spec.pod_cidr().parse().ok(),
            health: Health::of(node),
            unfit_cause: Cause::of(node),
            cannot_start_pods: fitness::start_failure(node).is_some(),
            has_taints: !spec.taints().is_empty(),
            has_no_execute_taint: spec.taints().any(|taint| taint.effect() == TaintEffect::NoExecute),
            is_cordoned: spec.unschedulable(),
            is_witness: api::members::is_witness(node),
            is_deleting: node.is_deleting(),
            ready: conditions::is_true(node, "Ready"),
        }
    }

    /// Whether it can start ordinary pods, unless a taint keeps them away.
    pub fn takes_pods(&self) -> bool {
        self.ready && !(self.is_cordoned || self.is_witness || self.cannot_start_pods)
    }

    /// Whether it accepts, without any preference, every pod that has no node selector or affinity.
    pub fn accepts_any_pod(&self) -> bool {
        self.ready && !(self.has_taints || self.is_cordoned || self.is_deleting || self.cannot_start_pods)
    }
}
