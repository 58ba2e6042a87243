//! Drills: failures that an operator causes on a node for a limited time (docs/chaos/drills.md).
//!
//! The node of a drill admits it ([`admission`]), records it in the store ([`records`]) and performs it
//! ([`target`]). Its end depends only on that node's kernel ([`local`]). This module is the side of the node that
//! a client talks to.

mod admission;
pub mod local;
pub(crate) mod records;
pub mod target;

use std::net::Ipv4Addr;
use std::sync::Arc;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::Member;
use agent_cluster::mesh::MeshError;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cores::timing;
use agent_members::members::probe::{Pings, kernel_responds};
use agent_objects::objects::no_leader;
use api::errors::ApiError;
use api::skein_v1::{Drill, DrillKind, DrillRequest, DrillResponse, DrillStatus, StoppedDrills};
use futures_util::future::join_all;
use raft_store::View;
use runtime::Runtime;
use serde::{Deserialize, Serialize};
use tokio::net::UdpSocket;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

pub use admission::DrillError;

use crate::drill_record::{self, Record};

/// What drills use on one node.
pub struct Drills {
    cluster: Arc<Cluster>,
    runtime: Arc<Runtime>,
    pings: Arc<Pings>,
    /// Held while this node's own drill starts or ends.
    change_lock: Mutex<()>,
}

/// A request for a drill, as it is sent to the drill's node.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct StartRequest {
    id: String,
    user: String,
    request: DrillRequest,
}

impl Drills {
    pub fn new(cluster: Arc<Cluster>, runtime: Arc<Runtime>, pings: Arc<Pings>) -> Drills {
        Drills { cluster, runtime, pings, change_lock: Mutex::default() }
    }

    /// Starts a drill on any node, or only checks it.
    pub async fn start(
        self: &Arc<Self>,
        request: DrillRequest,
        user: &str,
    ) -> Result<DrillResponse, ApiError> {
        let store = &self.cluster.store;
        admission::check_duration(&request)?;

        if let Some(local_drill) = local::running(&self.cluster.config.run) {
            return Err(DrillError::Running { node: local_drill.record.drill.node }.into());
        }

        store.linearizable_view().await.ok_or_else(no_leader)?;

        // A node whose drill has just ended counts as down until it has returned and deleted its record.
        let have_returned = |view: &View| drill_record::all(view).iter().all(Record::is_running);
        let mut changes = store.subscribe().prefix(drill_record::PREFIX);
        let _ = timeout(timing::DRILL_RETURN, changes.wait_for(have_returned)).await;

        let member = admission::check(&store.view(), &request)?;
        let start_request = StartRequest { id: clock::uuid(), user: user.into(), request };
        if member.node_id() == self.cluster.me() {
            Ok(self.start_local(start_request).await?)
        } else {
            self.forward(&member, &start_request).await
        }
    }

    async fn forward(
        &self,
        member: &Member,
        start_request: &StartRequest,
    ) -> Result<DrillResponse, ApiError> {
        let Cluster { mesh, store, .. } = &*self.cluster;
        let request = Request::StartDrill(serde_json::to_vec(start_request).unwrap_or_default());
        let why = match mesh.request_with_timeout(member.node_id(), request, timing::DRILL_START).await {
            Ok(Response::Drill(bytes)) => match serde_json::from_slice::<Result<_, DrillError>>(&bytes) {
                Ok(result) => return Ok(result?),
                Err(error) => error.to_string(),
            },
            Ok(_) => "invalid response".into(),
            Err(error) if start_request.request.dry_run || !matches!(error, MeshError::Broken { .. }) => {
                return Err(ApiError::Unavailable(format!("a drill needs the node's agent: {error}")));
            }
            Err(error) => error.to_string(),
        };

        // On a slow node, the drill can take effect before the response has left.
        match drill_record::of_node(&store.view(), &member.name)
            .filter(|record| record.drill.id == start_request.id)
        {
            Some(record) => Ok(DrillResponse { drill: record.current(), effects: Vec::new() }),
            None => Err(ApiError::OutcomeUnknown(format!(
                "the drill may have started ({why}): check with 'skein chaos status'"
            ))),
        }
    }

