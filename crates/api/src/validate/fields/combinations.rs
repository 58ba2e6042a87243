//! The rules for combinations of fields within one type.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use serde_json::Value;

use crate::names::{self, NameForm};
use crate::typed::{self, AddressType, CompletionMode, ServiceType, TolerationOperator};

/// The field at which a combination of fields is wrong, and why. An empty name stands for the whole value.
type Problem = (&'static str, &'static str);

const DUPLICATE_PORT_NAME: Problem = ("ports", "must have different names");

pub fn of_type(type_name: &str, value: &Value) -> Option<Problem> {
    match type_name {
        "meta.v1.ObjectMeta" => {
            let owners = typed::ObjectMeta::new(value).owner_references();
            let controllers = owners.filter(|owner| owner.is_controller()).count();
            (controllers > 1).then_some(("ownerReferences", "only one owner can be the controller"))
        }
        "meta.v1.LabelSelectorRequirement" => {
            let requirement = typed::LabelSelectorRequirement::new(value);
            (requirement.operator().as_str().ends_with("In") == requirement.values().is_empty())
                .then_some(("values", "must be set for the operators In and NotIn, and only for them"))
        }
        "core.v1.Toleration" => toleration(typed::Toleration::new(value)),
        "core.v1.Container" => container(typed::Container::new(value)),
        "core.v1.PodSecurityContext" => {
            let sysctls = typed::PodSecurityContext::new(value).sysctls();
            has_duplicates(sysctls.filter_map(|sysctl| sysctl.name_json().as_str()))
                .then_some(("sysctls", "must have different names"))
        }
        "core.v1.PodDNSConfig" => {
            let servers = typed::PodDNSConfig::new(value).nameservers();
            (servers.len() > 3).then_some(("nameservers", "may have at most 3 items"))
        }
        "core.v1.SeccompProfile" | "core.v1.AppArmorProfile" => {
            // The two types have the same fields.
            let profile = typed::SeccompProfile::new(value);
            (is_set(profile.localhost_profile()) != (profile.type_() == typed::SeccompType::Localhost))
                .then_some(("localhostProfile", "must be set for the type Localhost, and only for it"))
        }
        "core.v1.EnvFromSource" => {
            let source = typed::EnvFromSource::new(value);
            (source.config_map_ref().exists() == source.secret_ref().exists())
                .then_some(("", "must have either configMapRef or secretRef"))
        }
        "core.v1.DownwardAPIVolumeFile" => {
            let file = typed::DownwardAPIVolumeFile::new(value);
            (file.field_ref().exists() == file.resource_field_ref().exists())
                .then_some(("", "must have either fieldRef or resourceFieldRef"))
        }
        "core.v1.VolumeProjection" => {
            (value.as_object()?.len() > 1).then_some(("", "may have only one source"))
        }
        "core.v1.VolumeMount" => {
            let mount = typed::VolumeMount::new(value);
            (!mount.sub_path().is_empty() && !mount.sub_path_expr().is_empty())
                .then_some(("subPathExpr", "cannot be set together with subPath"))
        }
        "core.v1.EndpointSubset" => {
            let subset = typed::EndpointSubset::new(value);
            (subset.addresses().is_empty() && subset.not_ready_addresses().is_empty())
                .then_some(("", "must have addresses or notReadyAddresses"))
        }
        "core.v1.ConfigMap" => {
            let map = typed::ConfigMap::new(value);
            let overlaps = map.binary_data().iter().any(|(key, _)| map.data().get(key).is_some());
            overlaps.then_some(("", "a key cannot be in both data and binaryData"))
        }
        "core.v1.PodSpec" => pod(typed::PodSpec::new(value)),
        "core.v1.SecurityContext" => {
            let security = typed::SecurityContext::new(value);
            (security.privileged() == Some(true) && security.allow_privilege_escalation() == Some(false))
                .then_some(("allowPrivilegeEscalation", "cannot be false in a privileged container"))
        }
        "core.v1.ResourceFieldSelector" => {
            let selector = typed::ResourceFieldSelector::new(value);
            let divisor = selector.divisor().json();
            let why = "must be 1 or 1m for cpu, and 1 or a single unit such as 1Mi for other resources";
            let is_valid = is_divisor(selector.resource(), divisor.as_str().unwrap_or(""));
            (has_amount(selector.divisor()) && !is_valid).then_some(("divisor", why))
        }
        "core.v1.NodeSpec" => {
            let taints = typed::NodeSpec::new(value).taints();
            let keys = taints.filter_map(|taint| Some((taint.key_json().as_str()?, taint.effect().as_str())));
            has_duplicates(keys).then_some(("taints", "must differ in key or effect"))
        }
        "core.v1.VolumeNodeAffinity" => {
            let required = typed::VolumeNodeAffinity::new(value).required();
            (!required.exists()).then_some(("required", "must be set"))
        }
        "core.v1.PersistentVolumeSpec" => {
            let capacity = typed::PersistentVolumeSpec::new(value).capacity();
            (capacity.as_object()?.len() > 1).then_some(("capacity", "may have only storage"))
        }
        "core.v1.ServiceSpec" => service(typed::ServiceSpec::new(value)),
        "discovery.v1.EndpointSlice" => endpoint_slice(typed::EndpointSlice::new(value)),
        "apps.v1.RollingUpdateDeployment" => {
            let text = typed::RollingUpdateDeployment::new(value).max_unavailable().as_str()?;
            let percent: i64 = text.strip_suffix('%')?.parse().ok()?;
            (percent > 100).then_some(("maxUnavailable", "must not be greater than 100%"))
        }
        "batch.v1.JobSpec" => job(typed::JobSpec::new(value)),
        "batch.v1.PodFailurePolicyOnExitCodesRequirement" => {
            let codes = typed::PodFailurePolicyOnExitCodesRequirement::new(value).values();
            (!codes.is_sorted_by(|code, next| code < next))
                .then_some(("values", "must be in increasing order"))
        }
        "autoscaling.v2.MetricSpec" => (!has_source(typed::MetricSpec::new(value)))
            .then_some(("type", "requires the field of the same name")),
        "autoscaling.v2.MetricTarget" => {
            let target = typed::MetricTarget::new(value);
            (has_amount(target.average_value()) && target.average_utilization().is_some())
                .then_some(("averageValue", "cannot be set together with averageUtilization"))
        }
        "rbac.v1.Subject" => {
            let subject = typed::Subject::new(value);
            (subject.kind() == "ServiceAccount"
                && names::problem(NameForm::Subdomain, subject.name()).is_some())
            .then_some(("name", "must be the name of a ServiceAccount"))
        }
        _ => None,
    }
}

