//! The rules for combinations of fields within one type.

use std::net::{Ipv4Addr, Ipv6Addr};

use serde_json::Value;

use crate::names::{self, NameForm};

/// The field at which a combination of fields is wrong, and why. An empty name stands for the whole value.
pub fn of_type(type_name: &str, value: &Value) -> Option<(&'static str, &'static str)> {
    let has = |field: &str| !value[field].is_null() && value[field] != "";
    let list = |field: &str| value[field].as_array().map_or(&[][..], Vec::as_slice);
    let repeats_all = |field: &str, keys: &[&str]| {
        let mut seen = std::collections::BTreeSet::new();
        let items = list(field).iter().filter(|item| !item[keys[0]].is_null());
        items
            .map(|item| Vec::from_iter(keys.iter().map(|key| item[key].to_string())))
            .any(|item| !seen.insert(item))
    };

    let repeats = |field: &str, key: &str| repeats_all(field, &[key]);
    let count = |fields: &[&str]| fields.iter().filter(|field| has(field)).count();
    let text = |field: &str| value[field].as_str().unwrap_or("");
    Some(match type_name {
        "meta.v1.ObjectMeta"
            if list("ownerReferences").iter().filter(|owner| owner["controller"] == true).count() > 1 =>
        {
            ("ownerReferences", "only one owner can be the controller")
        }
        "meta.v1.LabelSelectorRequirement"
            if text("operator").ends_with("In") == list("values").is_empty() =>
        {
            ("values", "must be set for the operators In and NotIn, and only for them")
        }
        "core.v1.Toleration" if !has("key") && text("operator") != "Exists" => {
            ("operator", "must be Exists when `key` is empty")
        }
        "core.v1.Toleration" if has("value") && text("operator") == "Exists" => {
            ("operator", "must not be Exists when `value` is set")
        }
        "core.v1.Container" | "core.v1.ServiceSpec" if repeats("ports", "name") => {
            ("ports", "must have different names")
        }
        "core.v1.PodSecurityContext" if repeats("sysctls", "name") => {
            ("sysctls", "must have different names")
        }
        "core.v1.PodDNSConfig" if list("nameservers").len() > 3 => {
            ("nameservers", "may have at most 3 items")
        }
        "core.v1.SeccompProfile" | "core.v1.AppArmorProfile"
            if has("localhostProfile") != (text("type") == "Localhost") =>
        {
            ("localhostProfile", "must be set for the type Localhost, and only for it")
        }
        "core.v1.EnvFromSource" if count(&["configMapRef", "secretRef"]) != 1 => {
            ("", "must have either configMapRef or secretRef")
        }
        "core.v1.DownwardAPIVolumeFile" if count(&["fieldRef", "resourceFieldRef"]) != 1 => {
            ("", "must have either fieldRef or resourceFieldRef")
        }
        "core.v1.VolumeProjection" if value.as_object().is_some_and(|sources| sources.len() > 1) => {
            ("", "may have only one source")
        }
        "core.v1.VolumeMount" if count(&["subPath", "subPathExpr"]) > 1 => {
            ("subPathExpr", "cannot be set together with subPath")
        }
        "core.v1.EndpointSubset" if list("addresses").is_empty() && list("notReadyAddresses").is_empty() => {
            ("", "must have addresses or notReadyAddresses")
        }
        "core.v1.ConfigMap"
            if value["binaryData"]
                .as_object()
                .into_iter()
                .flatten()
                .any(|(key, _)| value["data"].get(key).is_some()) =>
        {
            ("", "a key cannot be in both data and binaryData")
        }
        "core.v1.PodSpec"
            if repeats_all("topologySpreadConstraints", &["topologyKey", "whenUnsatisfiable"]) =>
        {
            ("topologySpreadConstraints", "must differ in topologyKey or whenUnsatisfiable")
        }
        "core.v1.PodSpec" if list("containers").iter().any(|container| sleeps_too_long(container, value)) => {
            ("terminationGracePeriodSeconds", "must be at least as long as the sleep of a lifecycle hook")
        }
        "core.v1.Container" if !value["readinessProbe"]["terminationGracePeriodSeconds"].is_null() => {
            ("readinessProbe", "cannot have terminationGracePeriodSeconds")
        }
        "core.v1.SecurityContext"
            if value["privileged"] == true && value["allowPrivilegeEscalation"] == false =>
        {
            ("allowPrivilegeEscalation", "cannot be false in a privileged container")
        }
        "core.v1.ResourceFieldSelector"
            if has("divisor") && !is_divisor(text("resource"), text("divisor")) =>
        {
            ("divisor", "must be 1 or 1m for cpu, and 1 or a single unit such as 1Mi for other resources")
        }
        "core.v1.NodeSpec" if repeats_all("taints", &["key", "effect"]) => {
            ("taints", "must differ in key or effect")
        }
        "core.v1.VolumeNodeAffinity" if !has("required") => ("required", "must be set"),
        "core.v1.PersistentVolumeSpec" if value["capacity"].as_object().is_some_and(|all| all.len() > 1) => {
            ("capacity", "may have only storage")
        }
        "core.v1.ServiceSpec"
            if text("type") != "LoadBalancer"
                && count(&["allocateLoadBalancerNodePorts", "loadBalancerClass"]) > 0 =>
        {
            ("type", "must be LoadBalancer if allocateLoadBalancerNodePorts or loadBalancerClass is set")
        }
        "core.v1.ServiceSpec"
            if has("externalTrafficPolicy") && !["NodePort", "LoadBalancer"].contains(&text("type")) =>
        {
            ("externalTrafficPolicy", "requires the type NodePort or LoadBalancer")
        }
        "discovery.v1.EndpointSlice" if repeats("ports", "name") => ("ports", "must have different names"),
        "discovery.v1.EndpointSlice"
            if !list("endpoints").iter().all(|endpoint| has_addresses_of(text("addressType"), endpoint)) =>
        {
            ("addressType", "must be the type of all addresses of the endpoints")
        }
        "apps.v1.RollingUpdateDeployment"
            if text("maxUnavailable").strip_suffix('%').and_then(|part| part.parse::<i64>().ok())
                > Some(100) =>
        {
            ("maxUnavailable", "must not be greater than 100%")
        }
        "batch.v1.JobSpec" if text("completionMode") == "Indexed" && !has("completions") => {
            ("completions", "must be set when completionMode is Indexed")
        }
        "batch.v1.JobSpec"
            if !value["podFailurePolicy"]["rules"]
                .as_array()
                .into_iter()
                .flatten()
                .all(|rule| names_own_container(rule, value)) =>
        {
            ("podFailurePolicy", "a containerName must be that of a container of the template")
        }
        "batch.v1.PodFailurePolicyOnExitCodesRequirement"
            if !list("values").is_sorted_by(|one, next| one.as_i64() < next.as_i64()) =>
        {
            ("values", "must be in increasing order")
        }
        "autoscaling.v2.MetricSpec"
            if !has(
                &(text("type").get(..1).unwrap_or("").to_lowercase() + text("type").get(1..).unwrap_or(""))
            ) =>
        {
            ("type", "requires the field of the same name")
        }
        "autoscaling.v2.MetricTarget" if count(&["averageValue", "averageUtilization"]) > 1 => {
            ("averageValue", "cannot be set together with averageUtilization")
        }
        "rbac.v1.Subject"
            if text("kind") == "ServiceAccount"
                && names::problem(NameForm::Subdomain, text("name")).is_some() =>
        {
            ("name", "must be the name of a ServiceAccount")
        }
        _ => return None,
    })
}

