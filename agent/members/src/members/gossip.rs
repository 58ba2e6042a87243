//! The gossip driver: passes packets, timers and state exchanges between the membership core and the mesh.
//! Runs on the mesh thread.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use agent_cluster::clock::{self, spawn};
use agent_cluster::identity::roster::Roster;
use agent_cluster::mesh::Mesh;
use agent_cluster::mesh::wire::{Datagram, Request, Response};
use agent_cores::membership::{Effect, Input, Membership, Timer};
use agent_cores::timing;
use raft_store::NodeId;
use tokio::sync::{mpsc, oneshot, watch};

/// A request to the driver.
pub enum GossipRequest {
    Input(Input),
    /// A timer of the core, and when it expired.
    Timer(Timer, Instant),
    /// Returns the full gossip state, to send to another member.
    State(oneshot::Sender<Vec<u8>>),
}

/// Starts the driver. Returns its request channel and the set of nodes that this node suspects.
pub fn start(
    mut core: Membership,
    mesh: Mesh,
    roster: Roster,
) -> (mpsc::UnboundedSender<GossipRequest>, watch::Receiver<BTreeSet<NodeId>>) {
    let (requests, mut receiver) = mpsc::unbounded_channel();
    let (suspects, suspects_receiver) = watch::channel(BTreeSet::new());
    let feedback = requests.clone();
    let incoming = requests.clone();
    mesh.set_gossip_sink(Box::new(move |_, bytes| {
        let _ = incoming.send(GossipRequest::Input(Input::Datagram(bytes)));
    }));

    let thread = mesh.clone();
    // On the thread that handles its packets, probes are not delayed and an idle agent wakes no other thread.
    thread.spawn(async move {
        let mut exchange_timer = mesh.timers().after(Duration::ZERO);
        let mut members_timer = mesh.timers().after(Duration::ZERO);
        loop {
            let input = tokio::select! {
                request = receiver.recv() => match request {
                    Some(GossipRequest::Input(input)) => input,
                    Some(GossipRequest::Timer(timer, expiry)) => {
                        Input::DelayedTimer(timer, clock::monotonic().saturating_duration_since(expiry))
                    }
                    Some(GossipRequest::State(reply)) => {
                        let _ = reply.send(core.state());
                        continue;
                    }
                    None => return,
                },
                () = &mut members_timer => {
                    members_timer.set_after(timing::GOSSIP_MEMBERS_INTERVAL);
                    Input::Members(roster.all().iter().map(|member| member.id).collect())
                }
                () = &mut exchange_timer => {
                    exchange_timer.set_after(timing::gossip_exchange_interval(roster.all().len()));
                    exchange_state(&core, &mesh, &roster, &feedback);
                    continue;
                }
            };

            core.set_timeout_factor(timing::factor());

            let previous_slowdown = core.slowdown();
            let effects = core.handle(input);
            if core.slowdown() != previous_slowdown {
                tracing::debug!(slowdown = core.slowdown(), "adjusting the gossip timeouts to this node's own delays");
            }

            for effect in effects {
                match effect {
                    Effect::Send { to, bytes } if suspects.borrow().contains(&to) => {
                        mesh.send_to_suspect(to, &Datagram::Gossip(bytes))
                    }
                    Effect::Send { to, bytes } => mesh.send_datagram(to, &Datagram::Gossip(bytes)),
                    Effect::Wake { after, timer } => schedule_timer(&mesh, after, feedback.clone(), timer),
                    Effect::Suspects(set) => {
                        tracing::info!(suspects = ?set.iter().map(ToString::to_string).collect::<Vec<_>>(), "the set of suspected nodes changed");
                        suspects.send_replace(set);
                    }
                }
            }
        }
    });

    (requests, suspects_receiver)
}

fn schedule_timer(
    mesh: &Mesh,
    after: Duration,
    feedback: mpsc::UnboundedSender<GossipRequest>,
    timer: Timer,
) {
    let expiry = clock::monotonic() + after;
    let due = mesh.timers().at(expiry);

    spawn(async move {
        due.await;
        let _ = feedback.send(GossipRequest::Timer(timer, expiry));
    });
}

/// Exchanges the full gossip state with a random member.
fn exchange_state(
    core: &Membership,
    mesh: &Mesh,
    roster: &Roster,
    feedback: &mpsc::UnboundedSender<GossipRequest>,
) {
    let peers: Vec<NodeId> =
        roster.all().iter().map(|member| member.node_id()).filter(|id| *id != mesh.me()).collect();
    if peers.is_empty() {
        return;
    }

    let to = peers[(clock::random_u64() % peers.len() as u64) as usize];
    let mesh = mesh.clone();
    let feedback = feedback.clone();
    let state = core.state();
    spawn(async move {
        if let Ok(Response::Exchanged(remote_state)) = mesh.request(to, Request::Exchange(state)).await {
            let _ = feedback.send(GossipRequest::Input(Input::Exchange(remote_state)));
        }
    });
}