fn toleration(toleration: typed::Toleration<'_>) -> Option<Problem> {
    if toleration.operator() == TolerationOperator::Exists {
        (!toleration.value().is_empty()).then_some(("operator", "must not be Exists when `value` is set"))
    } else {
        toleration.key().is_empty().then_some(("operator", "must be Exists when `key` is empty"))
    }
}

fn container(container: typed::Container<'_>) -> Option<Problem> {
    if has_duplicates(container.ports().filter_map(|port| port.name_json().as_str())) {
        return Some(DUPLICATE_PORT_NAME);
    }

    let has_grace_period = container.readiness_probe().termination_grace_period_seconds().is_some();
    has_grace_period.then_some(("readinessProbe", "cannot have terminationGracePeriodSeconds"))
}

fn pod(spec: typed::PodSpec<'_>) -> Option<Problem> {
    let constraints = spec.topology_spread_constraints().filter_map(|constraint| {
        Some((constraint.topology_key_json().as_str()?, constraint.when_unsatisfiable().as_str()))
    });
    if has_duplicates(constraints) {
        return Some(("topologySpreadConstraints", "must differ in topologyKey or whenUnsatisfiable"));
    }

    let grace = spec.termination_grace_period_seconds()?;
    let lifecycles = spec.containers().map(|container| container.lifecycle());
    let mut hooks = lifecycles.flat_map(|lifecycle| [lifecycle.post_start(), lifecycle.pre_stop()]);
    let why = "must be at least as long as the sleep of a lifecycle hook";
    hooks.any(|hook| hook.sleep().seconds() > Some(grace)).then_some(("terminationGracePeriodSeconds", why))
}

