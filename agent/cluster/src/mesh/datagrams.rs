//! Sends and receives datagrams: as [`super::packets`] where possible, and otherwise on a control connection.
//!
//! A connection reveals more than silence does, such as a rejected key or a moved node, so a node that may be
//! down is also dialled.

use std::sync::Weak;
use std::sync::atomic::Ordering;

use agent_cores::timing;
use parking_lot::MutexGuard;
use quinn::udp::Transmit;
use quinn::{AsyncUdpSocket, Connection};
use raft_store::NodeId;
use tokio::sync::mpsc;
use tracing::debug;

use super::packets::{self, Agreement, EXPORTER_LABEL, KeyMaterial, Nonce, Packets};
use super::wire::{self, Datagram};
use super::{Class, GossipMessage, Incoming, Mesh};
use crate::clock;
use crate::identity::roster::Member;

impl Mesh {
    /// Uses static keys with members that confirm no exported key, until [`Mesh::retire_static_keys`].
    pub fn set_agreement(&self, agreement: Agreement) {
        let first_number = u64::try_from(clock::wall().as_microsecond()).unwrap_or(0);
        self.packets().use_static_keys(agreement, first_number);
    }

    /// Uses only exported keys from now on. All members must support them.
    pub fn retire_static_keys(&self) {
        self.packets().retire_static_keys();
    }

    /// Takes the key for packets from a new connection. The end that accepted the connection announces it.
    pub(super) fn export_packet_key(&self, peer: NodeId, connection: &Connection) {
        let mut material = KeyMaterial::new([0; _]);
        if connection.export_keying_material(&mut *material, EXPORTER_LABEL, &[]).is_err() {
            return debug!(%peer, "cannot export a key for packets");
        }

        let announcement = self.packets().add_key(peer, &material, random_nonce());

        // The dialler has the key first. Its announcement could arrive unreadable, and make the peer dial too.
        if self.is_on_demand()
            && connection.side().is_server()
            && let Some(announcement) = announcement
            && let Some(member) = self.0.roster.get(peer)
        {
            self.transmit(&member, &announcement);
        }
    }

    /// Sends packets and releases idle connections from now on. All members must support that.
    pub fn connect_on_demand(&self) {
        self.0.is_on_demand.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_on_demand(&self) -> bool {
        self.0.is_on_demand.load(Ordering::Relaxed)
    }

    pub(super) fn packets(&self) -> MutexGuard<'_, Packets> {
        self.0.packets.lock()
    }

    /// Sends a datagram. Delivery is best effort, and it may arrive twice.
    pub fn send_datagram(&self, to: NodeId, datagram: &Datagram) {
        if !self.is_on_demand() {
            self.send_on_connection(to, Class::Control, datagram);
        } else if !self.send_packet(to, datagram) {
            self.send_once_connected(to, datagram);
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
        let others = self.0.roster.ids().into_iter();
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

    /// Without a connection, the datagram waits for the dial. Dropping a probe for want of a key would make a healthy
    /// member suspect.
    fn send_once_connected(&self, to: NodeId, datagram: &Datagram) {
        let bytes = wire::encode(datagram).into();
        if let Some(connection) = self.0.links.active((to, Class::Control)) {
            let _ = connection.send_datagram(bytes);
            return;
        }

        // The dial has its own task, so that it outlasts the datagram's timeout.
        self.dial_in_background(to, Class::Control);

        let mesh = self.clone();
        self.spawn(async move {
            let dial_lock = mesh.0.links.dial_lock((to, Class::Control));
            let has_ended = tokio::time::timeout(timing::DIAL_TIMEOUT.get(), dial_lock.lock()).await.is_ok();

            if has_ended && let Some(connection) = mesh.0.links.active((to, Class::Control)) {
                let _ = connection.send_datagram(bytes);
            }
        });
    }

    /// Returns whether the member is known to read what was sent.
    fn send_packet(&self, to: NodeId, datagram: &Datagram) -> bool {
        let Some(member) = self.0.roster.get(to) else { return false };
        let sealed = self.packets().seal(&member, random_nonce(), &wire::encode(datagram));

        for packet in &sealed.packets {
            self.transmit(&member, packet);
        }
        sealed.is_readable
    }

    fn transmit(&self, to: &Member, contents: &[u8]) {
        let Some(socket) = self.0.mesh_lane.socket.get().and_then(Weak::upgrade) else { return };

        for destination in [to.address].into_iter().chain(self.address_hint(to.node_id())) {
            let _ = socket.try_send(&Transmit {
                destination,
                ecn: None,
                contents,
                segment_size: None,
                src_ip: None,
            });
        }
    }

    fn handle_packet(&self, from: &Member, packet: &[u8]) {
        let id = from.node_id();
        let opened = self.packets().open(from, packet, random_nonce());
        let Some(opened) = opened else {
            let should_dial = self.packets().should_dial(id, clock::millis());
            if should_dial && id != self.me() {
                self.preconnect(id, Class::Control);
            }
            return;
        };

        if let Some(confirmation) = &opened.confirmation {
            self.transmit(from, confirmation);
        }

        if !opened.message.is_empty()
            && let Some(reply) = self.handle_datagram(id, &opened.message)
        {
            self.send_packet(id, &reply);
        }
    }

    /// Handles a member's datagram, and returns the reply.
    pub(super) fn handle_datagram(&self, from: NodeId, bytes: &[u8]) -> Option<Datagram> {
        self.0.refusals.record_accepted(from);

        match wire::decode(bytes) {
            // Answered here, so that a pong means only that this process is running.
            Ok(Datagram::Ping(number)) => return Some(Datagram::Pong(number)),
            Ok(Datagram::Gossip(bytes)) => self.0.gossip_sink.get()?(from, GossipMessage::Packet(bytes)),
            Ok(Datagram::GossipDigest(digest)) => {
                self.0.gossip_sink.get()?(from, GossipMessage::Digest(digest))
            }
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
        if let Some(member) = packets::sender(&packet).and_then(|id| mesh.0.roster.get(id)) {
            mesh.handle_packet(&member, &packet);
        }
    }
}

fn random_nonce() -> Nonce {
    let mut nonce = Nonce::default();
    clock::fill_random(&mut nonce);
    nonce
}
