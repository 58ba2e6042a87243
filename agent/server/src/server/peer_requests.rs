//! Dispatches requests from other nodes: proposals, probes, blobs, logs, exec and signatures.
//!
//! The sender is already authenticated. This module checks what it is allowed to request.

use std::sync::Arc;

use agent_cluster::client_runtime;
use agent_cluster::clock::{self, spawn};
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster;
use agent_cluster::identity::roster::Member;
use agent_cluster::keyring;
use agent_cluster::keyring::data_keys::KeyAccess;
use agent_cluster::mesh::wire::{self, ForwardOutcome, Forwarded, Request, Response, SessionMode};
use agent_cluster::mesh::{Class, Incoming};
use agent_cores::liveness::ProbeResult;
use agent_cores::{membership, timing};
use agent_disks::images::{Images, parse_digest};
use agent_members::members::address::witnesses;
use agent_members::members::gossip::GossipRequest;
use agent_members::members::incarnations::Incarnations;
use agent_members::members::probe::Pings;
use agent_members::members::{duplicate_members, leader_requests};
use agent_members::recovery;
use agent_members::recovery::copies::{self, Starts};
use agent_members::recovery::rebuild::admission::{self, RejoinRequest};
use agent_members::recovery::{Recovery, consistency};
use agent_network::network::{FabricHandle, draining};
use agent_objects::access::tokens::issue;
use agent_operations::reboots::machine;
use agent_pods::builds::commit;
use agent_storage::replication::checksums;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use quinn::{RecvStream, SendStream};
use raft_store::{Command, Input, NodeId, Op, Outcome, Transaction};
use runtime::Runtime;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tracing::{Instrument, debug, debug_span, trace};

use crate::server::pod_streams::{self, PodAccess, Source, ports, sessions};
use crate::server::skein_api;

/// The subsystems that answer other nodes.
pub struct PeerServer {
    pub cluster: Arc<Cluster>,
    pub keyring: KeyAccess,
    pub recovery: Arc<Recovery>,
    pub incarnations: Arc<Mutex<Incarnations>>,
    pub starts: Starts,
    pub pings: Arc<Pings>,
    pub gossip: mpsc::UnboundedSender<GossipRequest>,
    pub images: Arc<Images>,
    pub runtime: Arc<Runtime>,
    pub access: Arc<PodAccess>,
    pub fabric: FabricHandle,
    pub backups: Arc<agent_storage::backups::Backups>,
    pub drills: Arc<agent_operations::drills::Drills>,
    pub mover: Arc<agent_storage::volume_moves::Mover>,
    pub monitor: Arc<agent_operations::monitor::Monitor>,
}

/// Dispatches incoming messages until the mesh closes.
pub fn dispatch(peers: Arc<PeerServer>, incoming: mpsc::Receiver<Incoming>) -> BoxFuture<'static, ()> {
    Box::pin(dispatch_all(peers, incoming))
}

async fn dispatch_all(peers: Arc<PeerServer>, mut incoming: mpsc::Receiver<Incoming>) {
    while let Some(incoming) = incoming.recv().await {
        match incoming {
            Incoming::Raft { from, bytes } => peers.cluster.store.send_input(Input::Message { from, bytes }),
            Incoming::RaftSent { to, class, delivered } => {
                peers.cluster.store.send_input(delivery_input(to, class, delivered))
            }
            Incoming::Pong { from, number } => peers.pings.handle_pong(from, number),
            Incoming::DiskFull { from, full } => peers.cluster.store.set_peer_disk_full(from, full),
            Incoming::Request { from, request, send, receive, serving } => {
                let peers = peers.clone();
                let span = debug_span!("peer_request", %from, kind = variant_name(&request));
                let is_periodic = is_periodic(&request);
                let runtime =
                    if is_for_client(&request) { client_runtime::handle() } else { Handle::current() };
                let handler = async move {
                    let start_time = clock::monotonic();
                    handle(peers, from, request, send, receive).await;
                    drop(serving);

                    let duration = clock::monotonic() - start_time;
                    if is_periodic {
                        trace!(?duration, "responded");
                    } else {
                        debug!(?duration, "responded");
                    }
                };

                let _on_runtime = runtime.enter();
                spawn(handler.instrument(span));
            }
            Incoming::Join { request, supported, mut send } => {
                let peers = peers.clone();
                let handler = async move {
                    let response = leader_requests::admit(&peers.keyring, &request, supported).await;
                    let _ = wire::write_frame(&mut send, &response).await;
                    let _ = send.finish();
                    let _ = send.stopped().await;
                };
                spawn(handler.instrument(debug_span!("peer_request", kind = "Join")));
            }
        }
    }
}

