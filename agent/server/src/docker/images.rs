//! Describes, tags, removes and prunes the cluster's images. Transfers are in `agent_disks::images`.

use std::collections::BTreeMap;
use std::time::Duration;

use ::images::Manifest;
use agent_cluster::clock;
use agent_cluster::store::{Attempts, TransactError, TransactionBuilder, get_shared, list_shared};
use agent_disks::disks::pinned::{self, User};
use agent_disks::images;
use agent_disks::images::origin::{KEPT_FOR_REVISION, PULLED};
use agent_disks::images::{ImageError, Images};
use agent_objects::objects::references::{self, Reference};
use agent_objects::objects::users::{self, Graph};
use agent_objects::objects::{Freshness, Objects, Target, holds, image_pins, state_conflict, write_error};
use api::errors::ApiError;
use api::needs::{FORMER_NAME, Strength};
use api::skein_v1::{Dependent, ImageDetails, RemovedImage, describe_dependents};
use api::typed::Image;
use api::{Object, containers};
use control::features;
use control::revision_images::digests_of;
use docker_compat::filters::Filters;
use docker_compat::image;
use raft_store::View;
use serde_json::{Map, Value};

use super::{Context, Pruned, PrunedImages};

/// How long to wait for an image's configuration, which another node may hold.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(2);
/// A record changes whenever a node gets a copy of its image, so a write can conflict several times.
const MAX_ATTEMPTS: usize = 10;

/// The record of an image, by name or ID.
pub fn find_one(view: &View, name: &str) -> Result<Object, ApiError> {
    let mut records = images::resolve_argument(view, name).map_err(image_error)?;
    Ok(records.swap_remove(0))
}

/// The image's record, all its names, its manifest and its configuration.
pub async fn details(images: &Images, view: &View, name: &str) -> Result<ImageDetails, ApiError> {
    let image = find_one(view, name)?;
    let digest = image.text("/spec/digest").to_string();
    let names: Vec<Value> = images::resolve_argument(view, &digest)
        .map_err(image_error)?
        .into_iter()
        .map(|record| record.0)
        .collect();

    let digest = images::parse_digest(&digest).map_err(image_error)?;
    let read = async |digest| images.documents(&image, [digest]).await.map_err(image_error);
    let [manifest] = read(digest).await?;
    let parsed_manifest =
        Manifest::parse(&digest, &manifest).map_err(|error| ApiError::Internal(error.to_string()))?;
    let [config] = read(parsed_manifest.config.digest).await?;
    let [manifest, config] =
        [manifest, config].map(|bytes| serde_json::from_slice::<Value>(&bytes).unwrap_or_default());

    Ok(ImageDetails { image: image.0, names, manifest, config })
}

/// An image's configuration, or null if it is unavailable.
async fn config(images: &Images, view: &View, digest: &str) -> Value {
    match tokio::time::timeout(CONFIG_TIMEOUT, details(images, view, digest)).await {
        Ok(Ok(details)) => details.config,
        _ => Value::Null,
    }
}

/// The records of each image's names.
pub fn records_by_id(view: &View) -> BTreeMap<String, Vec<Value>> {
    let mut records: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for record in list_shared(view, Image::KIND, None) {
        records.entry(digest_of(&record).into()).or_default().push(record.0.clone());
    }
    records
}

/// Docker's list of images, the newest first.
pub async fn summaries(images: &Images, view: &View) -> Vec<Value> {
    let rows = records_by_id(view)
        .into_iter()
        .map(|(digest, names)| async move { image::summary(&names, &config(images, view, &digest).await) });

    let mut rows = futures_util::future::join_all(rows).await;
    rows.sort_by_key(|row| std::cmp::Reverse(row["Created"].as_i64()));
    rows
}

/// Adds a name to an image, and returns the new record.
pub async fn tag(objects: &Objects, from: &str, name: &str) -> Result<Object, ApiError> {
    let name = images::parse_name(name).map_err(image_error)?.to_string();
    transact(objects, |view| plan_tag(view, from, &name)).await
}

