//! The leader's verdict on a node that is alive but cannot do its work, as it is stored in the Node's `Unfit` condition.

use crate::Object;
use crate::typed::{ConditionStatus, Node};

/// The type of the condition. Only the leader writes it, and its reason is the [`Cause`].
pub const CONDITION: &str = "Unfit";
/// The annotation that exempts a Node from the verdict, with the value `false`.
pub const ANNOTATION: &str = "skein.dev/fitness-checks";

/// Why a node is unfit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// Its store has no space for new log entries.
    StoreFull,
    /// It has stopped applying the log.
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
                "its store's disk is full, so it receives no changes. Free up space in its data directory"
            }
            Cause::StoreStalled => {
                "it has stopped applying changes. Check its disk, and 'journalctl -u skein' on the node"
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

    /// Whether the node's copy of the cluster state is out of date. Such a node sees neither the verdict nor anything that is
    /// decided after it.
    pub fn is_stale(self) -> bool {
        matches!(self, Cause::StoreFull | Cause::StoreStalled)
    }
}
