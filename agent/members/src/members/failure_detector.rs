//! The leader's driver of `agent_cores::liveness`, which decides whether a node is dead, and of its `ordering`, which decides
//! when that is stored.
//!
//! Decisions are written with the leader's epoch, so those of a deposed leader are rejected.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock::{self, spawn};
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::identity::roster::{MEMBER_PREFIX, Member, read_members};
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::store::object_cache::ObjectCache;
use agent_cluster::store::{Store, TransactError, read_object};
use agent_cores::liveness::ProbeResult;
use agent_cores::liveness::ordering::{Detector, Effect, Input, Write};
use agent_cores::{liveness, timing, upgrading};
use api::typed::Node;
use api::{Object, keys};
use control::features;
use jiff::Timestamp;
use raft_store::{Entry, Epoch, NodeId};
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;
use tracing::{info, warn};

use crate::members::eviction_pause;
use crate::members::probe::Pings;
use control::health::{self, Health};

/// Runs while this node is the leader. Publishes in `unreachable` the members whose agents the voters' probes have not reached,
/// which the store cannot tell about a member without a Node object.
pub async fn lead(
    cluster: &Arc<Cluster>,
    pings: &Arc<Pings>,
    epoch: Epoch,
    unreachable: &watch::Sender<BTreeSet<NodeId>>,
) {
    let mut core = Detector::default();
    let (reports, mut report_receiver) = mpsc::unbounded_channel();
    let mut suspects = cluster.suspects.clone();
    let mut changes = cluster
        .store
        .subscribe()
        .prefix(MEMBER_PREFIX)
        .kinds(&[Node::KIND])
        .key(eviction_pause::KEY)
        .membership();
    let mut voters = Vec::new();
    let mut nodes = ObjectCache::of(Node::KIND, |node| Some(RecordedState::read(node)));

    // Created outside the loop, so that frequent changes cannot postpone the tick.
    let mut ticks = tokio::time::interval(Duration::from_secs(1));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    suspects.mark_changed();

    loop {
        let input = tokio::select! {
            report = report_receiver.recv() => match report {
                Some(report) => Input::Liveness(report),
                None => return,
            },
            _ = suspects.changed() => {
                let current = suspects.borrow_and_update().clone();
                unreachable.send_modify(|nodes| nodes.retain(|node| current.contains(node)));
                Input::Liveness(liveness::Input::Suspects(current))
            }
            Ok(()) = changes.changed() => {
                voters = changes.view().members().voters.clone();
                Input::Liveness(members_input(&cluster.store, &mut nodes))
            }
            _ = ticks.tick() => {
                let previous_voters = std::mem::replace(&mut voters, cluster.store.view().members().voters.clone());
                Input::Tick {
                    have_voters_changed: previous_voters != voters,
                    are_writes_blocked: cluster.store.disk_full_error().is_some(),
                }
            }
        };

        // An effect may produce a follow-up input, which is handled before any other.
        let mut next_input = Some(input);
        while let Some(input) = next_input.take() {
            for effect in core.handle(clock::millis(), input) {
                match effect {
                    Effect::Probe { inquiry, voter, node } => {
                        spawn_probe(cluster.clone(), pings.clone(), inquiry, voter, node, reports.clone());
                    }
                    Effect::Deferred(node) => {
                        let node = cluster.mesh.name_of(node);
                        info!(%node, timeout = ?upgrading::DEATH_SILENCE, "unreachable during its upgrade: not declared dead yet");
                    }
                    Effect::Store(write) => {
                        if let Write::Dead(node) | Write::Away(node) = write
                            && cluster.suspects().contains(&node)
                        {
                            unreachable.send_if_modified(|nodes| nodes.insert(node));
                        }

                        next_input =
                            Some(Input::Stored { succeeded: perform_write(cluster, epoch, write).await })
                    }
                    Effect::Reload => {
                        next_input = Some(Input::Liveness(members_input(&cluster.store, &mut nodes)))
                    }
                }
            }
        }
    }
}

async fn perform_write(cluster: &Cluster, epoch: Epoch, write: Write) -> bool {
    match write {
        Write::Dead(node) => mark_unreachable(cluster, epoch, node, Health::Dead).await,
        Write::Away(node) => mark_unreachable(cluster, epoch, node, Health::AgentDown).await,
        Write::EvictionPause(on) => write_pause(&cluster.store, epoch, on).await,
    }
}

/// What a Node says about its liveness.
#[derive(PartialEq)]
struct RecordedState {
    health: Health,
    unreachable_since: Option<Timestamp>,
    upgrading_until: Option<Timestamp>,
}

impl RecordedState {
    fn read(node: &Object) -> RecordedState {
        RecordedState {
            health: Health::of(node),
            unreachable_since: health::unreachable_since(node),
            upgrading_until: upgrading::until(node),
        }
    }
}

