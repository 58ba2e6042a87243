//! The `drbdadm` configuration of one volume.

use std::io;
use std::net::Ipv4Addr;
use std::path::Path;

use agent_cluster::cluster::Cluster;
use agent_cluster::keyring::keeper::seal_key_of;
use agent_cluster::keyring::seal::SealKey;
use api::network::node_address;
use ring::hmac;

use super::files::LoopDevices;

/// Stands in for the peer until the device connects. It is never contacted.
const NO_PEER: Ipv4Addr = Ipv4Addr::new(0, 0, 0, 1);

/// The two ends of a replication link, on the overlay, so that the cluster's encryption covers it.
pub struct Endpoints {
    own: Ipv4Addr,
    peer: Ipv4Addr,
    secret: String,
}

impl Endpoints {
    pub fn without_peer(cluster: &Cluster) -> io::Result<Endpoints> {
        let own = overlay_address(cluster, cluster.identity.member.block)?;
        Ok(Endpoints { own, peer: NO_PEER, secret: "unused".into() })
    }

    /// Only the two nodes can compute the secret, so it is stored nowhere.
    pub fn with_peer(
        cluster: &Cluster,
        seal_key: &SealKey,
        volume: &str,
        peer: &str,
    ) -> io::Result<Endpoints> {
        let member = cluster.roster.by_name(peer);
        let member = member.ok_or_else(|| io::Error::other(format!("node {peer} is not a member")))?;
        let public_key = seal_key_of(&member);
        let public_key = public_key.ok_or_else(|| io::Error::other(format!("node {peer} has no key yet")))?;

        let key = hmac::Key::new(hmac::HMAC_SHA256, &*seal_key.shared_with(&public_key));
        let tag = hmac::sign(&key, format!("skein replication {volume}").as_bytes());

        Ok(Endpoints {
            own: overlay_address(cluster, cluster.identity.member.block)?,
            peer: overlay_address(cluster, member.block)?,
            // DRBD takes at most 63 characters.
            secret: hex::encode(&tag.as_ref()[..24]),
        })
    }
}

fn overlay_address(cluster: &Cluster, block: u16) -> io::Result<Ipv4Addr> {
    let block = cluster.network().default_network().block(block);
    block.map(node_address).ok_or_else(|| io::Error::other("a node has no overlay address"))
}

pub struct Configuration<'a> {
    pub volume: &'a str,
    /// Also the minor number.
    pub port: u16,
    pub devices: &'a LoopDevices,
    pub endpoints: &'a Endpoints,
    /// While this file exists, DRBD may become the primary without its peer.
    pub permit: &'a Path,
}

impl Configuration<'_> {
    /// A primary that loses its peer suspends I/O and calls the handler. That fails, so I/O stays suspended until the
    /// agent has changed the record and resumes it. DRBD's own timeouts are long, because the cluster detects a dead
    /// node sooner and more reliably.
    ///
    /// A resynchronization yields to the application only while it is faster than `c-min-rate`, and each write queues
    /// behind the `c-fill-target` bytes in flight. `resync-rate` is only its initial rate. All three suit 100 Mbit/s.
    pub fn render(&self) -> io::Result<String> {
        let Configuration { volume, port, .. } = self;
        let Endpoints { own, peer, secret } = self.endpoints;
        let data = self.devices.data.display();
        let metadata = self.devices.metadata.display();

        let permit = self.permit.to_string_lossy();
        if permit.contains(|c: char| c.is_control() || "'\"\\".contains(c)) {
            return Err(io::Error::other(
                "the agent's --run directory must not contain quotes or backslashes",
            ));
        }

        Ok(format!(
            r#"global {{ usage-count no; }}
resource {volume} {{
    device minor {port};
    disk {data};
    meta-disk {metadata};
    handlers {{ fence-peer "test -e '{permit}' && exit 7; exit 1"; }}
    options {{ on-no-data-accessible suspend-io; }}
    disk {{
        fencing resource-and-stonith;
        on-io-error detach;
        disk-flushes no;
        c-plan-ahead 10;
        c-fill-target 512k;
        c-min-rate 2M;
        c-max-rate 1000M;
        resync-rate 5M;
    }}
    net {{
        protocol C;
        timeout 60;
        ping-int 7;
        ping-timeout 50;
        connect-int 1;
        socket-check-timeout 5;
        max-buffers 8000;
        cram-hmac-alg sha256;
        shared-secret "{secret}";
    }}
    floating {own}:{port};
    floating {peer}:{port};
}}
"#
        ))
    }
}

/// This node's and the peer's address in a rendered configuration, as `drbdsetup` takes them.
pub fn addresses(text: &str) -> impl Iterator<Item = String> {
    let addresses = text.lines().filter_map(|line| line.trim().strip_prefix("floating ")?.strip_suffix(';'));
    addresses.map(|address| format!("ipv4:{address}"))
}
