//! One backup on the leader: collects what the nodes save, writes the manifest, and applies the retention.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use agent_cluster::clock;
use agent_cluster::store;
use agent_disks::images::digests;
use agent_members::recovery::backup;
use agent_objects::objects::holds;
use api::skein_v1::{BackupContents, BackupPurpose, BackupResult, BackupRun, Consistency, VolumeCopy};
use api::typed::{Image, PersistentVolumeClaim};
use futures_util::future::join_all;
use images::Digest;
use jiff::Timestamp;
use raft_store::View;
use serde_json::json;
use tokio::sync::Semaphore;
use tracing::debug;

use super::catalog::last_copies::Search;
use super::catalog::{self, Keep, Manifest, Snapshot};
use super::jobs::{Job, SavedBlobs, SavedVolumes};
use super::restic::Restic;
use super::selection::{self, Group};
use super::settings::{History, MAX_STORED_VOLUMES, Settings};
use super::{BackupError, Backups, requests, task_failed};

/// The number of nodes that save volumes at the same time.
const MAX_CONCURRENT_NODES: usize = 8;
/// The number of blobs in one job, which must fit a frame of the mesh.
const MAX_BLOBS_PER_JOB: usize = 50_000;
/// How many problems and warnings of a run are kept in the store.
const MAX_STORED_LINES: usize = 20;

/// A backup that has ended.
pub struct Outcome {
    pub run: BackupRun,
    /// `None` if it has failed.
    pub contents: Option<BackupContents>,
}

impl Outcome {
    pub fn new(id: String, started: Timestamp, saved: Result<Manifest, String>) -> Outcome {
        let (result, problems) = match &saved {
            Ok(manifest) => (manifest.result(), manifest.contents.problems()),
            Err(why) => (BackupResult::Failed, vec![why.clone()]),
        };
        let contents = saved.ok().map(|manifest| manifest.contents);

        let shortened = |mut lines: Vec<String>| {
            if let Some(more @ 1..) = lines.len().checked_sub(MAX_STORED_LINES) {
                lines.truncate(MAX_STORED_LINES);
                lines.push(format!("{more} more: see 'skein backup inspect {id}'"));
            }
            lines
        };
        let problems = shortened(problems);
        let mut warnings =
            shortened(contents.iter().flat_map(|contents| contents.warnings.clone()).collect());

        let claims_with =
            |consistency| contents.iter().flat_map(move |contents| contents.claims_with(consistency));
        let changed = claims_with(Consistency::Changed).take(MAX_STORED_VOLUMES).collect();
        let tolerated = claims_with(Consistency::Tolerated).take(MAX_STORED_VOLUMES).collect();
        if claims_with(Consistency::Changed).count() > MAX_STORED_VOLUMES {
            warnings.push(format!("more volumes changed than are named: see 'skein backup inspect {id}'"));
        }

        let run =
            BackupRun { id, started, ended: clock::agreed(), result, problems, warnings, changed, tolerated };
        Outcome { run, contents }
    }
}

/// What a backup is to save.
pub enum Contents {
    Cluster,
    /// With a purpose, they are saved for the update of a stack.
    Claims(BTreeSet<String>, Option<BackupPurpose>),
}

pub async fn run_backup(backups: &Backups, id: &str, started: Timestamp, contents: &Contents) -> Outcome {
    let opened = async {
        backups.check_not_exposed().await?;
        let restic = backups.open_repository(&backups.linearizable_view().await?).await?;
        restic.unlock().await.map(|()| restic)
    };
    let restic = match opened.await {
        Ok(restic) => restic,
        Err(error) => return Outcome::new(id.into(), started, Err(error.to_string())),
    };
    let save_result = match contents {
        Contents::Claims(claims, purpose) => save_claims(backups, &restic, id, claims, *purpose).await,
        Contents::Cluster => save(backups, &restic, id).await,
    };

    // Also after a failure, whose leftovers may be what fills the repository. But a stopped stack does not wait for it.
    let is_urgent =
        matches!(contents, Contents::Claims(_, Some(purpose)) if *purpose != BackupPurpose::Preliminary);
    let retention_result = if is_urgent && save_result.is_ok() {
        Ok(())
    } else {
        apply_retention(backups, &restic, id, save_result.as_ref().ok()).await
    };

    let mut outcome = Outcome::new(id.into(), started, save_result.map_err(|error| error.to_string()));
    if let Err(error) = retention_result {
        outcome.run.warnings.push(format!("old backups were not removed: {error}"));
    }

    outcome
}

