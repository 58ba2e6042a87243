//! Backups of the cluster state, images and volumes to a restic repository (docs/operate/backups.md).
//!
//! The leader coordinates one backup at a time ([`leader`]), and each node saves what it holds ([`jobs`]). [`settings`],
//! [`selection`], [`hooks`] and [`catalog`] decide. [`restores`] and [`disaster`] bring the data back. This module
//! is the side of the node that an operator talks to.

mod catalog;
mod checks;
mod directory;
pub mod disaster;
pub mod exposure;
pub mod for_updates;
mod hooks;
pub mod jobs;
pub mod leader;
pub mod pending;
pub mod readiness;
mod requests;
pub mod restic;
pub mod restores;
mod runs;
mod selection;
pub mod settings;
mod sys;
pub mod volume_jobs;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::Member;
use agent_cluster::keyring::data_keys::DataKeyError;
use agent_cluster::store::{self, TransactionBuilder};
use agent_disks::images::Images;
use agent_objects::objects::{Freshness, Objects, write_error};
use api::errors::ApiError;
use api::skein_v1::{
    BACKUP_MAX_PAUSE_ANNOTATION, BackupChange, BackupContents, BackupHealth, BackupPolicyChange,
    BackupRepository, BackupStatus, BackupSummary, ScheduleChange,
};
use api::typed::{ConditionStatus, Node, PersistentVolume};
use control::directory::{is_moving, volume_node};
use control::features;
use futures_util::future::join_all;
use raft_store::View;
use runtime::Runtime;
use serde::de::DeserializeOwned;
use serde_json::json;

use catalog::{Manifest, Removal, Snapshot};
use checks::{CHECKS_KEY, Checks};
use directory::Tunnel;
use exposure::{ExposedPasswords, is_exposed};
use for_updates::{UPDATE_REQUEST_KEY, check_no_update};
use jobs::Job;
use requests::{VOLUME_REQUEST_KEY, VolumeRequest};
use restic::Restic;
use settings::{HISTORY_KEY, History, REQUEST_KEY, SETTINGS, Settings};

