//! Keeps the images that containers and stacks' revisions are pinned to, even if their tags are moved or removed.
//!
//! An image that loses its last tag gets an untagged record, so that it is replicated, listed and pruned like
//! any other. This module also releases [`holds`] and [`image_pins`], but never deletes an image record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ::images::{Digest, ImageStore, Loaded};
use agent_cluster::clock;
use agent_cluster::store::{TransactionBuilder, read_unversioned};
use agent_objects::objects::image_records::{PULLED_BY, UNTAGGED_PREFIX};
use agent_objects::objects::references::{self, expect_no_new_users};
use agent_objects::objects::{holds, image_pins};
use api::reference::{OWN_REGISTRY, Reference};
use api::typed::{Image, Pod};
use api::{Object, containers, keys};
use control::revision_images::PIN_PREFIX;
use raft_store::{Transaction, View};
use serde_json::json;
use tracing::warn;

use crate::images::origin::{KEPT_FOR_REVISION, PULLED};
use crate::images::{Images, copies, image_kind, object_names};

/// Interval between two passes while no image changes.
const INTERVAL: Duration = Duration::from_secs(60);
/// Minimum interval, which also batches the changes of a bulk push.
const MIN_INTERVAL: Duration = Duration::from_millis(200);
/// Delay of the pass after a failed one.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Runs on every node until the process ends.
pub async fn run(node_images: Arc<Images>) {
    let cluster = &node_images.cluster;
    let mut leadership = cluster.store.leadership();
    // The membership includes the cluster version, with which the stacks of earlier releases get their pins.
    let mut changes = cluster.store.subscribe().kinds(&[image_kind()]).membership();
    loop {
        let epoch = leadership.borrow_and_update().epoch;
        let mut is_done = false;
        if cluster.store.local_view().await.is_some() {
            let view = changes.view();
            is_done = true;

            // Only the leader has an epoch.
            if epoch.is_some() {
                for transaction in plan(&view, &clock::uuid) {
                    is_done &= cluster.store.transact(transaction, epoch).await.is_ok();
                }
            }

            record_local_images(&node_images, &view).await;
        }

        tokio::time::sleep(MIN_INTERVAL).await;
        tokio::select! {
            () = tokio::time::sleep(if is_done { INTERVAL } else { RETRY_DELAY }) => {}
            Ok(_) = leadership.wait_for(|current| current.epoch != epoch) => {}
            Ok(()) = changes.changed(), if epoch.is_some() => {}
        }
    }
}

/// What the leader writes: pins, holds and untagged records. Empty when everything is in place.
fn plan(view: &View, new_uid: &dyn Fn() -> String) -> Vec<Transaction> {
    let mut transactions = Vec::new();
    let container_digests = plan_containers(view, &mut transactions);
    let revision_digests = plan_revisions(view, &mut transactions);

    let revisions = revision_digests.into_iter().map(|digest| (digest, User::Revision));
    let containers = container_digests.into_iter().map(|digest| (digest, User::Container));
    plan_holds(view, &revisions.chain(containers).collect(), new_uid, &mut transactions);

    transactions.into_iter().map(TransactionBuilder::build).collect()
}

/// What an image is held for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum User {
    Container,
    Revision,
}

fn expect_unchanged(view: &View, key: &str) -> TransactionBuilder {
    TransactionBuilder::new().expect_unchanged(key, view.get(key.as_bytes()))
}

/// Deletes a pin or a hold, unless its image has gained a user.
fn release(view: &View, key: &str, digest: &str) -> TransactionBuilder {
    let deletion = expect_unchanged(view, key).delete(key);
    expect_no_new_users(deletion, view, &[references::Reference::Image(digest.into())])
}

/// Returns the digests that containers are pinned to.
fn plan_containers(view: &View, transactions: &mut Vec<TransactionBuilder>) -> BTreeSet<String> {
    let mut digests = BTreeSet::new();
    for pod in holds::container_pods(view) {
        let Some(digest) = containers::image(&pod) else { continue };
        digests.insert(digest.to_string());

        // A pin that only the status knows would be lost when the container is rescheduled.
        let mut annotated_pod = pod.clone();
        containers::pin(&mut annotated_pod, digest);

        if annotated_pod != pod {
            api::managed::system::record(Pod::KIND, &pod, &mut annotated_pod, clock::wall());
            let key = keys::object(Pod::KIND, pod.namespace(), pod.name());
            transactions.push(expect_unchanged(view, &key).put(&key, annotated_pod.to_vec()));
        }
    }

    digests
}

/// Returns the digests that stacks' revisions are pinned to.
fn plan_revisions(view: &View, transactions: &mut Vec<TransactionBuilder>) -> BTreeSet<String> {
    let pins = image_pins::needed(view);
    for pin in pins.iter().filter(|pin| view.get(pin.key.as_bytes()).is_none()) {
        transactions.push(pin.write(TransactionBuilder::new().expect_absent(&pin.key), view));
    }

    let needed_keys: BTreeSet<&[u8]> = pins.iter().map(|pin| pin.key.as_bytes()).collect();
    for entry in view.prefix(PIN_PREFIX.as_bytes(), None).filter(|entry| !needed_keys.contains(entry.key())) {
        let key = String::from_utf8_lossy(entry.key());
        transactions.push(release(view, &key, &String::from_utf8_lossy(entry.value())));
    }

    pins.into_iter().map(|pin| pin.digest).collect()
}

