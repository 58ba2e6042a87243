//! The chains that translate stable addresses, one for each network that has any.
//!
//! A stable address lies in its network's range, so a pod in several networks sends to it from the right interface.
//! Only the address is translated, which works for every port and protocol.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use super::regular_chain;
use crate::desired::{Desired, Network};
use crate::table::{Chain, MAX_SLOTS};

const CHAIN_PREFIX: &str = "stable_";

pub fn is_chain(name: &str) -> bool {
    name.starts_with(CHAIN_PREFIX)
}

pub fn chains(desired: &Desired) -> Vec<Chain> {
    let mut chains = Vec::new();
    for network in &desired.networks {
        let mut rules = Vec::new();
        for (address, backends) in addresses_in(desired, network) {
            rules.extend(translation_rules(desired, *address, backends));
        }

        if !rules.is_empty() {
            chains.push(regular_chain(&chain_name(network), rules));
        }
    }

    chains
}

/// The rules that lead to these chains. They check the source, because translated packets may cross networks.
pub fn jumps(desired: &Desired) -> Vec<String> {
    let has_addresses = |network: &&Network| addresses_in(desired, network).next().is_some();
    let jump = |network: &Network| {
        let cidr = network.cidr;
        format!(r#"iifname "skp*" ip saddr {cidr} ip daddr {cidr} jump {}"#, chain_name(network))
    };

    desired.networks.iter().filter(has_addresses).map(jump).collect()
}

fn chain_name(network: &Network) -> String {
    format!("{CHAIN_PREFIX}{}", network.id.0)
}

fn addresses_in<'a>(
    desired: &'a Desired,
    network: &Network,
) -> impl Iterator<Item = (&'a Ipv4Addr, &'a BTreeSet<Ipv4Addr>)> + use<'a> {
    desired.services.stable_addresses().range(network.cidr.address()..=network.cidr.last())
}

/// Each rule takes an equal share of what the earlier ones have left. A map would be shorter, but a packet that meets
/// it while its chain is replaced finds no element.
fn translation_rules(desired: &Desired, address: Ipv4Addr, backends: &BTreeSet<Ipv4Addr>) -> Vec<String> {
    if backends.is_empty() {
        // No Service has this address, so the connection is refused at once and is not tracked.
        let unserved = desired.service_cidr.address();
        return vec![format!("ip daddr {address} dnat ip to {unserved}")];
    }

    let remaining_counts = (1..=backends.len().min(MAX_SLOTS)).rev();
    let rule = |(backend, remaining): (&Ipv4Addr, usize)| match remaining {
        1 => format!("ip daddr {address} dnat ip to {backend}"),
        _ => format!("ip daddr {address} numgen random mod {remaining} == 0 dnat ip to {backend}"),
    };

    backends.iter().zip(remaining_counts).map(rule).collect()
}
