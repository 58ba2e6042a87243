//! Sends and receives datagrams: as [`super::packets`] where possible, and otherwise on a control connection.
//!
//! A connection reveals more than silence does, such as a rejected key or a moved node, so a node that may be
//! down is also dialled.

use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;
use quinn::AsyncUdpSocket;
use quinn::udp::Transmit;
use raft_store::NodeId;
use tokio::sync::mpsc;
use tracing::debug;

use super::packets::{self, Agreement, Packets};
use super::wire::{self, Datagram};
use super::{Class, Incoming, Mesh};
use crate::clock;

impl Mesh {
    /// Accepts packets from now on.
    pub fn set_agreement(&self, agreement: Agreement) {
        let first_number = u64::try_from(clock::wall().as_microsecond()).unwrap_or(0);
        let _ = self.0.packets.set(Packets::new(self.me(), agreement, first_number).into());
    }

    /// Sends packets and releases idle connections from now on. All members must support that.
    pub fn connect_on_demand(&self) {
        self.0.is_on_demand.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_on_demand(&self) -> bool {
        self.0.is_on_demand.load(Ordering::Relaxed)
    }

    pub(super) fn packets(&self) -> Option<MutexGuard<'_, Packets>> {
        Some(self.0.packets.get()?.lock())
    }

    /// Sends a datagram. Delivery is best effort, and it may arrive twice.
    pub fn send_datagram(&self, to: NodeId, datagram: &Datagram) {
        let is_sent = self.is_on_demand() && self.send_packet(to, datagram) == Some(true);
        if !is_sent {
            self.send_on_connection(to, Class::Control, datagram);
        }
    }

    /// Like [`Mesh::send_datagram`], but both as a packet and on a connection.
    pub fn send_to_suspect(&self, to: NodeId, datagram: &Datagram) {
        if self.is_on_demand() {
            self.send_packet(to, datagram);
        }
        self.send_on_connection(to, Class::Control, datagram);
    }

    /// Sends a datagram to every other member.
    pub fn broadcast(&self, datagram: &Datagram) {
        let others = self.0.roster.all().into_iter().map(|member| member.node_id());
        for id in others.filter(|id| *id != self.me()) {
            self.send_datagram(id, datagram);
        }
    }

    /// Opens a connection, or keeps it from becoming idle.
    pub fn keep_open(&self, to: NodeId, class: Class) {
        self.send_on_connection(to, class, &Datagram::InUse);
    }

    /// Without a connection, dials and drops the datagram.
    fn send_on_connection(&self, to: NodeId, class: Class, datagram: &Datagram) {
        match self.0.links.active((to, class)) {
            Some(connection) => {
                let _ = connection.send_datagram(wire::encode(datagram).into());
            }
            None => self.dial_in_background(to, class),
        }
    }

    /// Returns whether the member is known to read packets, if one was sent.
    fn send_packet(&self, to: NodeId, datagram: &Datagram) -> Option<bool> {
        let member = self.0.roster.get(to)?;
        let socket = self.0.mesh_lane.socket.get()?.upgrade()?;
        let mut nonce = [0; ring::aead::NONCE_LEN];
        clock::fill_random(&mut nonce);

        let contents = &self.packets()?.seal(&member, nonce, &wire::encode(datagram))?;
        for destination in [member.address].into_iter().chain(self.address_hint(to)) {
            let _ = socket.try_send(&Transmit {
                destination,
                ecn: None,
                contents,
                segment_size: None,
                src_ip: None,
            });
        }

        Some(self.packets()?.is_heard(to))
    }

    /// Handles a member's datagram, and returns the reply.
    pub(super) fn handle_datagram(&self, from: NodeId, bytes: &[u8]) -> Option<Datagram> {
        self.0.refusals.record_accepted(from);

        match wire::decode(bytes) {
            // Answered here, so that a pong means only that this process is running.
            Ok(Datagram::Ping(number)) => return Some(Datagram::Pong(number)),
            Ok(Datagram::Gossip(bytes)) => self.0.gossip_sink.get()?(from, bytes),
            Ok(Datagram::Pong(number)) => self.deliver(Incoming::Pong { from, number }),
            Ok(Datagram::DiskFull(full)) => self.deliver(Incoming::DiskFull { from, full }),
            Ok(Datagram::Hints(hints)) => self.merge_hints(&hints),
            Ok(Datagram::InUse) => {}
            Err(error) => debug!(%from, %error, "datagram rejected"),
        }

        None
    }

    /// Waiting for a full queue would delay the gossip of all members.
    fn deliver(&self, incoming: Incoming) {
        let _ = self.0.incoming.try_send(incoming);
    }
}

/// Handles the packets that arrive on the mesh's port, until it closes.
pub async fn receive(mesh: Mesh, mut packet_receiver: mpsc::Receiver<Vec<u8>>) {
    while let Some(packet) = packet_receiver.recv().await {
        let Some(member) = packets::sender(&packet).and_then(|id| mesh.0.roster.get(id)) else { continue };
        let message = mesh.packets().and_then(|mut packets| packets.open(&member, &packet));
        if let Some(reply) = message.and_then(|message| mesh.handle_datagram(member.node_id(), &message)) {
            mesh.send_packet(member.node_id(), &reply);
        }
    }
}
