//! Decides whether this node has room for a resize, from what it has granted to all its pods.

use std::collections::{BTreeMap, BTreeSet};

use api::Object;
use api::resize::{DEFERRED, INFEASIBLE};
use api::resources::{self, Section};
use runtime::ids::PodUid;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Amounts {
    cpu_millis: i64,
    pub memory_bytes: i64,
}

impl Amounts {
    pub fn of_node(cpus: i64, memory_bytes: i64) -> Amounts {
        Amounts { cpu_millis: cpus * 1000, memory_bytes }
    }

    /// What the pod's spec requests, with its overhead.
    pub fn requested_by(pod: &Object) -> Amounts {
        let total = |name: &str| {
            resources::with_overhead(pod, Section::Requests, name, |container| {
                container.resources().requests().quantity(name)
            })
        };

        Amounts { cpu_millis: total("cpu").millis(), memory_bytes: total("memory").units() }
    }

    fn plus(self, other: Amounts) -> Amounts {
        Amounts {
            cpu_millis: self.cpu_millis.saturating_add(other.cpu_millis),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
        }
    }
}

/// Why a resize is not granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Shortage {
    #[error(
        "The pod requests more {0} than the node has: request less, or recreate the pod on a larger node"
    )]
    Infeasible(&'static str),
    #[error("Other pods have requested the node's {0}: the resize continues when enough is free")]
    Deferred(&'static str),
}

impl Shortage {
    pub fn reason(self) -> &'static str {
        match self {
            Shortage::Infeasible(_) => INFEASIBLE,
            Shortage::Deferred(_) => DEFERRED,
        }
    }
}

#[derive(Debug, Default)]
pub struct Allocations {
    granted: BTreeMap<PodUid, Amounts>,
    deferred: BTreeSet<PodUid>,
}

impl Allocations {
    /// Counts a pod that was bound to this node, until its task knows better.
    pub fn add(&mut self, uid: &PodUid, amounts: impl FnOnce() -> Amounts) {
        if !self.granted.contains_key(uid) {
            self.granted.insert(uid.clone(), amounts());
        }
    }

    /// Records what a pod holds; `None` if it has ended. Returns the pods whose resize may fit now.
    pub fn set(&mut self, uid: &PodUid, amounts: Option<Amounts>) -> BTreeSet<PodUid> {
        let previous = match amounts {
            Some(amounts) => self.granted.insert(uid.clone(), amounts),
            None => self.granted.remove(uid),
        };

        if previous == amounts { BTreeSet::new() } else { std::mem::take(&mut self.deferred) }
    }

    /// Checks a resize. Only what grows must fit, so a pod can always shrink on an overcommitted node.
    pub fn check(&mut self, uid: &PodUid, wanted: Amounts, capacity: Amounts) -> Result<(), Shortage> {
        let held = self.granted.get(uid).copied().unwrap_or_default();
        let lacking_resource = |demand: Amounts| {
            if wanted.cpu_millis > held.cpu_millis && demand.cpu_millis > capacity.cpu_millis {
                Some("cpu")
            } else if wanted.memory_bytes > held.memory_bytes && demand.memory_bytes > capacity.memory_bytes {
                Some("memory")
            } else {
                None
            }
        };

        if let Some(resource) = lacking_resource(wanted) {
            return Err(Shortage::Infeasible(resource));
        }

        let others = self.granted.iter().filter(|(other, _)| *other != uid).map(|(_, amounts)| *amounts);
        if let Some(resource) = lacking_resource(others.fold(wanted, Amounts::plus)) {
            self.deferred.insert(uid.clone());
            return Err(Shortage::Deferred(resource));
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_waits_for_room_and_shrinking_never_does() {
        let [first, second] = ["a", "b"].map(|uid| PodUid::new(uid).unwrap());
        let capacity = Amounts::of_node(4, 100);
        let mut allocations = Allocations::default();
        allocations.add(&first, || Amounts::of_node(1, 80));
        allocations.add(&second, || Amounts::of_node(2, 80));

        let mut check = |cpus, bytes| allocations.check(&first, Amounts::of_node(cpus, bytes), capacity);
        assert_eq!(check(2, 70), Ok(()));
        assert_eq!(check(3, 101), Err(Shortage::Infeasible("memory")));
        assert_eq!(check(3, 80), Err(Shortage::Deferred("cpu")));

        assert!(allocations.set(&second, Some(Amounts::of_node(2, 80))).is_empty());
        assert_eq!(allocations.set(&second, None), BTreeSet::from([first.clone()]));
        assert_eq!(allocations.check(&first, Amounts::of_node(3, 80), capacity), Ok(()));
    }
}
