//! Makes the cluster's DNS answer at Docker's fixed address in one pod.
//!
//! Rules in the pod's own network namespace translate such queries into ordinary ones to the cluster's server. No socket
//! is involved, so they outlive the agent and leave port 53 to the pod, and the node treats them like any other query.

use std::io;
use std::net::Ipv4Addr;
use std::path::Path;

use crate::kernel::{inside, nft};

/// The address of Docker's embedded DNS server.
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

const TABLE: &str = "ip skein_dns";
/// A query has a loopback source until after routing, and its response a loopback destination before.
const ROUTE_LOCALNET: &str = "/proc/sys/net/ipv4/conf/all/route_localnet";

/// Sends a pod's queries to [`ADDRESS`] to `server`. Blocks, and is idempotent.
pub fn redirect(netns: &Path, server: Ipv4Addr) -> io::Result<()> {
    inside(netns, move || {
        nft::run_in_pod(&script(server)).map_err(io::Error::other)?;
        std::fs::write(ROUTE_LOCALNET, "1")
    })
}

/// The chain `guard` drops what the kernel would drop without `route_localnet`. It sees responses before their
/// translation.
fn script(server: Ipv4Addr) -> String {
    format!(
        r#"add table {TABLE}
flush table {TABLE}
table {TABLE} {{
    chain guard {{
        type filter hook prerouting priority raw; policy accept;
        iifname != "lo" ip daddr 127.0.0.0/8 drop
        iifname != "lo" ip saddr 127.0.0.0/8 drop
    }}
    chain query {{
        type nat hook output priority -101; policy accept;
        ip daddr {ADDRESS} udp dport 53 dnat to {server}
        ip daddr {ADDRESS} tcp dport 53 dnat to {server}
    }}
    chain source {{
        type nat hook postrouting priority 99; policy accept;
        ip saddr 127.0.0.0/8 ip daddr {server} masquerade
    }}
}}
"#
    )
}
