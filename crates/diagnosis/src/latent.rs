//! Finds why a workload that has no fault now could not start its next pod.

use api::needs::{self, NEEDED_KINDS, Strength, Thing};
use api::pod_security::Policy;
use api::stacks::history::mounted_files;
use api::stacks::{IMAGE_DIGESTS, STACK};
use api::typed::{DaemonSet, Namespace, Network, PersistentVolumeClaim, PodTemplateSpec, ServiceAccount};
use api::{Kind, Object, pod_security};

use crate::finding::{Cause, link, missing_link};
use crate::reader::Reader;
use crate::{pods, workloads};

pub const REASON: &str = "CannotRestart";

/// One cause for each missing thing. A workload that has a fault already is not examined.
pub fn add_causes(reader: &Reader<'_>, kind: &Kind, workload: &Object, causes: &mut Vec<Cause>) {
    let Some(template) = pod_security::template(kind, workload) else { return };
    if causes.iter().any(|cause| cause.health().is_fault()) {
        return;
    }

    let namespace = workload.namespace();
    let is_pinned = template.metadata().annotations().get(IMAGE_DIGESTS).is_some();
    let has_copy = |kind: &Kind, name: &str| {
        let mut files =
            mounted_files(template).into_iter().filter(|file| file.kind == kind && file.name == name);
        files.any(|file| !reader.is_missing(kind, namespace, &file.copy_name))
    };

    let mut things: Vec<Thing> =
        needs::of_kind(Some(kind), workload).into_iter().map(|need| need.thing).collect();
    things.sort();
    things.dedup();

    for thing in things {
        match thing {
            Thing::Object { kind, name, .. } => {
                // A pod starts without its service account. The caller of a namespace may not see networks.
                let kinds = NEEDED_KINDS
                    .into_iter()
                    .filter(|other| ![ServiceAccount::KIND, Network::KIND].contains(other));
                let Some(kind) = kinds.into_iter().find(|other| other.kind == kind) else { continue };

                if reader.is_missing(kind, namespace, &name) && !has_copy(kind, &name) {
                    causes.push(missing_object(workload, kind, &name));
                } else if kind == PersistentVolumeClaim::KIND {
                    causes.extend(deleted_claim(reader, namespace, &name));
                }
            }
            Thing::Image(name) if !is_pinned => {
                causes.extend(removed_image(reader, &name));
            }
            Thing::Image(_) | Thing::RunningImage(_) | Thing::Claims(_) | Thing::Preferred { .. } => {}
        }
    }

    // Its node or its namespace's level may come with its first pod.
    if needs::strength_of(workload) > Strength::Parked {
        causes.extend(missing_node(reader, kind, template));
        causes.extend(pod_security_violation(reader, kind, workload, template));
    }
}

/// A DaemonSet has a cause of its own for this.
fn missing_node(reader: &Reader<'_>, kind: &Kind, template: PodTemplateSpec<'_>) -> Option<Cause> {
    let spec = template.spec();
    let has_rules = !spec.node_selector().is_empty() || spec.affinity().node_affinity().exists();
    if !has_rules
        || kind == DaemonSet::KIND
        || !pods::matches_no_node(reader, &Object(template.json().clone()))
    {
        return None;
    }

    let cause = Cause::degraded(
        REASON,
        "Its next pod cannot start, because no node matches its nodeSelector and node affinity",
    );
    Some(cause.remedy("Label a node with 'skein label node', or change the pod template"))
}

fn pod_security_violation(
    reader: &Reader<'_>,
    kind: &Kind,
    workload: &Object,
    template: PodTemplateSpec<'_>,
) -> Option<Cause> {
    let standard = Policy::of(&*reader.get(Namespace::KIND, "", workload.namespace()).ok()?).enforce;
    let violation = standard.violation(template)?;

    // A webhook may correct its pods.
    if let Some(pod) = workloads::sample_pod(reader, kind, workload) {
        standard.violation(PodTemplateSpec::of(&pod))?;
    }

    let cause =
        Cause::degraded(REASON, &format!("Its next pod cannot start, because it violates {violation}"));
    Some(cause.remedy("Change these settings in the pod template, or have the namespace's level changed"))
}

fn missing_object(workload: &Object, kind: &Kind, name: &str) -> Cause {
    let namespace = workload.namespace();
    let message = format!("Its next pod cannot start, because {} {name} does not exist", kind.kind);
    let remedy = match workload.label(STACK) {
        Some(stack) => format!("Create it in namespace {namespace}, or deploy stack {stack} again"),
        None => format!("Create it in namespace {namespace}, or remove it from the pod template"),
    };

    Cause::degraded(REASON, &message).remedy(&remedy).via(missing_link(kind, namespace, name))
}

fn deleted_claim(reader: &Reader<'_>, namespace: &str, name: &str) -> Option<Cause> {
    let kind = PersistentVolumeClaim::KIND;
    let claim = reader.get(kind, namespace, name).ok().filter(|claim| claim.is_deleting())?;

    let message = format!(
        "Its next pod cannot start, because its claim {name} has been deleted, and goes when its pods end"
    );
    let cause = Cause::degraded(REASON, &message)
        .remedy("If you need the data, copy it out of the running pod now, for example with 'skein cp'");
    Some(cause.via(link(kind, &claim, "Terminating")))
}

fn removed_image(reader: &Reader<'_>, name: &str) -> Option<Cause> {
    let remedy = removed_image_remedy(reader, name)?;
    let message = format!("Its next pod cannot start, because the name of its image {name} was removed");

    Some(Cause::degraded(REASON, &message).remedy(&remedy))
}

/// `None` unless the cluster has kept the image that had this name.
pub fn removed_image_remedy(reader: &Reader<'_>, name: &str) -> Option<String> {
    let id = reader.id_of_removed_image(&needs::image_name(name)?)?;
    Some(format!("The cluster has kept the image: run 'skein tag {id} {name}'"))
}
