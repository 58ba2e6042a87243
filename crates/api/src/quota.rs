//! What an object uses of a ResourceQuota.

use jiff::{SignedDuration, Timestamp};

use crate::kinds::Kind;
use crate::object::Object;
use crate::quantity::Quantity;
use crate::resources::{self, Section};
use crate::typed::{
    Container, PersistentVolumeClaim, Pod, PodPhase, PodSpec, ResourceQuota, Service, ServiceType,
};

pub const SCOPES: [&str; 7] = [
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
    "VolumeAttributesClass",
];
/// Separates the StorageClass name from the resource in a quota's resource name.
const CLASS_SEPARATOR: &str = ".storageclass.storage.k8s.io/";
const COUNTED_RESOURCES: [&str; 7] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
];
const ONE: Quantity = Quantity(1000);

/// The API group and plural of the objects that use a quota's resource; `None` if nothing does.
pub fn resource_of(name: &str) -> Option<(&str, &str)> {
    if let Some(resource) = name.strip_prefix("count/") {
        let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
        // Events are never limited, because they report that a quota is exhausted.
        return (plural != "events" || !matches!(group, "" | "events.k8s.io")).then_some((group, plural));
    }

    let plural = match name.split_once(CLASS_SEPARATOR) {
        Some((_, "requests.storage" | "persistentvolumeclaims")) => "persistentvolumeclaims",
        _ if COUNTED_RESOURCES.contains(&name) => name,
        _ if matches!(name, "services.loadbalancers" | "services.nodeports") => "services",
        _ if name == "requests.storage" => "persistentvolumeclaims",
        _ => compute_resource(name).map(|_| "pods")?,
    };

    Some(("", plural))
}

/// Whether a quota's resource is a number of objects or ports.
pub fn is_count(name: &str) -> bool {
    name.starts_with("count/") || name.starts_with("services.") || COUNTED_RESOURCES.contains(&name)
}

/// Whether a quota's resource is about limits rather than requests, and the name that containers have for it.
fn compute_resource(name: &str) -> Option<(bool, &str)> {
    let is_basic = |name| matches!(name, "cpu" | "memory" | "ephemeral-storage");
    match (name.strip_prefix("limits."), name.strip_prefix("requests.")) {
        (Some(rest), _) => is_basic(rest).then_some((true, rest)),
        (_, Some(rest)) if resources::is_extended(rest) => Some((false, rest)),
        (_, rest) => {
            let rest = rest.unwrap_or(name);
            (is_basic(rest) || rest.starts_with("hugepages-")).then_some((false, rest))
        }
    }
}

/// What usage depends on besides the object.
#[derive(Debug, Clone)]
pub struct Meter {
    pub now: Timestamp,
    /// The StorageClass that a claim without one will get.
    pub default_class: Option<String>,
}

impl Meter {
    /// How much of one resource an object uses. Scopes are not considered.
    pub fn usage(&self, name: &str, kind: &Kind, object: &Object) -> Quantity {
        if resource_of(name) != Some((kind.group, kind.plural)) {
            return Quantity(0);
        }

        match kind.id() {
            _ if name.starts_with("count/") => ONE,
            Pod::ID if !self.is_running(object) => Quantity(0),
            Pod::ID => match compute_resource(name) {
                Some((true, resource)) => resources::charged(object, Section::Limits, resource),
                Some((false, resource)) => resources::charged(object, Section::Requests, resource),
                None => ONE,
            },
            Service::ID => service_usage(name, object),
            PersistentVolumeClaim::ID => self.claim_usage(name, object),
            _ => ONE,
        }
    }

    fn is_running(&self, pod: &Object) -> bool {
        !matches!(Pod::of(pod).status().phase(), PodPhase::Succeeded | PodPhase::Failed)
            && released_at(pod).is_none_or(|at| at > self.now)
    }

