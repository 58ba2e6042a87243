//! Copies images and keeps their holder lists accurate: for a new image, for a drain, and continuously on the leader.
//!
//! Carries out what [`super::plan`] decides. Each record is written only if it has not changed since it was surveyed, so the leader
//! and other nodes can do this at the same time.

use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::identity::roster;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::store::object_cache::ObjectCache;
use agent_cluster::store::{PrefixChanges, TransactionBuilder, read_unversioned};
use api::keys;
use api::typed::{Image, Node};
use futures_util::future::join_all;
use futures_util::{TryStreamExt, stream};
use raft_store::{NodeId, Revision, View};
use serde::Deserialize;
use tracing::warn;

use super::plan::{Blob, Nodes, Plan, Record, State, plan};
use super::report::{self, CopyFailure, DrainProgress, describe_problem};
use super::survey::{RESET_PREFIX, Survey, current_nodes, nodes};
use super::{CONCURRENT_BLOBS, IDLE_TIMEOUT};
use crate::images::{Images, image_kind};

/// Annotation of an image with too few copies. An event is written when it changes, so that a new leader does not repeat it.
const REPORTED_ANNOTATION: &str = "skein.dev/replication";
/// Bytes per second that a node accepts at least.
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;
/// Records that are written at the same time.
const CONCURRENT_WRITES: usize = 16;
/// Delay before a node that went down or came up is acted on: a suspicion may pass.
const SUSPICION_DELAY: Duration = Duration::from_secs(5);
/// Delay that gathers changes of many images into one pass.
const IMAGE_DELAY: Duration = Duration::from_secs(1);
/// Interval between passes while nothing changes.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// Time after which a round of a drain reports its progress.
const DRAIN_ROUND_MS: u64 = 2_000;

/// A new image has too few copies to be acknowledged.
#[derive(Debug, thiserror::Error)]
pub enum PlaceError {
    #[error("the image could not be copied to a second node")]
    OneCopy,
    #[error("this node is cordoned and the image could not be copied to a schedulable node")]
    OnlyCordoned,
}

/// Copies a new image from this node to nodes that stay, and returns its holders. `holders` are those of an earlier call.
pub async fn place_copies(
    images: &Images,
    blobs: &[Blob],
    mut holders: Vec<String>,
) -> Result<Vec<String>, PlaceError> {
    let cluster = &images.cluster;
    if !holders.iter().any(|name| name == cluster.name()) {
        holders.insert(0, cluster.name().into());
    }

    // The local state may lack a join or a cordon that another node has already acknowledged.
    let view = cluster.store.linearizable_view().await.unwrap_or_else(|| cluster.store.view());
    let nodes = nodes(&view, &cluster.suspects());

    let blobs_with_sources: Vec<_> = blobs.iter().map(|blob| (*blob, vec![cluster.me()])).collect();
    for target in nodes.candidates(&holders, blobs) {
        if nodes.missing_copies(&holders) > 0
            && copy_blobs(images, nodes.id(&target), &blobs_with_sources).await.is_ok()
        {
            holders.push(target);
        }
    }

    let nodes = current_nodes(cluster);
    if nodes.may_acknowledge(&holders) {
        Ok(nodes.holders_to_record(holders))
    } else if nodes.is_up(cluster.name()) && nodes.safe_copies(&holders) == 0 {
        Err(PlaceError::OnlyCordoned)
    } else {
        Err(PlaceError::OneCopy)
    }
}

/// Whether the holders of an image that was recorded at this revision still suffice. A drain that began earlier may have missed
/// the record, so the image is placed again if not; a later drain sees it.
pub async fn are_holders_sufficient(cluster: &Cluster, holders: &[String], revision: Revision) -> bool {
    cluster.store.view_at_least(revision).await;
    current_nodes(cluster).may_acknowledge(holders)
}

