//! Isolates this node for a drill, with nftables tables that drop only skein's traffic. Calls block.
//!
//! The rules apply only while set elements with kernel timeouts exist, so the isolation ends on time without
//! any process. Leftover tables drop nothing. The fabric ignores them.

mod rules;
mod sockets;

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::time::Duration;

use crate::desired::Protocol;
use crate::kernel::nft;
use crate::table::{self, read};
pub use sockets::listeners;

/// The name of the tables, in the families `inet` and `arp_script`.
pub const TABLE: &str = "skein_drill";

/// A UDP datagram to the mesh port that starts with these bytes ends the isolation.
pub type StopToken = [u8; 16];

/// What to drop, in addition to the traffic of pods and Services, and when.
#[derive(Debug, Clone)]
pub struct Isolation {
    /// The time until the rules take effect.
    pub delay: Duration,
    pub duration: Duration,
    pub mesh_port: u16,
    /// The API address of every node.
    pub nodes: Vec<SocketAddrV4>,
    /// The sockets of the agent and of pods in the host's network.
    pub listeners: BTreeSet<(Protocol, SocketAddr)>,
    pub stop_token: StopToken,
}

/// Loads the tables, replacing those of an earlier drill.
pub fn isolate(isolation: &Isolation) -> io::Result<()> {
    let listing = nft::list(&["table", "inet", table::TABLE_NAME]).map_err(io::Error::other)?;
    let fabric_table = listing.and_then(|text| read::parse(&read::items(&text)?)).unwrap_or_default();
    let published = rules::Published::from_elements(&fabric_table.elements, &isolation.nodes);

    if let Some(script) = rules::arp_script(isolation, &published)
        && let Err(error) = nft::run_once(&script, |_| ())
    {
        tracing::warn!(%error, "cannot load ARP rules: this node still answers for its load balancer addresses");
    }

    // Load this table last, because the delay starts when it is loaded.
    nft::run_once(&rules::inet_script(isolation, &published), |_| ()).map_err(io::Error::other)
}

/// Removes the tables, if they exist.
pub fn remove() -> io::Result<()> {
    nft::delete_table(libc::NFPROTO_INET as u8, TABLE)?;
    nft::delete_table(libc::NFPROTO_ARP as u8, TABLE)
}
