//! Makes the kernel stop answering ARP for an address once another node announces it.
//!
//! A held address stays on its interface when the agent stops, so that traffic continues. If the leader then
//! moves the address, no agent is there to remove it, and this table keeps the two nodes from both answering.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;

use nix::ifaddrs::getifaddrs;

use crate::kernel::nft;
use crate::net::{POD_LINK_PREFIX, is_our_link};
use crate::table::TABLE_NAME;

/// How long ARP stays suppressed: three times the interval of a holder's announcements.
const SILENCE_SECONDS: u32 = 30;

/// Replaces the table, which also ends any ARP suppression. If `held` is empty, the table is removed.
pub fn yield_when_announced(held: &BTreeSet<Ipv4Addr>) -> io::Result<()> {
    let links = getifaddrs()?.filter(|link| !is_our_link(&link.interface_name));
    let own_macs = links.filter_map(|link| link.address?.as_link_addr()?.addr()).collect();
    nft::run_once(&script(held, &own_macs), |_| ()).map_err(io::Error::other)
}

/// `own_macs` is a list, because two of this node's interfaces may receive each other's frames.
fn script(held: &BTreeSet<Ipv4Addr>, own_macs: &BTreeSet<[u8; 6]>) -> String {
    let removal = format!("add table arp {TABLE_NAME}\ndelete table arp {TABLE_NAME}\n");
    if held.is_empty() {
        return removal;
    }

    let announcements: Vec<String> = held.iter().map(|address| format!("{address} . {address}")).collect();
    let own_macs: Vec<String> =
        own_macs.iter().map(|mac| mac.map(|byte| format!("{byte:02x}")).join(":")).collect();
    let announcements = announcements.join(", ");
    let own_macs = own_macs.join(", ");

    format!(
        "{removal}table arp {TABLE_NAME} {{
    set yielded {{ type ipv4_addr; flags dynamic, timeout; timeout {SILENCE_SECONDS}s; size 65535; }}
    chain announced {{
        type filter hook input priority 0;
        iifname \"{POD_LINK_PREFIX}*\" accept
        arp saddr ether != {{ {own_macs} }} arp saddr ip . arp daddr ip {{ {announcements} }} update @yielded {{ arp saddr ip }}
    }}
    chain silence {{
        type filter hook output priority 0;
        arp saddr ip @yielded drop
    }}
}}
"
    )
}
