//! Works out which devices a pod needs, and which of them are for the container that is starting.

use std::collections::BTreeSet;
use std::ops::Range;

use agent_cores::pods::fields::{all_containers, first_container, is_sidecar};
use api::containers::process::{PROCESS, Process};
use api::typed::{Container, Pod};
use api::{Object, resources};

/// What an extended resource stands for on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Supply {
    Devices,
    /// A number that an administrator has set.
    Counted,
    Unknown,
    /// The cluster's version has no CDI.
    Disabled,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Demand {
    pub kind: String,
    pub choice: Choice,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Choice {
    /// The pod needs `count` devices, of which the container gets those at the positions `own`.
    Any { count: usize, own: Range<usize> },
    /// Only the pod's first container gets them.
    Named { names: BTreeSet<String>, is_own: bool },
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DemandError {
    #[error("devices of the kind {0} need skein 0.4.0 or later on every node: run 'skein upgrade'")]
    Disabled(String),
    #[error(
        "this node's capacity of {0} was set by hand, so it has no such CDI devices: remove that capacity from the Node's status"
    )]
    Counted(String),
    #[error(
        "annotation {PROCESS} selects devices of the kind {0}: give the first container, and no other, a limit of it"
    )]
    Unrequested(String),
}

pub fn of(
    pod: &Object,
    container: &str,
    supply: impl Fn(&str) -> Supply,
) -> Result<Vec<Demand>, DemandError> {
    let selection = Process::of(pod).unwrap_or_default().cdi_devices;
    let first_name = first_container(pod).name();
    for kind in selection.keys() {
        let users = all_containers(pod).filter(|user| requested(*user, kind) > 0);
        if !users.map(|user| user.name()).eq([first_name]) {
            return Err(DemandError::Unrequested(kind.clone()));
        }
    }

    let mut demands = Vec::new();
    for kind in requested_kinds(pod) {
        let choice = match (supply(kind), selection.get(kind)) {
            (Supply::Disabled, Some(_)) => return Err(DemandError::Disabled(kind.into())),
            (Supply::Counted, Some(_)) => return Err(DemandError::Counted(kind.into())),
            (Supply::Disabled | Supply::Counted | Supply::Unknown, None) => continue,
            (_, Some(names)) if !names.is_empty() => {
                Choice::Named { names: names.clone(), is_own: container == first_name }
            }
            _ => by_count(pod, container, kind),
        };
        demands.push(Demand { kind: kind.into(), choice });
    }

    Ok(demands)
}

fn requested_kinds(pod: &Object) -> BTreeSet<&str> {
    let mut kinds = BTreeSet::new();
    for container in all_containers(pod) {
        let names = container.resources().requests().iter().map(|(name, _)| name);
        kinds.extend(names.filter(|name| resources::is_extended(name) && requested(container, name) > 0));
    }

    kinds
}

/// Containers that run at the same time get different devices. An init container borrows those of later ones.
fn by_count(pod: &Object, name: &str, kind: &str) -> Choice {
    let spec = Pod::of(pod).spec();
    let init = spec.init_containers().map(|container| (container, is_sidecar(container)));
    let main = spec.containers().map(|container| (container, true));

    let mut count = 0;
    let mut own = 0..0;
    let mut start = 0_usize;
    for (container, keeps_running) in init.chain(main) {
        let end = start.saturating_add(requested(container, kind));
        count = count.max(end);

        if container.name() == name {
            own = start..end;
        }
        if keeps_running {
            start = end;
        }
    }

    Choice::Any { count, own }
}

fn requested(container: Container<'_>, kind: &str) -> usize {
    let amount = container.resources().requests().quantity(kind);
    amount.and_then(|amount| usize::try_from(amount.units()).ok()).unwrap_or(0)
}
