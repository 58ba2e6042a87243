//! Handles two machines that run with the same node identity, after a disk or virtual machine was cloned.
//!
//! [`super::incarnations`] detects this. Both agents stop until an operator intervenes, because their Raft
//! votes and acknowledgements may conflict. `recovery::copies` refuses most copies before it comes to that.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::identity::roster::Member;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::store::{self, TransactionBuilder};
use agent_cluster::{clock, identity};
use agent_cores::timing;
use api::members::duplicate_remedy;
use api::typed::Node;
use parking_lot::Mutex;
use raft_store::{NodeId, View};
use tracing::error;

use crate::members::address::source_address;
use crate::members::incarnations::Incarnations;

/// Handles a member's announcement of its incarnation.
pub fn handle_announcement(
    cluster: &Cluster,
    incarnations: &Mutex<Incarnations>,
    from: NodeId,
    number: u64,
    location: &str,
) -> Response {
    let mut incarnations = incarnations.lock();
    match incarnations.observe(clock::millis(), from, number, location) {
        Some(locations) => report_duplicate(cluster, from, &locations),
        None => Response::Done,
    }
}

/// Logs and records that two machines are running as one member.
pub fn report_duplicate(cluster: &Cluster, from: NodeId, [one, other]: &[String; 2]) -> Response {
    let name = cluster.roster.get(from).map_or_else(|| from.to_string(), |member| member.name);
    error!(%name, %one, %other, "two machines have the same node identity because a disk was cloned; rejecting both");

    let locations = format!("{one} and {other}");
    let view = cluster.store.view();
    if recorded_in_store(&view, &name).is_none()
        && let Some(node) = store::get(&view, Node::KIND, "", &name)
    {
        let message = duplicate_message(&name, &locations);
        Report::warning(Node::KIND, &node, "DuplicateIdentity", &message).send_in_background(cluster);
    }

    // The other machine may be talking to a different member, so the store notifies it and everyone else.
    let store = cluster.store.clone();
    let transaction = TransactionBuilder::new().put(&key(&name), &locations).build();
    clock::spawn(async move {
        if let Err(error) = store.transact(transaction, None).await {
            error!(%error, "cannot record the duplicate identity in the store: only machines that contact this node are notified");
        }
    });

    Response::DuplicateIdentity(locations)
}

/// The key that records a duplicate of this member, until the member is removed.
pub fn key(name: &str) -> String {
    format!("c/doubled/{name}")
}

/// The locations of the duplicates, if the store records any for this member.
pub fn recorded_in_store(view: &View, name: &str) -> Option<String> {
    let entry = view.get(key(name).as_bytes())?;
    Some(String::from_utf8_lossy(entry.value()).into_owned())
}

/// Announces this incarnation periodically: to the leader; if none is known, to all voters, as one may be the
/// leader; if this node is the leader, to any other member.
pub async fn run(cluster: Arc<Cluster>) {
    let number = clock::random_u64();
    loop {
        if let Some(locations) = recorded_in_store(&cluster.store.view(), cluster.name()) {
            stop(&cluster, &locations);
        }

        for to in recipients(&cluster) {
            let request = Request::Incarnation { number, place: location([&to]) };
            // The detection counts on regular announcements, so this timeout is not stretched.
            let response = cluster
                .mesh
                .request_with_timeout(to.node_id(), request, timing::MESH_REQUEST_TIMEOUT.base())
                .await;
            if let Ok(Response::DuplicateIdentity(locations)) = response {
                stop(&cluster, &locations);
            }
        }

        clock::tick(timing::INCARNATION_INTERVAL).await;
    }
}

/// This process's location: its host name, and its source address towards these members.
pub fn location<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let host = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
    let address = members.into_iter().find_map(|member| source_address(member.address));
    let address = address.map_or_else(|| "no address".into(), |address| address.to_string());
    format!("{host} ({address})")
}

fn recipients(cluster: &Cluster) -> Vec<Member> {
    let me = cluster.me();
    let leader = cluster.store.leader();
    if let Some(leader) = leader.filter(|leader| *leader != me).and_then(|leader| cluster.roster.get(leader))
    {
        return vec![leader];
    }

    let mut peers = cluster.roster.all();
    peers.retain(|member| member.node_id() != me);

    let view = cluster.store.view();
    let voters = &view.members().voters;
    let may_lead = |member: &&Member| leader.is_none() && voters.contains(&member.node_id());
    let targets: Vec<Member> = peers.iter().filter(may_lead).cloned().collect();

    if targets.is_empty() && !peers.is_empty() {
        let index = clock::random_u64() as usize % peers.len();
        return vec![peers.swap_remove(index)];
    }

    targets
}

/// Stops this agent and prevents it from starting again automatically.
fn stop(cluster: &Cluster, locations: &str) -> ! {
    stop_as_duplicate(&cluster.config.data, cluster.name(), locations)
}

/// Like [`stop`], for use before a [`Cluster`] exists.
pub fn stop_as_duplicate(data: &Path, name: &str, locations: &str) -> ! {
    let why = duplicate_message(name, locations);
    error!("{why}");

    record_on_disk(data, &why);
    std::process::exit(71);
}

/// Makes every later start fail with this error.
pub(crate) fn record_on_disk(data: &Path, why: &str) {
    if let Err(error) = identity::write_durably(&marker_path(data), why.as_bytes()) {
        error!(%error, "cannot record the duplicate identity on disk: the agent will restart and be rejected again");
    }
}

fn duplicate_message(name: &str, locations: &str) -> String {
    format!(
        "two machines are running as node {name}: {locations}. One disk is a clone of the other, so neither \
         store can be trusted. {}",
        duplicate_remedy(name)
    )
}

pub(crate) fn marker_path(data: &Path) -> PathBuf {
    data.join("member").join("doubled")
}

/// The error that an earlier start recorded, if it found a duplicate.
pub fn recorded_on_disk(data: &Path) -> Option<String> {
    std::fs::read_to_string(marker_path(data)).ok()
}