fn service(spec: typed::ServiceSpec<'_>) -> Option<Problem> {
    if has_duplicates(spec.ports().filter_map(|port| port.name_json().as_str())) {
        return Some(DUPLICATE_PORT_NAME);
    }

    let has_balancer_fields =
        spec.allocate_load_balancer_node_ports().is_some() || is_set(spec.load_balancer_class());
    if has_balancer_fields && spec.type_() != ServiceType::LoadBalancer {
        let why = "must be LoadBalancer if allocateLoadBalancerNodePorts or loadBalancerClass is set";
        return Some(("type", why));
    }

    let is_external = matches!(spec.type_(), ServiceType::NodePort | ServiceType::LoadBalancer);
    (!is_external && !spec.external_traffic_policy().as_str().is_empty())
        .then_some(("externalTrafficPolicy", "requires the type NodePort or LoadBalancer"))
}

fn endpoint_slice(slice: typed::EndpointSlice<'_>) -> Option<Problem> {
    if has_duplicates(slice.ports().filter_map(|port| port.name())) {
        return Some(DUPLICATE_PORT_NAME);
    }

    let mut addresses = slice.endpoints().flat_map(|endpoint| endpoint.addresses());
    let is_valid = addresses.all(|address| match slice.address_type() {
        AddressType::IPv4 => address.parse::<Ipv4Addr>().is_ok(),
        AddressType::IPv6 => address.parse::<Ipv6Addr>().is_ok(),
        _ => true,
    });
    (!is_valid).then_some(("addressType", "must be the type of all addresses of the endpoints"))
}

fn job(spec: typed::JobSpec<'_>) -> Option<Problem> {
    if spec.completion_mode() == CompletionMode::Indexed && spec.completions().is_none() {
        return Some(("completions", "must be set when completionMode is Indexed"));
    }

    let pod = spec.template().spec();
    let is_container =
        |name| pod.containers().chain(pod.init_containers()).any(|container| container.name() == name);
    let mut names =
        spec.pod_failure_policy().rules().filter_map(|rule| rule.on_exit_codes().container_name());
    (!names.all(is_container))
        .then_some(("podFailurePolicy", "a containerName must be that of a container of the template"))
}

/// Whether the field that the metric's type names is set.
fn has_source(metric: typed::MetricSpec<'_>) -> bool {
    match metric.type_() {
        "ContainerResource" => metric.container_resource().exists(),
        "External" => metric.external().exists(),
        "Object" => metric.object().exists(),
        "Pods" => metric.pods().exists(),
        "Resource" => metric.resource().exists(),
        _ => false,
    }
}

fn is_set(text: Option<&str>) -> bool {
    text.is_some_and(|text| !text.is_empty())
}

fn has_amount(amount: typed::Amount<'_>) -> bool {
    amount.exists() && *amount.json() != ""
}

fn has_duplicates<T: Ord>(mut items: impl Iterator<Item = T>) -> bool {
    let mut seen = BTreeSet::new();
    items.any(|item| !seen.insert(item))
}

fn is_divisor(resource: &str, divisor: &str) -> bool {
    let units: &[&str] = if resource.ends_with(".cpu") {
        &["", "m"]
    } else {
        &["", "k", "M", "G", "T", "P", "E", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]
    };
    divisor == "0" || divisor.strip_prefix('1').is_some_and(|unit| units.contains(&unit))
}

#[cfg(test)]
mod tests {
    use crate::schema::Schema;

    #[test]
    fn every_matched_type_is_in_the_schema() {
        let source = include_str!("combinations.rs");
        let (_, rest) = source.split_once("match type_name {").unwrap();
        let (arms, _) = rest.split_once("\n}\n").unwrap();

        let patterns = arms.lines().filter_map(|line| Some(line.split_once(" => ")?.0));
        let names: Vec<&str> = patterns.flat_map(|pattern| pattern.split('"').skip(1).step_by(2)).collect();
        assert!(names.contains(&"core.v1.PodSpec"));

        for name in names {
            assert!(Schema::get().lookup(name).is_some(), "{name} is not in the schema");
        }
    }
}