/// Has `target` fetch each blob from the first of its sources that works.
async fn copy_blobs(images: &Images, target: NodeId, blobs: &[(Blob, Vec<NodeId>)]) -> Result<(), String> {
    let copy_one = async |(blob, sources): &(Blob, Vec<NodeId>)| {
        let mut result = Err("no reachable node has it".to_string());
        for source in sources {
            result = copy_blob(images, target, *source, *blob).await;
            if result.is_ok() {
                break;
            }
        }

        result
    };

    // One blob is transferred while another is synced.
    stream::iter(blobs.iter().map(Ok)).try_for_each_concurrent(CONCURRENT_BLOBS, copy_one).await
}

async fn copy_blob(images: &Images, target: NodeId, source: NodeId, blob: Blob) -> Result<(), String> {
    let (digest, size) = blob;
    if target == images.cluster.me() {
        return images.fetch(source, &digest, size).await.map_err(|error| error.to_string());
    }

    let request = Request::KeepBlob { digest: digest.to_string(), size, from: source.0 };
    let timeout = IDLE_TIMEOUT + Duration::from_secs(CONCURRENT_BLOBS as u64 * size / MIN_BYTES_PER_SECOND);
    match tokio::time::timeout(timeout, images.cluster.mesh.request_bulk(target, request)).await {
        Ok(Ok(Response::Done)) => Ok(()),
        Ok(Ok(Response::Refused(reason))) => Err(reason),
        Ok(Ok(response)) => Err(format!("unexpected response {response:?}")),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("timed out".into()),
    }
}

/// Makes the copies that an image is missing. Returns the plan with the new holders, and why copies failed.
async fn replicate(images: &Images, survey: &Survey, record: &Record) -> (Plan, Vec<String>) {
    // Copying takes long: a node may have been cordoned since the survey.
    let nodes = current_nodes(&images.cluster);
    let mut plan = plan(&nodes, &survey.inventory, record);
    let mut failures = Vec::new();

    let mut blobs_with_sources = Vec::new();
    for blob in &record.blobs {
        let sources = survey.inventory.sources(&blob.0).filter_map(|name| nodes.0.get(name));
        blobs_with_sources.push((*blob, sources.filter(|node| node.is_up).map(|node| node.id).collect()));
    }

    for target in std::mem::take(&mut plan.targets) {
        if nodes.missing_copies(&plan.confirmed) == 0 {
            break;
        }

        let id = nodes.id(&target);
        let mut suspects = images.cluster.suspects.clone();
        let result = tokio::select! {
            result = copy_blobs(images, id, &blobs_with_sources) => result,
            _ = suspects.wait_for(|suspects| suspects.contains(&id)) => Err("it is unreachable".into()),
        };

        match result {
            Ok(()) if plan.holders.contains(&target) => plan.confirmed.push(target),
            Ok(()) => {
                plan.holders.push(target.clone());
                plan.confirmed.push(target);
            }
            Err(why) => {
                warn!(image = record.reference, node = target, why, "an image could not be copied");
                failures.push(format!("{target}: {why}"));
            }
        }
    }

    (plan, failures)
}

/// Records an image's holders and, if given, its state. False if that failed or the record has changed since `view`.
async fn write_holders(
    cluster: &Cluster,
    view: &View,
    key: &str,
    holders: &[String],
    state: Option<State>,
) -> bool {
    let Some(entry) = view.get(key.as_bytes()) else { return true };
    let Some(old) = read_unversioned(entry) else { return true };

    let mut new = old.clone();
    Image::edit(&mut new).status().holders().set_json(holders);

    match state {
        Some(State::Replicated) if old.annotation(REPORTED_ANNOTATION).is_some() => {
            new.edit_meta().annotations().key(REPORTED_ANNOTATION).remove();
        }
        Some(State::Replicated) | None => {}
        Some(state) => new.set_annotation(REPORTED_ANNOTATION, &format!("{state:?}")),
    }

    if new == old {
        return true;
    }

    let change =
        TransactionBuilder::new().expect_revision(key, entry.mod_revision().0).put(key, new.to_vec());
    let Ok(revision) = cluster.store.transact(change.build(), None).await else { return false };

    cluster.store.view_at_least(revision).await;
    let reference = [Image::of(&old).spec().reference().to_string()];
    if let Some(state) = state
        && new.annotation(REPORTED_ANNOTATION) != old.annotation(REPORTED_ANNOTATION)
        && let Some(message) = describe_problem(&reference, state)
    {
        Report::warning(image_kind(), &new, &format!("Image{state:?}"), &message).send(cluster).await;
    }

    true
}

