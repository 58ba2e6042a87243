//! Pod Security admission: the policy that a namespace's labels select, and whether a pod meets it.
//!
//! The API server and the controllers both decide with this module. [`checks`] has the standards.

mod checks;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;

use crate::errors::Cause;
use crate::kinds::Kind;
use crate::typed::{
    Container, ControllerRevision, CronJob, DaemonSet, Deployment, Job, Pod, PodTemplate, PodTemplateSpec,
    ReplicaSet, ReplicationController, StatefulSet, Workload,
};
use crate::{Object, containers};

/// The prefix of the namespace labels and of the audit annotations.
pub const PREFIX: &str = "pod-security.kubernetes.io/";
/// The labels of each mode: its level and its version.
pub const ENFORCE: [&str; 2] =
    ["pod-security.kubernetes.io/enforce", "pod-security.kubernetes.io/enforce-version"];
const AUDIT: [&str; 2] = ["pod-security.kubernetes.io/audit", "pod-security.kubernetes.io/audit-version"];
const WARN: [&str; 2] = ["pod-security.kubernetes.io/warn", "pod-security.kubernetes.io/warn-version"];

/// Each level includes the restrictions of those before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    #[default]
    Privileged,
    Baseline,
    Restricted,
}

impl Level {
    fn as_str(self) -> &'static str {
        match self {
            Level::Privileged => "privileged",
            Level::Baseline => "baseline",
            Level::Restricted => "restricted",
        }
    }

    fn parse(text: &str) -> Option<Level> {
        [Level::Privileged, Level::Baseline, Level::Restricted]
            .into_iter()
            .find(|level| level.as_str() == text)
    }
}

/// The Kubernetes release whose definition of a level applies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// `v1.MINOR`.
    Minor(u32),
    #[default]
    Latest,
}

impl Version {
    fn parse(text: &str) -> Option<Version> {
        if text == "latest" {
            return Some(Version::Latest);
        }

        let digits = text.strip_prefix("v1.")?;
        digits.parse().ok().filter(|minor: &u32| minor.to_string() == digits).map(Version::Minor)
    }
}

/// A level at a version, written as `baseline:latest`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Standard {
    pub level: Level,
    pub version: Version,
}

impl fmt::Display for Standard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.version {
            Version::Minor(minor) => write!(f, "{}:v1.{minor}", self.level.as_str()),
            Version::Latest => write!(f, "{}:latest", self.level.as_str()),
        }
    }
}

/// One failed check.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Violation {
    /// The check's name, which is the same as in Kubernetes.
    reason: &'static str,
    /// What is wrong, and the remedy.
    detail: String,
}

impl Standard {
    /// Why the pod does not meet this standard, as `PodSecurity "LEVEL:VERSION": REASON (DETAIL), ...`.
    pub fn violation(self, pod: PodTemplateSpec<'_>) -> Option<String> {
        let violations = checks::run(self, pod).into_iter();
        let texts: Vec<String> =
            violations.map(|violation| format!("{} ({})", violation.reason, violation.detail)).collect();
        (!texts.is_empty()).then(|| format!("PodSecurity \"{self}\": {}", texts.join(", ")))
    }

    /// Whether a pod's update must meet this standard. It must if it changes what runs or adds a violation. Other
    /// updates pass, so that a pod from before the label can still be managed.
    pub fn applies_to_update(self, old: &Object, new: &Object) -> bool {
        let before = PodTemplateSpec::of(old);
        let after = PodTemplateSpec::of(new);
        let images = |pod| all_containers(pod).map(Container::image);
        let adds_violation = || {
            let previous = checks::run(self, before);
            checks::run(self, after).iter().any(|violation| !previous.contains(violation))
        };

        !images(before).eq(images(after))
            || containers::user(old) != containers::user(new)
            // Unlike other pods, a container can be started again after it has ended.
            || (new.annotation_is_true(containers::CONTAINER) && !old.annotation_is_true(containers::CONTAINER))
            || (containers::stop_grace_seconds(old).is_some() && containers::stop_grace_seconds(new).is_none())
            || pins(new).any(|pin| pins(old).all(|previous| previous != pin))
            || adds_violation()
    }

    /// Whether a pod that met `old` could fail this standard.
    pub fn may_be_stricter_than(self, old: Standard) -> bool {
        self.level > Level::Privileged && (self.level > old.level || self.version != old.version)
    }

