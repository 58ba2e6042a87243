//! Moves volumes between nodes: starts and cancels moves, and carries out this node's part of each.
//!
//! `control::moves` decides. A move lives in the store, so each node continues its part after a restart.

pub mod directories;
mod interim;
pub mod jobs;
mod mounts;
mod record;
mod replacements;
mod source;
mod stream;
mod target;
pub(crate) mod tree;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::identity::roster;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::store::{Attempts, Subscription, get_shared};
use agent_disks::images::Images;
use agent_disks::volumes::{self, jobs::Remove};
use agent_objects::objects::guards::pod_security;
use agent_objects::objects::{Freshness, Objects};
use api::errors::ApiError;
use api::network::ClusterNetwork;
use api::skein_v1::{ConversionRequest, MovePhase, MoveRequest, MoveStatus, VolumeMove};
use api::typed::{Node, PersistentVolume};
use control::health::Health;
use control::moves::{self, Action, Facts, Plan, Readiness};
use control::{Now, features};
use parking_lot::{Mutex, MutexGuard};
use raft_store::View;
use runtime::Runtime;
use serde_json::Value;
use tracing::warn;

pub use source::serve;
use target::Target;

/// How often a move in progress is checked, and the pause before a failed step is repeated.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The same for the removal of its discarded directories.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// A directory to fill with the data of an origin.
pub struct FillRequest {
    pub origin: Value,
    pub claim: String,
    pub directory: PathBuf,
}

/// Fills an empty directory durably. It must stop writing when its future is dropped.
pub type Fill =
    Arc<dyn Fn(FillRequest) -> Pin<Box<dyn Future<Output = Result<(), String>> + Send>> + Send + Sync>;

/// Fails with the reason why a move may not begin in this view.
pub trait Precondition: Fn(&View) -> Result<(), String> + Clone + Send + 'static {}

impl<F: Fn(&View) -> Result<(), String> + Clone + Send + 'static> Precondition for F {}

pub struct Mover {
    cluster: Arc<Cluster>,
    objects: Objects,
    images: Arc<Images>,
    runtime: Arc<Runtime>,
    fill: OnceLock<Fill>,
    /// The moves that have a task on this node.
    tasks: Mutex<BTreeMap<String, Arc<Target>>>,
}

fn not_found(id: &str) -> ApiError {
    ApiError::NotFound { resource: "volumemoves.skein.dev".into(), name: id.into() }
}

impl Mover {
    pub fn new(images: Arc<Images>, runtime: Arc<Runtime>) -> Mover {
        let cluster = images.cluster.clone();
        let objects = images.objects.clone();
        Mover { cluster, objects, images, runtime, fill: OnceLock::new(), tasks: Mutex::default() }
    }

    /// Sets the source of data for moves that have an origin.
    pub fn set_fill(&self, fill: Fill) {
        let _ = self.fill.set(fill);
    }