/// Corrects every holder list without copying anything. False if a write failed.
pub async fn correct_holders(images: &Images) -> bool {
    let Some(view) = images.cluster.store.linearizable_view().await else { return false };
    write_corrections(&images.cluster, &Survey::of(images, view).await).await
}

async fn write_corrections(cluster: &Cluster, survey: &Survey) -> bool {
    let mut is_done = true;
    for records in survey.records.chunks(CONCURRENT_WRITES) {
        let mut writes = Vec::new();
        for (key, record) in records {
            let plan = plan(&survey.nodes, &survey.inventory, record);
            // A shortage is reported only once copying has failed or is impossible.
            let state = plan.targets.is_empty().then(|| survey.nodes.state(&plan.holders));
            writes.push(async move { write_holders(cluster, &survey.view, key, &plan.holders, state).await });
        }

        is_done &= !join_all(writes).await.contains(&false);
    }

    is_done
}

/// One pass of the leader: corrects the holder lists, then makes the missing copies. False if something should be retried.
async fn repair(images: &Images) -> bool {
    let cluster = &images.cluster;
    let mut survey = Survey::of(images, cluster.store.view()).await;
    let mut is_done = write_corrections(cluster, &survey).await;
    let needs_copy =
        |survey: &Survey, record| !plan(&survey.nodes, &survey.inventory, record).targets.is_empty();
    if !survey.records.iter().any(|(_, record)| needs_copy(&survey, record)) {
        return is_done;
    }

    // The corrections have changed the records, so they are read again.
    survey = Survey::of(images, cluster.store.view()).await;
    for (key, record) in &survey.records {
        if !plan(&survey.nodes, &survey.inventory, record).targets.is_empty() {
            let (plan, _) = replicate(images, &survey, record).await;
            let nodes = current_nodes(cluster);
            is_done &=
                write_holders(cluster, &survey.view, key, &plan.holders, Some(nodes.state(&plan.holders)))
                    .await;
            is_done &= nodes.missing_copies(&plan.confirmed) == 0;
        }
    }

    is_done
}

/// Repairs whenever nodes or images change in a way that matters. Runs while this node leads.
pub async fn run_on_leader(images: &Images) {
    let cluster = &images.cluster;
    let mut suspects = cluster.suspects.clone();
    let node_prefix = keys::prefix(Node::KIND, None);

    let mut changes = cluster
        .store
        .subscribe()
        .kinds(&[Node::KIND, Image::KIND])
        .prefix(roster::MEMBER_PREFIX)
        .prefix(RESET_PREFIX);

    let mut node_changes = PrefixChanges::watching([roster::MEMBER_PREFIX, &node_prefix, RESET_PREFIX]);
    let mut records = ObjectCache::of(Image::KIND, |image| Record::deserialize(&image.0).ok());
    let mut failures = 0;
    let mut delay = SUSPICION_DELAY;
    loop {
        tokio::time::sleep(delay).await;
        let view = cluster.store.view();
        let suspected_nodes = suspects.borrow_and_update().clone();
        let nodes_at_pass = nodes(&view, &suspected_nodes);
        records.advance_to(&view, |_, _, _| {});
        drop(view);

        failures = if repair(images).await { 0 } else { failures + 1 };

        let mut retry = std::pin::pin!(tokio::time::sleep(until_next_pass(failures)));
        delay = loop {
            let view = changes.view();
            if node_changes.poll_changed(&view) && nodes(&view, &suspected_nodes) != nodes_at_pass {
                break Duration::ZERO;
            }
            if images_need_pass(&mut records, &view, &nodes_at_pass) {
                break IMAGE_DELAY;
            }

            drop(view);
            tokio::select! {
                () = &mut retry => break Duration::ZERO,
                Ok(()) = suspects.changed() => break SUSPICION_DELAY,
                Ok(()) = changes.changed() => {}
            }
        };
    }
}

