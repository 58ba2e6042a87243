//! Why a pod was placed or deleted, as data for the driver's log. Explanations never affect a decision, and are
//! collected only after [`crate::Control::set_explaining`].

use std::fmt;

use api::Object;

/// The number of rejected nodes that a placement names when it is displayed.
const MAX_NAMED_NODES: usize = 20;

/// The reason for one write to a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    /// `NAMESPACE/NAME`.
    pub pod: String,
    pub action: PodAction,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PodAction {
    Placed(Placement),
    Deleted {
        /// Empty if the pod was not scheduled.
        node: String,
        cause: DeletionCause,
    },
}

/// The scheduler's choice for a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement {
    pub node: String,
    /// The number of nodes on which the pod fits, including the chosen one.
    pub candidates: usize,
    /// Why it does not fit on the others, by node name.
    pub rejections: Vec<(String, Vec<String>)>,
}

/// Why a controller deleted a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeletionCause {
    Rollout,
    ScaleDown,
    Terminated,
    NodeFailure,
    NodeCannotStartPods,
    NodeIneligible,
    Taint,
    VolumeMoved,
    Preemption,
    Rebalancing,
    RebalancingFailed,
    Duplicate,
    JobEnded,
    JobSuspended,
    OwnerDeleted,
    NamespaceDeleted,
}

impl Explanation {
    pub(crate) fn new(pod: &Object, action: PodAction) -> Explanation {
        Explanation { pod: format!("{}/{}", pod.namespace(), pod.name()), action }
    }
}

impl fmt::Display for PodAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PodAction::Placed(placement) => write!(f, "{placement}"),
            PodAction::Deleted { node, cause } if node.is_empty() => write!(f, "deleting the pod: {cause}"),
            PodAction::Deleted { node, cause } => write!(f, "deleting the pod on {node}: {cause}"),
        }
    }
}

impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.candidates {
            1 => write!(f, "placed the pod on {}, the only node that fits", self.node)?,
            count => write!(f, "placed the pod on {}, the best of {count} nodes that fit", self.node)?,
        }

        for (node, reasons) in self.rejections.iter().take(MAX_NAMED_NODES) {
            write!(f, "; rejected {node}: {}", reasons.join(", "))?;
        }
        if self.rejections.len() > MAX_NAMED_NODES {
            write!(f, "; rejected {} more", self.rejections.len() - MAX_NAMED_NODES)?;
        }

        Ok(())
    }
}

impl fmt::Display for DeletionCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DeletionCause::Rollout => "a rollout replaces it",
            DeletionCause::ScaleDown => "its owner was scaled down or has too many pods",
            DeletionCause::Terminated => "it has terminated",
            DeletionCause::NodeFailure => "its node is unreachable or unfit",
            DeletionCause::NodeCannotStartPods => "its node cannot start pods",
            DeletionCause::NodeIneligible => "its DaemonSet no longer runs on this node",
            DeletionCause::Taint => "it does not tolerate a taint of its node",
            DeletionCause::VolumeMoved => "its replicated volume is on another node",
            DeletionCause::Preemption => "a pod of higher priority preempts it",
            DeletionCause::Rebalancing => "rebalancing has replaced it on another node",
            DeletionCause::RebalancingFailed => "rebalancing created it for a move that failed",
            DeletionCause::Duplicate => "its DaemonSet has another pod on this node",
            DeletionCause::JobEnded => "its Job has ended",
            DeletionCause::JobSuspended => "its Job is suspended",
            DeletionCause::OwnerDeleted => "its owner was deleted",
            DeletionCause::NamespaceDeleted => "its namespace is being deleted",
        })
    }
}
