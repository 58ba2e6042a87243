//! The stable addresses of stacks' services: one in each of a service's networks, which stays while its pods change.
//!
//! The leader records them in the store (`allocation`). Every node resolves the service's names to them, and translates
//! them to the service's pods (`backends`).
//!
//! A ClusterIP would not do: it serves only listed ports, and a pod in several networks would reach it with
//! the wrong source.
//!
//! - The addresses are those that no node allocates, so the leader need not ask the nodes. A fixed address or
//!   a new node wins over one.
//! - The request is an annotation of the workload, not of its template, so it replaces no pods.
//! - A network's chain is a list of rules. Its cost grows with the pods, but replacing it loses no packet.
//! - Forwarded clients get a source in the network, because accepting foreign sources from the overlay would
//!   weaken the isolation of networks.

pub mod allocation;
pub mod backends;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use api::Object;
use api::stacks::{SERVICE, STACK};
use raft_store::{Entry, View};
use serde::{Deserialize, Serialize};

use super::fixed;

/// The address follows. The value is an [`Assignment`] in JSON.
pub const PREFIX: &str = "a/stable-addresses/";

pub type Assignments = BTreeMap<Ipv4Addr, Assignment>;

/// A service of a stack.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Owner {
    pub namespace: String,
    pub stack: String,
    pub service: String,
}

impl Owner {
    /// The service that a pod or workload belongs to.
    pub fn of(object: &Object) -> Option<Owner> {
        let stack = object.label(STACK)?;
        let service = object.label(SERVICE)?;

        Some(Owner { namespace: object.namespace().into(), stack: stack.into(), service: service.into() })
    }
}

/// What a stable address stands for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    pub owner: Owner,
    /// The names that resolve to the address, in lower case.
    pub names: BTreeSet<String>,
    /// How long clients wait for the replacement of the service's last pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold_ms: Option<u64>,
}

fn key(address: Ipv4Addr) -> String {
    format!("{PREFIX}{address}")
}

fn stored(view: &View) -> Assignments {
    let read = |entry: &Entry| {
        let address = str::from_utf8(entry.key()).ok()?.strip_prefix(PREFIX)?.parse().ok()?;
        Some((address, serde_json::from_slice(entry.value()).ok()?))
    };

    view.prefix(PREFIX.as_bytes(), None).filter_map(read).collect()
}

/// The assignments in effect. An address that a user has chosen for a pod belongs to that pod at once, even before the
/// leader has given the service another one.
pub fn in_effect(view: &View) -> Assignments {
    let mut assignments = stored(view);
    for address in fixed::claimed_addresses(view).keys() {
        assignments.remove(address);
    }

    assignments
}

/// Whether a stable address may lead to this pod.
pub fn is_backend(view: &View, pod: &Object) -> bool {
    let Some(owner) = Owner::of(pod) else { return false };
    stored(view).values().any(|assignment| assignment.owner == owner)
}
