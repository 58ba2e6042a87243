//! What one node asks another to do for a backup, and how it is done.
//!
//! A job ends when its sender gives up or is lost. A post-backup hook runs even then, and after a restart of the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::events::Report;
use agent_cluster::mesh::Class;
use agent_cluster::mesh::wire::{self, Request, Response};
use agent_cluster::store::{self, read_object};
use agent_disks::volumes::replicated;
use agent_pods::pods::probing;
use api::skein_v1::{BackupRepository, VolumeCopy};
use api::typed::{PersistentVolume, Pod};
use api::{Object, replication};
use control::directory::{provisioned_path, volume_node};
use images::{Digest, files};
use quinn::SendStream;
use raft_store::{Revision, View};
use runtime::ids::PodUid;
use runtime::state::ContainerStatus;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{Instrument, Span, debug, debug_span};

use super::hooks::{self, Phase};
use super::restic::{self, Restic, Saved};
use super::selection::{self, Group};
use super::settings::Settings;
use super::{BackupError, Backups, catalog, from_json, on_disk};

/// A node is given up once it has been suspected for this long.
const SUSPICION_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a replicated volume that is being saved is checked for being mounted.
const MOUNT_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The directory of hard links to the blobs that are being saved, below the data directory. The links keep them from
/// garbage collection, and give restic the same path each time, by which it finds the previous snapshot.
const BLOB_LINKS_DIRECTORY: &str = "blobs/backup";
/// The file that lists the pods whose post-backup hook is still to run, below the data directory.
const PENDING_HOOKS_FILE: &str = "restic/hooks.json";

#[derive(Clone, Serialize, Deserialize)]
pub enum Job {
    FindRestic,
    /// Check that the configured directory holds a repository.
    FindRepository,
    /// Open or create a repository.
    Prepare(BackupRepository),
    /// Answered by [`SavedVolumes`]. The receiver first catches up with `revision`.
    Volumes {
        backup: String,
        revision: u64,
        group: Group,
    },
    /// Save those that the receiver has. Answered by [`SavedBlobs`].
    Blobs {
        backup: String,
        revision: u64,
        blobs: BTreeSet<Digest>,
    },
}

