//! Applies [`api::pod_security`] to writes of pods, workloads and namespaces.

use agent_cluster::store::{read_object, shared_object};
use api::errors::{ApiError, Reason};
use api::pod_security::{self, Level, PREFIX, Policy, Standard};
use api::typed::{ControllerRevision, Namespace, PersistentVolumeClaim, Pod, PodPhase, PodTemplateSpec};
use api::{Object, bind, containers, keys};
use control::features;
use raft_store::View;

use super::{Part, WriteAttempt, namespace_in};
use crate::access::Caller;

/// The number of existing pods that are checked when a namespace's label changes.
const MAX_CHECKED_PODS: usize = 3_000;

/// The policy that is in effect in a namespace.
pub fn policy(view: &View, namespace: &str) -> Policy {
    let namespace = namespace_in(view, namespace).filter(|_| view.version() >= features::ACCESS_CONTROL);
    namespace.map(|namespace| Policy::of(&namespace)).unwrap_or_default()
}

/// Why a pod does not meet a standard, counting the bind volumes that it claims as `hostPath` volumes.
pub fn violation(
    view: &View,
    namespace: &str,
    standard: Standard,
    pod: PodTemplateSpec<'_>,
) -> Option<String> {
    let bind_violation = |name: &str| {
        let key = keys::object(PersistentVolumeClaim::KIND, namespace, name);
        let claim = shared_object(view.get(key.as_bytes())?)?;

        claim.annotation(bind::ANNOTATION)?;
        bind::violation(standard, containers::names::display_name(&claim.0))
    };

    let sources = pod.spec().volumes().map(|volume| volume.persistent_volume_claim());
    let mut claims = sources.filter(|source| source.exists()).map(|source| source.claim_name());
    standard.violation(pod).or_else(|| claims.find_map(bind_violation))
}

/// Whether a command in a pod may run as another user than its container. The image decides which names are root.
pub fn check_exec_user(view: &View, namespace: &str, pod: &str) -> Result<(), ApiError> {
    let enforced_standard = policy(view, namespace).enforce;
    if enforced_standard.level < Level::Restricted {
        return Ok(());
    }

    let why = format!("violates PodSecurity \"{enforced_standard}\": exec as another user (omit --user)");
    Err(denied(pod, why))
}

/// Starting a container that has stopped counts as creating a pod.
pub fn check_start(view: &View, pod: &Object) -> Result<(), ApiError> {
    let has_ended = matches!(Pod::of(pod).status().phase(), PodPhase::Succeeded | PodPhase::Failed);
    let enforced_standard = policy(view, pod.namespace()).enforce;
    let violation_text = violation(view, pod.namespace(), enforced_standard, PodTemplateSpec::of(pod));
    match violation_text.filter(|_| has_ended || containers::stop_grace_seconds(pod).is_some()) {
        Some(violation_text) => Err(denied(pod.name(), format!("violates {violation_text}"))),
        None => Ok(()),
    }
}

fn denied(pod: &str, why: String) -> ApiError {
    ApiError::DeniedFor { reason: Reason::PodSecurity, resource: Pod::KIND.resource(), name: pod.into(), why }
}

pub(super) fn check(caller: &Caller, write: WriteAttempt<'_>) -> Result<(), ApiError> {
    let keeps_annotations =
        write.old.is_some_and(|old| old.meta().annotations().json() == write.new.meta().annotations().json());
    match (write.kind.id(), write.templates()) {
        _ if matches!(write.part, Part::Status | Part::Scale) && keeps_annotations => Ok(()),
        (Namespace::ID, _) => check_namespace(caller, write),
        (ControllerRevision::ID, _) | (_, None) => Ok(()),
        (_, Some((_, pod))) => check_pod(caller, write, pod),
    }
}

/// A workload is only warned about and audited. Its controller enforces the policy.
fn check_pod(caller: &Caller, write: WriteAttempt<'_>, pod: PodTemplateSpec<'_>) -> Result<(), ApiError> {
    let policy = policy(write.view, write.new.namespace());
    let is_pod = write.kind == Pod::KIND;

    if policy == Policy::default() {
        return Ok(());
    }

    let violation = |standard: Standard| {
        let applies = !is_pod || write.old.is_none_or(|old| standard.applies_to_update(old, write.new));
        applies.then(|| violation(write.view, write.new.namespace(), standard, pod)).flatten()
    };
    let annotate = |key, text| caller.notes().annotations.insert(format!("{PREFIX}{key}"), text);

    if let Some(violation_text) = violation(policy.audit) {
        annotate("audit-violations", format!("would violate {violation_text}"));
    }

    if is_pod {
        annotate("enforce-policy", policy.enforce.to_string());
        if let Some(violation_text) = violation(policy.enforce) {
            return Err(write.denied_for(Reason::PodSecurity, format!("violates {violation_text}")));
        }
    }

    warn(caller, violation(policy.warn).map(|violation_text| format!("would violate {violation_text}")));
    Ok(())
}

fn check_namespace(
    caller: &Caller,
    WriteAttempt { view, kind, old, new, .. }: WriteAttempt<'_>,
) -> Result<(), ApiError> {
    let is_changed =
        |key: &&str| key.starts_with(PREFIX) && old.and_then(|old| old.label(key)) != new.label(key);
    let changed_labels = new.meta().labels().iter().map(|(key, _)| key).filter(is_changed);

    if view.version() < features::ACCESS_CONTROL {
        let why = "has no effect until all nodes are upgraded: see 'skein cluster status'";
        warn(caller, changed_labels.map(|key| format!("the label {key} {why}")));
        return Ok(());
    }

    let why = "has no effect: use enforce, audit or warn, or one of them with the suffix -version";
    warn(
        caller,
        changed_labels.filter(|key| !pod_security::is_label(key)).map(|key| format!("the label {key} {why}")),
    );

    let mut causes = pod_security::invalid_labels(new);
    let old_causes = old.map(pod_security::invalid_labels);
    causes.retain(|cause| old_causes.as_ref().is_none_or(|old_causes| !old_causes.contains(cause)));

    if !causes.is_empty() {
        let group = kind.group.into();
        let name = new.name().into();
        return Err(ApiError::Invalid { kind: kind.kind.into(), group, name, causes });
    }

    if old.is_some_and(|old| Policy::of(new).enforce.may_be_stricter_than(Policy::of(old).enforce)) {
        warn(caller, existing_pod_warnings(view, new));
    }

    Ok(())
}

fn existing_pod_warnings(view: &View, namespace: &Object) -> Vec<String> {
    let prefix = keys::prefix(Pod::KIND, Some(namespace.name()));
    let mut entries = view.prefix(prefix.as_bytes(), None);
    let pods = entries.by_ref().take(MAX_CHECKED_PODS).filter_map(read_object);
    let mut warnings = Policy::of(namespace).enforce.warnings_about(namespace.name(), pods);
    warnings.extend(entries.next().map(|_| format!("only the first {MAX_CHECKED_PODS} pods were checked")));
    warnings
}

/// A write may be attempted several times, but each warning is sent once.
pub(crate) fn warn(caller: &Caller, warnings: impl IntoIterator<Item = String>) {
    let mut notes = caller.notes();
    for warning in warnings {
        if !notes.warnings.contains(&warning) {
            notes.warnings.push(warning);
        }
    }
}
