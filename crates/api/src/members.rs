//! How the command line addresses and marks the members of a cluster.

use std::net::SocketAddr;

/// UDP port of the mesh.
pub const MESH_PORT: u16 = 7443;
/// On a Node: the time (RFC 3339) until which it is being upgraded. Leaders of older releases ignore it.
pub const UNTIL_ANNOTATION: &str = "skein.dev/upgrading-until";

/// Parses a member's address, with an optional port.
pub fn parse_address(text: &str) -> Option<SocketAddr> {
    let with_port = text.parse::<SocketAddr>().ok();
    with_port.or_else(|| text.parse().ok().map(|ip| SocketAddr::new(ip, MESH_PORT)))
}