    fn tasks(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Target>>> {
        self.tasks.lock()
    }

    /// Checks a request and records its move. With an `origin`, the data comes from the [`Fill`].
    pub async fn start(&self, request: MoveRequest, origin: Option<Value>) -> Result<VolumeMove, ApiError> {
        self.start_if(request, origin, |_| Ok(())).await
    }

    pub async fn start_if(
        &self,
        request: MoveRequest,
        origin: Option<Value>,
        check: impl Precondition,
    ) -> Result<VolumeMove, ApiError> {
        let dry_run = request.dry_run;
        self.begin(dry_run, move |view, setting, template| {
            check(view)?;
            moves::plan(view, setting, &request, VolumeMove { origin: origin.clone(), ..template })
        })
        .await
    }

    /// Checks a request and records the move that converts its volume.
    pub async fn convert(&self, request: ConversionRequest) -> Result<VolumeMove, ApiError> {
        self.begin(false, move |view, setting, template| {
            let plan = moves::plan_conversion(view, setting, &request, template)?;

            // The copy would give the namespace's pods the files that they may not mount.
            let standard = pod_security::policy(view, &request.namespace).enforce;
            match api::bind::violation(standard, &request.claim) {
                Some(violation) if plan.record.import.is_some() => {
                    Err(format!("the copy violates {violation}"))
                }
                _ => Ok(plan),
            }
        })
        .await
    }

    async fn begin<P>(&self, dry_run: bool, plan: P) -> Result<VolumeMove, ApiError>
    where
        P: Fn(&View, (Now, ClusterNetwork), VolumeMove) -> Result<Plan, String> + Clone + Send + 'static,
    {
        let id = format!("{:012x}", clock::random_u64() >> 16);
        let epoch = self.cluster.identity.epoch;
        let template = VolumeMove { id, epoch, started: clock::agreed(), ..VolumeMove::default() };
        let mut attempts = Attempts::default();
        while attempts.next().await.is_some() {
            let view = self.objects.view(Freshness::Linearizable).await?;
            if view.version() < features::VOLUME_MOVES {
                let message = "volumes can be moved once all nodes are upgraded: see 'skein cluster status'";
                return Err(ApiError::BadRequest(message.into()));
            }

            let setting = (Now { millis: clock::millis(), wall: clock::agreed() }, *self.cluster.network());
            let plan_view = view.clone();
            let plan = plan.clone();
            let template = template.clone();
            let planned_move = clock::blocking(move || plan(&plan_view, setting, template)).await;
            let planned_move = planned_move.map_err(|error| ApiError::Internal(error.to_string()))?;
            let Plan { record: planned_move, successors } = planned_move.map_err(ApiError::BadRequest)?;
            if let Readiness::Refused(reason) = replacements::check(self, &view, &planned_move).await? {
                return Err(ApiError::BadRequest(reason));
            }
            if dry_run || record::write(&self.cluster, &view, &planned_move, successors).await? {
                return Ok(planned_move);
            }
        }

        Err(record::contention_error())
    }

    /// Fails a move unless it has ended. Returns it as it is then.
    pub async fn cancel(&self, id: &str) -> Result<VolumeMove, ApiError> {
        let mut attempts = Attempts::default();
        while attempts.next().await.is_some() {
            let view = self.objects.view(Freshness::Linearizable).await?;
            let stored_move = moves::get(&view, id).ok_or_else(|| not_found(id))?;
            if stored_move.phase.has_ended() {
                return Ok(stored_move);
            }

            let failed_move = if stored_move.epoch == self.cluster.identity.epoch {
                moves::failed(&stored_move, "it was cancelled")
            } else {
                moves::interrupted(&stored_move)
            };
            if record::write(&self.cluster, &view, &failed_move, Vec::new()).await? {
                return Ok(failed_move);
            }
        }

        Err(record::contention_error())
    }

    pub async fn list(&self) -> Result<Vec<VolumeMove>, ApiError> {
        Ok(moves::all_records(&self.objects.view(Freshness::Linearizable).await?).collect())
    }

    /// A move, with the progress that its target reports.
    pub async fn status(&self, id: &str) -> Result<MoveStatus, ApiError> {
        let view = self.objects.view(Freshness::Linearizable).await?;
        let record = moves::get(&view, id).ok_or_else(|| not_found(id))?;
        let target = if record.phase.has_ended() { None } else { self.cluster.roster.by_name(&record.to) };
        let response = match target.map(|member| member.node_id()) {
            Some(node) if node == self.cluster.me() => Some(self.progress(id)),
            Some(node) => self.cluster.mesh.request(node, Request::MoveProgress { id: id.into() }).await.ok(),
            None => None,
        };

        let Some(Response::Usage(bytes)) = response else { return Ok(MoveStatus { record, progress: None }) };
        Ok(MoveStatus { record, progress: serde_json::from_slice(&bytes).ok() })
    }

    /// Answers `Request::MoveProgress`.
    pub fn progress(&self, id: &str) -> Response {
        let progress = self.tasks().get(id).map(|target| target.progress());
        Response::Usage(serde_json::to_vec(&progress).unwrap_or_default())
    }
}

/// Runs a task for each open move, and one that replicates restored volumes, until the process ends.
pub async fn run(mover: Arc<Mover>) {
    clock::spawn(interim::run(mover.clone()));

    let mut changes = mover.cluster.store.subscribe().prefix(moves::KEY_PREFIX);
    loop {
        for open_move in moves::all_records(&changes.view()).filter(|record| !record.is_closed) {
            if mover.tasks().contains_key(&open_move.id) {
                continue;
            }

            let mover = mover.clone();
            let target = Arc::new(Target::default());
            mover.tasks().insert(open_move.id.clone(), target.clone());
            clock::spawn(async move {
                drive(&mover, &open_move.id, &target).await;
                mover.tasks().remove(&open_move.id);
            });
        }

        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Performs the current action until it is done or another one replaces it.
async fn drive(mover: &Mover, id: &str, target: &Target) {
    // A replica that is catching up shows phases that are long over.
    while mover.cluster.store.linearizable_view().await.is_none() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let changes = mover.cluster.store.subscribe().key(moves::key(id));
    let mut observer = Observer { cluster: &mover.cluster, id, changes, absent_since: [None; 2] };
    while let Some((record, action)) = observer.decide() {
        let work = async {
            perform(mover, target, &record, &action).await;
            tokio::time::sleep(if record.phase.has_ended() { REMOVAL_POLL_INTERVAL } else { POLL_INTERVAL })
                .await;
        };
        tokio::select! {
            () = work => {}
            () = observer.wait_for_other_action(&record, &action) => {}
        }
    }
}

async fn perform(mover: &Mover, target: &Target, record: &VolumeMove, action: &Action) {
    let next_record = match action {
        Action::Wait => return,
        Action::Fill | Action::Finish => return target.run_phase(mover, record).await,
        Action::StopUsers => match source::stop_users(mover, record).await {
            Ok(()) => VolumeMove { phase: MovePhase::Finishing, ..record.clone() },
            Err(reason) => moves::failed(record, &reason),
        },
        Action::Fail(reason) => moves::failed(record, reason),
        Action::Remove(paths) => {
            target.release();
            remove_discarded_directories(mover, record, paths).await;
            VolumeMove { is_closed: true, ..record.clone() }
        }
        Action::Close(closed_record) => (**closed_record).clone(),
    };

    record::advance(&mover.cluster, record, next_record).await;
}

/// Removes the discarded directories of an ended move, retrying until they are gone.
async fn remove_discarded_directories(mover: &Mover, record: &VolumeMove, paths: &[String]) {
    let cluster = &mover.cluster;
    for path in paths {
        loop {
            // Removal is irreversible, so it is decided from a linearizable read.
            let Some(view) = cluster.store.linearizable_view().await else {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            };
            if moves::is_volume_directory(&view, cluster.name(), path) {
                break;
            }

            let Err(error) = volumes::run_job(Remove(path.into())).await else { break };
            warn!(path, %error, "cannot remove the discarded directory of a moved volume");
            let moved =
                record.volumes.iter().find(|moved| [&moved.from_path, &moved.to_path].contains(&path));
            if let Some(volume) =
                moved.and_then(|moved| get_shared(&view, PersistentVolume::KIND, "", &moved.volume))
            {
                let message = format!("{path} on {}: {error}", cluster.name());
                Report::warning(PersistentVolume::KIND, &volume, "VolumeFailedDelete", &message)
                    .send_in_background(cluster);
            }
            tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
        }
    }
}

/// Gathers the facts for the state machine.
struct Observer<'a> {
    cluster: &'a Cluster,
    id: &'a str,
    changes: Subscription,
    /// When the source and the target were first seen to be unreachable.
    absent_since: [Option<u64>; 2],
}

impl Observer<'_> {
    /// `None` once the move is closed.
    fn decide(&mut self) -> Option<(VolumeMove, Action)> {
        let view = self.changes.view();
        let now = clock::millis();
        let node = self.cluster.name();

        let record = moves::get(&view, self.id).filter(|record| !record.is_closed)?;
        for (since, name) in self.absent_since.iter_mut().zip([&record.from, &record.to]) {
            let is_up = get_shared(&view, Node::KIND, "", name)
                .is_some_and(|node| Health::of(&node) == Health::Healthy);
            *since = if is_up { None } else { Some(since.unwrap_or(now)) };
        }

        let [source_absent_ms, target_absent_ms] = self.absent_since.map(|since| now - since.unwrap_or(now));
        let takes_part = !record.phase.has_ended() && (node == record.from || node == record.to);
        let facts = Facts {
            node: node.into(),
            epoch: self.cluster.identity.epoch,
            source_absent_ms,
            target_absent_ms,
            obstacle: if takes_part { moves::obstacle(&view, &record) } else { None },
            is_cleanup_node_removed: view.get(roster::key(moves::cleanup_node(&record)).as_bytes()).is_none(),
        };

        let action = moves::next_action(&record, &facts);
        Some((record, action))
    }

    async fn wait_for_other_action(&mut self, record: &VolumeMove, action: &Action) {
        let interval = if record.phase.has_ended() { REMOVAL_POLL_INTERVAL } else { POLL_INTERVAL };
        while self.decide().is_some_and(|(current, next)| current.phase == record.phase && next == *action) {
            tokio::select! {
                Ok(()) = self.changes.changed() => {}
                () = tokio::time::sleep(interval) => {}
            }
        }
    }
}