/// An operation on backups failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("backups are not configured: run 'skein backup configure'")]
    NotConfigured,
    #[error("backups to a repository are available once all nodes are upgraded: see 'skein cluster status'")]
    ClusterTooOld,
    #[error("this is available once all nodes run skein 0.4.0 or newer: see 'skein cluster status'")]
    NeedsUpgrade,
    #[error(
        "the check takes longer than the time between two backups: raise 'skein backup configure --check-subsets'"
    )]
    CheckTooLong,
    #[error(
        "{node} has restic {version}, but 0.14 or newer is needed: replace it with a release from \
         https://github.com/restic/restic/releases"
    )]
    OldRestic { node: String, version: String },
    #[error(
        "restic 0.14 or newer is missing on {node}: on that node, {}",
        portable::packages::Package::Restic.advice()
    )]
    NoRestic { node: String },
    #[error("restic on {node}: {why}")]
    Restic { node: String, why: String },
    #[error("{node} is unreachable")]
    Unreachable { node: String },
    #[error("the repository is a directory on {node}, which is unreachable")]
    RepositoryUnreachable { node: String },
    /// The text of another node's error.
    #[error("{0}")]
    Remote(String),
    #[error(
        "the repository's credentials cannot be decrypted: run 'skein backup configure --repository' again"
    )]
    LostCredentials,
    #[error(
        "the holder of the cluster's compromised keys may know the repository's password: run 'skein backup configure \
         --repository' with a new repository and a new password"
    )]
    Exposed,
    #[error("there is no backup {0:?}: list the backups with 'skein backup ls'")]
    NoSuchBackup(String),
    #[error("backup {0} is running: try again when it has ended")]
    Running(String),
    /// The request cannot be carried out as it is.
    #[error("{0}")]
    Invalid(String),
    #[error("unexpected data from restic or its repository: {0}")]
    Unreadable(String),
    #[error("{}: {cause}", path.display())]
    File { path: PathBuf, cause: io::Error },
    #[error(transparent)]
    Keys(#[from] DataKeyError),
    #[error(transparent)]
    Api(#[from] ApiError),
}

impl From<BackupError> for ApiError {
    fn from(error: BackupError) -> ApiError {
        match error {
            BackupError::Api(error) => error,
            BackupError::Keys(_)
            | BackupError::Unreachable { .. }
            | BackupError::RepositoryUnreachable { .. } => ApiError::Unavailable(error.to_string()),
            _ => ApiError::BadRequest(error.to_string()),
        }
    }
}

fn file_error(path: &Path) -> impl FnOnce(io::Error) -> BackupError + use<> {
    let path = path.to_path_buf();
    |cause| BackupError::File { path, cause }
}

/// Runs file operations at or below `path` on a blocking thread.
async fn on_disk<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, BackupError> {
    let owned_path = path.to_path_buf();
    clock::blocking(move || work(&owned_path))
        .await
        .map_err(io::Error::other)
        .flatten()
        .map_err(file_error(path))
}

fn task_failed(error: tokio::task::JoinError) -> BackupError {
    BackupError::Invalid(error.to_string())
}

async fn select(view: &View) -> Result<selection::Selection, BackupError> {
    let view = view.clone();
    clock::blocking(move || selection::select(&view)).await.map_err(task_failed)
}

fn from_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, BackupError> {
    serde_json::from_slice(bytes).map_err(|error| BackupError::Unreadable(error.to_string()))
}

fn random_nonce() -> [u8; 12] {
    let mut nonce = [0; 12];
    clock::fill_random(&mut nonce);
    nonce
}

fn new_backup_id() -> String {
    format!("{}-{:04x}", clock::agreed().strftime("%Y%m%d-%H%M%S"), clock::random_u64() & 0xffff)
}

/// `None` if backups are not configured.
pub fn health(view: &View) -> Option<BackupHealth> {
    let settings = Settings::from_view(view).ok()?;
    let mut health = settings.health(&History::from_view(view), clock::agreed().as_second());
    let is_removed = |node: &String| {
        agent_cluster::identity::roster::read_members(view).iter().all(|member| member.name != *node)
    };

    let reported_loss = settings.node.as_ref().and_then(|node| reported_loss(view, node));
    let removed_node = settings.node.filter(is_removed);
    health.is_repository_missing = removed_node.is_some() || reported_loss.is_some();
    health.notes.extend(reported_loss);

    let note = match (removed_node, is_exposed(view)) {
        (Some(node), true) => Some(format!(
            "the backup repository was on {node}, which has been removed: if it was stolen, the backups are with the \
             thief. Run 'skein backup configure --repository' with a new repository and a new password"
        )),
        (Some(node), false) => Some(format!(
            "the backup repository was on {node}, which has been removed: copy its directory to a node, and run \
             'skein backup configure' with --repository and --node"
        )),
        (None, true) => Some(format!("backups fail, because {}", BackupError::Exposed)),
        (None, false) => None,
    };
    health.notes.extend(note);
    Checks::from_view(view).add_to(&mut health);

    Some(health)
}

/// The message of a node that has not found the repository's directory.
fn reported_loss(view: &View, node: &str) -> Option<String> {
    let node = store::get_shared(view, Node::KIND, "", node)?;
    let mut conditions = Node::of(&node).status().conditions();
    let condition =
        conditions.find(|entry| entry.type_() == api::node_warnings::BACKUP_REPOSITORY_MISSING)?;

    (condition.status() == ConditionStatus::True).then(|| condition.message().into())
}

/// The claims whose latest copy is not from one instant, as `NAMESPACE/NAME`, unless they have accepted that since.
pub fn changed_claims(view: &View) -> Vec<String> {
    let label = |name: &String| {
        let volume = store::get(view, PersistentVolume::KIND, "", name)?;
        let claim = selection::claim_of(view, &volume)?;
        (claim.annotation(BACKUP_MAX_PAUSE_ANNOTATION) != Some("off"))
            .then(|| selection::claim_label(&volume))
    };

    let mut claims: Vec<_> = History::from_view(view).changed.iter().filter_map(label).collect();
    claims.sort();
    claims
}

async fn read_manifest(restic: &Restic, backup: &Snapshot) -> Result<Manifest, BackupError> {
    let manifest: Manifest = restic.read_json(&backup.id, catalog::MANIFEST_KIND).await?;
    if manifest.format > catalog::MANIFEST_FORMAT {
        return Err(BackupError::Invalid(
            "the backup was made by a newer release of skein: upgrade first".into(),
        ));
    }

    Ok(manifest)
}

fn summaries(snapshots: &[Snapshot]) -> Vec<BackupSummary> {
    catalog::backups(snapshots).into_iter().map(Snapshot::summary).collect()
}

/// The snapshots that volumes wait for. `None` while a volume is moved, because that may be a restore.
fn snapshots_in_use(view: &View) -> Option<Vec<String>> {
    let volumes = store::list(view, PersistentVolume::KIND, None);
    let awaited = volumes.iter().filter_map(pending::awaited_copy).map(|copy| copy.snapshot);
    (!volumes.iter().any(is_moving)).then(|| awaited.collect())
}

async fn forget_snapshots(restic: &Restic, removal: &Removal) -> Result<(), BackupError> {
    restic.forget(&removal.manifests).await?;
    restic.forget(&removal.data).await
}

/// What backups use on one node.
pub struct Backups {
    cluster: Arc<Cluster>,
    objects: Objects,
    images: Arc<Images>,
    runtime: Arc<Runtime>,
    /// Held while this node saves something. The job of a former leader may still be ending.
    saving: tokio::sync::Mutex<()>,
    jobs: jobs::Queue,
    /// Whether this node has lost another one during a job, and has not recorded that in the history yet.
    has_abandoned: AtomicBool,
}

impl Backups {
    pub fn new(images: Arc<Images>, runtime: Arc<Runtime>, jobs: jobs::Queue) -> Backups {
        let cluster = images.cluster.clone();
        let objects = images.objects.clone();
        Backups {
            cluster,
            objects,
            images,
            runtime,
            saving: Default::default(),
            jobs,
            has_abandoned: false.into(),
        }
    }

    async fn linearizable_view(&self) -> Result<View, BackupError> {
        Ok(self.objects.view(Freshness::Linearizable).await?)
    }

    async fn write(&self, plan: TransactionBuilder) -> Result<View, BackupError> {
        self.cluster.store.transact(plan.build(), None).await.map_err(write_error)?;
        self.linearizable_view().await
    }

    fn member(&self, name: &str) -> Result<Member, BackupError> {
        let unknown_node_message =
            || format!("{name:.253} is not a node of this cluster: list the nodes with 'skein node ls'");
        self.cluster.roster.by_name(name).ok_or_else(|| BackupError::Invalid(unknown_node_message()))
    }

    /// Fails while a new backup could be read by whoever has the cluster's compromised keys.
    async fn check_not_exposed(&self) -> Result<(), BackupError> {
        if is_exposed(&self.linearizable_view().await?) { Err(BackupError::Exposed) } else { Ok(()) }
    }

    /// Access to the configured repository.
    async fn open_repository(&self, view: &View) -> Result<Restic, BackupError> {
        let settings = Settings::from_view(view)?;
        let repository = settings.decrypt_repository(&*self.objects.keys.data_keys().await?)?;

        let mut tunnel = None;
        if let Some(node) = settings.node.filter(|node| node != self.cluster.name()) {
            // Checked first, because restic would retry for minutes.
            match self.run_on::<()>(&node, &Job::FindRepository).await {
                Err(BackupError::Unreachable { node }) => {
                    return Err(BackupError::RepositoryUnreachable { node });
                }
                found => found?,
            }

            let opened = Tunnel::open(self.cluster.clone(), self.member(&node)?.node_id()).await;
            tunnel = Some(opened.map_err(file_error(Path::new(&settings.location)))?);
        }

        self.new_restic(repository, tunnel).await
    }

    async fn new_restic(
        &self,
        repository: BackupRepository,
        tunnel: Option<Tunnel>,
    ) -> Result<Restic, BackupError> {
        let Cluster { config, identity, .. } = &*self.cluster;
        Restic::new(&config.data, (&identity.cluster, self.cluster.name()), repository, tunnel).await
    }

    /// Answers `Request::BackupDirectory`.
    pub async fn serve_directory(&self, send: quinn::SendStream, receive: quinn::RecvStream) {
        let settings = Settings::from_view(&self.cluster.store.view()).ok();
        if let Some(settings) =
            settings.filter(|settings| settings.node.as_deref() == Some(self.cluster.name()))
        {
            directory::serve(Path::new(&settings.location), tokio::io::join(receive, send)).await;
        }
    }

    pub async fn status(&self) -> Result<BackupStatus, BackupError> {
        Ok(status(&self.linearizable_view().await?))
    }

    /// Changes the settings. A new repository is opened or created first.
    pub async fn configure(&self, change: BackupChange) -> Result<BackupStatus, BackupError> {
        let view = self.linearizable_view().await?;
        if view.version() < features::BACKUPS {
            return Err(BackupError::ClusterTooOld);
        }

        let BackupChange { repository, node, every, keep, policy } = change;
        let has_policies = view.version() >= features::BACKUP_POLICIES;
        if !has_policies && policy != BackupPolicyChange::default() {
            return Err(BackupError::NeedsUpgrade);
        }

        let old_settings = Settings::from_view(&view).ok();
        let mut base = old_settings.clone().unwrap_or_default();
        if old_settings.is_none() && has_policies {
            base.checks.every_s = checks::DEFAULT_INTERVAL_S;
        }

        let base = base.with_policy(&policy).map_err(BackupError::Invalid)?;
        let old_schedule = base.schedule;
        let schedule =
            old_schedule.with_change(&ScheduleChange { every, keep }).map_err(BackupError::Invalid)?;

        let is_directory =
            repository.as_ref().is_some_and(|new_settings| settings::is_directory(&new_settings.location));
        if node.is_some() && !is_directory {
            return Err(BackupError::Invalid("--node needs a --repository that is a directory".into()));
        }

        let mut plan = TransactionBuilder::new().expect_unchanged(SETTINGS, view.get(SETTINGS.as_bytes()));
        let mut new_settings = match (repository, &old_settings) {
            (None, Some(_)) => Settings { schedule, ..base },
            (None, None) => return Err(BackupError::Invalid("name a repository with --repository".into())),
            (Some(repository), _) => {
                settings::check(&repository)?;

                let keys = self.objects.keys.data_keys().await?;
                let exposed_passwords = ExposedPasswords::read(&view, &self.objects.keys).await?;
                exposed_passwords.check(&repository.credentials.password).await?;
                plan = exposed_passwords.remember(plan, &view);

                let old_at_location =
                    old_settings.as_ref().filter(|old_settings| old_settings.location == repository.location);
                let node = node.or(old_at_location.and_then(|old_settings| old_settings.node.clone()));
                let node = is_directory.then(|| node.unwrap_or(self.cluster.name().into()));
                if old_at_location.is_none_or(|old_settings| old_settings.node != node) {
                    check_idle(&view)?;
                    // A stuck rollback may need the repository to be moved.
                    if old_at_location.is_none() {
                        check_no_update(&view)?;
                    }

                    plan = plan
                        .expect_unchanged(HISTORY_KEY, view.get(HISTORY_KEY.as_bytes()))
                        .delete(HISTORY_KEY)
                        .delete(CHECKS_KEY);
                }

                let preparing_node = self.member(node.as_deref().unwrap_or(self.cluster.name()))?.name;
                self.run_on::<()>(&preparing_node, &Job::Prepare(repository.clone())).await?;

                let sealed_credentials = settings::seal(&repository.credentials, &keys, random_nonce());
                Settings {
                    location: repository.location,
                    node,
                    schedule,
                    not_before: 0,
                    sealed: sealed_credentials,
                    ..base
                }
            }
        };

        if new_settings.not_before == 0 || schedule.every_s != old_schedule.every_s {
            new_settings.not_before = clock::agreed().as_second();
        }

        let view = self.write(plan.put(SETTINGS, json!(new_settings).to_string())).await?;

        // Nodes that lack restic cause only warnings.
        let members = self.cluster.roster.all();
        let checks =
            join_all(members.iter().map(|member| self.run_on::<()>(&member.name, &Job::FindRestic))).await;
        let warnings = checks.into_iter().filter_map(|check| Some(check.err()?.to_string())).collect();

        Ok(BackupStatus { warnings, ..status(&view) })
    }

    /// Forgets the repository, which also ends a running backup.
    pub async fn disable(&self) -> Result<BackupStatus, BackupError> {
        let view = self.linearizable_view().await?;
        check_no_update(&view)?;
        let exposed_passwords = ExposedPasswords::read(&view, &self.objects.keys).await?;

        let plan = exposed_passwords.remember(TransactionBuilder::new(), &view);
        let plan = plan
            .delete(SETTINGS)
            .delete(HISTORY_KEY)
            .delete(REQUEST_KEY)
            .delete(VOLUME_REQUEST_KEY)
            .delete(UPDATE_REQUEST_KEY)
            .delete(CHECKS_KEY);
        Ok(status(&self.write(plan).await?))
    }

    /// Asks the leader for a backup, and returns its ID. Requests that wait for the same start share it.
    pub async fn request(&self) -> Result<String, BackupError> {
        let view = self.linearizable_view().await?;
        Settings::from_view(&view)?;

        if let Some(id) = store::get_json(&view, REQUEST_KEY) {
            return Ok(id);
        }

        let id = new_backup_id();
        let plan =
            TransactionBuilder::new().expect_absent(REQUEST_KEY).put(REQUEST_KEY, json!(id).to_string());
        match self.write(plan).await {
            Ok(_) => Ok(id),
            Err(error) => store::get_json(&self.linearizable_view().await?, REQUEST_KEY).ok_or(error),
        }
    }

    pub async fn list(&self) -> Result<Vec<BackupSummary>, BackupError> {
        let restic = self.open_repository(&self.linearizable_view().await?).await?;
        Ok(summaries(&restic.snapshots().await?))
    }

    pub async fn inspect(&self, id: &str) -> Result<BackupContents, BackupError> {
        let restic = self.open_repository(&self.linearizable_view().await?).await?;
        let snapshots = restic.snapshots().await?;
        let backup = catalog::find(&snapshots, id)?;
        Ok(read_manifest(&restic, backup).await?.contents)
    }

    /// Removes a backup. The next backup frees its space.
    pub async fn remove(&self, id: &str) -> Result<(), BackupError> {
        let restic = self.open_repository(&self.linearizable_view().await?).await?;
        let snapshots = restic.snapshots_for_removal().await?;
        let view = self.linearizable_view().await?;
        let backup = catalog::find(&snapshots, id)?;
        check_idle(&view)?;
        if control::stack_updates::backups_in_use(&view).contains(id) {
            check_no_update(&view)?;
        }

        let busy_error =
            || BackupError::Invalid("a volume is being moved or restored: try again afterwards".into());
        let removal =
            catalog::removal_of(&snapshots, backup, &snapshots_in_use(&view).ok_or_else(busy_error)?);
        restic.unlock().await?;

        forget_snapshots(&restic, &removal).await
    }
}

fn check_idle(view: &View) -> Result<(), BackupError> {
    History::from_view(view).running.map_or(Ok(()), |(id, _)| Err(BackupError::Running(id)))
}

fn status(view: &View) -> BackupStatus {
    let volumes = store::list(view, PersistentVolume::KIND, None);
    let waiting_volumes = volumes.iter().filter(|volume| pending::awaited_copy(volume).is_some());
    let restoring = waiting_volumes
        .map(|volume| (selection::claim_label(volume), volume_node(volume).unwrap_or("").into()));
    let status = BackupStatus { restoring: restoring.collect(), ..BackupStatus::default() };
    let Ok(settings) = Settings::from_view(view) else {
        return BackupStatus { policy: Some(Settings::default().policy()), ..status };
    };

    let History { running, last, last_volume_backup, .. } = History::from_view(view);
    BackupStatus {
        policy: Some(settings.policy()),
        repository: Some(settings.location),
        node: settings.node,
        every_s: settings.schedule.every_s,
        keep: settings.schedule.keep,
        queued: store::get_json(view, REQUEST_KEY),
        running: running.map(|(id, _)| id),
        last,
        queued_volume_backup: VolumeRequest::from_view(view).map(|request| request.id),
        last_volume_backup,
        changed: changed_claims(view),
        check: Checks::from_view(view).into_status(),
        health: health(view).unwrap_or_default(),
        ..status
    }
}
