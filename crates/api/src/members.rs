//! How the command line addresses and marks the members of a cluster.

use std::net::SocketAddr;

use crate::Object;
use crate::typed::Node;

/// UDP port of the mesh.
pub const MESH_PORT: u16 = 7443;
/// On a Node: the time (RFC 3339) until which it is being upgraded. Leaders of older releases ignore it.
pub const UNTIL_ANNOTATION: &str = "skein.dev/upgrading-until";
/// On a Node that is drained. It then also stops being a voter.
pub const DRAIN_ANNOTATION: &str = "skein.dev/drain";
/// The value of [`DRAIN_ANNOTATION`] that also moves the node's copies of replicated volumes away.
pub const EVACUATION_MARK: &str = "volumes";
/// The label and the taint of a witness, which votes but runs no workloads. Its agent maintains both.
pub const WITNESS: &str = "skein.dev/witness";

pub fn is_evacuated(node: &Object) -> bool {
    Node::of(node).spec().unschedulable() && node.annotation(DRAIN_ANNOTATION) == Some(EVACUATION_MARK)
}

pub fn is_witness(node: &Object) -> bool {
    node.label(WITNESS).is_some()
}

/// Parses a member's address, with an optional port.
pub fn parse_address(text: &str) -> Option<SocketAddr> {
    let with_port = text.parse::<SocketAddr>().ok();
    with_port.or_else(|| text.parse().ok().map(|ip| SocketAddr::new(ip, MESH_PORT)))
}

/// What to do after two machines have run as one node, and both agents have stopped.
pub fn duplicate_remedy(name: &str) -> String {
    format!(
        "Switch the copy off, and run 'skein node rm {name}' on another node. On the original, run 'skein node \
         reset', which keeps its volumes, and join again with '--name {name}'"
    )
}
