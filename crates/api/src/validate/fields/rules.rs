//! The rules for single fields.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::LazyLock;

use super::Rule::{self, AtLeast, Between, Keys, Labels, Name, OneOf, Port, Text};
use crate::names::{self, NameForm};

const LABEL: Rule = Name(NameForm::Label);
const SUBDOMAIN: Rule = Name(NameForm::Subdomain);
const QUALIFIED_NAME_RULE: &str =
    "must be PREFIX/NAME or NAME, where NAME has at most 63 letters, digits, '-', '_' or '.'";
const KEY: Rule = Text(names::is_label_key, QUALIFIED_NAME_RULE);
const VALUE: Rule = Text(names::is_label_value, "must be at most 63 letters, digits, '-', '_' or '.'");
const IP: Rule = Text(|text| text.parse::<IpAddr>().is_ok(), "must be an IP address");
const MODE: Rule = Between(0, 0o777);
const PROTOCOL: Rule = OneOf(&["SCTP", "TCP", "UDP"]);
const EFFECT: Rule = OneOf(&["NoSchedule", "PreferNoSchedule", "NoExecute"]);
const WITH_DOMAIN: Rule = Text(
    |text| {
        text.contains('/')
            && names::problem(NameForm::Subdomain, text.split('/').next().unwrap_or("")).is_none()
    },
    "must be DOMAIN/PATH, such as example.com/name",
);
const FILE: Rule = Text(
    |path| !path.starts_with('/') && !path.starts_with("..") && !has_parent_step(path),
    "must be a relative path that neither starts with nor contains '..'",
);
const DATA_KEY: Rule = Text(
    |key| key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)),
    "must consist of letters, digits, '-', '_' or '.'",
);
pub const PORT_NAME: Rule = Text(
    |name| {
        name.len() <= 15
            && names::is_label(name)
            && !name.contains("--")
            && name.contains(char::is_alphabetic)
    },
    "must be at most 15 lowercase letters, digits or single '-', with at least one letter",
);

fn has_parent_step(path: &str) -> bool {
    path.split('/').any(|part| part == "..")
}

fn is_sysctl(name: &str) -> bool {
    name.len() <= 253
        && name.split(['.', '/']).all(|part| {
            !part.starts_with('_')
                && !part.ends_with('_')
                && names::problem(NameForm::Subdomain, &part.replace('_', "-")).is_none()
        })
}

fn is_range(text: &str) -> bool {
    text.split_once('/')
        .is_some_and(|(address, length)| address.parse::<IpAddr>().is_ok() && length.parse::<u8>().is_ok())
}

fn is_finalizer(name: &str) -> bool {
    names::is_label_key(name)
        && (name.contains('/') || ["kubernetes", "orphan", "foregroundDeletion"].contains(&name))
}

fn is_container_resource(name: &str) -> bool {
    let resource = name.strip_prefix("limits.").or(name.strip_prefix("requests."));
    resource.is_some_and(|name| {
        ["cpu", "memory", "ephemeral-storage"].contains(&name) || name.starts_with("hugepages-")
    })
}

