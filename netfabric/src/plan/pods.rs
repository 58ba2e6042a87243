//! Determines which of the desired pods can be attached. In a conflict the pod with the lower UID wins, and
//! the other is rejected with a reason.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::Draft;
use crate::action::Subject;
use crate::desired::{Desired, LocalPod, Network};
use crate::net::LinkName;

/// A pod that will be attached, with its network and interface name.
pub struct AcceptedPod<'a> {
    pub pod: &'a LocalPod,
    pub network: &'a Network,
    pub link: LinkName,
}

/// The pods sorted by UID, without those that conflict with another pod or with the networks.
pub fn accepted<'a>(desired: &'a Desired, draft: &mut Draft) -> Vec<AcceptedPod<'a>> {
    let mut sorted_pods: Vec<&LocalPod> = desired.pods.iter().collect();
    sorted_pods.sort_by(|a, b| a.uid.cmp(&b.uid));

    let mut addresses: BTreeMap<Ipv4Addr, &LocalPod> = BTreeMap::new();
    let mut links = BTreeSet::new();
    let mut accepted = Vec::new();
    for pod in sorted_pods {
        match check_pod(desired, pod, &addresses, &links, draft) {
            Ok(accepted_pod) => {
                addresses.insert(pod.address, pod);
                links.insert(accepted_pod.link.clone());
                accepted.push(accepted_pod);
            }
            Err(reason) => draft.refuse(Subject::Pod(pod.uid.clone()), reason),
        }
    }

    accepted
}

fn check_pod<'a>(
    desired: &'a Desired,
    pod: &'a LocalPod,
    addresses: &BTreeMap<Ipv4Addr, &LocalPod>,
    links: &BTreeSet<LinkName>,
    draft: &Draft,
) -> Result<AcceptedPod<'a>, String> {
    let network = desired.networks.iter().find(|network| network.cidr.contains(pod.address));
    let network = network.ok_or_else(|| {
        format!(
            "the network of {} is not set up on this node: run 'skein net check' for the cause",
            pod.address
        )
    })?;

    if let Some(owner) = addresses.get(&pod.address) {
        return Err(format!("address {} is already in use by pod {}", pod.address, owner.uid));
    }

    let fixed_node = network.options.fixed.get(&pod.address);
    if let Some(node) = fixed_node.filter(|node| **node != desired.node.name) {
        return Err(format!("address {} is the fixed address of a container on {node}", pod.address));
    }

    if !(network.block.contains(pod.address) || fixed_node.is_some()) || pod.address == network.overlay {
        return Err(format!(
            "address {} is not a valid pod address: this node allocates from {}, except {}",
            pod.address, network.block, network.overlay
        ));
    }

    let link = pod.link();
    if links.contains(&link) {
        return Err(format!(
            "interface name {link} is already in use by another pod; delete and recreate the pod"
        ));
    }

    if draft.after.taken_names.contains(&link) {
        return Err(format!(
            "interface {link} already exists and is not managed by skein; remove it (ip link del {link})"
        ));
    }

    Ok(AcceptedPod { pod, network, link })
}
