//! Reads a backup on a machine that is in no cluster, for a restore of the whole cluster.
//!
//! The images are restored to this machine at once. The volumes wait for their nodes ([`super::pending`]).
//! A replicated volume has no copies in the new cluster, so it becomes an [`interim`] one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use agent_cluster::clock;
use agent_cluster::config::Config;
use agent_cluster::keyring::Secrets;
use agent_cluster::store::{self, TransactionBuilder};
use api::skein_v1::{BackupRepository, BackupSummary, ClusterRestore, VolumeCopy};
use api::typed::{Node, PersistentVolume, StorageClass};
use api::{Object, keys, replication};
use control::LOCAL_PATH;
use control::directory::{self, VOLUMES_DIR_ANNOTATION, clear_move, is_moving, provisioned_path};
use control::moves::{interim, localize, successor};
use images::{Digest, ImageStore, files};
use raft_store::View;
use serde_json::json;
use zeroize::Zeroizing;

use super::catalog::{self, Manifest};
use super::restic::{self, Restic};
use super::settings::{self, SETTINGS, Settings};
use super::volume_jobs::restored_directory;
use super::{BackupError, from_json, on_disk, pending, restores, selection};

/// A backup whose state is in a file.
pub struct FetchedBackup {
    restic: Restic,
    repository: BackupRepository,
    manifest: Manifest,
    /// With the IDs of the backups that have those copies.
    claims_with_newer_copies: BTreeMap<String, String>,
    /// One for each torn copy.
    consistency_warnings: Vec<String>,
    /// This machine's directory for volumes.
    volumes_directory: String,
    /// The data keys of the backed-up cluster.
    pub keys: Secrets,
}

async fn open(config: &Config, repository: &BackupRepository) -> Result<Restic, BackupError> {
    settings::check(repository)?;
    Restic::new(&config.data, ("restore", "this machine"), repository.clone(), None).await
}

/// The backups in a repository other than the configured one.
pub async fn search(
    config: &Config,
    repository: &BackupRepository,
) -> Result<Vec<BackupSummary>, BackupError> {
    Ok(super::summaries(&open(config, repository).await?.snapshots().await?))
}

/// Writes the backup's cluster state to `state`.
pub async fn fetch(
    config: &Config,
    request: ClusterRestore,
    state: &Path,
) -> Result<FetchedBackup, BackupError> {
    let restic = open(config, &request.repository).await?;
    let snapshots = restic.snapshots().await?;
    let backup = match &request.backup {
        Some(id) => catalog::find_full(&snapshots, id)?,
        None => catalog::newest_of_only_cluster(&snapshots)?,
    };
    let manifest = super::read_manifest(&restic, backup).await?;
    on_disk(state.parent().unwrap_or(state), files::create_private_dir).await?;

    let keys =
        from_json(&Zeroizing::new(restic.split_file(&manifest.state, catalog::STATE_KIND, state).await?))?;
    let volumes_directory = config.data.join("volumes").to_string_lossy().into_owned();
    let claims_with_newer_copies = catalog::claims_saved_after(&snapshots, backup);

    let mut consistency_warnings = Vec::new();
    for saved in &manifest.contents.volumes {
        let Some(copy) = &saved.copy else { continue };

        let copy = (manifest.contents.id.as_str(), copy);
        consistency_warnings
            .extend(restores::consistency_warning(&restic, &snapshots, &saved.claim, copy).await);
    }

    Ok(FetchedBackup {
        restic,
        repository: request.repository,
        manifest,
        claims_with_newer_copies,
        consistency_warnings,
        volumes_directory,
        keys,
    })
}

impl FetchedBackup {
    /// Adds the blobs to the image store in `data`, which nothing else may have open. Returns warnings.
    pub async fn restore_images(&self, data: &Path) -> Result<Vec<String>, BackupError> {
        let staging = data.join(restic::RESTIC_DIRECTORY).join("images");
        let mut warnings = Vec::new();
        for (snapshot, blobs) in &self.manifest.blobs {
            on_disk(&staging, |staging| {
                files::remove_tree(staging).and_then(|()| files::create_private_dir(staging))
            })
            .await?;

            let data = data.to_path_buf();
            let blobs = blobs.clone();
            let result = match self.restic.restore(snapshot, &staging).await {
                Ok(()) => {
                    on_disk(&staging, move |staging| add_blobs(&data, &restored_directory(staging)?, &blobs))
                        .await
                }
                Err(error) => Err(error),
            };

            on_disk(&staging, files::remove_tree).await?;
            warnings.extend(result?);
        }

        Ok(warnings)
    }