fn plan_holds(
    view: &View,
    users: &BTreeMap<String, User>,
    new_uid: &dyn Fn() -> String,
    transactions: &mut Vec<TransactionBuilder>,
) {
    for entry in view.prefix(holds::PREFIX.as_bytes(), None) {
        let digest = String::from_utf8_lossy(&entry.key()[holds::PREFIX.len()..]);
        if !users.contains_key(&*digest) {
            transactions.push(release(view, &holds::key(&digest), &digest));
        }
    }
    if users.is_empty() {
        return;
    }

    let prefix = keys::prefix(image_kind(), None);
    let mut records = BTreeMap::new();
    for record in view.prefix(prefix.as_bytes(), None).filter_map(read_unversioned) {
        add_record(&mut records, record);
    }

    // Refresh the hold of an image that has a record, and give a record to one that has only a hold.
    for (digest, user) in users {
        let key = holds::key(digest);
        let hold = view.get(key.as_bytes()).and_then(read_unversioned);

        match (records.get(digest), hold) {
            (Some(record), Some(hold)) if has_same_content(record, &hold) => {}
            (Some(record), _) => transactions.push(expect_unchanged(view, &key).put(&key, record.to_vec())),
            (None, Some(hold)) => {
                let (record_key, record) = untagged_record(&hold, digest, *user, &new_uid());
                let creation = expect_unchanged(view, &key).expect_absent(&record_key);

                transactions.push(creation.put(&record_key, record.to_vec()));
                add_record(&mut records, record);
            }
            (None, None) => {}
        }
    }
}

/// A container is pinned to an image's ID, and a revision to its index if it has one.
fn add_record(records: &mut BTreeMap<String, Object>, record: Object) {
    let spec = Image::of(&record).spec();
    for digest in [spec.digest(), spec.index()].into_iter().filter(|digest| !digest.is_empty()) {
        records.insert(digest.into(), record.clone());
    }
}

/// The status lists the nodes that have the blobs. A record gains blobs with a new architecture.
fn has_same_content(record: &Object, hold: &Object) -> bool {
    let [record, hold] = [record, hold].map(Image::of);
    record.status().json() == hold.status().json()
        && record.spec().blobs().json() == hold.spec().blobs().json()
}

/// `REPOSITORY@DIGEST`. An image that was deleted from the cluster's registry must not reappear in it.
pub fn digest_reference(name: &str, digest: &str) -> String {
    match Reference::parse(name) {
        Ok(name) if name.registry() != OWN_REGISTRY => {
            format!("{}/{}@{digest}", name.registry(), name.path())
        }
        _ => format!("{UNTAGGED_PREFIX}{digest}"),
    }
}

/// The key and the record of the same image without its tag, for a user that is pinned to `digest`.
pub fn untagged_record(image: &Object, digest: &str, user: User, uid: &str) -> (String, Object) {
    let reference = digest_reference(Image::of(image).spec().reference(), digest);
    let [name, _] = object_names(&reference);
    let mut record = image.clone();
    let created_at = image.meta().creation_timestamp().as_str();
    record.edit_meta().set_json(json!({"name": name, "uid": uid, "creationTimestamp": created_at}));
    for name in [PULLED, PULLED_BY] {
        record.edit_meta().annotations().key(name).set_if_present(image.annotation(name));
    }
    if user == User::Revision {
        record.set_annotation(KEPT_FOR_REVISION, "true");
    }
    Image::edit(&mut record).spec().reference().set(&reference);

    (keys::object(image_kind(), "", &name), record)
}

/// Records the pinned images that only this node still has, because their tags were removed before a hold existed.
async fn record_local_images(images: &Images, view: &View) {
    let local_pods = holds::container_pods(view)
        .into_iter()
        .filter(|pod| Pod::of(pod).spec().node_name() == images.cluster.name());
    let names = local_pods.filter_map(|pod| {
        let digest = containers::image(&pod).filter(|digest| holds::record(view, digest).is_none())?;
        let name = Pod::of(&pod).spec().containers().next().map_or("", |container| container.image());
        Some((digest.parse().ok()?, digest_reference(name, digest)))
    });

    for (digest, reference) in names.collect::<BTreeMap<Digest, String>>() {
        let store = images.store.clone();
        let Ok(Some(image)) = clock::blocking(move || local_image(&store, digest)).await else { continue };
        if let Err(error) = copies::replicate_and_record(images, &reference, &image, false).await {
            warn!(%reference, %error, "a container's image is on this node only; replication will be retried");
        }
    }
}

