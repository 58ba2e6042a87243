//! The exceptions for platform pods, which may open connections into every network. They exist only while there is
//! such a pod, and more than one network.
//!
//! These connections keep their source address, so that the destination's policies can select it. Each direction
//! travels in the overlay of its destination.
//!
//! An interface in each network would change running pods with every new tenant. Their DNS view gains all
//! Services, but not the names of pods, which a tenant could choose to shadow any domain.

use super::{cidr_set, regular_chain, set_literal};
use crate::desired::Desired;
use crate::table::Chain;

const FOREIGN_CHAIN: &str = "foreign";
const DROP_SPOOFED: &str = "counter name spoofed drop";

fn addresses(desired: &Desired) -> Option<String> {
    let pods = desired.services.platform_pods();
    (!pods.is_empty() && desired.networks.len() > 1).then(|| set_literal(pods))
}

/// The rules that come first in `crossing`.
pub fn crossing(desired: &Desired) -> Vec<String> {
    let Some(pods) = addresses(desired) else { return Vec::new() };
    vec![format!("ip saddr {pods} return"), format!("ct direction reply ip daddr {pods} return")]
}

/// The rule that comes first in `guest`.
pub fn guest(desired: &Desired) -> Option<String> {
    addresses(desired).map(|pods| format!("ip saddr {pods} return"))
}

/// The rule of `source` that prevents source NAT.
pub fn source(desired: &Desired) -> Option<String> {
    addresses(desired).map(|pods| format!("ip saddr {pods} ip daddr {} accept", cidr_set(&desired.networks)))
}

/// What happens to a packet from an overlay whose source is not in that overlay's network.
pub fn foreign_verdict(desired: &Desired) -> String {
    match addresses(desired) {
        Some(_) => format!("jump {FOREIGN_CHAIN}"),
        None => DROP_SPOOFED.into(),
    }
}

pub fn foreign_chain(desired: &Desired) -> Option<Chain> {
    let pods = addresses(desired)?;
    let rules = vec![
        format!("ip saddr {pods} return"),
        format!("ip saddr {} ip daddr {pods} return", cidr_set(&desired.networks)),
        DROP_SPOOFED.into(),
    ];

    Some(regular_chain(FOREIGN_CHAIN, rules))
}