async fn save_claims(
    backups: &Backups,
    restic: &Restic,
    id: &str,
    claims: &BTreeSet<String>,
    purpose: Option<BackupPurpose>,
) -> Result<Manifest, BackupError> {
    let view = backups.linearizable_view().await?;
    let revision = view.revision().0;
    let mut selection = requests::narrow(super::select(&view).await?, &view, claims)?;
    drop(view);

    // An update stops the pods instead of pausing them or running their hooks, and tolerates no change.
    if purpose.is_some() {
        for group in selection.groups.values_mut().flatten() {
            *group = Group { volumes: std::mem::take(&mut group.volumes), ..Group::default() };
        }
    }

    let mut contents = BackupContents {
        id: id.into(),
        cluster: backups.cluster.identity.cluster.clone(),
        time: clock::agreed(),
        volumes_only: true,
        purpose,
        volumes: selection.volumes,
        warnings: selection.warnings,
        ..Default::default()
    };
    save_volumes(backups, revision, selection.groups, &mut contents).await;
    if contents.volumes.iter().all(|volume| volume.copy.is_none()) {
        return Err(BackupError::Remote(format!("{:.2000}", contents.problems().join(". "))));
    }

    let manifest = Manifest {
        format: catalog::MANIFEST_FORMAT,
        contents,
        objects: selection.objects,
        ..Default::default()
    };
    save_manifest(restic, manifest, 0).await
}

async fn save(backups: &Backups, restic: &Restic, id: &str) -> Result<Manifest, BackupError> {
    let view = backups.linearizable_view().await?;
    let cluster = &backups.cluster.identity.cluster;
    let time = clock::agreed();

    // After the view, so that they decrypt all that is in it.
    let keys = backups.objects.keys.data_keys().await?;
    let revision = view.revision().0;

    // Again, because they may have been replaced since the backup began.
    backups.check_not_exposed().await?;

    // Select the contents.
    let snapshot_view = view.clone();
    let planned =
        clock::blocking(move || (selection::select(&snapshot_view), blobs_by_image(&snapshot_view))).await;
    let (selection::Selection { volumes, objects, groups, left_out, warnings }, images) =
        planned.map_err(task_failed)?;
    debug!(volumes = volumes.len(), images = images.len(), ?left_out, "selected the contents");

    // Save the state, preceded by a line with the data keys.
    let state = backup::create_backup(&backups.cluster, view).await.map_err(task_failed)?;
    let chunks = std::iter::once(format!("{}\n", json!(*keys)).into_bytes()).chain(state);
    let state = restic
        .save_file(catalog::STATE_KIND, chunks, &catalog::tags(cluster, id, catalog::STATE_KIND))
        .await?;

    let contents = BackupContents {
        id: id.into(),
        cluster: cluster.clone(),
        time,
        volumes,
        left_out,
        warnings,
        ..Default::default()
    };

    let mut manifest = Manifest {
        format: catalog::MANIFEST_FORMAT,
        contents,
        state: state.snapshot,
        objects,
        ..Default::default()
    };
    save_volumes(backups, revision, groups, &mut manifest.contents).await;

    let mut missing_blobs = images.values().flatten().copied().collect();
    let bytes = state.bytes + save_blobs(backups, revision, &mut missing_blobs, &mut manifest).await;

    // Take over from the previous backup what could not be saved.
    if !missing_blobs.is_empty() || manifest.result() == BackupResult::Partial {
        let snapshots = restic.snapshots().await?;
        for previous in catalog::predecessors(&snapshots, &manifest.contents) {
            manifest.inherit_missing(
                &super::read_manifest(restic, previous).await?,
                &snapshots,
                &mut missing_blobs,
            );
        }
    }

    let contents = &mut manifest.contents;
    for (name, blobs) in images {
        let is_complete = blobs.iter().all(|blob| !missing_blobs.contains(blob));
        if is_complete {
            contents.images.push(name);
        } else {
            contents.missing_images.push(name);
        }
    }

    save_manifest(restic, manifest, bytes).await
}

