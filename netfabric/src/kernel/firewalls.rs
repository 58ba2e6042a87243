//! Reads other programs' firewall rules for `skein doctor`, including those that nft cannot list. All calls
//! block.

use std::process::{Command, Stdio};

use serde_json::Value;

use super::iptables::filter_tables;
use super::nft;
use crate::firewall::{self, Hook, iptables};
use crate::table::read;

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
    // Running the program would load its kernel modules.
    let tables = std::fs::read_to_string("/proc/thread-self/net/ip_tables_names").unwrap_or_default();
    if tables.is_empty() {
        return Vec::new();
    }

    let output = Command::new("iptables-legacy-save").stdin(Stdio::null()).output();
    output.map(|output| iptables::to_nft_items(&String::from_utf8_lossy(&output.stdout))).unwrap_or_default()
}