impl Job {
    fn span(&self) -> Span {
        match self {
            Job::Volumes { backup, group, .. } => {
                debug_span!("backup", id = %backup, volumes = ?group.volumes)
            }
            Job::Blobs { backup, blobs, .. } => debug_span!("backup", id = %backup, blobs = blobs.len()),
            Job::FindRestic | Job::FindRepository | Job::Prepare(_) => Span::none(),
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
pub struct SavedVolumes {
    pub copies: BTreeMap<String, Result<VolumeCopy, String>>,
    pub warnings: Vec<String>,
}

pub type SavedBlobs = Option<(Saved, BTreeSet<Digest>)>;

struct HookFailure {
    message: String,
    /// The pod wants its volumes saved anyway.
    is_tolerated: bool,
}

/// A job, and the channel for its result. The job is cancelled when the receiver is dropped.
type QueuedJob = (Job, Reply);

/// Hands jobs to [`run`].
pub struct Queue(mpsc::UnboundedSender<QueuedJob>);

pub struct JobReceiver(mpsc::UnboundedReceiver<QueuedJob>);

pub fn queue() -> (Queue, JobReceiver) {
    let (sender, receiver) = mpsc::unbounded_channel();
    (Queue(sender), JobReceiver(receiver))
}

/// Performs each job in a task of its own, which outlives whoever waits for it.
pub async fn run(backups: Arc<Backups>, mut jobs: JobReceiver) {
    let recovering = backups.clone();
    clock::spawn(async move { recovering.clean_up_interrupted().await });

    while let Some((job, mut reply)) = jobs.0.recv().await {
        let backups = backups.clone();
        clock::spawn(async move {
            let span = job.span();
            let result = backups.perform(job, &mut reply).instrument(span.clone()).await;
            if let Err(error) = &result {
                debug!(parent: &span, %error, "a backup job failed");
            }

            let _ = reply.send(result.map_err(|error| error.to_string()));
        });
    }
}

type Reply = oneshot::Sender<Result<Value, String>>;

async fn unless_cancelled<T>(
    reply: &mut Reply,
    work: impl Future<Output = Result<T, BackupError>>,
) -> Result<T, BackupError> {
    tokio::select! {
        biased;
        () = reply.closed() => Err(BackupError::Invalid("the backup was cancelled".into())),
        result = work => result,
    }
}

/// Returns when the node has been suspected for a while.
async fn wait_until_lost(
    mut suspects: watch::Receiver<BTreeSet<raft_store::NodeId>>,
    node: raft_store::NodeId,
) {
    while suspects.wait_for(|nodes| nodes.contains(&node)).await.is_ok() {
        if tokio::time::timeout(SUSPICION_TIMEOUT, suspects.wait_for(|nodes| !nodes.contains(&node)))
            .await
            .is_err()
        {
            return;
        }
    }
}

impl Backups {
    /// Has a node perform a job. Dropping the future cancels it.
    pub(super) async fn run_on<T: DeserializeOwned>(&self, node: &str, job: &Job) -> Result<T, BackupError> {
        let unreachable = || BackupError::Unreachable { node: node.into() };
        let id = self.cluster.roster.by_name(node).ok_or_else(unreachable)?.node_id();
        let response = if id == self.cluster.me() {
            self.respond(job.clone()).await
        } else {
            let request = Request::Backup(json!(job).to_string().into_bytes());
            let mut is_sent = false;
            let exchange = async {
                let (_send, mut receive) = self.cluster.mesh.open(id, Class::Bulk, &request).await.ok()?;
                is_sent = true;
                wire::read_frame::<Response>(&mut receive).await.ok()
            };

            let response = tokio::select! {
                response = exchange => response,
                () = wait_until_lost(self.cluster.suspects.clone(), id) => None,
            };
            if response.is_none() && is_sent && matches!(job, Job::Volumes { .. } | Job::Blobs { .. }) {
                self.has_abandoned.store(true, Ordering::Relaxed);
            }

            response.ok_or_else(unreachable)?
        };

        match response {
            Response::Usage(bytes) => from_json(&bytes),
            Response::Refused(why) => Err(BackupError::Remote(why)),
            _ => Err(unreachable()),
        }
    }

    async fn respond(&self, job: Job) -> Response {
        let (reply, result) = oneshot::channel();
        let _ = self.jobs.0.send((job, reply));

        match result.await.unwrap_or_else(|_| Err("the agent is stopping".into())) {
            Ok(value) => Response::Usage(value.to_string().into_bytes()),
            Err(why) => Response::Refused(why),
        }
    }

    /// Answers `Request::Backup`.
    pub async fn serve_job(&self, job: &[u8], mut send: SendStream) {
        let response = match from_json(job) {
            Err(error) => Response::Refused(error.to_string()),
            Ok(job) => tokio::select! {
                response = self.respond(job) => response,
                _ = send.stopped() => return,
            },
        };

        let _ = wire::write_frame(&mut send, &response).await;
        let _ = send.finish();
    }

    async fn perform(&self, job: Job, reply: &mut Reply) -> Result<Value, BackupError> {
        Ok(match job {
            Job::FindRestic => json!(restic::version(self.cluster.name()).await.map(drop)?),
            Job::FindRepository => json!(self.find_repository().await?),
            Job::Prepare(repository) => json!(self.prepare_repository(repository).await?),
            Job::Volumes { backup, revision, group } => {
                let _saving = self.saving.lock().await;
                let restic = self.open_repository(&self.view_at_least(revision).await?).await?;
                json!(self.save_group(&restic, &backup, &group, reply).await?)
            }
            Job::Blobs { backup, revision, blobs } => {
                let _saving = self.saving.lock().await;
                let saved = unless_cancelled(reply, self.save_blobs(&backup, revision, blobs)).await;
                on_disk(&self.data_path(BLOB_LINKS_DIRECTORY), files::remove_tree).await?;
                json!(saved?)
            }
        })
    }

    fn data_path(&self, name: &str) -> PathBuf {
        self.cluster.config.data.join(name)
    }

    async fn view_at_least(&self, revision: u64) -> Result<View, BackupError> {
        let view = self.cluster.store.view_at_least(Revision(revision)).await;
        view.ok_or_else(|| BackupError::Invalid(format!("{} is behind the leader", self.cluster.name())))
    }

    async fn prepare_repository(&self, repository: BackupRepository) -> Result<(), BackupError> {
        let data = &self.cluster.config.data;
        if Path::new(&repository.location).starts_with(data) {
            let why =
                format!("skein manages {}: choose a directory outside it, on another disk", data.display());
            return Err(BackupError::Invalid(why));
        }

        let path = Path::new(&repository.location);
        if path.is_absolute()
            && let Some(why) = on_disk(path, |path| Ok(unsuitable_reason(path))).await?
        {
            return Err(BackupError::Invalid(format!(
                "{} on {}: {why}",
                path.display(),
                self.cluster.name()
            )));
        }

        self.new_restic(repository, None).await?.open_or_create().await
    }

    async fn find_repository(&self) -> Result<(), BackupError> {
        let Settings { location, .. } = Settings::from_view(&self.linearizable_view().await?)?;
        tokio::fs::metadata(Path::new(&location).join("config")).await.map(drop).map_err(|error| {
            let node = self.cluster.name();
            BackupError::Invalid(format!(
                "there is no repository in {location} on {node} ({error}): mount its disk"
            ))
        })
    }

    /// Cleans up after an agent that was stopped during a backup.
    async fn clean_up_interrupted(&self) {
        let _saving = self.saving.lock().await;
        if let Err(error) = on_disk(&self.data_path(BLOB_LINKS_DIRECTORY), files::remove_tree).await {
            debug!(%error, "cannot remove the links of an interrupted backup");
        }

        if let Ok(Some(pods)) = files::read_json::<Vec<Value>>(&self.data_path(PENDING_HOOKS_FILE)) {
            self.run_post_hooks(&pods.into_iter().map(Object).collect::<Vec<_>>()).await;
        }
    }

    async fn save_blobs(
        &self,
        backup: &str,
        revision: u64,
        mut blobs: BTreeSet<Digest>,
    ) -> Result<SavedBlobs, BackupError> {
        let store = self.images.store.clone();
        let links = self.data_path(BLOB_LINKS_DIRECTORY);
        let link = move |links: &Path| {
            files::remove_tree(links)?;
            files::create_private_dir(links)?;
            blobs.retain(|blob| store.link(blob, &links.join(blob.hex())).is_ok());
            Ok(blobs)
        };

        let blobs = on_disk(&links, link).await?;
        if blobs.is_empty() {
            return Ok(None);
        }

        let restic = self.open_repository(&self.view_at_least(revision).await?).await?;
        let tags = catalog::tags(&self.cluster.identity.cluster, backup, catalog::IMAGES_KIND);

        // A new link changes the file's ctime.
        Ok(Some((restic.save(&links, &tags, &["--ignore-ctime"]).await?, blobs)))
    }

    async fn save_group(
        &self,
        restic: &Restic,
        backup: &str,
        group: &Group,
        reply: &mut Reply,
    ) -> Result<SavedVolumes, BackupError> {
        let read = |key: &String| read_object(self.cluster.store.view().get(key.as_bytes())?);
        let pods: Vec<Object> = group.pods.iter().filter_map(read).collect();
        let mut saved = SavedVolumes::default();
        let mut fatal_failure = None::<String>;

        // Recorded first, so that the post-backup hooks run even after a restart.
        if !pods.is_empty() {
            let pending: Value = pods.iter().map(|pod| pod.0.clone()).collect();
            on_disk(&self.data_path(PENDING_HOOKS_FILE), move |path| {
                images::durable::write_json(path, &pending)
            })
            .await?;
        }

        for pod in &pods {
            match self.run_hook(pod, Phase::Pre).await {
                Ok(()) => {}
                Err(HookFailure { message, is_tolerated: true }) => saved.warnings.push(message),
                Err(HookFailure { message, is_tolerated: false }) => fatal_failure = Some(message),
            }
        }

        for name in &group.volumes {
            let copy = match &fatal_failure {
                Some(why) => Err(why.clone()),
                None => {
                    let saving = unless_cancelled(reply, self.save_volume(restic, backup, name));
                    saving.await.map_err(|error| error.to_string())
                }
            };
            saved.copies.insert(name.clone(), copy);
        }

        saved.warnings.extend(self.run_post_hooks(&pods).await);
        Ok(saved)
    }

    async fn save_volume(
        &self,
        restic: &Restic,
        backup: &str,
        name: &str,
    ) -> Result<VolumeCopy, BackupError> {
        let volume = store::get(&self.cluster.store.view(), PersistentVolume::KIND, "", name);
        let volume = volume.ok_or_else(gone_error)?;
        let is_replicated = replication::is_replicated(&volume);
        let mut tags = catalog::tags(&self.cluster.identity.cluster, backup, catalog::VOLUME_KIND);
        tags.push(format!("claim={}", selection::claim_label(&volume)));

        let path = self.locate(&self.cluster.store.view(), name)?;
        let time = clock::agreed();
        let Saved { snapshot, bytes } = tokio::select! {
            saved = restic.save(&path, &tags, &[]) => saved?,
            // restic keeps the file system busy, so it must end before the volume can leave this node.
            error = self.until_gone(name), if is_replicated => return Err(error),
        };

        // A directory that was being removed would give a copy that lacks files, and a deposed primary an outdated one.
        let view = if is_replicated { self.linearizable_view().await? } else { self.cluster.store.view() };
        if self.locate(&view, name)? != path {
            return Err(gone_error());
        }

        Ok(VolumeCopy { snapshot, time, bytes })
    }

    /// The directory with a volume's data on this node.
    fn locate(&self, view: &View, name: &str) -> Result<PathBuf, BackupError> {
        let volume = store::get(view, PersistentVolume::KIND, "", name).ok_or_else(gone_error)?;
        let is_removable = volume.is_deleting() && volume.finalizers().len() <= 1;
        if is_removable || volume_node(&volume) != Some(self.cluster.name()) {
            return Err(gone_error());
        }

        if replication::is_replicated(&volume) {
            return replicated::data_path(&self.cluster, &volume).map_err(|why| {
                BackupError::Invalid(format!("it is not mounted on {}: {why}", self.cluster.name()))
            });
        }

        provisioned_path(&volume).map(PathBuf::from).ok_or_else(gone_error)
    }

    async fn until_gone(&self, name: &str) -> BackupError {
        loop {
            if let Err(error) = self.locate(&self.cluster.store.view(), name) {
                return error;
            }
            tokio::time::sleep(MOUNT_CHECK_INTERVAL).await;
        }
    }

    /// Returns the failures.
    async fn run_post_hooks(&self, pods: &[Object]) -> Vec<String> {
        let mut failures = Vec::new();
        for pod in pods {
            if let Err(failure) = self.run_hook(pod, Phase::Post).await {
                failures.push(failure.message);
            }
        }

        let _ = files::remove_file(&self.data_path(PENDING_HOOKS_FILE));
        failures
    }

    /// Runs a pod's hook if its container is running here.
    async fn run_hook(&self, pod: &Object, phase: Phase) -> Result<(), HookFailure> {
        let Ok(uid) = PodUid::new(pod.uid()) else { return Ok(()) };
        let Some(state) = self.runtime.pod(&uid).await else { return Ok(()) };

        let report_failure = |why: String, may_fail| {
            let what =
                format!("the {}-backup command of pod {}/{}", phase.as_str(), pod.namespace(), pod.name());
            let message = format!("{what} failed: {why:.300}");
            Report::warning(Pod::KIND, pod, "FailedBackupHook", &message).send_in_background(&self.cluster);
            HookFailure { message, is_tolerated: may_fail }
        };

        let Some(hook) = hooks::hook_of(pod, phase).map_err(|why| report_failure(why, false))? else {
            return Ok(());
        };
        let running_container = state.containers.iter().find(|container| {
            container.name.as_str() == hook.container
                && matches!(container.status, ContainerStatus::Running(_))
        });
        let Some(container) = running_container else { return Ok(()) };

        let command = probing::run_command(&self.runtime, &uid, &container.name, hook.command);
        let why = match tokio::time::timeout(hook.timeout, command).await {
            Ok(Ok((0, _))) => return Ok(()),
            Ok(Ok((code, output))) => {
                let [stdout, stderr] = output.await;
                format!("exit code {code}: {}", format!("{} {}", stderr.trim(), stdout.trim()).trim())
            }
            Ok(Err(why)) => why,
            Err(_) => format!("it did not end within {:?}", hook.timeout),
        };

        Err(report_failure(why, hook.may_fail))
    }
}

fn gone_error() -> BackupError {
    BackupError::Invalid("it was moved or deleted during the backup".into())
}

/// Why a directory can neither be opened as a repository nor become one.
fn unsuitable_reason(path: &Path) -> Option<&'static str> {
    let mut entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    if path.parent().is_some_and(|parent| !parent.exists()) {
        Some("its parent directory does not exist: mount its disk, or create it")
    } else if !path.join("config").exists() && entries.any(|entry| entry.file_name() != "lost+found") {
        Some("it is not empty, and is not a restic repository: name a new directory inside it")
    } else {
        None
    }
}