    /// The warnings about a namespace's pods when it starts to enforce this standard. Pods that fail the same
    /// checks share one.
    pub fn warnings_about(self, namespace: &str, pods: impl Iterator<Item = Object>) -> Vec<String> {
        let mut groups: BTreeMap<Vec<&str>, (String, usize)> = BTreeMap::new();
        for pod in pods {
            let reasons: Vec<_> = checks::run(self, PodTemplateSpec::of(&pod))
                .iter()
                .map(|violation| violation.reason)
                .collect();
            if !reasons.is_empty() {
                groups
                    .entry(reasons)
                    .and_modify(|(_, others)| *others += 1)
                    .or_insert((pod.name().into(), 0));
            }
        }

        let line = |(reasons, (first, others)): (Vec<&str>, (String, usize))| match others {
            0 => format!("{first}: {}", reasons.join(", ")),
            1 => format!("{first} (and 1 other pod): {}", reasons.join(", ")),
            _ => format!("{first} (and {others} other pods): {}", reasons.join(", ")),
        };

        let mut lines: Vec<String> = groups.into_iter().map(line).collect();
        lines.sort();

        let heading = format!(
            "existing pods in namespace {namespace:?} violate the new PodSecurity enforce level \"{self}\""
        );

        (!lines.is_empty()).then_some(heading).into_iter().chain(lines).collect()
    }
}

/// The standard of each mode in a namespace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Policy {
    pub enforce: Standard,
    pub audit: Standard,
    pub warn: Standard,
}

impl Policy {
    /// Earlier releases stored invalid labels. An invalid enforce level counts as `restricted`, any other invalid
    /// label as unset.
    pub fn of(namespace: &Object) -> Policy {
        let read = |[level, version]: [&str; 2], if_invalid| Standard {
            level: namespace
                .label(level)
                .map_or(Level::Privileged, |text| Level::parse(text).unwrap_or(if_invalid)),
            version: namespace.label(version).and_then(Version::parse).unwrap_or_default(),
        };

        let enforce = read(ENFORCE, Level::Restricted);
        let mut warn = read(WARN, Level::Privileged);

        // By default, a workload gets a warning if its pods would be rejected.
        if namespace.label(WARN[0]).is_none() && enforce.level > Level::Privileged {
            warn.level = enforce.level;
            if namespace.label(WARN[1]).is_none() {
                warn.version = enforce.version;
            }
        }

        Policy { enforce, audit: read(AUDIT, Level::Privileged), warn }
    }
}

/// The errors in a namespace's labels.
pub fn invalid_labels(namespace: &Object) -> Vec<Cause> {
    let check = |label: &str, is_valid: fn(&str) -> bool, why| {
        let text = namespace.label(label).filter(|text| !is_valid(text))?;
        Some(Cause::invalid(&format!("metadata.labels[{label}]"), &text.into(), why))
    };
    let of_mode = |[level, version]: [&str; 2]| {
        [
            check(level, |text| Level::parse(text).is_some(), "must be privileged, baseline or restricted"),
            check(
                version,
                |text| Version::parse(text).is_some(),
                "must be latest or a version such as v1.34",
            ),
        ]
    };

    [ENFORCE, AUDIT, WARN].into_iter().flat_map(of_mode).flatten().collect()
}

/// Whether this is one of the six labels.
pub fn is_label(key: &str) -> bool {
    [ENFORCE, AUDIT, WARN].as_flattened().contains(&key)
}

/// The metadata and spec of a pod, or of the pods that are created from an object. `None` for other kinds.
pub fn template<'a>(kind: &Kind, object: &'a Object) -> Option<PodTemplateSpec<'a>> {
    match kind.id() {
        Pod::ID => Some(PodTemplateSpec::of(object)),
        PodTemplate::ID => Some(PodTemplate::of(object).template()),
        Deployment::ID
        | ReplicaSet::ID
        | ReplicationController::ID
        | StatefulSet::ID
        | DaemonSet::ID
        | Job::ID => Some(Workload::of(object).spec().template()),
        CronJob::ID => Some(CronJob::of(object).spec().job_template().spec().template()),
        ControllerRevision::ID => {
            Some(Workload::new(ControllerRevision::of(object).data().json()).spec().template())
        }
        _ => None,
    }
}

/// The init, main and ephemeral containers.
pub fn all_containers(pod: PodTemplateSpec<'_>) -> impl Iterator<Item = Container<'_>> {
    let spec = pod.spec();
    let ephemeral = spec.ephemeral_containers().map(|container| Container::new(container.json()));
    spec.init_containers().chain(spec.containers()).chain(ephemeral)
}

/// The digest in the pin annotation, even if the pin does not apply at the moment.
pub fn annotated_pin(pod: PodTemplateSpec<'_>) -> Option<&str> {
    Some(pod.metadata().annotations().get(containers::IMAGE)?.rsplit_once('=')?.1)
}

/// The digests that a pod may run instead of the image that it names.
pub fn pins(pod: &Object) -> impl Iterator<Item = &str> {
    annotated_pin(PodTemplateSpec::of(pod)).into_iter().chain(containers::image(pod))
}