fn sleeps_too_long(container: &Value, pod: &Value) -> bool {
    let seconds =
        ["postStart", "preStop"].map(|hook| container["lifecycle"][hook]["sleep"]["seconds"].as_i64());
    pod["terminationGracePeriodSeconds"]
        .as_i64()
        .is_some_and(|grace| seconds.iter().any(|sleep| *sleep > Some(grace)))
}

fn is_divisor(resource: &str, divisor: &str) -> bool {
    let units: &[&str] = if resource.ends_with(".cpu") {
        &["", "m"]
    } else {
        &["", "k", "M", "G", "T", "P", "E", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]
    };
    divisor == "0" || divisor.strip_prefix('1').is_some_and(|unit| units.contains(&unit))
}

fn has_addresses_of(address_type: &str, endpoint: &Value) -> bool {
    let mut addresses = endpoint["addresses"].as_array().into_iter().flatten().filter_map(Value::as_str);
    addresses.all(|address| match address_type {
        "IPv4" => address.parse::<Ipv4Addr>().is_ok(),
        "IPv6" => address.parse::<Ipv6Addr>().is_ok(),
        _ => true,
    })
}

fn names_own_container(rule: &Value, job: &Value) -> bool {
    let lists = ["containers", "initContainers"].map(|list| job["template"]["spec"][list].as_array());
    let name = &rule["onExitCodes"]["containerName"];
    name.is_null() || lists.into_iter().flatten().flatten().any(|container| container["name"] == *name)
}