/// Each rule with its fields, as `TYPE.FIELD`. A type has no group or version here, so the rule applies in every
/// Kubernetes group that has a type of this name.
const RULES: &[(&[&str], Rule)] = &[
    // Metadata, selectors and taints.
    (
        &["ObjectMeta.finalizers", "NamespaceSpec.finalizers"],
        Text(is_finalizer, "must be DOMAIN/NAME, such as example.com/cleanup"),
    ),
    (
        &["ObjectMeta.annotations"],
        Keys(|key| names::is_label_key(&key.to_ascii_lowercase()), QUALIFIED_NAME_RULE),
    ),
    (&["LabelSelector.matchLabels", "Scheduling.nodeSelector"], Labels),
    (&["LabelSelectorRequirement.key", "NodeSelectorRequirement.key", "Taint.key", "Toleration.key"], KEY),
    (&["LabelSelectorRequirement.operator"], OneOf(&["In", "NotIn", "Exists", "DoesNotExist"])),
    (&["LabelSelectorRequirement.values", "Taint.value", "Toleration.value"], VALUE),
    (&["Taint.effect", "Toleration.effect"], EFFECT),
    (&["Toleration.operator"], OneOf(&["Equal", "Exists"])),
    // Mostly pods and containers.
    (&["PodSpec.activeDeadlineSeconds"], Between(1, i32::MAX as i64)),
    (&["PodSpec.serviceAccountName", "PodSpec.serviceAccount", "PodSpec.nodeName"], SUBDOMAIN),
    (&["PodSecurityContext.supplementalGroupsPolicy"], OneOf(&["Merge", "Strict"])),
    (&["SecurityContext.procMount"], OneOf(&["Default", "Unmasked"])),
    (&["VolumeMount.recursiveReadOnly"], OneOf(&["Disabled", "Enabled", "IfPossible"])),
    (
        &["OwnerReference.apiVersion"],
        Text(|version| version.matches('/').count() < 2, "must be VERSION or GROUP/VERSION"),
    ),
    (&["NodeSpec.podCIDR", "NodeSpec.podCIDRs"], Text(is_range, "must be a CIDR range such as 192.0.2.0/24")),
    (&["IngressTLS.hosts"], Text(|host| !host.is_empty(), "must not be empty")),
    (
        &["ServiceSpec.clusterIPs"],
        Text(|text| text == "None" || text.parse::<IpAddr>().is_ok(), "must be an IP address or None"),
    ),
    (&["HostAlias.hostnames"], SUBDOMAIN),
    (
        &["PodDNSConfig.searches"],
        Text(
            |name| {
                name == "."
                    || names::problem(
                        NameForm::Subdomain,
                        &name.strip_suffix('.').unwrap_or(name).replace('_', "a"),
                    )
                    .is_none()
            },
            "must be a lowercase DNS name",
        ),
    ),
    (&["PodOS.name"], OneOf(&["linux", "windows"])),
    (&["PodSecurityContext.fsGroupChangePolicy"], OneOf(&["Always", "OnRootMismatch"])),
    (&["SeccompProfile.type", "AppArmorProfile.type"], OneOf(&["Localhost", "RuntimeDefault", "Unconfined"])),
    (&["Sysctl.name"], Text(is_sysctl, "must be lowercase words that are separated by '.' or '/'")),
    (&["PodDNSConfig.nameservers", "HostAlias.ip"], IP),
    (
        &[
            "PodAffinityTerm.topologyKey",
            "PodAffinityTerm.matchLabelKeys",
            "PodAffinityTerm.mismatchLabelKeys",
            "TopologySpreadConstraint.matchLabelKeys",
        ],
        KEY,
    ),
    (&["PodAffinityTerm.namespaces"], LABEL),
    (&["Container.restartPolicy"], OneOf(&["Always", "Never", "OnFailure"])),
    (&["ContainerPort.name"], PORT_NAME),
    (
        &[
            "HTTPGetAction.port",
            "TCPSocketAction.port",
            "ServicePort.port",
            "ServicePort.targetPort",
            "NetworkPolicyPort.port",
        ],
        Port,
    ),
    (
        &["HTTPHeader.name"],
        Text(
            |name| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-'),
            "must consist of letters, digits or '-'",
        ),
    ),
    (&["Probe.terminationGracePeriodSeconds"], AtLeast(1)),
    (&["SleepAction.seconds", "EmptyDirVolumeSource.sizeLimit", "Overhead.podFixed"], AtLeast(0)),
    (
        &[
            "ConfigMapKeySelector.name",
            "SecretKeySelector.name",
            "ConfigMapEnvSource.name",
            "SecretEnvSource.name",
        ],
        SUBDOMAIN,
    ),
    (&["ConfigMapKeySelector.key", "SecretKeySelector.key"], DATA_KEY),
    (&["ObjectFieldSelector.apiVersion"], OneOf(&["v1"])),
    (
        &["ResourceFieldSelector.resource"],
        Text(is_container_resource, "must be the limit or request of a resource, such as limits.cpu"),
    ),
    // Storage.
    (&["KeyToPath.path", "DownwardAPIVolumeFile.path", "ServiceAccountTokenProjection.path"], FILE),
    (
        &[
            "KeyToPath.mode",
            "DownwardAPIVolumeFile.mode",
            "ConfigMapVolumeSource.defaultMode",
            "DownwardAPIVolumeSource.defaultMode",
            "ProjectedVolumeSource.defaultMode",
            "SecretVolumeSource.defaultMode",
        ],
        MODE,
    ),
    (&["HostPathVolumeSource.path"], Text(|path| !has_parent_step(path), "must not contain '..'")),
    (
        &["HostPathVolumeSource.type"],
        OneOf(&[
            "",
            "BlockDevice",
            "CharDevice",
            "Directory",
            "DirectoryOrCreate",
            "File",
            "FileOrCreate",
            "Socket",
        ]),
    ),
    (&["PersistentVolumeSpec.storageClassName"], SUBDOMAIN),
    (
        &["PersistentVolumeClaimSpec.storageClassName"],
        Text(
            |name| name.is_empty() || names::problem(NameForm::Subdomain, name).is_none(),
            "must be the name of a StorageClass",
        ),
    ),
    (
        &["StorageClass.provisioner"],
        Text(|name| names::is_label_key(&name.to_ascii_lowercase()), QUALIFIED_NAME_RULE),
    ),
    (&["CSIDriverSpec.fsGroupPolicy"], OneOf(&["File", "None", "ReadWriteOnceWithFSType"])),
    (&["CSIDriverSpec.volumeLifecycleModes"], OneOf(&["Persistent", "Ephemeral"])),
    (&["CSIDriverSpec.nodeAllocatableUpdatePeriodSeconds"], AtLeast(10)),
    // Workloads, leases and classes.
    (&["DeploymentSpec.progressDeadlineSeconds", "LeaseSpec.leaseDurationSeconds"], AtLeast(1)),
    (&["LeaseSpec.leaseTransitions"], AtLeast(0)),
    (&["JobSpec.managedBy", "IngressClassSpec.controller"], WITH_DOMAIN),
    (&["PodFailurePolicyOnPodConditionsPattern.type"], KEY),
    (&["PodFailurePolicyOnPodConditionsPattern.status"], OneOf(&["True", "False", "Unknown"])),
    (&["CrossVersionObjectReference.kind", "CrossVersionObjectReference.name"], Name(NameForm::PathSegment)),
    (&["MetricTarget.type"], OneOf(&["Utilization", "Value", "AverageValue"])),
    (&["MetricTarget.value", "MetricTarget.averageValue"], AtLeast(1)),
    (&["RuntimeClass.handler"], LABEL),
    // Services, endpoints and Ingresses.
    (
        &["ServicePort.name", "EndpointAddress.hostname", "Endpoint.hostname", "IngressServiceBackend.name"],
        LABEL,
    ),
    (&["EndpointPort.name"], Text(|name| name.is_empty() || names::is_label(name), "must be a DNS label")),
    (&["EndpointPort.protocol"], PROTOCOL),
    (&["ServicePort.appProtocol", "EndpointPort.appProtocol", "ServiceSpec.loadBalancerClass"], KEY),
    (&["ServiceSpec.ipFamilyPolicy"], OneOf(&["PreferDualStack", "RequireDualStack", "SingleStack"])),
    (&["EndpointSlice.addressType"], OneOf(&["FQDN", "IPv4", "IPv6"])),
    (
        &[
            "EndpointAddress.nodeName",
            "Endpoint.nodeName",
            "IngressSpec.ingressClassName",
            "IngressTLS.secretName",
        ],
        SUBDOMAIN,
    ),
    (&["ServiceBackendPort.name"], PORT_NAME),
    // Dynamic resource allocation.
    (&["Device.name", "DeviceRequest.name", "DeviceSubRequest.name"], LABEL),
    (
        &[
            "ExactDeviceRequest.deviceClassName",
            "DeviceSubRequest.deviceClassName",
            "ResourceSliceSpec.nodeName",
        ],
        SUBDOMAIN,
    ),
    (
        &["ExactDeviceRequest.allocationMode", "DeviceSubRequest.allocationMode"],
        OneOf(&["All", "ExactCount"]),
    ),
    (&["ExactDeviceRequest.count", "DeviceSubRequest.count", "ResourcePool.resourceSliceCount"], AtLeast(1)),
    (&["ResourcePool.generation"], AtLeast(0)),
];

