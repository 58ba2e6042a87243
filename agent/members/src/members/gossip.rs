//! The gossip driver: passes packets, the time and state exchanges between the membership core and the mesh.
//! Runs on the mesh thread.

use std::collections::BTreeSet;
use std::time::Duration;

use agent_cluster::clock::{self, spawn};
use agent_cluster::identity::roster::Roster;
use agent_cluster::mesh::wire::{Datagram, Request, Response};
use agent_cluster::mesh::{GossipMessage, Mesh};
use agent_cluster::store::Store;
use agent_cores::membership::schedule::{Action, Gossip, Surroundings};
use agent_cores::membership::{Input, Membership};
use agent_cores::timing;
use raft_store::NodeId;
use tokio::sync::{mpsc, oneshot, watch};

/// The most requests that are handled before the timers.
const MAX_REQUESTS_PER_ROUND: usize = 256;

/// A request to the driver.
pub enum GossipRequest {
    Input(Input),
    Digest {
        from: NodeId,
        digest: u32,
    },
    /// Returns the full gossip state, to send to another member.
    State(oneshot::Sender<Vec<u8>>),
}

struct Driver {
    gossip: Gossip,
    mesh: Mesh,
    roster: Roster,
    store: Store,
    requests: mpsc::UnboundedSender<GossipRequest>,
    suspects: watch::Sender<BTreeSet<NodeId>>,
}

/// Starts the driver. Returns its request channel and the set of nodes that this node suspects.
pub fn start(
    core: Membership,
    mesh: &Mesh,
    roster: Roster,
    store: Store,
) -> (mpsc::UnboundedSender<GossipRequest>, watch::Receiver<BTreeSet<NodeId>>) {
    let (requests, receiver) = mpsc::unbounded_channel();
    let (suspects, suspects_receiver) = watch::channel(BTreeSet::new());

    let incoming = requests.clone();
    mesh.set_gossip_sink(Box::new(move |from, message| {
        let _ = incoming.send(match message {
            GossipMessage::Packet(bytes) => GossipRequest::Input(Input::Datagram(bytes)),
            GossipMessage::Digest(digest) => GossipRequest::Digest { from, digest },
        });
    }));

    let gossip = Gossip::new(core, clock::random_u64());
    let driver = Driver { gossip, mesh: mesh.clone(), roster, store, requests: requests.clone(), suspects };
    // On the thread that handles its packets, probes are not delayed and an idle agent wakes no other thread.
    mesh.spawn(driver.run(receiver));

    (requests, suspects_receiver)
}

impl Driver {
    async fn run(mut self, mut receiver: mpsc::UnboundedReceiver<GossipRequest>) {
        let started = clock::monotonic();
        let mut alarm = self.mesh.timers().at(started);
        let mut requests = Vec::new();

        loop {
            tokio::select! {
                biased;
                _ = receiver.recv_many(&mut requests, MAX_REQUESTS_PER_ROUND) => {}
                () = &mut alarm => {}
            }

            let now_ms = clock::monotonic().duration_since(started).as_millis() as u64;
            self.gossip.core.set_timeout_factor(timing::factor());
            for request in requests.drain(..) {
                self.handle(now_ms, request);
            }

            self.poll(now_ms);
            alarm.set(started + Duration::from_millis(self.gossip.due_ms()));
        }
    }

    fn handle(&mut self, now_ms: u64, request: GossipRequest) {
        match request {
            GossipRequest::Input(input) => self.gossip.handle(now_ms, input),
            GossipRequest::Digest { from, digest } => self.gossip.compare(from, digest),
            GossipRequest::State(reply) => {
                let _ = reply.send(self.gossip.core.state());
            }
        }
    }

    fn poll(&mut self, now_ms: u64) {
        let surroundings = || {
            let view = self.store.view();
            let is_voter = view.members().is_voter(self.mesh.me());
            Surroundings { members: self.roster.ids(), version: view.version(), is_voter }
        };

        let previous_slowdown = self.gossip.core.slowdown();
        for action in self.gossip.poll(now_ms, surroundings) {
            self.perform(action);
        }

        let slowdown = self.gossip.core.slowdown();
        if slowdown != previous_slowdown {
            tracing::debug!(slowdown, "adjusting the gossip timeouts to this node's own delays");
        }
    }

    fn perform(&self, action: Action) {
        match action {
            Action::Send { to, bytes } => self.send(to, &Datagram::Gossip(bytes)),
            Action::SendDigest { to, digest } => self.send(to, &Datagram::GossipDigest(digest)),
            Action::Exchange(peer) => self.exchange_state(peer),
            Action::Suspects(set) => {
                let suspects: Vec<String> = set.iter().map(ToString::to_string).collect();
                tracing::info!(?suspects, "the set of suspected nodes changed");
                self.suspects.send_replace(set);
            }
        }
    }

    fn send(&self, to: NodeId, datagram: &Datagram) {
        if self.suspects.borrow().contains(&to) {
            self.mesh.send_to_suspect(to, datagram);
        } else {
            self.mesh.send_datagram(to, datagram);
        }
    }

    fn exchange_state(&self, peer: NodeId) {
        let mesh = self.mesh.clone();
        let requests = self.requests.clone();
        let state = self.gossip.core.state();

        spawn(async move {
            if let Ok(Response::Exchanged(remote_state)) = mesh.request(peer, Request::Exchange(state)).await
            {
                let _ = requests.send(GossipRequest::Input(Input::Exchange(remote_state)));
            }
        });
    }
}
