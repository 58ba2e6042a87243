//! Warnings for valid values that are probably mistakes.

use serde_json::Value;

use crate::typed::{
    Container, ImageVolumeSource, LimitRangeItem, MountPropagation, PodSpec, Protocol, PullPolicy,
    ResourceRequirements, ServicePort, VolumeMount,
};
use crate::{limit_range, pod_spec, resize, runtime_class};

const MIN_PLAUSIBLE_BYTES: i128 = 1024;

/// The warnings for a value of the named type. Each starts with a path relative to the value.
pub fn of_type(type_name: &str, value: &Value) -> Vec<String> {
    match type_name {
        "core.v1.Container" => repeated_variables(Container::new(value)),
        "core.v1.ImageVolumeSource" => Vec::from_iter(incomplete_image_volume(ImageVolumeSource::new(value))),
        "core.v1.LimitRangeItem" => unknown_resources(LimitRangeItem::new(value)),
        "core.v1.PodSpec" => {
            [sysctls_of_the_node(PodSpec::new(value)), ineffective_pod_fields(PodSpec::new(value))].concat()
        }
        "core.v1.ResourceRequirements" => fractions_of_bytes(ResourceRequirements::new(value)),
        "core.v1.ServicePort" => Vec::from_iter(unrouted_protocol(ServicePort::new(value))),
        "core.v1.ServiceSpec" => Vec::from_iter(other_addresses(value)),
        "core.v1.VolumeMount" => Vec::from_iter(shared_devices(VolumeMount::new(value))),
        _ => Vec::new(),
    }
}

/// A variable that extends its earlier value, as in `$(PATH):/opt`, is repeated on purpose.
fn repeated_variables(container: Container<'_>) -> Vec<String> {
    let mut seen = std::collections::BTreeSet::new();
    let duplicates = container.env().enumerate().filter(|(_, variable)| {
        !seen.insert(variable.name())
            && !variable.value().unwrap_or("").contains(&format!("$({})", variable.name()))
    });
    let warning = |index, name| {
        format!(
            "env[{index}] overrides an earlier variable {name:?}, and an apply may remove both: keep only one"
        )
    };

    duplicates.map(|(index, variable)| warning(index, variable.name())).collect()
}

fn fractions_of_bytes(resources: ResourceRequirements<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    for (section, amounts) in [("limits", resources.limits()), ("requests", resources.requests())] {
        for name in ["memory", "ephemeral-storage"] {
            // Larger fractions are the canonical form of amounts such as 0.1Gi.
            if amounts
                .quantity(name)
                .is_some_and(|amount| (1..MIN_PLAUSIBLE_BYTES * 1000).contains(&amount.0))
                && amounts
                    .get(name)
                    .and_then(|amount| amount.json().as_str())
                    .is_some_and(|text| text.ends_with('m'))
            {
                warnings.push(format!(
                    "{section}[{name}] has the suffix m, which means thousandths of a byte: for megabytes, use M or Mi"
                ));
            }
        }
    }

    warnings
}

fn unknown_resources(item: LimitRangeItem<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    for (field, amounts) in [
        ("min", item.min()),
        ("max", item.max()),
        ("default", item.default()),
        ("defaultRequest", item.default_request()),
        ("maxLimitRequestRatio", item.max_limit_request_ratio()),
    ] {
        for (name, _) in amounts.iter().filter(|(name, _)| !limit_range::constrains(item, name)) {
            warnings.push(format!("{field}[{name}] has no effect: a {} has no such resource", item.type_()));
        }
    }

    warnings
}

fn sysctls_of_the_node(spec: PodSpec<'_>) -> Vec<String> {
    const IPC_SYSCTL_PREFIXES: [&str; 4] = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];

    let warning = |index: usize, name: String| {
        let host_field = if name.starts_with("net.") && spec.host_network() {
            "hostNetwork"
        } else if spec.host_ipc() && IPC_SYSCTL_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            "hostIPC"
        } else {
            return None;
        };

        Some(format!(
            "securityContext.sysctls[{index}] would affect the whole node with {host_field}, so the pod cannot start: set {name} on the node"
        ))
    };

    let sysctls = spec.security_context().sysctls().enumerate();
    sysctls.filter_map(|(index, sysctl)| warning(index, sysctl.name().replace('/', "."))).collect()
}

/// Kubernetes rejects these, but earlier releases did not.
fn ineffective_pod_fields(spec: PodSpec<'_>) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Err(why) = pod_spec::hostname_override(spec) {
        warnings.push(format!("hostnameOverride has no effect: {why}"));
    }
    if !spec.overhead().is_empty() && runtime_class::name(spec).is_none() {
        warnings.push("overhead has no effect: set it in a RuntimeClass".into());
    }

    for cause in resize::check_policies(spec) {
        warnings.push(format!("{} prevents resizing the pod: {}", cause.field, cause.message));
    }

    warnings
}

fn incomplete_image_volume(source: ImageVolumeSource<'_>) -> Option<String> {
    match source.pull_policy() {
        _ if source.reference().is_empty() => {
            Some("reference is missing, so the volume cannot be mounted".into())
        }
        PullPolicy::Other(policy) if !policy.is_empty() => {
            Some(format!("pullPolicy {policy:?} acts as IfNotPresent: use that, Always or Never"))
        }
        _ => None,
    }
}

fn unrouted_protocol(port: ServicePort<'_>) -> Option<String> {
    (port.protocol() == Protocol::SCTP)
        .then(|| "protocol SCTP is not forwarded by a Service: connect to the pods' addresses".into())
}

fn other_addresses(spec: &Value) -> Option<String> {
    let is_other = |address: &Value| *address != spec["clusterIP"];
    let has_other = spec["clusterIPs"].as_array()?.iter().any(is_other);
    has_other.then(|| "clusterIPs has no effect: a Service has one address, which clusterIP sets".into())
}

fn shared_devices(mount: VolumeMount<'_>) -> Option<String> {
    let is_shared = mount.mount_propagation() == MountPropagation::Bidirectional;
    (is_shared && mount.mount_path().trim_end_matches('/') == "/dev")
        .then(|| "mountPropagation: Bidirectional acts as HostToContainer at /dev".into())
}