    fn claim_usage(&self, name: &str, claim: &Object) -> Quantity {
        let spec = PersistentVolumeClaim::of(claim).spec();
        let class = claim.annotation("volume.beta.kubernetes.io/storage-class");
        let class = class.or(spec.storage_class_name()).or(self.default_class.as_deref());
        match name.split_once(CLASS_SEPARATOR) {
            Some((quota_class, _)) if Some(quota_class) != class => Quantity(0),
            _ if name.ends_with("requests.storage") => {
                spec.resources().requests().quantity("storage").unwrap_or_default()
            }
            _ => ONE,
        }
    }
}

/// When a terminating pod stops counting although its node has not confirmed the deletion: one grace period after its
/// deadline, and at once if it was abandoned or force-deleted. Otherwise a dead node would block replacements.
pub fn released_at(pod: &Object) -> Option<Timestamp> {
    let deadline = pod.meta().deletion_timestamp().timestamp()?;
    match pod.meta().deletion_grace_period_seconds()? {
        ..=0 => Some(Timestamp::UNIX_EPOCH),
        seconds => deadline.checked_add(SignedDuration::from_secs(seconds)).ok(),
    }
}

fn service_usage(name: &str, service: &Object) -> Quantity {
    let spec = Service::of(service).spec();
    let count = match name {
        "services.loadbalancers" => usize::from(spec.type_() == ServiceType::LoadBalancer),
        "services.nodeports" => spec.ports().filter(|port| port.node_port() > 0).count(),
        _ => 1,
    };

    Quantity(count as i128 * ONE.0)
}

/// Whether a quota applies to all objects, so that counting them needs no decoding.
pub fn is_unscoped(quota: &Object) -> bool {
    let spec = ResourceQuota::of(quota).spec();
    spec.scopes().is_empty() && spec.scope_selector().match_expressions().is_empty()
}

/// Whether an object is in all of a quota's scopes.
pub fn is_in_scope(quota: &Object, kind: &Kind, object: &Object) -> bool {
    let spec = ResourceQuota::of(quota).spec();
    let listed_scopes = spec.scopes().map(|scope| (scope, "Exists", Vec::new()));
    let selector_scopes = spec.scope_selector().match_expressions();
    let selector_scopes = selector_scopes
        .map(|expression| (expression.scope_name(), expression.operator(), expression.values().collect()));
    listed_scopes.chain(selector_scopes).all(|(scope, operator, values): (&str, &str, Vec<&str>)| {
        let pod = Pod::of(object).spec();
        let has_class = |class: &str| match operator {
            "In" => values.contains(&class),
            "NotIn" => !values.contains(&class),
            _ => class.is_empty() != (operator == "Exists"),
        };

        match (kind.id(), scope) {
            (Pod::ID, "Terminating") => pod.active_deadline_seconds().is_some(),
            (Pod::ID, "NotTerminating") => pod.active_deadline_seconds().is_none(),
            (Pod::ID, "BestEffort") => is_best_effort(pod),
            (Pod::ID, "NotBestEffort") => !is_best_effort(pod),
            (Pod::ID, "PriorityClass") => has_class(pod.priority_class_name()),
            (Pod::ID, "CrossNamespacePodAffinity") => crosses_namespaces(pod),
            (PersistentVolumeClaim::ID, "VolumeAttributesClass") => has_class(
                PersistentVolumeClaim::of(object).spec().volume_attributes_class_name().unwrap_or(""),
            ),
            _ => false,
        }
    })
}

fn is_best_effort(spec: PodSpec<'_>) -> bool {
    ["cpu", "memory"]
        .iter()
        .all(|name| resources::request(spec, name).0 == 0 && resources::limit(spec, name).0 == 0)
}