fn plan_tag(view: &View, from: &str, name: &str) -> Result<(TransactionBuilder, Object), ApiError> {
    let source = find_one(view, from)?;
    let (key, tagged_record) = images::copies::with_name(&source, name);

    // Nodes may delete the blobs as soon as the source is removed.
    let mut plan =
        expect_unchanged(TransactionBuilder::new(), view, &source).put(&key, tagged_record.to_vec());

    // The name takes the place of the record that has stood in for it.
    for record in list_shared(view, Image::KIND, None) {
        if record.annotation(FORMER_NAME) == Some(name) && digest_of(&record) == digest_of(&source) {
            plan = plan.delete(&Target::of(Image::KIND, &record).key());
        }
    }

    let plan = references::mark(plan, view, &[Reference::Image(digest_of(&source).into())]);
    Ok((plan, tagged_record))
}

/// Removes a name, or with `force` all names of the image whose ID is given. The last name of a container's image is
/// removed only with `force`, and the image then stays without a tag. Without `force`, so does any other needed image that
/// cannot be pulled again.
pub async fn remove(objects: &Objects, name: &str, force: bool) -> Result<RemovedImage, ApiError> {
    transact(objects, |view| {
        let records = images::resolve_argument(view, name).map_err(image_error)?;
        plan_removal(view, name, &records, force).map_err(ApiError::BadRequest)
    })
    .await
}

/// `records` are names of one image, at least one. The error says why they must stay.
fn plan_removal(
    view: &View,
    name: &str,
    records: &[Object],
    force: bool,
) -> Result<(TransactionBuilder, RemovedImage), String> {
    let untagged: Vec<String> =
        records.iter().map(|record| Image::of(record).spec().reference().into()).collect();
    if records.len() > 1 && !force {
        return Err(format!(
            "image {name} has several names: remove them one by one ({}), or all at once with --force",
            untagged.join(", ")
        ));
    }

    let digest = digest_of(&records[0]);
    let mut all_names = list_shared(view, Image::KIND, None);
    all_names.retain(|record| digest_of(record) == digest);

    let mut plan =
        references::expect_no_new_users(TransactionBuilder::new(), view, &[Reference::Image(digest.into())]);
    for record in records {
        plan = expect_unchanged(plan, view, record).delete(&Target::of(Image::KIND, record).key());
    }

    let mut removal = RemovedImage { removed: name.into(), untagged, deleted: None };
    let record = &records[0];
    let has_tag = removal.untagged.iter().any(|name| !name.contains('@'));
    let may_keep = !force && view.version() >= features::REVISION_IMAGES;

    // If another name remains, it keeps the image, provided that it is not removed concurrently.
    if let Some(remaining_record) = all_names
        .iter()
        .find(|other_record| records.iter().all(|record| record.name() != other_record.name()))
    {
        if may_keep && has_tag && record.annotation(PULLED).is_none() && is_needed_by_name(view, record) {
            plan = keep_without_name(plan, record, digest);
        }
        return Ok((expect_unchanged(plan, view, remaining_record), removal));
    }

    // This removes the image's last name.
    if let Some(user) = holds::container_pods(view).iter().find(|pod| containers::image(pod) == Some(digest))
    {
        if !force || !has_tag {
            return Err(in_use_message(name, user, has_tag));
        }

        let (key, untagged) = pinned::untagged_record(record, digest, User::Container, &clock::uuid());
        return Ok((plan.put(&key, untagged.to_vec()), removal));
    }

    let pins = image_pins::of_image(view, record);
    let dependents = dependents(view, records, |_| true);
    let is_irreplaceable = !pins.is_empty() || record.annotation(PULLED).is_none();

    if may_keep && !dependents.is_empty() && is_irreplaceable {
        if has_tag {
            let pinned_digest = pins.first().map_or(digest, |pin| &pin.digest);
            return Ok((keep_without_name(plan, record, pinned_digest), removal));
        }
        if record.annotation_is_true(KEPT_FOR_REVISION) {
            return Err(format!(
                "image {name} is kept for {}, and goes with its last user: to remove it now, use --force",
                describe_dependents(&dependents)
            ));
        }
    }

    for pin in &pins {
        plan = plan.delete(&pin.key).delete(&holds::key(&pin.digest));
    }

    removal.deleted = Some(digest.into());
    Ok((plan, removal))
}

