//! Before a reset, with the agent stopped: checks for data that only this node has, and notifies the cluster.
//!
//! Reads the node's own copy of the cluster state and asks the other members directly, so the check needs no quorum. Nothing
//! here prevents a reset: what could not be checked becomes a warning.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::path::Path;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::identity::credential::Credential;
use agent_cluster::identity::roster::Roster;
use agent_cluster::identity::{Identity, stores};
use agent_cluster::mesh::Mesh;
use agent_cluster::mesh::wire::{self, Request, Response};
use agent_cluster::store::{TransactionBuilder, list_shared};
use agent_disks::images::copies::report;
use agent_disks::images::copies::survey;
use agent_disks::images::copies::survey::{Stores, Survey};
use agent_disks::volumes::replicated::COPY_SUFFIX;
use agent_members::members::duplicate_members;
use api::replication::{self, Record};
use api::typed::PersistentVolume;
use futures_util::future::join_all;
use images::ImageStore;
use raft_store::rescue::Rescued;
use raft_store::{Command, Config as ReplicaConfig, FileDisk, NodeId, Outcome, SessionId, View};
use tokio::sync::mpsc;

/// How long the cluster remembers a reset. The leader corrects the holder lists within seconds.
const MARKER_LIFETIME: Duration = Duration::from_secs(3600);

/// Warnings about the data that a reset affects. With `is_final` the cluster is told that this node's blobs are gone.
pub async fn check(data: &Path, is_final: bool) -> Vec<String> {
    let identity = match Identity::load(data) {
        Ok(Some(identity)) => identity,
        Ok(None) => {
            return vec![format!(
                "{} holds no cluster membership; if the agent ran with another --data, pass the same here",
                data.display()
            )];
        }
        Err(error) => return vec![unchecked_warning(&error.to_string())],
    };

    let mesh = connect(data, &identity);
    let mut warnings = last_copy_warnings(data, &identity, mesh.as_ref())
        .await
        .unwrap_or_else(|why| vec![unchecked_warning(&why)]);
    if let Some(mesh) = mesh {
        if is_final && !announce_reset(&mesh, &identity).await {
            let name = &identity.member.name;
            warnings.push(format!(
                "the cluster could not be notified of this reset: if \"{name}\" is still a member, it is listed as a holder of images until 'skein node rm {name}'"
            ));
        }

        mesh.shutdown().await;
    }

    warnings
}

fn unchecked_warning(why: &str) -> String {
    format!("could not check whether this node has the last copy of an image or a volume: {why}")
}

/// A mesh with this member's key, if there are other members. A copy of a disk must not pose as the member it was copied from.
fn connect(data: &Path, identity: &Identity) -> Option<Mesh> {
    let has_address = UdpSocket::bind((identity.local_ip(), 0)).is_ok();
    if other_members(identity).next().is_none()
        || !has_address
        || duplicate_members::recorded_on_disk(data).is_some()
    {
        return None;
    }

    let roster = Roster::default();
    roster.replace(identity.known.clone());

    // Requests of other members are dropped.
    let (incoming, _) = mpsc::channel(1);
    Mesh::start(identity, &Credential::new(identity).ok()?, roster, incoming).ok()
}

fn other_members(identity: &Identity) -> impl Iterator<Item = NodeId> {
    identity.known.iter().map(|member| member.node_id()).filter(|id| *id != identity.member.node_id())
}

async fn last_copy_warnings(
    data: &Path,
    identity: &Identity,
    mesh: Option<&Mesh>,
) -> Result<Vec<String>, String> {
    let view = local_state(data, identity)?;
    let image_store = ImageStore::open(data).map_err(|error| error.to_string())?;
    let name = &identity.member.name;

    let nodes = survey::nodes(&view, &BTreeSet::new());
    if !nodes.0.contains_key(name) {
        return Err("it is no longer a member; 'skein cluster status' on a member lists lost images".into());
    }

    let survey =
        Survey::take(&Stores { me: identity.member.node_id(), local: &image_store, mesh }, view, nodes).await;
    let mut warnings = report::last_copies(&survey, name).warnings(name);
    warnings.extend(kept_copies_warning(&survey.view, data, name));

    let is_cut_off = survey.inventory.0.keys().all(|responder| responder == name);
    if is_cut_off && survey.nodes.0.len() > 1 && !survey.records.is_empty() {
        warnings.push("could not check the copies on other nodes: none of them is reachable".into());
    }

    Ok(warnings)
}

/// Says where this node's copies of replicated volumes are, since they keep taking their full size.
fn kept_copies_warning(view: &View, data: &Path, node: &str) -> Option<String> {
    let default_parent = data.join("volumes");
    let mut directories = Vec::new();
    for volume in list_shared(view, PersistentVolume::KIND, None) {
        if Record::of(&volume).is_some_and(|record| record.involves(node)) {
            let class_directory = replication::class_directory(&volume).filter(|path| !path.is_empty());
            let parent = class_directory.map_or(default_parent.as_path(), Path::new);
            directories.push(format!("{}/{}{COPY_SUFFIX}", parent.display(), volume.name()));
        }
    }

    if directories.is_empty() {
        return None;
    }

    Some(format!(
        "the copies of replicated volumes on \"{node}\" are kept; delete them once their volumes are healthy on other nodes:\n  {}",
        directories.join("\n  ")
    ))
}

/// The cluster state as it was when the agent stopped.
fn local_state(data: &Path, identity: &Identity) -> Result<View, String> {
    let log = stores::Stores::in_data_dir(data).log_dir();
    if !log.is_dir() {
        return Err("it has no copy of the cluster state".into());
    }

    let config = ReplicaConfig::new(identity.member.node_id(), identity.store_id(identity.epoch), 0);
    let state = FileDisk::open(&log).ok().and_then(|mut disk| Rescued::read(&mut disk, &config).ok());
    state.map(|state| state.view()).ok_or_else(|| "its copy of the cluster state is unreadable".into())
}

/// Writes the reset marker through whichever member is the leader. False if none accepted it.
async fn announce_reset(mesh: &Mesh, identity: &Identity) -> bool {
    let key = survey::reset_key(identity.member.node_id());
    let transaction =
        TransactionBuilder::new().put_with_ttl(&key, &identity.member.name, MARKER_LIFETIME).build();
    let session = SessionId(clock::random_u64());
    let write = Command::Transact { session, sequence: 1, epoch: None, transaction };
    let write_through = async |member: NodeId| {
        if !propose(mesh, member, &Command::OpenSession { session }).await {
            return false;
        }

        let is_written = propose(mesh, member, &write).await;
        propose(mesh, member, &Command::CloseSession { session }).await;
        is_written
    };

    join_all(other_members(identity).map(write_through)).await.contains(&true)
}

async fn propose(mesh: &Mesh, member: NodeId, command: &Command) -> bool {
    match mesh.request(member, Request::Propose(wire::encode(command))).await {
        Ok(Response::Outcome(outcome)) => matches!(wire::decode(&outcome), Ok(Outcome::Applied { .. })),
        _ => false,
    }
}
