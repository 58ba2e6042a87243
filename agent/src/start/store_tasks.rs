//! Background tasks that start when the store opens: connecting to peers, opening this boot's session, and
//! following the stored member list.

use agent_cluster::clock::{self, blocking, spawn};
use agent_cluster::config::short_timers::Timer;
use agent_cluster::identity::roster::{Member, Roster, read_members};
use agent_cluster::identity::{self, roster};
use agent_cluster::mesh::{Class, Mesh};
use agent_cluster::store::{self, Store};
use agent_cores::timing;
use control::features;
use tokio::sync::watch;
use tracing::error;

const TRIM_INTERVAL: std::time::Duration = std::time::Duration::from_secs(30);

/// Connects to the other nodes at once. Otherwise they would keep using their connections to the previous
/// process until those time out.
pub(super) async fn connect_to_peers(store: Store, mesh: Mesh, known_members: Vec<Member>) {
    let me = mesh.me();
    let peers = known_members.iter().map(Member::node_id).filter(|id| *id != me);
    for id in peers {
        mesh.preconnect(id, Class::Control);
    }

    // The voters are known once the log on disk has been applied.
    let is_voter = |view: &raft_store::View| view.members().voters.contains(&me);
    let mut views = store.views();
    let Ok(Ok(view)) = tokio::time::timeout(timing::REQUEST_DEADLINE.get(), views.wait_for(is_voter)).await
    else {
        return;
    };

    let voters = view.members().voters.clone();
    drop(view);

    for id in voters.into_iter().filter(|id| *id != me) {
        mesh.preconnect(id, Class::Raft);
    }
}

/// Lets the mesh release idle connections once all nodes support that. Those between voters stay, so that
/// elections and failure detection wait for no handshake.
pub(super) async fn keep_connections(store: Store, mesh: Mesh) {
    let _ = store.views().wait_for(|view| view.version() >= features::ON_DEMAND).await;
    mesh.connect_on_demand();

    loop {
        clock::tick(Timer::MeshKeepOpen.get()).await;
        let voters = store.view().members().voters.clone();
        for voter in voters.iter().filter(|id| **id != mesh.me() && voters.contains(&mesh.me())) {
            mesh.keep_open(*voter, Class::Control);
            mesh.keep_open(*voter, Class::Raft);
        }
    }
}

/// Stops deriving the keys of packets from the sealing keys, once all nodes export them from connections.
pub(super) async fn retire_static_packet_keys(store: Store, mesh: Mesh) {
    let mut changes = store.subscribe().membership();
    if changes.wait_for(|view| view.version() >= features::EXPORTED_PACKET_KEYS).await.is_ok() {
        mesh.retire_static_keys();
    }
}

/// Returns memory to the kernel whenever the history has been compacted, which frees what deleted objects held.
pub(super) async fn release_memory(store: Store) {
    let mut floor = store.view().floor();
    loop {
        clock::tick(TRIM_INTERVAL).await;
        let previous_floor = std::mem::replace(&mut floor, store.view().floor());
        if previous_floor != floor {
            let _ = blocking(runtime::trim_heap).await;
        }
    }
}

/// Opens this boot's session, closes the previous one, and saves the new ID.
pub(super) async fn open_session(store: Store, path: std::path::PathBuf) {
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    let previous_session = text.trim().parse().ok().map(raft_store::SessionId);
    while let Err(error) = store.begin_session(previous_session).await {
        tracing::debug!(%error, "cannot open a store session yet");
        tokio::time::sleep(timing::SESSION_PAUSE).await;
    }

    if let Ok(session) = store.begin_session(None).await
        && let Err(error) = identity::write_durably(&path, session.0.to_string().as_bytes())
    {
        tracing::warn!(%error, "cannot save the session ID: the session will stay open in the store after a reboot");
    }
}

/// Passes Raft messages from the replica's thread to the mesh's queues.
pub(super) fn raft_sender(mesh: Mesh) -> store::RaftSender {
    Box::new(move |message| mesh.send_raft(message.to, message.bytes, message.bulk))
}

/// Saves each new member list. A disk that hangs must not keep a removed node in the roster.
async fn save_members(mut members: watch::Receiver<Vec<Member>>, data: std::path::PathBuf) {
    while members.changed().await.is_ok() {
        let members = members.borrow_and_update().clone();
        let data = data.clone();
        let _ = blocking(move || identity::save_members(&data, &members)).await;
    }
}

/// Keeps the roster up to date, and disconnects nodes that were removed.
pub(super) fn follow_members(store: Store, roster: Roster, mesh: Mesh, data: std::path::PathBuf) {
    let mut changes = store.subscribe().prefix(roster::MEMBER_PREFIX);
    let (members_to_save, unsaved_members) = watch::channel(Vec::new());
    spawn(save_members(unsaved_members, data));

    spawn(async move {
        // Until the log on disk has been applied, the saved member list is newer.
        let _ = store.startup_view().await;

        let mut previous_members: Vec<Member> = Vec::new();
        loop {
            let members = read_members(&changes.view());
            if !members.is_empty() && members != previous_members {
                let was_member = previous_members.iter().any(|member| member.node_id() == mesh.me());
                if was_member && members.iter().all(|member| member.node_id() != mesh.me()) {
                    error!(
                        "this node has been removed from the cluster: run 'skein node reset' before you join again"
                    );
                }

                roster.replace(members.clone());
                mesh.disconnect_non_members();
                members_to_save.send_replace(members.clone());
                previous_members = members;
            }

            if changes.changed().await.is_err() {
                return;
            }
        }
    });
}
