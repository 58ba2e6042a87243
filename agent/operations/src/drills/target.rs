//! Performs a drill on this node, and cleans up after it.
//!
//! A drill starts only on request, never because of its record, so a node that returns cannot repeat one.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::mesh::wire::Response;
use agent_cluster::store::{Attempts, TransactError};
use agent_cluster::{clock, restart};
use agent_cores::timing;
use agent_pods::pods::processes;
use api::skein_v1::obstacles::Operation;
use api::skein_v1::{DRILL_DELAY, Drill, DrillKind, DrillRequest, DrillResponse};
use control::obstacles::{NodeObservations, Survey};
use netfabric::Protocol;
use netfabric::drill::{Isolation, StopToken};
use raft_store::View;
use tokio::time::sleep;
use tracing::{debug, info, warn};

use super::admission::{self, ClusterState, DrillError};
use super::records;
use super::{Drills, StartRequest, local};
use crate::drill_record::{self, Record};
use crate::obstacles;

fn node_error(error: impl ToString) -> DrillError {
    DrillError::Node(error.to_string())
}

impl Drills {
    /// Handles another node's `StartDrill`.
    pub async fn handle_start(self: &Arc<Self>, bytes: &[u8]) -> Response {
        let result = match serde_json::from_slice::<StartRequest>(bytes) {
            Ok(start_request) if start_request.request.node == self.cluster.name() => {
                self.start_local(start_request).await
            }
            _ => Err(node_error("invalid request")),
        };
        Response::Drill(serde_json::to_vec(&result).unwrap_or_default())
    }

    /// Handles another node's `StopDrill`.
    pub async fn handle_stop(&self, id: &str) -> Response {
        self.end_local(id)
            .await
            .map_or_else(|error| Response::Refused(error.to_string()), |()| Response::Done)
    }

    /// Runs in its own task, so that a client that disconnects cannot leave a drill half started.
    pub(super) async fn start_local(
        self: &Arc<Self>,
        start_request: StartRequest,
    ) -> Result<DrillResponse, DrillError> {
        let drills = self.clone();
        let task = clock::spawn(async move {
            let _change_guard = drills.change_lock.lock().await;
            let (record, effects) = drills.admit(&start_request).await?;
            let drill = record.current();

            if !start_request.request.dry_run {
                warn!(kind = %drill.kind, seconds = drill.seconds, user = %drill.user, "starting a drill");
                if let Err(error) = drills.perform(record).await {
                    if let Err(error) = local::end(&drills.cluster.config.run) {
                        debug!(%error, "cannot undo a drill that failed to start");
                    }
                    return Err(node_error(error));
                }
            }

            Ok(DrillResponse { drill, effects })
        });

        task.await.map_err(node_error)?
    }

    /// Checks a drill and, unless it is a dry run, stores its record. Returns that and the drill's effects.
    async fn admit(
        &self,
        StartRequest { id, user, request }: &StartRequest,
    ) -> Result<(Record, Vec<String>), DrillError> {
        let DrillRequest { kind, node, seconds, .. } = request.clone();
        let mut stop_token = StopToken::default();
        clock::fill_random(&mut stop_token);

        let mut attempts = Attempts::default();
        loop {
            attempts.next().await;

            let view = self.cluster.store.linearizable_view().await.ok_or_else(DrillError::no_leader)?;
            admission::check(&view, request)?;

            let verdict = admission::admit(request, &self.cluster_state(&view).await?)?;
            let drill = Drill {
                id: id.clone(),
                kind,
                node: node.clone(),
                user: user.clone(),
                seconds,
                started: clock::wall(),
                forced: verdict.loses_quorum,
                remaining_seconds: 0,
            };

            let record = Record { drill, stop_token };
            let result =
                if request.dry_run { Ok(()) } else { records::create(&self.cluster, &view, &record).await };
            match result {
                Err(TransactError::CompareFailed { .. }) if attempts.has_next() => {}
                result => return Ok(result.map(|()| (record, verdict.effects))?),
            }
        }
    }

    async fn cluster_state(&self, view: &View) -> Result<ClusterState, DrillError> {
        let cluster = &self.cluster;
        let node = cluster.name().to_owned();
        let question = move |survey: &Survey<'_>| {
            (survey.quorum(&node), survey.obstacles(&node, &NodeObservations::default()))
        };
        let answer = obstacles::ask(cluster, &self.pings, view, Operation::Drill, question).await;
        let (quorum, obstacles) = answer.map_err(node_error)?;