/// `type_name` is the schema's name, such as `core.v1.PodSpec`.
pub fn of_field(type_name: &str, field: &str) -> Option<Rule> {
    static BY_FIELD: LazyLock<HashMap<(&str, &str), Rule>> = LazyLock::new(|| {
        let entries = RULES.iter().flat_map(|(keys, rule)| keys.iter().map(move |key| (*key, *rule)));
        entries.filter_map(|(key, rule)| Some((key.split_once('.')?, rule))).collect()
    });

    BY_FIELD.get(&(short_name(type_name)?, field)).copied()
}

/// A Kubernetes type's name without its group and version. `None` for other types.
fn short_name(type_name: &str) -> Option<&str> {
    let (group, rest) = type_name.split_once('.')?;
    let (_version, name) = rest.split_once('.')?;
    (!["skein", "certmanager"].contains(&group)).then_some(name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::schema::Schema;

    #[test]
    fn every_key_names_a_field_of_the_schema_once() {
        let mut fields_with_rule = BTreeSet::new();
        for (type_name, definition) in Schema::get().types() {
            for field in definition.fields.keys().filter(|field| of_field(type_name, field).is_some()) {
                fields_with_rule.insert(format!("{}.{field}", short_name(type_name).unwrap()));
            }
        }

        for key in RULES.iter().flat_map(|(keys, _)| keys.iter()) {
            assert!(fields_with_rule.remove(*key), "{key} is not in the schema, or has two rules");
        }
    }
}
