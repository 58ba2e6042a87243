//! What one node asks another to do for a backup, and how it is done.
//!
//! A job ends when its sender gives up or is lost. A post-backup hook runs even then, and after a restart of the agent.

mod group;
mod hook_commands;
mod sources;
mod staging;

pub use staging::remove_temporary_copies;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::mesh::Class;
use agent_cluster::mesh::wire::{self, Request, Response};
use api::skein_v1::{BackupRepository, VolumeCopy};
use images::{Digest, files};
use quinn::SendStream;
use raft_store::{Revision, View};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{Instrument, Span, debug, debug_span};

use super::restic::{self, Saved};
use super::selection::Group;
use super::settings::Settings;
use super::{BackupError, Backups, catalog, from_json, on_disk};
use group::GroupBackup;

/// A node is given up once it has been suspected for this long.
const SUSPICION_TIMEOUT: Duration = Duration::from_secs(5);
/// The directory of hard links to the blobs that are being saved, below the data directory. The links keep them from
/// garbage collection, and give restic the same path each time, by which it finds the previous snapshot.
const BLOB_LINKS_DIRECTORY: &str = "blobs/backup";
/// How often the removal of temporary copies is retried.
const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(300);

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

impl SavedVolumes {
    fn insert(&mut self, name: &str, copy: Result<VolumeCopy, BackupError>) {
        self.copies.insert(name.into(), copy.map_err(|error| error.to_string()));
    }
}

pub type SavedBlobs = Option<(Saved, BTreeSet<Digest>)>;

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
    clock::spawn(async move {
        recovering.clean_up_interrupted().await;
        recovering.keep_removing_staged().await;
    });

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
                let saved = GroupBackup { backups: self, restic: &restic, id: &backup, group: &group }
                    .save(reply)
                    .await;
                self.remove_staged().await;
                json!(saved?)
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
        let problem = super::readiness::directory_problem(&location, self.cluster.name()).await;

        problem.map_or(Ok(()), |problem| Err(BackupError::Invalid(problem)))
    }

    /// Cleans up after an agent that was stopped during a backup.
    async fn clean_up_interrupted(&self) {
        let _saving = self.saving.lock().await;
        if let Err(error) = on_disk(&self.data_path(BLOB_LINKS_DIRECTORY), files::remove_tree).await {
            debug!(%error, "cannot remove the links of an interrupted backup");
        }

        self.run_pending_hooks().await;
    }

    async fn keep_removing_staged(&self) {
        loop {
            let saving = self.saving.lock().await;
            self.remove_staged().await;
            drop(saving);

            tokio::time::sleep(CLEAN_UP_INTERVAL).await;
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