/// The last step, which makes the snapshots a backup. `other_bytes` is the size of all but the volumes.
async fn save_manifest(
    restic: &Restic,
    manifest: Manifest,
    other_bytes: u64,
) -> Result<Manifest, BackupError> {
    let copies = manifest.contents.volumes.iter().filter_map(|volume| volume.copy.as_ref());
    let bytes = other_bytes + copies.map(|copy| copy.bytes).sum::<u64>();

    let text = std::iter::once(json!(manifest).to_string().into_bytes());
    restic.save_file(catalog::MANIFEST_KIND, text, &manifest.tags(bytes)).await?;
    Ok(manifest)
}

/// The blobs of each image. An image that only containers still use goes by its digest.
fn blobs_by_image(view: &View) -> BTreeMap<String, Vec<Digest>> {
    let mut images = BTreeMap::new();
    let mut tagged_digests = BTreeSet::new();
    for image in store::list(view, Image::KIND, None) {
        let spec = Image::of(&image).spec();
        tagged_digests.insert(spec.digest().to_string());
        if let Some(blobs) = digests(&image) {
            images.insert(spec.reference().to_string(), blobs);
        }
    }

    for image in holds::held_records(view) {
        let digest = Image::of(&image).spec().digest();
        if !tagged_digests.contains(digest)
            && let Some(blobs) = digests(&image)
        {
            images.insert(digest.to_string(), blobs);
        }
    }

    images
}

async fn save_volumes(
    backups: &Backups,
    revision: u64,
    groups: BTreeMap<String, Vec<Group>>,
    contents: &mut BackupContents,
) {
    let slots = Semaphore::new(MAX_CONCURRENT_NODES);
    let nodes = groups
        .into_iter()
        .map(|(node, groups)| save_node(backups, &slots, (&contents.id, revision), node, groups));
    let mut copies = BTreeMap::<String, Result<VolumeCopy, String>>::new();

    for saved in join_all(nodes).await {
        copies.extend(saved.copies);
        contents.warnings.extend(saved.warnings);
    }

    for volume in &mut contents.volumes {
        match copies.remove(&volume.name) {
            Some(Ok(copy)) => volume.copy = Some(copy),
            Some(Err(why)) => volume.problem = Some(why),
            None => {}
        }
    }
}

async fn save_node(
    backups: &Backups,
    slots: &Semaphore,
    (backup, revision): (&str, u64),
    node: String,
    groups: Vec<Group>,
) -> SavedVolumes {
    let _slot = slots.acquire().await;
    let mut node_result = SavedVolumes::default();
    let mut is_lost = false;
    for group in groups {
        let job = Job::Volumes { backup: backup.into(), revision, group: group.clone() };
        let saved = if is_lost {
            Err(BackupError::Unreachable { node: node.clone() })
        } else {
            backups.run_on::<SavedVolumes>(&node, &job).await
        };

        match saved {
            Ok(saved) => {
                node_result.copies.extend(saved.copies);
                node_result.warnings.extend(saved.warnings);
            }
            Err(error) => {
                is_lost = matches!(error, BackupError::Unreachable { .. });
                node_result
                    .copies
                    .extend(group.volumes.into_iter().map(|name| (name, Err(error.to_string()))));
            }
        }
    }

    node_result
}

