//! The leader's part: starts a backup when one is requested or due, collects what the nodes save, and applies the
//! retention.
//!
//! A backup ends with its leader's term. The next leader records it as failed, and removes its leftovers with the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::store::{self, TransactionBuilder};
use agent_cores::timing;
use agent_disks::images::digests;
use agent_members::recovery::backup;
use agent_objects::objects::holds;
use api::skein_v1::{BackupContents, BackupResult, BackupRun, VolumeCopy};
use api::typed::Image;
use futures_util::future::join_all;
use images::Digest;
use jiff::Timestamp;
use raft_store::{Epoch, View};
use serde_json::json;
use tokio::sync::Semaphore;
use tracing::{Instrument, debug, debug_span, info, warn};

use super::catalog::{self, Manifest};
use super::jobs::{Job, SavedBlobs, SavedVolumes};
use super::restic::Restic;
use super::selection::{self, Group};
use super::settings::{HISTORY_KEY, History, REQUEST_KEY, SETTINGS, Settings};
use super::{BackupError, Backups};

/// Interval between checks of whether a backup is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The number of nodes that save volumes at the same time.
const MAX_CONCURRENT_NODES: usize = 8;
/// The number of blobs in one job, which must fit a frame of the mesh.
const MAX_BLOBS_PER_JOB: usize = 50_000;
/// How many problems and warnings of a run are kept in the store.
const MAX_STORED_LINES: usize = 20;

/// Runs while this node leads.
pub async fn lead(backups: &Backups, epoch: Epoch) {
    let store = &backups.cluster.store;
    let mut changes = store.subscribe().key(SETTINGS).key(REQUEST_KEY).key(HISTORY_KEY);
    loop {
        let view = changes.view();
        let Ok(settings) = Settings::from_view(&view) else {
            drop(view);
            if changes.changed().await.is_err() {
                return;
            }
            continue;
        };

        let history = History::from_view(&view);
        let now = clock::agreed();
        let id_if_due = || settings.is_due(&history, now.as_second()).then(super::new_backup_id);
        if let Some((id, started)) = history.running.clone() {
            let why = "it was interrupted, because the leader changed".into();
            write_history(
                backups,
                epoch,
                &view,
                history.after_run(finished_run(id, started, Err(why)), true),
            )
            .await;
        } else if let Some(id) = store::get_json(&view, REQUEST_KEY).or_else(id_if_due) {
            let running = History { running: Some((id.clone(), now)), ..history.clone() };
            let is_started = write_history(backups, epoch, &view, running).await;
            drop(view);

            if is_started {
                let is_over =
                    |view: &View| History::from_view(view).running.is_none_or(|(running, _)| running != id);
                let backup = run_backup(backups, &id, now).instrument(debug_span!("backup", %id));
                tokio::select! {
                    run = backup => record_finished_run(backups, epoch, run).await,
                    _ = changes.wait_for(is_over) => {}
                }
            }
        } else {
            drop(view);
            let _ = tokio::time::timeout(CHECK_INTERVAL, changes.changed()).await;
        }
    }
}

/// Writes the history, unless the records have changed since `view`. A backup that starts takes the request.
async fn write_history(backups: &Backups, epoch: Epoch, view: &View, history: History) -> bool {
    let mut plan = TransactionBuilder::new().put(HISTORY_KEY, json!(history).to_string());
    for key in [SETTINGS, HISTORY_KEY, REQUEST_KEY] {
        plan = plan.expect_unchanged(key, view.get(key.as_bytes()));
    }

    if history.running.is_some() {
        plan = plan.delete(REQUEST_KEY);
    }

    let store = &backups.cluster.store;
    if let Ok(revision) = store.transact(plan.build(), Some(epoch)).await {
        return store.view_at_least(revision).await.is_some();
    }

    tokio::time::sleep(timing::RETRY_PAUSE).await;
    false
}