fn members_input(store: &Store, states: &mut ObjectCache<RecordedState>) -> liveness::Input {
    let view = store.view();
    let members = read_members(&view);
    states.advance_to(&view, |_, _, _| {});

    let monotonic_ms = clock::millis();
    let now = clock::agreed();
    let wall_ms = now.as_millisecond();
    let to_monotonic =
        |written: i64| monotonic_ms.saturating_sub(u64::try_from(wall_ms - written).unwrap_or(0));

    let state_of = |member: &Member| states.get(&keys::object(Node::KIND, "", &member.name).into_bytes());
    let nodes: Vec<(NodeId, &RecordedState)> =
        members.iter().filter_map(|member| Some((member.node_id(), state_of(member)?))).collect();
    let with_health = |health| nodes.iter().filter(move |(_, node)| node.health == health);
    let time_of_death = |node: &RecordedState| {
        to_monotonic(node.unreachable_since.map_or(wall_ms, |time| time.as_millisecond()))
    };
    let pause = eviction_pause::read_pause(&view);

    liveness::Input::Members {
        dead: with_health(Health::Dead).map(|(id, node)| (*id, time_of_death(node))).collect(),
        away: with_health(Health::AgentDown).map(|(id, _)| *id).collect(),
        upgrading: nodes
            .iter()
            .filter_map(|(id, node)| {
                Some((*id, monotonic_ms + upgrading::millis_until(node.upgrading_until?, now)?))
            })
            .collect(),
        members: members.iter().map(Member::node_id).collect(),
        voters: view.members().voters.iter().copied().collect(),
        paused_since: pause.filter(|pause| pause.on).map(|pause| to_monotonic(pause.since_ms)),
        released: pause.filter(|pause| !pause.on).map(|pause| to_monotonic(pause.since_ms)),
    }
}

/// Stores the eviction pause for the next leader. It is written before the failure that caused it, so that no
/// controller sees only the failure.
async fn write_pause(store: &Store, epoch: Epoch, on: bool) -> bool {
    warn!(
        on,
        "eviction pause changed; it applies when many nodes fail at once, and 'skein node confirm-dead' ends it"
    );
    let result = store.transact(eviction_pause::decision_transaction(on), Some(epoch)).await;
    result.inspect_err(|error| warn!(%error, "cannot write the eviction pause to the store")).is_ok()
}

fn spawn_probe(
    cluster: Arc<Cluster>,
    pings: Arc<Pings>,
    inquiry: u64,
    voter: NodeId,
    node: NodeId,
    reports: mpsc::UnboundedSender<liveness::Input>,
) {
    spawn(async move {
        let mut result = pin!(probe(&cluster, &pings, voter, node));
        let found = match tokio::time::timeout(timing::MESH_REQUEST_TIMEOUT.get(), &mut result).await {
            Ok(found) => found,
            Err(_) => {
                let _ = reports.send(liveness::Input::Overdue { inquiry, voter });
                result.await
            }
        };

        if found == Some(ProbeResult::Agent) {
            let name = |id| cluster.roster.get(id).map(|member| member.name).unwrap_or_default();
            info!(node = %name(node), voter = %name(voter), "a voter reached the suspected node: it is not dead");
        }
        let _ = reports.send(liveness::Input::Report { inquiry, voter, found });
    });
}

/// Has a voter, or this node, probe a node. Before cluster version 4, a node whose agent is stopped counts as
/// alive.
async fn probe(cluster: &Cluster, pings: &Pings, voter: NodeId, node: NodeId) -> Option<ProbeResult> {
    let alive_or_dead = |alive| if alive { ProbeResult::Agent } else { ProbeResult::Nothing };
    let probes_kernels = cluster.store.view().version() >= features::KERNEL_PROBES;

    if voter == cluster.me() {
        let found = pings.probe(&cluster.mesh, &cluster.roster.get(node)?).await;
        return Some(if probes_kernels { found } else { alive_or_dead(found != ProbeResult::Nothing) });
    }

    let request =
        if probes_kernels { Request::Find { node: node.0 } } else { Request::Probe { node: node.0 } };
    match cluster.mesh.request_with_timeout(voter, request, timing::DEATH_REPORT_TIMEOUT.get()).await {
        Ok(Response::ProbeResult(found)) => Some(found),
        Ok(Response::Reached(reached)) => Some(alive_or_dead(reached)),
        _ => None,
    }
}

/// Marks a node as unreachable: its Ready condition becomes Unknown and it is tainted. Returns whether
/// nothing is left to write.
async fn mark_unreachable(cluster: &Cluster, epoch: Epoch, id: NodeId, health: Health) -> bool {
    let Some(member) = cluster.roster.get(id) else { return true };
    let key = keys::object(Node::KIND, "", &member.name);

    let (reason, message) = match health {
        Health::AgentDown => {
            ("AgentAway", "the node is up but its agent is unreachable: its pods keep running unmanaged")
        }
        _ => ("NodeDead", "the node is unreachable: replacing its pods"),
    };

    info!(node = %member.name, ?health, "a majority of the voters had no response from the node's agent for {} ms", timing::DEATH_SILENCE.get().as_millis());

    let mut updated_node = None;
    let with_health = |entry: Option<&Entry>| {
        let node = read_object(entry?)?;
        if Health::of(&node) >= health {
            return None;
        }

        let mut new = health::with_health(&node.clone().without_resource_version(), health, clock::agreed());
        api::managed::system::record(Node::KIND, &node, &mut new, clock::agreed());
        updated_node = Some(node);
        Some(new.to_vec())
    };

    match cluster.store.update(&key, Some(epoch), with_health).await {
        Ok(revision) => {
            if revision.is_some()
                && let Some(node) = updated_node
            {
                let message = format!("{}: {message}", member.name);
                Report::warning(Node::KIND, &node, reason, &message).send(cluster).await;
            }
            true
        }
        Err(TransactError::CompareFailed { .. }) => false,
        Err(error) => {
            warn!(%error, "cannot write the node's health to the store");
            false
        }
    }
}