/// Whether an image was written with too few copies, or may have brought the blobs of a lost one.
fn images_need_pass(records: &mut ObjectCache<Record>, view: &View, nodes: &Nodes) -> bool {
    let mut is_written = false;
    let mut lacks_copies = false;
    records.advance_to(view, |_, _, record| {
        is_written |= record.is_some();
        lacks_copies |= record.is_some_and(|record| nodes.missing_copies(&record.holders) > 0);
    });

    lacks_copies || is_written && records.values().any(|record| nodes.safe_copies(&record.holders) == 0)
}

/// The longest wait for the next pass after so many consecutive failures.
fn until_next_pass(failures: u32) -> Duration {
    match failures {
        0 => IDLE_INTERVAL,
        _ => IDLE_INTERVAL.min(Duration::from_secs(1) * 2u32.saturating_pow(failures - 1)),
    }
}

/// One round of copying the images of a cordoned node to nodes that stay. It ends early to report progress.
pub async fn drain(images: &Images, view: View, node: &str) -> DrainProgress {
    let survey = Survey::of(images, view).await;
    if survey.nodes.are_all_cordoned() {
        return DrainProgress {
            all_cordoned: Some(report::last_copies(&survey, node).images),
            ..DrainProgress::default()
        };
    }

    let mut progress = DrainProgress::default();
    let round_end_ms = clock::millis() + DRAIN_ROUND_MS;
    for (key, record) in &survey.records {
        let is_here = plan(&survey.nodes, &survey.inventory, record).holders.iter().any(|name| name == node);
        if !is_here
            || survey
                .nodes
                .missing_copies(&survey.inventory.confirmed_holders(&record.holders, &record.blobs))
                == 0
        {
            continue;
        }

        if progress.copied == 0 || clock::millis() < round_end_ms {
            match drain_image(images, &survey, key, record).await {
                Ok(true) => {
                    progress.copied += 1;
                    continue;
                }
                Ok(false) => {}
                Err(failure) => progress.failures.push(failure),
            }
        }

        progress.remaining += 1;
        progress.remaining_bytes += record.blobs.iter().map(|(_, size)| size).sum::<u64>();
    }

    progress
}

/// `Ok(false)` if the copies exist but were not recorded; the next round records them.
async fn drain_image(
    images: &Images,
    survey: &Survey,
    key: &str,
    record: &Record,
) -> Result<bool, CopyFailure> {
    let (plan, failures) = replicate(images, survey, record).await;
    let is_written = write_holders(&images.cluster, &survey.view, key, &plan.holders, None).await;
    let nodes = current_nodes(&images.cluster);
    if nodes.missing_copies(&plan.confirmed) == 0 {
        return Ok(is_written);
    }

    let reason = if !failures.is_empty() {
        failures.join("; ")
    } else if plan.confirmed.is_empty() {
        "no node that has it is reachable".into()
    } else {
        "no schedulable node is reachable".into()
    };

    Err(CopyFailure {
        image: record.reference.clone(),
        reason,
        is_safe: nodes.safe_copies(&plan.confirmed) > 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_pass_is_retried_with_backoff() {
        let waits: Vec<u64> = (0..=8).map(|failures| until_next_pass(failures).as_secs()).collect();
        assert_eq!(waits, [60, 1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(until_next_pass(u32::MAX), IDLE_INTERVAL);
    }
}