fn keep_without_name(plan: TransactionBuilder, record: &Object, digest: &str) -> TransactionBuilder {
    let (key, mut untagged) = pinned::untagged_record(record, digest, User::Revision, &clock::uuid());
    untagged.set_annotation(FORMER_NAME, Image::of(record).spec().reference());

    plan.put(&key, untagged.to_vec())
}

/// Containers and stacks are pinned to a digest, so another name of the image serves them too.
fn is_needed_by_name(view: &View, record: &Object) -> bool {
    let graph = Graph::for_image(view, record);
    let is_pinned =
        |user: &Object| containers::image(user).is_some() || user.label(api::stacks::STACK).is_some();

    let users = graph.image_users([Image::of(record).spec().reference()]);
    users.iter().any(|user| user.strength > Strength::Ended && !is_pinned(&user.object))
}

/// Who would miss something if these names of one image were removed.
pub fn dependents(view: &View, records: &[Object], is_visible: impl Fn(&Object) -> bool) -> Vec<Dependent> {
    let mut all_names = list_shared(view, Image::KIND, None);
    all_names.retain(|other| records.iter().any(|record| digest_of(record) == digest_of(other)));

    let mut dependents: Vec<Dependent> = Vec::new();
    for record in records {
        let mut names = vec![Image::of(record).spec().reference()];
        names.extend(record.annotation(FORMER_NAME).filter(|name| images::find(view, name).is_none()));
        if all_names.len() == records.len() {
            names.extend(digests_of(record));
        }

        let graph = Graph::for_image(view, record);
        for dependent in users::dependents(view, &graph.image_users(names), &is_visible) {
            if dependents.iter().all(|known| known.uid != dependent.uid) {
                dependents.push(dependent);
            }
        }
    }

    dependents
}

fn in_use_message(image: &str, pod: &Object, has_tag: bool) -> String {
    let name = containers::names::display_name(&pod.0);
    let flag = if pod.namespace() == "default" { String::new() } else { format!("-n {} ", pod.namespace()) };
    let or_untag = if has_tag { ", or use --force to remove only the tag" } else { "" };
    format!(
        "image {image} is in use by container {name}: remove that first with 'skein rm {flag}{name}'{or_untag}"
    )
}

/// The records that no pod or workload uses in one view. Finding them decodes every pod, so a prune does that again
/// only after a conflict.
struct UnusedImages {
    view: View,
    records: Vec<Object>,
}

impl UnusedImages {
    fn find_in(view: &View) -> UnusedImages {
        let used_images = Graph::of_images(view).needed_images(&list_shared(view, Image::KIND, None));
        let records = image::unused(&records(view), &used_images).into_iter().cloned().map(Object).collect();
        UnusedImages { view: view.clone(), records }
    }

    /// Plans to remove a record, provided that it is still unused and still names the same image. `view` may be newer
    /// than this list.
    fn plan_removal(
        &self,
        view: &View,
        candidate: &Object,
    ) -> Result<(TransactionBuilder, RemovedImage), ApiError> {
        let name = Image::of(candidate).spec().reference();
        let is_same = |record: &Object| {
            record.name() == candidate.name()
                && record.uid() == candidate.uid()
                && digest_of(record) == digest_of(candidate)
        };
        let is_stored =
            get_shared(view, Image::KIND, "", candidate.name()).is_some_and(|record| is_same(&record));
        if !is_stored || !self.records.iter().any(is_same) {
            return Err(state_conflict(format!("image {name} was replaced or taken into use")));
        }

        let (plan, removal) =
            plan_removal(view, name, std::slice::from_ref(candidate), false).map_err(state_conflict)?;
        Ok((references::expect_no_new_users(plan, &self.view, &references::to_image(candidate)), removal))
    }