/// Whether a client of the other node can cause any number of these. That node applies the limits.
fn is_for_client(request: &Request) -> bool {
    matches!(
        request,
        Request::Logs { .. }
            | Request::DeletedLogs { .. }
            | Request::DeletedPods { .. }
            | Request::Exec { .. }
            | Request::Session { .. }
            | Request::Dial { .. }
            | Request::Usage { .. }
            | Request::NodeUsage
            | Request::Report(_)
            | Request::Listeners { .. }
            | Request::Changes { .. }
            | Request::Commit(_)
            | Request::SurveyDirectory { .. }
    )
}

/// Whether nodes send this request on a timer, so that it would flood the debug log.
fn is_periodic(request: &Request) -> bool {
    matches!(
        request,
        Request::Exchange(_)
            | Request::Incarnation { .. }
            | Request::Checksums
            | Request::BlockChecksums { .. }
            | Request::Clocks
            | Request::ReportBoot { .. }
            | Request::PackageWork
            | Request::Progress { .. }
            | Request::ConfirmLeases
            | Request::Report(_)
            | Request::Listeners { .. }
            | Request::PullProgress(_)
    )
}

/// The name of a request's variant, without its fields, which may hold secrets.
fn variant_name(request: &Request) -> String {
    format!("{request:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}

/// The Raft input for a delivery result. A snapshot's result is always reported, because Raft sends that
/// follower nothing else until then.
fn delivery_input(peer: NodeId, class: Class, ok: bool) -> Input {
    match class {
        Class::Bulk => Input::SnapshotSent { peer, ok },
        Class::Control | Class::Raft => Input::Unreachable { peer },
    }
}

async fn handle(
    peers: Arc<PeerServer>,
    from: NodeId,
    request: Request,
    mut send: SendStream,
    receive: RecvStream,
) {
    let cluster = &peers.cluster;
    let response = match request {
        Request::Propose(bytes) => propose(cluster, from, &bytes).await,
        Request::Forward => return serve_forwarded(cluster, from, send, receive).await,
        Request::Exchange(state) => exchange_gossip(&peers.gossip, state).await,
        // The sender distinguishes only alive and dead. A node whose agent is stopped, as during an upgrade,
        // counts as alive.
        Request::Probe { node } => match cluster.roster.get(NodeId(node)) {
            Some(member) => {
                Response::Reached(peers.pings.probe(&cluster.mesh, &member).await != ProbeResult::Nothing)
            }
            None => Response::Refused("the node is not a cluster member".into()),
        },
        Request::Find { node } => match cluster.roster.get(NodeId(node)) {
            Some(member) => Response::ProbeResult(peers.pings.probe(&cluster.mesh, &member).await),
            None => Response::Refused("the node is not a cluster member".into()),
        },
        Request::Progress { node } => agent_members::members::fitness::answer(cluster, NodeId(node)).await,
        Request::HaveBlobs(digests) => Response::Blobs(
            digests
                .iter()
                .map(|text| parse_digest(text).is_ok_and(|digest| peers.images.store.has(&digest)))
                .collect(),
        ),
        Request::FetchBlob(digest) => return send_blob(&peers.images, &digest, send).await,
        Request::KeepBlob { digest, size, from } => keep_blob(&peers.images, &digest, size, from).await,
        request @ (Request::SignClient { .. }
        | Request::SignCredential { .. }
        | Request::SignMember { .. }
        | Request::Enrol(_)
        | Request::SetRecovery { .. }
        | Request::RotateKeys(_)) => leader_requests::handle(&peers.keyring, from, request).await,
        Request::Survey => match recovery::survey::own_report(&peers.recovery).await {
            Some(report) => Response::Survey(serde_json::to_vec(&report).unwrap_or_default()),
            None => Response::Refused("the store has stopped".into()),
        },
        Request::Recover { lost } => recovery::survey::handle_order(&peers.recovery, &lost).await,
        Request::ClaimEpoch { epoch, instead_of } => {
            recovery::survey::accept_claim(&peers.recovery, from, epoch, &instead_of)
        }
        Request::NewEpoch { epoch, members } => {
            recovery::announcement::on_announcement(&peers.recovery, from, epoch, &members).await
        }
        Request::Incarnation { number, place } => {
            duplicate_members::handle_announcement(cluster, &peers.incarnations, from, number, &place)
        }
        Request::CheckCopy { last_start, place } => {
            copies::handle_check(cluster, &peers.starts, from, last_start, &place)
        }
        Request::DataKeys => peers.keyring.handle_request(from),
        Request::SignToken(bytes) => issue::handle_request(&peers.keyring, from, &bytes).await,
        Request::Pull(bytes) => peers.images.pull_for(&bytes).await,
        Request::PullProgress(key) => {
            Response::PullProgress(peers.images.progress_of(&key).to_string().into_bytes())
        }
        Request::Signal { uid, container, signal } => {
            skein_api::containers::signal_local(&peers.runtime, &uid, &container, signal).await
        }
        Request::Usage { uid, container } => {
            skein_api::containers::local_usage(&peers.runtime, &uid, &container).await
        }
        Request::Listeners { uids } => {
            Response::Listeners(agent_operations::problems::listeners::read_local(&peers.runtime, uids).await)
        }
        Request::Report(path) if path == skein_api::authentication::REPORT_PATH => {
            skein_api::authentication::local_report()
        }
        Request::Report(path) => peers.monitor.handle(&path).await,
        Request::NodeUsage => Response::Usage(skein_api::machine_usage::local_usage()),
        Request::CheckNetwork { revision } => Response::Differences(
            skein_api::network::local_differences(&cluster.store, &peers.fabric, revision).await,
        ),
        Request::Changes { uid, container } => commit::changes(&peers.runtime, &uid, &container).await,
        Request::Commit(bytes) => commit::commit(&peers.runtime, &peers.images, &bytes).await,
        Request::Examine { revision, newcomer } => Response::Findings(
            serde_json::to_vec(
                &agent_operations::doctor::check_node(
                    cluster,
                    &peers.images,
                    &peers.fabric,
                    revision,
                    newcomer,
                )
                .await,
            )
            .unwrap_or_default(),
        ),
        Request::RunTestPods => {
            return agent_operations::doctor::serve_test_pods(cluster, &peers.fabric, send).await;
        }
        Request::ConfirmLeases => agent_pods::pods::fencing::confirm_leases(cluster, from).await,
        Request::StartDrill(bytes) => peers.drills.handle_start(&bytes).await,
        Request::StopDrill { id } => peers.drills.handle_stop(&id).await,
        Request::ReportBoot { run_id, checks_requirement } => {
            Response::Boot(machine::report(&cluster.config, &run_id, checks_requirement).await)
        }
        Request::PackageWork => {
            Response::PackageWork(agent_operations::obstacles::package_work::find().await)
        }
        Request::Reboot { boot_id } => machine::reboot(cluster, &peers.pings, &boot_id).await,
        Request::CopyVolume { id, volume } => {
            return agent_storage::volume_moves::serve(&peers.mover, from, &id, &volume, send, receive).await;
        }
        Request::BlockChecksums { volume, offset, length } => {
            checksums::serve(cluster, from, &volume, checksums::Range { offset, length }).await
        }
        Request::ConnectBack { ip } => witnesses::connect_back(cluster, from, ip).await,
        Request::SurveyDirectory { path, other_paths } => {
            agent_storage::volume_moves::directories::serve(path, other_paths).await
        }
        Request::MoveProgress { id } => peers.mover.progress(&id),
        Request::Backup(job) => return peers.backups.serve_job(&job, send).await,
        Request::BackupDirectory => return peers.backups.serve_directory(send, receive).await,
        Request::Clocks => agent_members::members::clock_check::handle_request(),
        Request::Checksums => consistency::checksums_response(&cluster.store).await,
        Request::WaitForNetwork { revision } => draining::respond_when_applied(&peers.fabric, revision).await,
        Request::Replace { signing_request, life, place, why } => {
            let rejoin = RejoinRequest { signing_request, life, place, why };
            admission::handle(&peers.keyring, &peers.incarnations, from, rejoin).await
        }
        Request::Logs { uid, container, options } => {
            return pod_streams::serve_log(&peers.runtime, Source::Live, &uid, &container, options, send)
                .await;
        }
        Request::DeletedLogs { namespace_uid, name, uid, container, options } => {
            let source = Source::Deleted { namespace_uid, name };
            return pod_streams::serve_log(&peers.runtime, source, &uid, &container, options, send).await;
        }
        Request::DeletedPods { namespace_uid, name } => {
            let pods = pod_streams::deleted::list_local(&peers.runtime, &namespace_uid, &name);
            Response::Usage(serde_json::to_vec(&pods).unwrap_or_default())
        }
        Request::Exec { uid, container, args, stdin } => {
            let mode = SessionMode::Exec { args, stdin, tty: false };
            return sessions::serve(&peers.access, &uid, &container, mode, send, receive).await;
        }
        Request::Session { uid, container, mode } => {
            return sessions::serve(&peers.access, &uid, &container, mode, send, receive).await;
        }
        Request::Dial { uid, port } => {
            return ports::serve(&peers.runtime, &uid, port, send, receive).await;
        }
    };

    if let Err(error) = wire::write_frame(&mut send, &response).await {
        debug!(%from, %error, "cannot send the response to a mesh request");
    }

    let _ = send.finish();
}

async fn propose(cluster: &Cluster, from: NodeId, bytes: &[u8]) -> Response {
    // A stream can outlive its member's removal if there were two connections.
    let Some(sender) = cluster.roster.get(from) else {
        return Response::Refused("the node is not a cluster member".into());
    };
    let Ok(command) = wire::decode::<Command>(bytes) else {
        return Response::Refused("invalid command".into());
    };

    // Only sessions and transactions may be forwarded. All other commands come from the leader itself.
    if !matches!(
        command,
        Command::OpenSession { .. } | Command::CloseSession { .. } | Command::Transact { .. }
    ) {
        return Response::Refused("this command is not accepted from other nodes".into());
    }

    if let Command::Transact { transaction, .. } = &command
        && !may_forward(Some(&sender), transaction)
    {
        return Response::Refused("other nodes may not write this key".into());
    }

    let outcome = cluster.store.propose_locally(command).await.unwrap_or(Outcome::Lost);
    Response::Outcome(wire::encode(&outcome))
}

/// Proposes the commands on the stream, and sends each outcome as soon as it is known.
async fn serve_forwarded(
    cluster: &Arc<Cluster>,
    from: NodeId,
    mut send: SendStream,
    mut receive: RecvStream,
) {
    let (outcome_sender, mut outcomes) = mpsc::unbounded_channel::<ForwardOutcome>();
    let shared_cluster = cluster.clone();
    let reader_task = spawn(async move {
        while let Ok(Forwarded { id, command }) = wire::read_frame(&mut receive).await {
            let cluster = shared_cluster.clone();
            let outcome_sender = outcome_sender.clone();
            spawn(async move {
                let outcome = match propose(&cluster, from, &command).await {
                    Response::Outcome(outcome) => outcome,
                    // An empty outcome does not decode, so the sender treats it as no response.
                    _ => Vec::new(),
                };
                let _ = outcome_sender.send(ForwardOutcome { id, outcome });
            });
        }
    });

    // Outcomes that are ready together share one write.
    let mut batch = Vec::new();
    let mut bytes = Vec::new();
    while outcomes.recv_many(&mut batch, 256).await > 0 {
        for outcome in batch.drain(..) {
            wire::put_frame(&outcome, &mut bytes);
        }

        if send.write_all(&bytes).await.is_err() {
            break;
        }

        bytes.clear();
    }

    reader_task.abort();
}

async fn exchange_gossip(gossip: &mpsc::UnboundedSender<GossipRequest>, peer_state: Vec<u8>) -> Response {
    let (reply, local_state) = oneshot::channel();
    let _ = gossip.send(GossipRequest::State(reply));
    let _ = gossip.send(GossipRequest::Input(membership::Input::Exchange(peer_state)));
    local_state.await.map_or(Response::Refused("gossip has stopped".into()), Response::Exchanged)
}

async fn send_blob(images: &Images, digest: &str, mut send: SendStream) {
    let open_blob = parse_digest(digest)
        .ok()
        .and_then(|digest| Some((digest, images.store.size(&digest)?, images.store.read(&digest).ok()?)));
    let Some((digest, size, file)) = open_blob else {
        let _ = wire::write_frame(&mut send, &Response::Refused("blob not found on this node".into())).await;
        return;
    };

    if wire::write_frame(&mut send, &Response::Blob { size }).await.is_ok() {
        images.send_blob(&digest, file, &mut send).await;
        let _ = send.finish();
        let _ = send.stopped().await;
    }
}

async fn keep_blob(images: &Images, digest: &str, size: u64, from: u64) -> Response {
    let Ok(digest) = parse_digest(digest) else { return Response::Refused("invalid digest".into()) };
    if images.store.renew(&digest) {
        return Response::Done;
    }

    match images.fetch(NodeId(from), &digest, size).await {
        Ok(()) => Response::Done,
        Err(error) => Response::Refused(error.to_string()),
    }
}

/// Whether a member may forward this transaction. Only the leader writes the keyring and adds members. A
/// member may change the address, sealing key and versions in its own record, and may remove any member.
fn may_forward(sender: Option<&Member>, transaction: &Transaction) -> bool {
    transaction.ops.iter().all(|op| {
        let (key, value) = match op {
            Op::Put { key, value } | Op::PutFor { key, value, .. } => (key, Some(value)),
            Op::Delete { key } => (key, None),
        };
        if key.0.starts_with(keyring::LEADER_ONLY_PREFIX.as_bytes()) {
            return false;
        }

        // Every join token must expire.
        if key.0.starts_with(roster::JOIN_TOKEN_PREFIX.as_bytes()) && value.is_some() {
            return matches!(op, Op::PutFor { seconds, .. } if u64::from(*seconds) <= timing::TOKEN_LIFETIME.as_secs());
        }

        if !key.0.starts_with(roster::MEMBER_PREFIX.as_bytes()) {
            return true;
        }
        let Some(value) = value else { return true };

        let record = serde_json::from_slice::<Member>(&value.0).ok();
        let (Some(sender), Some(record)) = (sender, record) else { return false };

        let is_own_key = *key.0 == *roster::key(&sender.name).as_bytes();
        let without_allowed_changes = Member {
            seal_key: sender.seal_key.clone(),
            versions: sender.versions,
            address: sender.address,
            ..record
        };
        is_own_key && without_allowed_changes == *sender
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_cluster::store::TransactionBuilder;

    fn member(name: &str, id: u64) -> Member {
        Member {
            name: name.into(),
            id,
            key: "ab".into(),
            address: ([10, 0, 0, 1], 7443).into(),
            api_port: 6443,
            block: 0,
            no_voter: false,
            witness: false,
            seal_key: String::new(),
            versions: None,
        }
    }

    fn put(member: &Member, node_name: &str) -> Transaction {
        TransactionBuilder::new().put(&roster::key(node_name), serde_json::to_vec(member).unwrap()).build()
    }

    #[test]
    fn a_member_may_change_only_its_own_address_and_sealing_key() {
        let a = member("a", 1);
        let b = member("b", 2);

        let address = ([10, 0, 0, 9], 7443).into();
        let updated_member = Member { seal_key: "cd".into(), versions: Some((1, 2)), address, ..a.clone() };
        assert!(may_forward(Some(&a), &put(&updated_member, "a")));
        assert!(!may_forward(Some(&b), &put(&updated_member, "a")));
        assert!(!may_forward(Some(&a), &put(&updated_member, "b")));

        assert!(!may_forward(Some(&a), &put(&Member { key: "ef".into(), ..updated_member.clone() }, "a")));
        assert!(!may_forward(None, &put(&updated_member, "a")));
        assert!(!may_forward(Some(&a), &TransactionBuilder::new().put("m/a", b"rubbish").build()));
        assert!(may_forward(Some(&a), &TransactionBuilder::new().delete("m/b").build()));
    }

    #[test]
    fn raft_gets_every_snapshot_result_and_only_failures_of_other_messages() {
        let peer = NodeId(7);
        for ok in [true, false] {
            assert!(
                matches!(delivery_input(peer, Class::Bulk, ok), Input::SnapshotSent { peer: NodeId(7), ok: reported } if reported == ok)
            );
        }

        assert!(matches!(delivery_input(peer, Class::Raft, false), Input::Unreachable { peer: NodeId(7) }));
    }

    #[test]
    fn the_keyring_is_written_by_the_leader_only() {
        let a = member("a", 1);
        assert!(!may_forward(Some(&a), &TransactionBuilder::new().put(keyring::KEYRING_KEY, b"{}").build()));
        assert!(!may_forward(Some(&a), &TransactionBuilder::new().delete(keyring::KEYRING_KEY).build()));
        assert!(may_forward(Some(&a), &TransactionBuilder::new().put("o/x", b"{}").build()));

        let token = |time| TransactionBuilder::new().put_with_ttl("t/x", b"{}", time).build();
        assert!(may_forward(Some(&a), &token(timing::TOKEN_LIFETIME)));
        assert!(!may_forward(Some(&a), &token(2 * timing::TOKEN_LIFETIME)));
        assert!(!may_forward(Some(&a), &TransactionBuilder::new().put("t/x", b"{}").build()));
    }
}
