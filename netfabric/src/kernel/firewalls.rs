//! Reads other programs' firewall rules, including those that nft cannot list. All calls block.

use std::io;

use serde_json::Value;

use super::iptables::{filter_tables, save};
use super::nft;
use crate::docker::Iptables;
use crate::firewall::tracking::Ruleset;
use crate::firewall::{self, Hook, iptables};
use crate::table::read;

/// Why the overlay's outer packets must be tracked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrackingReason {
    #[error("chain {0} may depend on their state")]
    Chain(String),
    #[error("{0} cannot list all of the host's rules")]
    Unreadable(&'static str),
}

/// Checks that no other program needs VXLAN packets to be tracked. `nft_items` is nft's listing of the whole ruleset.
pub fn check_untracked(nft_items: &[Value], vxlan_port: u16) -> Result<(), TrackingReason> {
    let mut ruleset = Ruleset::from_nft(nft_items, vxlan_port);

    let legacy = saved_legacy_rules().map_err(|_| TrackingReason::Unreadable("iptables-legacy-save"))?;
    ruleset.add_iptables(iptables::LEGACY, &legacy);

    let mut parts = nft_items.iter().flat_map(|item| firewall::rule_expressions(&item["rule"]));
    if parts.any(|part| part.get("xt").is_some())
        && let Ok(saved) = save(Iptables::Nft)
    {
        ruleset.add_iptables("ip", &saved);
    }

    ruleset.dependent_chain().map(TrackingReason::Chain).map_or(Ok(()), Err)
}

/// Finds iptables-legacy chains that drop pod traffic, and a command that allows it and opens `ports`.
pub fn blocking_legacy_firewall(ports: &[(u16, &str)]) -> Option<String> {
    let mut rules = legacy_rules();
    firewall::ignore_dockers_policy(&mut rules, &filter_tables(&[]));
    firewall::describe_blocking(&rules, 1, ports)
}

/// For traffic that is known to fail: the chains at this hook that can drop packets, and a command that allows
/// pod traffic through them.
pub fn suspected_firewall(hook: Hook) -> Option<String> {
    let mut rules = [nft_rules(), legacy_rules()].concat();
    let tables = filter_tables(&rules);
    firewall::ignore_dockers_policy(&mut rules, &tables);
    firewall::describe_suspects(&rules, hook)
}

/// The tables with input or forward chains that this machine's nft cannot list.
pub fn unreadable_tables() -> Vec<String> {
    let mut tables = nft::filtering_tables().unwrap_or_default();
    tables.retain(|(family, name)| nft::list(&["table", family, name]).is_err());
    tables.into_iter().map(|(family, name)| format!("{family} {name}")).collect()
}

fn nft_rules() -> Vec<Value> {
    let listing = nft::list(&["ruleset"]).ok().flatten();
    listing.and_then(|text| read::items(&text)).unwrap_or_default()
}

fn legacy_rules() -> Vec<Value> {
    iptables::to_nft_items(&saved_legacy_rules().unwrap_or_default())
}

/// Whether another program may have blocked pod traffic in a way that [`crate::Fabric::wait_for_drift`] cannot report:
/// iptables-legacy is in use, or forwarding is off. This is much cheaper than a full pass.
pub fn may_have_unreported_drift() -> bool {
    let forwards =
        std::fs::read_to_string("/proc/sys/net/ipv4/ip_forward").is_ok_and(|value| value.trim() == "1");
    has_legacy_tables() || !forwards
}

fn has_legacy_tables() -> bool {
    std::fs::read_to_string("/proc/thread-self/net/ip_tables_names").is_ok_and(|names| !names.is_empty())
}

fn saved_legacy_rules() -> io::Result<String> {
    // Running the program would load its kernel modules.
    if has_legacy_tables() { save(Iptables::Legacy) } else { Ok(String::new()) }
}
