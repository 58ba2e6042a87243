//! Decides which images a workload's new revision gets if no deploy has chosen them, and warns about surprising ones.

use std::sync::Arc;

use agent_cluster::store::list_shared;
use api::kinds::Kind;
use api::pod_security::template;
use api::stacks::updates::updated_digest;
use api::stacks::{self, IMAGE_DIGESTS, SERVICE, STACK};
use api::typed::{ControllerRevision, DaemonSet, Deployment, PodTemplateSpec, ReplicaSet, Workload};
use api::{Object, canonical};
use control::features;
use control::revision_images::{self, LAST_IMAGES, pinned_digest, short_id};
use docker_compat::image::registry_digest;
use raft_store::View;

use super::image_pins::{images, record_of};
use super::image_records::has_digest;

const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";
const HASH_LABEL: &str = "pod-template-hash";

/// The ReplicaSets or ControllerRevisions of a workload.
struct History(Vec<(&'static Kind, Arc<Object>)>);

impl History {
    fn of(view: &View, workload: &Object) -> History {
        let kind = if workload.kind() == Deployment::KIND.kind {
            ReplicaSet::KIND
        } else {
            ControllerRevision::KIND
        };
        let revisions = list_shared(view, kind, Some(workload.namespace())).into_iter();
        let revisions = revisions.filter(|revision| revision.controller_uid() == Some(workload.uid()));

        History(revisions.map(|revision| (kind, revision)).collect())
    }

    fn templates(&self) -> impl Iterator<Item = (&Object, PodTemplateSpec<'_>)> {
        self.0.iter().filter_map(|(kind, revision)| Some((&**revision, template(kind, revision)?)))
    }

    /// The revision that a change to this template rolls back to.
    fn find(&self, wanted: PodTemplateSpec<'_>) -> Option<&Object> {
        let is_wanted = |template: PodTemplateSpec<'_>| {
            let mut template = template.json().clone();
            PodTemplateSpec::edit_json(&mut template).metadata().labels().key(HASH_LABEL).remove();
            if let Some(fields) = template.as_object_mut() {
                fields.remove("$patch");
            }

            canonical::is_same_template(&template, wanted.json())
        };

        self.templates().find(|(_, template)| is_wanted(*template)).map(|(revision, _)| revision)
    }

    fn has_image(&self, record: &Object) -> bool {
        let mut digests = self.templates().flat_map(|(_, template)| stacks::image_digests(template));
        digests.any(|digest| has_digest(record, digest))
    }
}

fn template_of(workload: &Object) -> PodTemplateSpec<'_> {
    Workload::of(workload).spec().template()
}

fn annotation<'a>(workload: &'a Object, name: &str) -> Option<&'a str> {
    template_of(workload).metadata().annotations().get(name)
}

/// Gives a stack's service the images that its tags name now, if a write restarts it or sets an image. A restart does not
/// return to an image that the service was rolled back or updated from.
pub fn follow_tags(old: &Object, new: &mut Object, view: &View) {
    let Some(digests) = annotation(old, IMAGE_DIGESTS) else { return };
    let is_restart = annotation(old, RESTARTED_AT) != annotation(new, RESTARTED_AT);
    let sets_image = !images(template_of(old)).eq(images(template_of(new)));
    let is_deploy = annotation(new, IMAGE_DIGESTS) != Some(digests);
    if view.version() < features::REVISION_IMAGES || is_deploy || !(is_restart || sets_image) {
        return;
    }

    let history = History::of(view, old);
    if history.find(template_of(new)).is_some() {
        return;
    }

    let mut new_digests: Vec<String> = Vec::new();
    for image in images(template_of(new)) {
        let is_kept = images(template_of(old)).any(|other| other == image);
        let pinned = pinned_digest(view, old.namespace(), template_of(old), image).filter(|_| is_kept);
        let record = record_of(view, image);
        let is_left = |record: &Object| {
            history.has_image(record) || updated_digest(old, image, registry_digest(&record.0)).is_some()
        };
        let record = record.filter(|record| pinned.is_none() || (is_restart && !is_left(record)));

        if let Some(digest) = record.as_ref().map(|record| registry_digest(&record.0)).or(pinned)
            && !new_digests.iter().any(|other| other == digest)
        {
            new_digests.push(digest.into());
        }
    }

    Workload::edit(new)
        .spec()
        .template()
        .metadata()
        .annotations()
        .key(IMAGE_DIGESTS)
        .set_or_omit(&new_digests.join(","));
}

/// Warnings for a write that changes a workload's template, about pods that will not run the expected image.
pub fn warnings(view: &View, kind: &Kind, old: &Object, new: &Object) -> Vec<String> {
    let has_revisions = [Deployment::KIND, DaemonSet::KIND].contains(&kind);
    if !has_revisions || template_of(old).json() == template_of(new).json() {
        return Vec::new();
    }

    if let Some(revision) = History::of(view, old).find(template_of(new)) {
        let last_images = revision.annotation(LAST_IMAGES);
        return revision_images::changes(view, new.namespace(), template_of(new), last_images);
    }

    let is_restart = annotation(old, RESTARTED_AT) != annotation(new, RESTARTED_AT);
    let kept_images = images(template_of(new)).filter(|_| is_restart).filter_map(|image| {
        let pinned = pinned_digest(view, new.namespace(), template_of(new), image)?;
        record_of(view, image).filter(|record| !has_digest(record, pinned))?;

        Some(format!(
            "service {} keeps the image {}, because {image} names that of a revision which it has left: to run that one, deploy stack {} again",
            new.label(SERVICE).unwrap_or(new.name()),
            short_id(pinned),
            new.label(STACK).unwrap_or_default()
        ))
    });

    kept_images.collect()
}