    /// What the operator must know about the restored data.
    pub fn warnings(&self, view: &View) -> Vec<String> {
        let contents = &self.manifest.contents;
        let left_out =
            contents.left_out.iter().map(|line| format!("the backup leaves out the volume {line}"));
        let mut warnings: Vec<String> = contents.problems().into_iter().chain(left_out).collect();

        for (claim, id) in &self.claims_with_newer_copies {
            let (namespace, name) = claim.split_once('/').unwrap_or(("default", claim));
            warnings.push(format!(
                "volume {claim} has a newer backup of its own: to use that, run \
                 'skein volume restore -n {namespace} --backup {id} {name}' afterwards"
            ));
        }

        warnings.extend_from_slice(&self.consistency_warnings);

        for volume in store::list(view, PersistentVolume::KIND, None) {
            if !replication::is_replicated(&volume) || successor::is_unfinished(&volume) {
                continue;
            }

            let label = selection::claim_label(&volume);
            let has_copy =
                contents.volumes.iter().any(|saved| saved.name == volume.name() && saved.copy.is_some());
            if has_copy {
                warnings.push(restores::interim_warning(&label, "the other nodes have yet to join"));
            } else if selection::claim_of(view, &volume).is_some() {
                warnings.push(format!(
                    "the backup has no data of the replicated volume {label}, so it waits for the nodes that have its copies. If they are lost, delete it, then create it again or restore it from another backup"
                ));
            }
        }

        warnings
    }

    pub fn id(&self) -> &str {
        &self.manifest.contents.id
    }

    /// Makes the volumes of the backed-up state wait for their data, and keeps the repository configured.
    /// `keys` and `cluster` are those of the new cluster, whose first node is `node`.
    pub fn changes(&self, view: &View, keys: &Secrets, cluster: &str, node: &str) -> TransactionBuilder {
        let mut plan = TransactionBuilder::new();
        for backup_volume in &self.manifest.contents.volumes {
            let volume = store::get(view, PersistentVolume::KIND, "", &backup_volume.name);
            let Some((mut volume, copy)) = volume.zip(backup_volume.copy.clone()) else { continue };
            let key = keys::object(PersistentVolume::KIND, "", &backup_volume.name);
            if replication::is_replicated(&volume) {
                self.localize(view, &mut volume, copy, cluster, node);
                plan = plan.put(&key, encode(volume));
                continue;
            }

            let Some((parent, _)) = provisioned_path(&volume).and_then(|path| path.rsplit_once('/')) else {
                continue;
            };

            let parent = parent.to_string();
            clear_move(&mut volume);
            interim::reset(&mut volume);
            pending::mark(&mut volume, &parent, cluster, copy);
            plan = plan.put(&key, encode(volume));
        }

        let BackupRepository { location, credentials } = &self.repository;
        let old_settings = Settings::from_view(view).unwrap_or_default();
        let new_settings = Settings {
            location: location.clone(),
            node: settings::is_directory(location).then(|| node.into()),
            // The other nodes have yet to join.
            not_before: clock::agreed()
                .as_second()
                .saturating_add_unsigned(old_settings.schedule.every_s.min(u32::MAX.into())),
            sealed: settings::seal(credentials, keys, super::random_nonce()),
            ..old_settings
        };

        plan.put(SETTINGS, json!(new_settings).to_string())
    }

    /// Turns a replicated volume into an interim one that waits for its data. It goes to the first node, unless its
    /// pods need another.
    fn localize(&self, view: &View, volume: &mut Object, copy: VolumeCopy, cluster: &str, first_node: &str) {
        let node = localize::required_node(view, volume).unwrap_or_else(|| first_node.into());
        let class = store::get(view, StorageClass::KIND, "", LOCAL_PATH);
        let other_node = if node == first_node { None } else { store::get(view, Node::KIND, "", &node) };
        let node_directory = other_node.as_ref().and_then(|node| node.annotation(VOLUMES_DIR_ANNOTATION));
        let parent = class
            .and_then(|class| directory::of_class(StorageClass::of(&class)))
            .unwrap_or_else(|| node_directory.unwrap_or(&self.volumes_directory).into());

        localize::localize(volume, &node);
        pending::mark(volume, &parent, cluster, copy);
    }
}

fn encode(volume: Object) -> Vec<u8> {
    volume.without_resource_version().to_vec()
}

/// Ends the moves of volumes in a restored state, whose records are not restored.
pub fn end_moves(view: &View, mut plan: TransactionBuilder) -> TransactionBuilder {
    for mut volume in store::list(view, PersistentVolume::KIND, None).into_iter().filter(is_moving) {
        successor::abandon(&mut volume);
        plan = plan.put(&keys::object(PersistentVolume::KIND, "", volume.name()), encode(volume));
    }
    plan
}

/// A blob that was corrupt when it was saved must not prevent the restore, so it yields only a warning.
fn add_blobs(data: &Path, from: &Path, blobs: &BTreeSet<Digest>) -> std::io::Result<Vec<String>> {
    let store = ImageStore::open(data).map_err(std::io::Error::other)?;
    let mut warnings = Vec::new();
    for blob in blobs {
        let path = from.join(blob.hex());
        let file = std::fs::File::open(&path)?;
        if let Err(error) = store.put(blob, file.metadata()?.len(), file) {
            warnings.push(format!("blob {blob} was not restored: {error}"));
        }
        files::remove_file(&path)?;
    }

    Ok(warnings)
}