/// Has one node after the other save those of the `missing` blobs that it holds. Returns their size.
async fn save_blobs(
    backups: &Backups,
    revision: u64,
    missing: &mut BTreeSet<Digest>,
    manifest: &mut Manifest,
) -> u64 {
    let mut members = backups.cluster.roster.all();
    let suspects = backups.cluster.suspects();

    // Always in the same order, so that a node finds its blobs unchanged in its previous snapshot.
    members.sort_by_key(|member| (suspects.contains(&member.node_id()), member.name.clone()));

    let mut bytes = 0;
    let mut failures = Vec::new();
    for member in members {
        for blobs in Vec::from_iter(missing.clone()).chunks(MAX_BLOBS_PER_JOB) {
            let backup = manifest.contents.id.clone();
            let blobs = blobs.iter().copied().collect();
            match backups.run_on::<SavedBlobs>(&member.name, &Job::Blobs { backup, revision, blobs }).await {
                Ok(Some((saved, blobs))) => {
                    missing.retain(|blob| !blobs.contains(blob));
                    bytes += saved.bytes;
                    manifest.blobs.insert(saved.snapshot, blobs);
                }
                Ok(None) => {}
                Err(error) => failures.push(format!("images: {error}")),
            }
        }
    }

    if !missing.is_empty() {
        manifest.contents.warnings.extend(failures);
    }

    bytes
}

/// Removes the expired backups, and what unfinished ones left.
async fn apply_retention(
    backups: &Backups,
    restic: &Restic,
    current: &str,
    saved: Option<&Manifest>,
) -> Result<(), BackupError> {
    let snapshots = restic.snapshots_for_removal().await?;
    let view = backups.linearizable_view().await?;
    let Some(in_use) = super::snapshots_in_use(&view) else { return Ok(()) };

    let cluster = backups.cluster.identity.cluster.as_str();
    let settings = Settings::from_view(&view)?;
    let keep = Keep { last: settings.schedule.keep, calendar: settings.retention };
    let may_prune = History::from_view(&view).may_prune(clock::agreed().as_second())
        && !backups.has_abandoned.load(Ordering::Relaxed);
    let search = Search::new(saved_claim_uids(&view, &snapshots));
    let mut protected = control::stack_updates::backups_in_use(&view);
    drop(view);

    // A node that was lost during this backup has left its lock.
    restic.unlock().await?;

    let mut own_backups = catalog::newest_first(&snapshots, (cluster, current));
    own_backups.retain(|backup| backup.purpose().is_none());
    protected.extend(find_last_copies(restic, search, &own_backups, saved).await);
    super::forget_snapshots(
        restic,
        &catalog::retention(&snapshots, (cluster, current), keep, &protected, &in_use),
    )
    .await?;
    if may_prune {
        restic.prune().await?;
    }
    Ok(())
}

/// The claims that still exist, and under whose names the repository has copies.
fn saved_claim_uids(view: &View, snapshots: &[Snapshot]) -> Vec<String> {
    let names: BTreeSet<&str> = snapshots.iter().map(|snapshot| snapshot.tag("claim")).collect();
    let claims = store::list_shared(view, PersistentVolumeClaim::KIND, None).into_iter();
    let claims =
        claims.filter(|claim| names.contains(format!("{}/{}", claim.namespace(), claim.name()).as_str()));

    claims.map(|claim| claim.uid().into()).collect()
}

/// Reads no manifest if the one that was just `saved` has a consistent copy of each claim.
async fn find_last_copies(
    restic: &Restic,
    mut search: Search,
    backups: &[&Snapshot],
    saved: Option<&Manifest>,
) -> BTreeSet<String> {
    for backup in backups {
        if search.is_complete() {
            break;
        }

        let id = backup.tag("backup");
        if let Some(manifest) = saved.filter(|manifest| manifest.contents.id == id) {
            search.add(manifest);
        } else if let Ok(manifest) = super::read_manifest(restic, backup).await {
            search.add(&manifest);
        } else {
            // It may be the one.
            search.found.insert(id.into());
        }
    }

    search.found
}
