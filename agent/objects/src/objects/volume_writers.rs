//! Keeps a Compose project and a stack from writing to each other's volumes at the same time.
//!
//! Both give a file's volumes the same names, so running both would start a database twice on one directory. Only a
//! write that adds a writer is refused: what already runs is left alone.

use std::collections::BTreeSet;

use agent_cluster::store::{TransactionBuilder, list_shared, shared_object};
use api::Object;
use api::containers::{self, CONTAINER, names};
use api::errors::ApiError;
use api::kinds::Kind;
use api::pod_security::template;
use api::typed::{ConditionStatus, Deployment, Job, Pod, PodPhase, PodTemplateSpec, ReplicaSet, Workload};
use api::written::{self, Data};
use docker_compat::progress::{Status, is_current, status_of};
use docker_compat::stack::STACK;
use raft_store::View;

use super::references::{self, Reference, USER_KINDS};

/// The label that Compose puts on its containers and volumes.
const PROJECT_LABEL: &str = "com.docker.compose.project";
/// The annotation of a claim that a Compose project and a stack share on purpose.
const SHARED_WRITERS_ANNOTATION: &str = "skein.dev/shared-writers";

#[derive(Clone, Copy, PartialEq)]
enum Tool {
    Compose,
    Stack,
}

/// A container of a Compose project, or a pod or workload of a stack, that runs or is about to.
struct Writer<'a> {
    tool: Tool,
    /// The name of the project or stack.
    application: &'a str,
    name: &'a str,
    claims: BTreeSet<&'a str>,
}

impl<'a> Writer<'a> {
    fn of(kind: &Kind, object: &'a Object) -> Option<Writer<'a>> {
        let pod = template(kind, object)?;
        let (tool, application) = if object.annotation_is_true(CONTAINER) {
            (Tool::Compose, project_of(object)?)
        } else {
            (Tool::Stack, pod.metadata().labels().get(STACK)?)
        };

        if is_idle(kind, object) {
            return None;
        }

        Some(Writer { tool, application, name: names::display_name(&object.0), claims: writable_claims(pod) })
    }

    fn has_created(&self, claim: &Object) -> bool {
        let creator = match self.tool {
            Tool::Compose => project_of(claim),
            Tool::Stack => claim.label(STACK),
        };
        creator == Some(self.application)
    }

    /// Different applications may share a volume that is external to both.
    fn excludes(&self, other: &Writer<'_>, claim: &Object) -> bool {
        self.tool != other.tool
            && other.claims.contains(claim.name())
            && (self.application == other.application || self.has_created(claim) || other.has_created(claim))
    }

    /// The error for whoever wants to write beside this writer.
    fn refusal(&self, claim: &Object) -> ApiError {
        let Writer { application, name, .. } = self;
        let reason = match self.tool {
            Tool::Compose => format!(
                "container {name} of Compose project {application} writes to it: run 'skein compose down' for that \
                 project first, which keeps the volume"
            ),
            Tool::Stack => format!(
                "{name} of stack {application} writes to it: run 'skein stack rm {application}' first, which keeps \
                 the volume, and wait until its pods have stopped"
            ),
        };

        ApiError::Forbidden(format!(
            "volume {} would have two writers, because {reason}. To share it on purpose, run 'skein annotate pvc {} \
             {SHARED_WRITERS_ANNOTATION}=true'",
            names::display_name(&claim.0),
            claim.name()
        ))
    }
}

/// A name that is not a valid label value is stored as an annotation.
fn project_of(object: &Object) -> Option<&str> {
    object.label(PROJECT_LABEL).or(object.annotation(PROJECT_LABEL))
}

/// Whether nothing runs for this object, and nothing will until it is changed.
fn is_idle(kind: &Kind, object: &Object) -> bool {
    let has_ended = || matches!(Pod::of(object).status().phase(), PodPhase::Succeeded | PodPhase::Failed);
    match kind.id() {
        Pod::ID if object.annotation_is_true(CONTAINER) => {
            let awaits_start = containers::stop_grace_seconds(object).is_none() && !is_current(object);
            matches!(status_of(&object.0), Status::Created) || (has_ended() && !awaits_start)
        }
        Pod::ID => has_ended(),
        Deployment::ID | ReplicaSet::ID => Workload::of(object).spec().replicas() == 0,
        Job::ID => Job::of(object).status().conditions().any(|condition| {
            matches!(condition.type_(), "Complete" | "Failed") && condition.status() == ConditionStatus::True
        }),
        _ => !USER_KINDS.contains(&kind),
    }
}

fn writable_claims(pod: PodTemplateSpec<'_>) -> BTreeSet<&str> {
    let claims = written::by(pod.spec()).filter_map(|data| match data {
        Data::Claim(name) => Some(name),
        Data::Directory(_) => None,
    });
    claims.collect()
}

/// Refuses a write that adds a second writer, and makes its transaction fail if one appears after `view`.
pub fn admit(
    mut plan: TransactionBuilder,
    view: &View,
    kind: &Kind,
    old: Option<&Object>,
    new: &Object,
) -> Result<TransactionBuilder, ApiError> {
    let Some(writer) = Writer::of(kind, new) else { return Ok(plan) };
    let old_claims = old.and_then(|old| Writer::of(kind, old)).map(|old| old.claims).unwrap_or_default();

    for name in writer.claims.difference(&old_claims) {
        let key = references::claim_key(new.namespace(), name);
        match view.get(key.as_bytes()).and_then(shared_object) {
            Some(claim) => check_sole_writer(view, &writer, &claim)?,
            // The writer that waits for this claim would start as soon as it exists.
            None => {
                let metadata = serde_json::json!({"name": name, "namespace": new.namespace()});
                check_sole_writer(view, &writer, &Object(serde_json::json!({"metadata": metadata})))?;
            }
        }

        let (own_marker, rival_marker) = match writer.tool {
            Tool::Compose => (Reference::ComposeWrite(key.clone()), Reference::StackWrite(key)),
            Tool::Stack => (Reference::StackWrite(key.clone()), Reference::ComposeWrite(key)),
        };
        plan = references::mark(plan, view, &[own_marker]);
        plan = references::expect_no_new_users(plan, view, &[rival_marker]);
    }

    Ok(plan)
}

fn check_sole_writer(view: &View, writer: &Writer<'_>, claim: &Object) -> Result<(), ApiError> {
    if claim.annotation_is_true(SHARED_WRITERS_ANNOTATION) {
        return Ok(());
    }

    for kind in USER_KINDS {
        for object in list_shared(view, kind, Some(claim.namespace())) {
            if let Some(other) = Writer::of(kind, &object)
                && writer.excludes(&other, claim)
            {
                return Err(other.refusal(claim));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