fn crosses_namespaces(spec: PodSpec<'_>) -> bool {
    let affinity = spec.affinity().pod_affinity();
    let anti_affinity = spec.affinity().pod_anti_affinity();
    let required = affinity
        .required_during_scheduling_ignored_during_execution()
        .chain(anti_affinity.required_during_scheduling_ignored_during_execution());
    let preferred = affinity
        .preferred_during_scheduling_ignored_during_execution()
        .chain(anti_affinity.preferred_during_scheduling_ignored_during_execution());
    let mut terms = required.chain(preferred.map(|weighted| weighted.pod_affinity_term()));

    terms.any(|term| !term.namespaces().is_empty() || term.namespace_selector().exists())
}

/// The CPU and memory amounts that a quota limits and a pod's containers lack. They would be unlimited.
pub fn unspecified(quota: &Object, pod: &Object) -> Option<String> {
    let spec = Pod::of(pod).spec();
    let missing = ResourceQuota::of(quota).spec().hard().iter().filter_map(|(name, _)| {
        let (is_limit, resource) =
            compute_resource(name).filter(|(_, resource)| matches!(*resource, "cpu" | "memory"))?;
        let lacks = |container: &Container<'_>| {
            let resources = container.resources();
            if is_limit { resources.limits() } else { resources.requests() }.get(resource).is_none()
        };
        let containers = spec.containers().chain(spec.init_containers()).filter(lacks);
        let mut names: Vec<&str> = containers.map(Container::name).collect();
        names.sort_unstable();

        (!names.is_empty()).then(|| format!("{name} for: {}", names.join(",")))
    });

    Some(missing.collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty())
}

/// An amount of a resource with the suffix that makes it shortest. Only bytes take binary suffixes.
pub fn format(name: &str, amount: Quantity) -> String {
    if amount.0 == 0 || amount.0 % 1000 != 0 {
        return amount.to_string();
    }

    let scaled = |base: i128, suffixes: [&str; 7]| {
        let mut value = amount.0 / 1000;
        let mut step = 0;
        while value % base == 0 && step + 1 < suffixes.len() {
            value /= base;
            step += 1;
        }

        format!("{value}{}", suffixes[step])
    };

    let decimal = scaled(1000, ["", "k", "M", "G", "T", "P", "E"]);
    let binary = scaled(1024, ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]);
    let is_bytes = name.ends_with("memory") || name.ends_with("storage") || name.contains("hugepages-");
    if is_bytes && binary.len() <= decimal.len() { binary } else { decimal }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_counts_until_it_ends_or_its_deletion_is_overdue() {
        let meter = Meter { now: "2030-01-01T00:00:45Z".parse().unwrap(), default_class: None };
        let deleted = |grace| json!({"metadata": {"deletionTimestamp": "2030-01-01T00:00:00Z", "deletionGracePeriodSeconds": grace}});
        for (pod, count) in [
            (json!({}), 1),
            (json!({"status": {"phase": "Failed"}}), 0),
            (deleted(60), 1),
            (deleted(30), 0),
            (deleted(0), 0),
        ] {
            let usage = |name| meter.usage(name, Pod::KIND, &Object(pod.clone())).units();
            assert_eq!([usage("pods"), usage("count/pods"), usage("secrets")], [count, 1, 0], "{pod}");
        }
    }

    #[test]
    fn a_claim_without_a_class_is_charged_to_the_default_class() {
        let meter = Meter { now: Timestamp::UNIX_EPOCH, default_class: Some("a".into()) };
        let claim = Object(json!({"spec": {"resources": {"requests": {"storage": "5"}}}}));
        let usage = |class| {
            meter.usage(
                &format!("{class}{CLASS_SEPARATOR}requests.storage"),
                PersistentVolumeClaim::KIND,
                &claim,
            )
        };
        assert_eq!([usage("a").units(), usage("b").units()], [5, 0]);
    }

    #[test]
    fn amounts_keep_their_usual_form() {
        for (name, text) in
            [("cpu", "1500m"), ("memory", "1536Mi"), ("memory", "2G"), ("pods", "1024"), ("pods", "0")]
        {
            assert_eq!(format(name, Quantity::parse(text).unwrap()), text);
        }
    }
}
