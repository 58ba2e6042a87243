//! Pins a stack's revisions to the images that they were deployed with: see [`control::revision_images`].
//!
//! A pin and its hold are written in the transaction that stores the template, so the next build or pull cannot lose the
//! image. The leader adds those of earlier releases' stacks, and deletes those that no template needs.

use std::collections::BTreeMap;

use agent_cluster::store::TransactionBuilder;
use api::kinds::Kind;
use api::pod_security::template;
use api::reference::Reference;
use api::stacks::{self, IMAGE_DIGESTS};
use api::typed::{Image, PodTemplateSpec};
use api::{Object, keys};
use control::revision_images::{PIN_PREFIX, pin_key, pinned_digest};
use control::stack_updates::STATE_PREFIX;
use control::stack_updates::schedule::StackState;
use control::{features, stack_updates};
use raft_store::View;

use super::holds;
use super::image_records::{has_digest, object_names, record_by_name};
use super::references::{self, TEMPLATE_KINDS};

/// A pin that exists, or that may be written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pin {
    pub key: String,
    pub digest: String,
}

impl Pin {
    /// Adds the pin and its hold to a transaction, and makes a concurrent release of them fail.
    pub fn write(&self, plan: TransactionBuilder, view: &View) -> TransactionBuilder {
        let Some(record) = holds::record(view, &self.digest) else { return plan };

        let plan = plan.put(&self.key, &self.digest).put(&holds::key(&self.digest), record.to_vec());
        references::mark(plan, view, &[references::Reference::Image(self.digest.clone())])
    }
}

/// The record that a pod without a pin would run.
pub fn record_of(view: &View, image: &str) -> Option<Object> {
    record_by_name(view, image).or_else(|| holds::record(view, Reference::parse(image).ok()?.digest()?))
}

/// The digest in a template's list that an image's name resolves to now, or that an update has given its stack.
pub fn listed_digest<'a>(
    view: &View,
    namespace: &str,
    template: PodTemplateSpec<'a>,
    image: &str,
) -> Option<&'a str> {
    let record = record_of(view, image)?;
    let tagged = stacks::image_digests(template).find(|digest| has_digest(&record, digest));

    tagged.or_else(|| {
        let stack = template.metadata().labels().get(stacks::STACK)?;
        let state: StackState =
            stack_updates::read(view, &stack_updates::key(STATE_PREFIX, namespace, stack))?;
        let kept = state.kept_images.get(image)?;

        stacks::image_digests(template).find(|digest| *digest == kept.running)
    })
}

pub(super) fn images(template: PodTemplateSpec<'_>) -> impl Iterator<Item = &str> {
    template.spec().containers().map(|container| container.image())
}

/// The pins that the templates of all namespaces need, including those that an update or its undo may store.
pub fn needed(view: &View) -> Vec<Pin> {
    let mut pins = BTreeMap::new();
    if view.version() < features::REVISION_IMAGES {
        return Vec::new();
    }

    for kind in TEMPLATE_KINDS {
        for object in holds::objects_mentioning(view, kind, IMAGE_DIGESTS) {
            let Some(template) = template(kind, &object) else { continue };

            for image in images(template) {
                let Some(key) = pin_key(object.namespace(), template, image) else { continue };
                if pins.contains_key(&key) {
                    continue;
                }

                let digest = pinned_digest(view, object.namespace(), template, image);
                if let Some(digest) =
                    digest.or_else(|| listed_digest(view, object.namespace(), template, image))
                {
                    pins.insert(key.clone(), Pin { key, digest: digest.into() });
                }
            }
        }
    }

    for (key, digest) in
        stack_updates::retained_revisions(view).into_iter().flat_map(|revision| revision.pins)
    {
        pins.entry(key.clone()).or_insert(Pin { key, digest });
    }

    pins.into_values().collect()
}

/// The stored pins of an image.
pub fn of_image(view: &View, record: &Object) -> Vec<Pin> {
    let pins = view.prefix(PIN_PREFIX.as_bytes(), None).map(|entry| Pin {
        key: String::from_utf8_lossy(entry.key()).into(),
        digest: String::from_utf8_lossy(entry.value()).into(),
    });

    pins.filter(|pin| has_digest(record, &pin.digest)).collect()
}

/// Adds the pins of a new or changed template to its transaction.
pub(super) fn admit(
    mut plan: TransactionBuilder,
    view: &View,
    kind: &Kind,
    old: Option<&Object>,
    new: &Object,
) -> TransactionBuilder {
    let Some(new_template) = template(kind, new).filter(|_| view.version() >= features::REVISION_IMAGES)
    else {
        return plan;
    };
    let old_template = old.and_then(|old| template(kind, old));
    let namespace = new.namespace();

    for image in images(new_template) {
        let Some(key) = pin_key(namespace, new_template, image) else { continue };
        let old_template = old_template.filter(|old| images(*old).any(|other| other == image));
        if old_template.and_then(|old| pin_key(namespace, old, image)).as_ref() == Some(&key) {
            continue;
        }

        // A joined service may keep its image while the list changes for another.
        let kept_digest = old_template.and_then(|old| pinned_digest(view, namespace, old, image));
        let kept_digest =
            kept_digest.filter(|kept| stacks::image_digests(new_template).any(|other| other == *kept));
        let digest = pinned_digest(view, namespace, new_template, image)
            .or_else(|| listed_digest(view, namespace, new_template, image))
            .or(kept_digest);

        if let Some(digest) = digest {
            plan = Pin { key, digest: digest.into() }.write(plan, view);
        } else {
            // The view may lack the build that preceded this write.
            let record_key = keys::object(Image::KIND, "", &object_names(image)[0]);
            plan = plan.expect_unchanged(&record_key, view.get(record_key.as_bytes()));
        }
    }

    plan
}

#[cfg(test)]
mod tests;
