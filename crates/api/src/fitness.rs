//! The leader's verdict on a node that is alive but cannot do its work, as it is stored in the Node's `Unfit` condition,
//! and a node's own report that it cannot start pods.

use crate::Object;
use crate::typed::{ConditionStatus, Node};

/// The type of the condition. Only the leader writes it, and its reason is the [`Cause`].
pub const CONDITION: &str = "Unfit";
/// The annotation that exempts a Node from the verdict, with the value `false`.
pub const ANNOTATION: &str = "skein.dev/fitness-checks";

/// The condition of a node whose test pod fails. The node stays ready, because its running pods still work.
pub const CANNOT_START_PODS: &str = "CannotStartPods";
/// The annotation in which such a node lists the UIDs of the pods whose containers have restarts but have never run,
/// separated by commas.
pub const UNSTARTED_PODS: &str = "skein.dev/unstarted-pods";

/// Whether an operator has turned the checks off for this node.
pub fn is_exempt(node: &Object) -> bool {
    node.annotation(ANNOTATION) == Some("false")
}

/// Why the node cannot start pods, if it has reported that and is not exempt.
pub fn start_failure(node: &Object) -> Option<&str> {
    let mut conditions = Node::of(node).status().conditions();
    let condition = conditions.find(|condition| condition.type_() == CANNOT_START_PODS)?;

    (condition.status() == ConditionStatus::True && !is_exempt(node)).then(|| condition.message())
}

/// Why a node is unfit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// Its store has no space for new log entries.
    StoreFull,
    /// It has stopped storing the log.
    StoreStalled,
    /// Its packet rules cannot be changed.
    RulesNotApplied,
    /// Another program's firewall drops its pods' traffic.
    NetworkBlocked,
    /// No other node reaches its pods.
    PeersUnreachable,
}

impl Cause {
    pub const ALL: [Cause; 5] = [
        Cause::StoreFull,
        Cause::StoreStalled,
        Cause::RulesNotApplied,
        Cause::NetworkBlocked,
        Cause::PeersUnreachable,
    ];

    /// The stored verdict on a node. `None` if it is fit.
    pub fn of(node: &Object) -> Option<Cause> {
        let mut conditions = Node::of(node).status().conditions();
        let condition = conditions.find(|condition| condition.type_() == CONDITION)?;

        if condition.status() != ConditionStatus::True {
            return None;
        }
        Cause::from_reason(condition.reason())
    }

    pub fn from_reason(reason: &str) -> Option<Cause> {
        Cause::ALL.into_iter().find(|cause| cause.reason() == reason)
    }

    /// The reason of the `Unfit` and `Ready` conditions.
    pub fn reason(self) -> &'static str {
        match self {
            Cause::StoreFull => "StoreFull",
            Cause::StoreStalled => "StoreStalled",
            Cause::RulesNotApplied => "RulesNotApplied",
            Cause::NetworkBlocked => "NetworkBlocked",
            Cause::PeersUnreachable => "PeersUnreachable",
        }
    }

    /// What is wrong, and the remedy.
    pub fn message(self) -> &'static str {
        match self {
            Cause::StoreFull => {
                "its store's disk is full, so it stores no changes. Free up space in its data directory"
            }
            Cause::StoreStalled => {
                "it has stopped storing changes. Check its disk, and 'journalctl -u skein' on the node"
            }
            Cause::RulesNotApplied => {
                "its packet rules cannot be changed. See the node's NetworkUnavailable condition"
            }
            Cause::NetworkBlocked => {
                "a firewall drops its pod traffic. 'skein doctor' prints the command that allows it"
            }
            Cause::PeersUnreachable => "no other node reaches its pods. Run 'skein doctor'",
        }
    }

    /// Whether the node's stored copy of the cluster state is out of date. Such a node may see neither the verdict nor
    /// anything that is decided after it.
    pub fn is_stale(self) -> bool {
        matches!(self, Cause::StoreFull | Cause::StoreStalled)
    }
}
