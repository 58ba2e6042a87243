//! Plans the WireGuard devices with their keys and peers. `links` plans their addresses and routes with all others.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use super::Draft;
use super::links::AcceptedPeer;
use crate::action::{Action, Subject};
use crate::desired::Desired;
use crate::encryption::{DevicePeer, PublicKey, Tunnel};
use crate::net::LinkName;

/// One desired device.
pub struct DesiredTunnel {
    pub subject: Subject,
    pub link: LinkName,
    pub address: Ipv4Addr,
    pub tunnel: Tunnel,
    peers: BTreeMap<PublicKey, DevicePeer>,
}

pub fn desired_tunnels(
    desired: &Desired,
    peers: &[AcceptedPeer<'_>],
    draft: &mut Draft,
) -> Vec<DesiredTunnel> {
    let encryption = &desired.encryption;
    let plan_tunnel = |tunnel: &Tunnel| {
        let is_sender = encryption.sends_through == Some(tunnel.slot);
        let subject = if is_sender { Subject::Tunnel } else { Subject::SpareTunnel };

        let link = tunnel.slot.link();
        if draft.after.taken_names.contains(&link) {
            let reason = format!(
                "interface {link} already exists and is not managed by skein; remove it (ip link del {link})"
            );
            draft.refuse(subject, reason);
            return None;
        }

        let peers = peers.iter().filter_map(|AcceptedPeer { peer, underlay, .. }| {
            let endpoint = Some(SocketAddr::new((*underlay).into(), tunnel.port));
            let allowed = vec![(encryption.address(tunnel.slot, &peer.name)?.into(), 32)];
            Some((*tunnel.peers.get(&peer.name)?, DevicePeer { endpoint, allowed }))
        });

        let address = encryption.address(tunnel.slot, &desired.node.name)?;
        Some(DesiredTunnel { subject, link, address, tunnel: tunnel.clone(), peers: peers.collect() })
    };

    encryption.tunnels.iter().filter_map(plan_tunnel).collect()
}

impl DesiredTunnel {
    pub fn reconcile(&self, mtu: u32, draft: &mut Draft) {
        let DesiredTunnel { subject, link, tunnel, .. } = self;
        let device = draft.after.tunnels.get(link).cloned().unwrap_or_default();

        // Use `Subject::Node`, whose actions are never skipped after a failure, so that a revoked key is
        // always removed.
        for key in device.peers.keys().filter(|key| !self.peers.contains_key(key)) {
            draft.push(Subject::Node, Action::DeleteTunnelPeer { link: link.clone(), key: *key });
        }

        match draft.after.links.get(link) {
            None => draft.push(subject.clone(), Action::CreateTunnel { link: link.clone(), mtu }),
            Some(current) if current.up && current.mtu == mtu => {}
            Some(current) => {
                let mtu = (current.mtu != mtu).then_some(mtu);
                draft.push(subject.clone(), Action::RepairLink { link: link.clone(), mac: None, mtu });
            }
        }

        if (device.public_key, device.port) != (Some(tunnel.public_key), tunnel.port) {
            let Tunnel { private_key, public_key, port, .. } = tunnel.clone();
            draft.push(
                subject.clone(),
                Action::SetTunnelKey { link: link.clone(), private_key, public_key, port },
            );
        }

        for (key, peer) in self.peers.iter().filter(|(key, peer)| device.peers.get(key) != Some(peer)) {
            draft.push(
                subject.clone(),
                Action::PutTunnelPeer { link: link.clone(), key: *key, peer: peer.clone() },
            );
        }
    }
}

#[cfg(test)]
mod tests;