    /// The newest state that this node can get. Drills must be listed and stopped without a quorum too.
    async fn best_effort_view(&self) -> View {
        let store = &self.cluster.store;
        let linearizable_view = timeout(timing::DRILL_READ, store.linearizable_view()).await;
        linearizable_view.ok().flatten().unwrap_or_else(|| store.view())
    }

    /// The records of the other nodes.
    fn remote_records(&self, view: &View) -> impl Iterator<Item = Record> {
        drill_record::all(view).into_iter().filter(|record| record.drill.node != self.cluster.name())
    }

    pub async fn status(&self) -> DrillStatus {
        let view = self.best_effort_view().await;
        let local_drill = local::running(&self.cluster.config.run).map(|local_drill| local_drill.current());
        let remote_drills =
            self.remote_records(&view).filter(Record::is_running).map(|record| record.current());
        let mut drills: Vec<Drill> = remote_drills.chain(local_drill).collect();
        drills.sort_by(|a, b| a.node.cmp(&b.node));
        DrillStatus { enabled: records::is_enabled(&view), drills }
    }

    /// Ends the drill on a node, or all drills.
    pub async fn stop(&self, node: Option<&str>) -> Result<StoppedDrills, ApiError> {
        let cluster = &self.cluster;
        if let Some(node) = node.filter(|node| cluster.roster.by_name(node).is_none()) {
            return Err(DrillError::UnknownNode { node: node.into() }.into());
        }

        let is_selected = |name: &str| node.is_none_or(|node| node == name);
        let mut result = StoppedDrills::default();

        // First, because an isolated node cannot confirm the end of other drills.
        if let Some(local_drill) = local::running(&cluster.config.run)
            && is_selected(cluster.name())
        {
            self.end_local(&local_drill.record.drill.id).await?;
            result.stopped.push(local_drill.current());
        }

        let view = self.best_effort_view().await;
        let selected_records = self.remote_records(&view).filter(|record| is_selected(&record.drill.node));
        let stops = selected_records.map(async |record| (record.current(), self.stop_remote(&record).await));
        for (drill, is_confirmed) in join_all(stops).await {
            if drill.remaining_seconds == 0 {
                continue;
            }

            if is_confirmed {
                result.stopped.push(drill);
            } else {
                result.failures.push(format!(
            "{} did not confirm the end of its drill: run 'skein chaos stop' on that node, or wait until the drill ends by itself",
            drill.node
            ));
            }
        }

        // A node deletes its own record too, but only once it has caught up.
        join_all(result.stopped.iter().map(|drill| records::finish(cluster, drill))).await;
        Ok(result)
    }

    /// Sends the stop token, which passes the isolation and wakes a waiting agent, until the node responds.
    async fn stop_remote(&self, record: &Record) -> bool {
        let Some(member) = self.cluster.roster.by_name(&record.drill.node) else { return true };
        let api = (member.address.ip(), member.api_port).into();
        let attempts = async {
            loop {
                if let Ok(socket) = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await {
                    let _ = socket.send_to(&record.stop_token, member.address).await;
                }

                let request = Request::StopDrill { id: record.drill.id.clone() };
                let is_confirmed = match self.cluster.mesh.request(member.node_id(), request).await {
                    Ok(response) => response == Response::Done,
                    // The agent may have been stopped during the drill.
                    Err(_) => record.drill.kind == DrillKind::Isolate && kernel_responds(api).await,
                };

                if is_confirmed || !record.is_running() {
                    return;
                }

                sleep(timing::RETRY_PAUSE).await;
            }
        };

        timeout(timing::DRILL_STOP, attempts).await.is_ok()
    }

    /// Allows or refuses new drills.
    pub async fn set_enabled(&self, enabled: bool, user: &str) -> Result<(), ApiError> {
        Ok(records::set_enabled(&self.cluster.store, enabled, user).await?)
    }
}