    async fn remove(&mut self, objects: &Objects, candidate: &Object) -> Result<RemovedImage, ApiError> {
        let mut is_retry = false;
        transact(objects, |view| {
            if is_retry {
                *self = UnusedImages::find_in(view);
            }

            is_retry = true;
            self.plan_removal(view, candidate)
        })
        .await
    }
}

/// Removes the untagged images that match and that no pod or workload on any node uses, and with `include_tagged` the
/// tagged ones too.
pub async fn prune(
    cx: Context<'_>,
    images: &Images,
    filters: &Filters,
    include_tagged: bool,
) -> Result<PrunedImages, ApiError> {
    let view = cx.linearizable_view().await?;
    let mut unused_images = UnusedImages::find_in(&view);
    let mut candidates = unused_images.records.clone();
    candidates.retain(|record| include_tagged || image::is_dangling(&record.0));

    let mut pruned = Pruned::default();
    for candidate in &candidates {
        if !matches_filters(images, &view, candidate, filters).await {
            continue;
        }

        let target = Target::of(Image::KIND, candidate);
        if !pruned.record(cx.authorized_deletion(target, unused_images.remove(cx.objects, candidate)).await) {
            break;
        }
    }

    let names = pruned.removed.iter().map(|image| image.removed.as_str()).collect();
    Ok(PrunedImages { reclaimed_bytes: image::reclaimed_bytes(&records(&view), &names), images: pruned })
}

async fn matches_filters(images: &Images, view: &View, record: &Object, filters: &Filters) -> bool {
    let mut labels = Map::new();
    if filters.has("label") || filters.has("label!") {
        let config = config(images, view, digest_of(record)).await;
        // Without its labels, a filter cannot tell whether to spare it.
        if config.is_null() {
            return false;
        }
        labels = config["config"]["Labels"].as_object().cloned().unwrap_or_default();
    }

    filters.allow_pruning(&labels, &record.0, clock::agreed())
}

fn records(view: &View) -> Vec<Value> {
    list_shared(view, Image::KIND, None).iter().map(|record| record.0.clone()).collect()
}

fn digest_of(record: &Object) -> &str {
    Image::of(record).spec().digest()
}

fn expect_unchanged(plan: TransactionBuilder, view: &View, record: &Object) -> TransactionBuilder {
    let key = Target::of(Image::KIND, record).key();
    plan.expect_unchanged(&key, view.get(key.as_bytes()))
}

/// Plans a transaction on the newest state and commits it, again after each conflict.
async fn transact<T>(
    objects: &Objects,
    mut plan: impl FnMut(&View) -> Result<(TransactionBuilder, T), ApiError>,
) -> Result<T, ApiError> {
    let mut attempts = Attempts::up_to(MAX_ATTEMPTS);
    loop {
        attempts.next().await;

        let view = objects.view(Freshness::Linearizable).await?;
        let (transaction, result) = plan(&view)?;

        match objects.store.transact(transaction.build(), None).await {
            Ok(_) => return Ok(result),
            Err(TransactError::CompareFailed { .. }) if attempts.has_next() => {}
            Err(error) => return Err(write_error(error)),
        }
    }
}

pub fn image_error(error: ImageError) -> ApiError {
    match error {
        ImageError::Archive(_)
        | ImageError::Name { .. }
        | ImageError::NoName
        | ImageError::WrongPort { .. }
        | ImageError::PodmanName { .. }
        | ImageError::Ambiguous { .. }
        | ImageError::NotPushed(_)
        | ImageError::NotPulled { .. } => ApiError::BadRequest(error.to_string()),
        ImageError::NotFound { name } => {
            ApiError::NotFound { resource: images::image_kind().resource(), name }
        }
        ImageError::Write(error) => write_error(error),
        error => ApiError::Internal(error.to_string()),
    }
}

#[cfg(test)]
mod tests;
