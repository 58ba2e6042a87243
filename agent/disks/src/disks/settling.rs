//! Tells the image store which blobs have become part of an image, so that a low disk can drop them with that image.

use std::sync::Arc;

use agent_cluster::clock;
use agent_cluster::store::{list_shared, shared_object};
use api::Object;
use api::typed::Image;
use raft_store::{Change, Revision};
use tokio::sync::watch;

use crate::images::{self, Images, image_kind};

/// Publishes the revision of the last change of an image's blobs, until the process ends.
pub(super) fn watch(images: Arc<Images>) -> watch::Receiver<Revision> {
    let (sender, receiver) = watch::channel(Revision(0));

    clock::spawn(async move {
        images.cluster.store.startup_view().await;
        let mut changes = images.cluster.store.subscribe().kinds(&[image_kind()]);
        let prefix = api::keys::prefix(image_kind(), None);

        let view = changes.view();
        let mut revision = view.revision();
        let mut records = list_shared(&view, image_kind(), None);
        drop(view);

        loop {
            let store = images.store.clone();
            let blobs: Vec<_> =
                records.drain(..).filter_map(|record| images::digests(&record)).flatten().collect();
            let _ = clock::blocking(move || store.settle(blobs)).await;

            if changes.changed().await.is_err() {
                return;
            }

            // Without the history, the blobs wait for their minimum age.
            let view = changes.view();
            for change in view.changes(revision).into_iter().flatten() {
                if change.key().starts_with(prefix.as_bytes()) && is_about_blobs(change) {
                    records.extend(change.after.as_ref().and_then(shared_object));
                    sender.send_replace(change.revision);
                }
            }
            revision = view.revision();
        }
    });

    receiver
}

/// A new annotation says nothing about who has renewed a blob before it.
fn is_about_blobs(change: &Change) -> bool {
    let placement = |record: &Object| {
        let holders = Image::of(record).status().holders().map(String::from);
        (images::digests(record), Vec::from_iter(holders))
    };
    let [before, after] = [&change.before, &change.after].map(|entry| entry.as_ref().and_then(shared_object));

    before.as_deref().map(placement) != after.as_deref().map(placement)
}