        Ok(ClusterState {
            voter_summary: quorum.summary,
            obstacles,
            is_leader: cluster.store.leader() == Some(cluster.me()),
            pods: self.runtime.pods().await.iter().filter(|pod| !pod.released).count(),
            fenced_pods: self.runtime.deadlines().len(),
        })
    }

    /// The drill takes effect after [`DRILL_DELAY`], in which the response and the audit entry are written.
    async fn perform(&self, record: Record) -> io::Result<()> {
        let run = self.cluster.config.run.clone();
        let mesh_port = self.cluster.identity.member.address.port();
        let kind = record.drill.kind;
        let isolation = match kind {
            DrillKind::StopAgent => None,
            DrillKind::Kill | DrillKind::Isolate => Some(self.isolation(&record, mesh_port).await?),
        };
        local::begin(&run, record, mesh_port)?;

        if let Some(isolation) = isolation {
            clock::blocking(move || netfabric::drill::isolate(&isolation)).await??;
            netfabric::arp::set_silent(true);
        }

        if kind != DrillKind::Isolate {
            clock::spawn(async move {
                sleep(DRILL_DELAY).await;
                // The new agent waits for the end of the drill, in `start::drill`.
                if local::running(&run).is_some_and(|local_drill| local_drill.record.drill.kind == kind) {
                    restart::restart_now();
                }
            });
        }

        Ok(())
    }

    async fn isolation(&self, record: &Record, mesh_port: u16) -> io::Result<Isolation> {
        let pods = self.runtime.pods().await;
        let host_network_uids: BTreeSet<String> =
            pods.iter().filter(|pod| pod.spec.host_network).map(|pod| pod.spec.uid.to_string()).collect();
        let find_listeners = move || {
            let pods =
                processes::of_pods(&host_network_uids).into_iter().map(|process| process.pid.cast_unsigned());
            netfabric::drill::listeners(pods.chain([std::process::id()]))
        };
        let mut listeners = clock::blocking(find_listeners).await?;
        listeners.insert((Protocol::Tcp, (Ipv4Addr::UNSPECIFIED, self.cluster.config.api_port).into()));

        let nodes = self.cluster.roster.all().into_iter().filter_map(|member| match member.address {
            SocketAddr::V4(mesh) => Some(SocketAddrV4::new(*mesh.ip(), member.api_port)),
            SocketAddr::V6(_) => None,
        });
        Ok(Isolation {
            delay: DRILL_DELAY,
            duration: Duration::from_secs(record.drill.seconds),
            mesh_port,
            nodes: nodes.collect(),
            listeners,
            stop_token: record.stop_token,
        })
    }

    /// Ends this node's drill if it has this ID.
    pub(super) async fn end_local(&self, id: &str) -> Result<(), DrillError> {
        let _change_guard = self.change_lock.lock().await;
        let run = &self.cluster.config.run;
        if local::running(run).is_some_and(|local_drill| local_drill.record.drill.id == id) {
            info!("ending the drill early");
            local::end(run).map_err(node_error)?;
        }

        Ok(())
    }

    /// This node's running drill. Without one, removes any leftovers.
    async fn running_or_clean_up(&self) -> Option<Drill> {
        let _change_guard = self.change_lock.lock().await;
        let run = &self.cluster.config.run;
        let running = local::running(run);
        if running.is_none()
            && let Err(error) = local::end(run)
        {
            warn!(%error, "cannot remove the rules of a drill that has ended; they have no effect");
        }

        running.map(|local_drill| local_drill.record.drill)
    }
}

/// Keeps this node's record and its drill consistent: if one has ended, so does the other. Runs until the process ends.
pub async fn run(drills: Arc<Drills>) {
    let cluster = &drills.cluster;
    let mut changes = cluster.store.subscribe().key(drill_record::key(cluster.name()));
    let recorded_drill = |view: &View| drill_record::of_node(view, cluster.name()).map(|record| record.drill);
    loop {
        // In this order: a drill that is starting holds the lock from before its record exists.
        let record = recorded_drill(&changes.view());

        let running_drill = drills.running_or_clean_up().await;
        match (&record, &running_drill) {
            (Some(record), None) => records::finish(cluster, record).await,
            // The local state may be older than the drill.
            (None, Some(running_drill)) => {
                let linearizable_view = cluster.store.linearizable_view().await;
                if linearizable_view.is_some_and(|view| recorded_drill(&view).is_none())
                    && let Err(error) = drills.end_local(&running_drill.id).await
                {
                    debug!(%error, "cannot end a drill whose record is gone");
                }
            }
            _ => {}
        }

        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = sleep(timing::DRILL_CHECK), if record.is_some() || running_drill.is_some() => {}
        }
    }
}