fn local_image(store: &ImageStore, manifest: Digest) -> Option<Loaded> {
    let parsed_manifest = store.manifest(&manifest).ok()?;
    let digests = [manifest, parsed_manifest.config.digest]
        .into_iter()
        .chain(parsed_manifest.layers.iter().map(|layer| layer.digest));
    let blobs = digests.map(|digest| Some((digest, store.size(&digest)?))).collect::<Option<_>>()?;
    Some(Loaded::new(manifest, blobs))
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_cluster::testing::Bed;

    fn digest(version: u8) -> String {
        Digest::of(&[version]).to_string()
    }

    fn tag(bed: &mut Bed, version: u8) {
        let spec = json!({"reference": "docker.io/library/app:1", "digest": digest(version)});
        bed.create("Image", json!({"metadata": {"name": "app-1"}, "spec": spec}));
    }

    fn container(bed: &mut Bed) -> Object {
        let metadata = json!({"name": "a", "annotations": {containers::CONTAINER: "true"}});
        bed.create(
            "Pod",
            json!({"metadata": metadata, "spec": {"containers": [{"name": "a", "image": "app:1"}]}}),
        )
    }

    /// Applies the plan, and returns the references of all records.
    fn settle(bed: &mut Bed) -> Vec<String> {
        let uid = || "u".to_string();
        for transaction in plan(&bed.view(), &uid) {
            bed.write(transaction.ops);
        }

        let view = bed.view();
        assert!(plan(&view, &uid).is_empty(), "the second pass");

        let prefix = keys::prefix(image_kind(), None);
        let records =
            view.prefix(prefix.as_bytes(), None).map(|entry| Object::from_slice(entry.value()).unwrap());

        records.map(|image| image.text("/spec/reference").to_string()).collect()
    }

    #[test]
    fn untagged_image_stays_for_its_container() {
        let mut bed = Bed::new(&[]);
        tag(&mut bed, 1);

        let mut pod = container(&mut bed);
        containers::pin(&mut pod, &digest(1));
        bed.change("Pod", "a", |stored| *stored = pod.clone());
        bed.write(holds::hold_image(&pod, &bed.view()).build().ops);
        tag(&mut bed, 2);
        let both = ["docker.io/library/app:1".to_string(), format!("docker.io/library/app@{}", digest(1))];
        assert_eq!(settle(&mut bed), both);

        bed.remove(&pod);
        assert_eq!(settle(&mut bed), both, "it stays until it is pruned");
        assert_eq!(holds::held_records(&bed.view()).count(), 0);
    }

    #[test]
    fn unpinned_container_is_pinned_to_its_last_image() {
        let mut bed = Bed::new(&[]);
        tag(&mut bed, 1);
        container(&mut bed);

        let statuses = json!([{"name": "a", "image": "app:1", "imageID": digest(1)}]);
        bed.change("Pod", "a", |pod| pod.set(&["status", "containerStatuses"], statuses));
        assert_eq!(settle(&mut bed).len(), 1);

        bed.change("Pod", "a", |pod| pod.0["status"] = json!({}));
        tag(&mut bed, 2);
        assert_eq!(settle(&mut bed).len(), 2);
        assert_eq!(containers::image(&bed.get("Pod", "a").unwrap()), Some(digest(1).as_str()));
    }

    #[test]
    fn stack_of_an_earlier_release_is_pinned_to_its_index_until_its_revision_goes() {
        let mut bed = Bed::upgraded();
        let name = &object_names("app:1")[0];
        let tag_index = |bed: &mut Bed, index: u8| {
            let spec =
                json!({"reference": "docker.io/library/app:1", "digest": digest(0), "index": digest(index)});
            bed.create("Image", json!({"metadata": {"name": name}, "spec": spec}));
        };
        let pin_count = |bed: &Bed| bed.view().prefix(PIN_PREFIX.as_bytes(), None).count();

        tag_index(&mut bed, 1);
        let metadata = json!({"annotations": {api::stacks::IMAGE_DIGESTS: digest(1)}});
        let template =
            json!({"metadata": metadata, "spec": {"containers": [{"name": "a", "image": "app:1"}]}});
        let set =
            bed.create("ReplicaSet", json!({"metadata": {"name": "a"}, "spec": {"template": template}}));
        assert_eq!((settle(&mut bed).len(), pin_count(&bed)), (1, 1));

        // Only the image of another architecture has changed.
        tag_index(&mut bed, 2);
        assert!(settle(&mut bed).contains(&format!("docker.io/library/app@{}", digest(1))));
        assert!(holds::record(&bed.view(), &digest(1)).unwrap().annotation_is_true(KEPT_FOR_REVISION));

        bed.remove(&set);
        settle(&mut bed);
        assert_eq!((holds::held_records(&bed.view()).count(), pin_count(&bed)), (0, 0));
    }

    #[test]
    fn untagged_image_is_not_in_the_cluster_registry() {
        assert_eq!(digest_reference("ghcr.io/a/b:1", "sha256:0"), "ghcr.io/a/b@sha256:0");
        assert_eq!(
            digest_reference(&format!("{OWN_REGISTRY}/a:1"), "sha256:0"),
            "localhost/untagged@sha256:0"
        );
    }
}