async fn record_finished_run(backups: &Backups, epoch: Epoch, run: BackupRun) {
    match run.result {
        BackupResult::Complete => info!(id = run.id, warnings = ?run.warnings, "backup complete"),
        result => warn!(id = run.id, problems = ?run.problems, "backup {}", result.as_str()),
    }

    let has_abandoned = backups.has_abandoned.swap(false, Ordering::Relaxed);
    loop {
        let view = backups.cluster.store.view();
        let history = History::from_view(&view);
        if history.running.is_none()
            || write_history(backups, epoch, &view, history.after_run(run.clone(), has_abandoned)).await
        {
            return;
        }
    }
}

fn finished_run(id: String, started: Timestamp, saved: Result<Manifest, String>) -> BackupRun {
    let (result, problems, warnings) = match saved {
        Ok(manifest) => (manifest.result(), manifest.contents.problems(), manifest.contents.warnings),
        Err(why) => (BackupResult::Failed, vec![why], Vec::new()),
    };
    let [problems, warnings] = [problems, warnings].map(|mut lines| {
        if let Some(more @ 1..) = lines.len().checked_sub(MAX_STORED_LINES) {
            lines.truncate(MAX_STORED_LINES);
            lines.push(format!("{more} more: see 'skein backup inspect {id}'"));
        }
        lines
    });

    BackupRun { id, started, ended: clock::agreed(), result, problems, warnings }
}

async fn run_backup(backups: &Backups, id: &str, started: Timestamp) -> BackupRun {
    let opened = async {
        backups.check_not_exposed().await?;
        let restic = backups.open_repository(&backups.linearizable_view().await?).await?;
        restic.unlock().await.map(|()| restic)
    };
    let restic = match opened.await {
        Ok(restic) => restic,
        Err(error) => return finished_run(id.into(), started, Err(error.to_string())),
    };
    let save_result = save(backups, &restic, id).await.map_err(|error| error.to_string());

    // Also after a failure, whose leftovers may be what fills the repository.
    let retention_result = apply_retention(backups, &restic, id).await;
    let mut run = finished_run(id.into(), started, save_result);
    if let Err(error) = retention_result {
        run.warnings.push(format!("old backups were not removed: {error}"));
    }

    run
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
    let task_failed = |error: tokio::task::JoinError| BackupError::Invalid(error.to_string());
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
    let mut bytes = state.bytes + save_blobs(backups, revision, &mut missing_blobs, &mut manifest).await;

    // Take over from the previous backup what could not be saved.
    if !missing_blobs.is_empty() || manifest.result() == BackupResult::Partial {
        let snapshots = restic.snapshots().await?;
        if let Some(previous) =
            catalog::backups(&snapshots).into_iter().rfind(|snapshot| snapshot.tag("cluster") == cluster)
        {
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

    bytes +=
        contents.volumes.iter().filter_map(|volume| volume.copy.as_ref()).map(|copy| copy.bytes).sum::<u64>();

    // The manifest is saved last, because it is what makes the snapshots a backup.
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

/// Removes the backups beyond the number to keep, and what unfinished ones left.
async fn apply_retention(backups: &Backups, restic: &Restic, current: &str) -> Result<(), BackupError> {
    let snapshots = restic.snapshots_for_removal().await?;
    let view = backups.linearizable_view().await?;
    let Some(in_use) = super::snapshots_in_use(&view) else { return Ok(()) };

    let cluster = backups.cluster.identity.cluster.as_str();
    let keep = Settings::from_view(&view)?.schedule.keep;
    let may_prune = History::from_view(&view).may_prune(clock::agreed().as_second())
        && !backups.has_abandoned.load(Ordering::Relaxed);
    drop(view);

    // A node that was lost during this backup has left its lock.
    restic.unlock().await?;
    super::forget_snapshots(restic, &catalog::retention(&snapshots, (cluster, current), keep, &in_use))
        .await?;
    if may_prune {
        restic.prune().await?;
    }
    Ok(())
}
