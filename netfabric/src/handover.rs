//! Passes the open TCP connections of a load balancer address on to the node that held it before. Calls block.
//!
//! That node still has their translations, and responds to the clients directly. The table is separate because only
//! the family `ip` has `dup`, and because the kernel may lack its module.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use crate::kernel::nft;
use crate::table::TABLE_NAME;

/// After this time the kernel stops forwarding, even without an agent.
pub const DURATION: Duration = Duration::from_secs(15);

/// The node address of each load balancer address's previous holder.
pub type PreviousHolders = BTreeMap<Ipv4Addr, Ipv4Addr>;

/// Replaces what is forwarded. Without addresses, it removes the table.
pub fn forward(holders: &PreviousHolders) -> io::Result<()> {
    if holders.is_empty() {
        return nft::delete_table(libc::NFPROTO_IPV4 as u8, TABLE_NAME);
    }

    nft::run_once(&script(holders), |_| ()).map_err(io::Error::other)
}

fn script(holders: &PreviousHolders) -> String {
    let table = format!("ip {TABLE_NAME}");
    let seconds = DURATION.as_secs();

    // `dup` lowers the TTL without checking it, so two nodes could otherwise pass a packet back and forth.
    let unknown_connection = "meta pkttype host ip ttl > 1 tcp flags & syn == 0 ct state invalid,new";
    let mut commands = vec![
        format!("add table {table}"),
        format!("delete table {table}"),
        format!("add table {table}"),
        format!("add map {table} previous_holders {{ type ipv4_addr : ipv4_addr; flags timeout; }}"),
        format!("add chain {table} handover {{ type filter hook prerouting priority mangle; }}"),
        format!("add rule {table} handover {unknown_connection} dup to ip daddr map @previous_holders drop"),
    ];

    for (address, holder) in holders {
        commands.push(format!(
            "add element {table} previous_holders {{ {address} timeout {seconds}s : {holder} }}"
        ));
    }

    commands.join("; ")
}
