//! Validates Services. The API server allocates their addresses and ports.

use std::ops::RangeInclusive;

use serde_json::{Value, json};

use super::pod::one_of;
use crate::errors::Cause;
use crate::names;
use crate::object::Object;
use crate::prefix::Ipv4Net;

use crate::network::ANY_NODE_PORT;
pub use crate::network::NODE_PORTS;

pub fn check(object: &Object) -> Vec<Cause> {
    let mut causes = Vec::new();
    let spec = &object.0["spec"];
    one_of("spec", spec, "type", &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"], &mut causes);
    one_of("spec", spec, "sessionAffinity", &["ClientIP", "None"], &mut causes);

    let ports = spec["ports"].as_array().map(Vec::as_slice).unwrap_or(&[]);
    let headless = spec["clusterIP"] == "None";
    if spec["type"] == "ExternalName" {
        let name = object.text("/spec/externalName");
        if names::problem(names::NameForm::Subdomain, name.strip_suffix('.').unwrap_or(name)).is_some() {
            causes.push(Cause::invalid("spec.externalName", &spec["externalName"], "must be a DNS name"));
        }
    } else if ports.is_empty() && !headless {
        causes.push(Cause::required("spec.ports", ""));
    }

    families(spec, &mut causes);
    traffic(object, &mut causes);

    let is_any_allowed = object.annotation(ANY_NODE_PORT) == Some("true");
    let node_ports = if is_any_allowed { 1..=65_535 } else { NODE_PORTS };
    for (index, port) in ports.iter().enumerate() {
        check_port(index, port, ports, &node_ports, &mut causes);
    }

    causes.extend(super::labels("spec.selector", spec.get("selector")));
    causes
}

/// Validates the allowed clients, the addresses and the traffic policies.
fn traffic(service: &Object, causes: &mut Vec<Cause>) {
    let spec = &service.0["spec"];
    for policy in ["externalTrafficPolicy", "internalTrafficPolicy"] {
        one_of("spec", spec, policy, &["Cluster", "Local"], causes);
    }

    let seconds = &spec["sessionAffinityConfig"]["clientIP"]["timeoutSeconds"];
    if seconds.as_i64().is_some_and(|seconds| !(1..=86_400).contains(&seconds)) {
        let field = "spec.sessionAffinityConfig.clientIP.timeoutSeconds";
        causes.push(Cause::invalid(field, seconds, "must be between 1 and 86400"));
    }

    if !service.list("/spec/externalIPs").is_empty() {
        let why = "this field would let any Service intercept traffic to any address (CVE-2020-8554). Use type LoadBalancer with \
            loadBalancerIP, after 'skein address-pool add ADDRESS'";
        causes.push(Cause::forbidden("spec.externalIPs", why));
    }

    if spec["loadBalancerIP"]
        .as_str()
        .is_some_and(|text| !text.is_empty() && text.parse::<std::net::IpAddr>().is_err())
    {
        causes.push(Cause::invalid(
            "spec.loadBalancerIP",
            &spec["loadBalancerIP"],
            "must be an address such as 192.0.2.100",
        ));
    }

    for (index, range) in service.list("/spec/loadBalancerSourceRanges").iter().enumerate() {
        let text = range.as_str().unwrap_or("").trim();
        // An IPv6 range matches no client here.
        if text.parse::<Ipv4Net>().is_err() && !text.contains(':') {
            let field = format!("spec.loadBalancerSourceRanges[{index}]");
            causes.push(Cause::invalid(&field, range, "must be a CIDR range such as 192.0.2.0/24"));
        }
    }

    if spec["type"] == "LoadBalancer" && spec["clusterIP"] == "None" {
        causes.push(Cause::invalid(
            "spec.clusterIP",
            &spec["clusterIP"],
            "a LoadBalancer cannot be headless",
        ));
    }
}

/// Services have only IPv4 addresses. A headless Service without a selector may declare any IP family.
fn families(spec: &Value, causes: &mut Vec<Cause>) {
    let is_selecting = spec["selector"].as_object().is_some_and(|map| !map.is_empty());
    if spec["type"] == "ExternalName" || (spec["clusterIP"] == "None" && !is_selecting) {
        return;
    }

    for (index, family) in spec["ipFamilies"].as_array().into_iter().flatten().enumerate() {
        if family != "IPv4" {
            let why = "not configured on this cluster";
            causes.push(Cause::invalid(&format!("spec.ipFamilies[{index}]"), family, why));
        }
    }

    if spec["ipFamilyPolicy"] == "RequireDualStack" {
        let why = "this cluster is not configured for dual-stack services";
        causes.push(Cause::invalid("spec.ipFamilyPolicy", &spec["ipFamilyPolicy"], why));
    }
}

fn check_port(
    index: usize,
    port: &Value,
    all: &[Value],
    node_ports: &RangeInclusive<i64>,
    causes: &mut Vec<Cause>,
) {
    let at = format!("spec.ports[{index}]");
    if !(1..=65_535).contains(&port["port"].as_i64().unwrap_or(0)) {
        causes.push(Cause::invalid(
            &format!("{at}.port"),
            &port["port"],
            "must be between 1 and 65535, inclusive",
        ));
    }

    let target = &port["targetPort"];
    let target_fits = target.is_string()
        || target.is_null()
        || target.as_i64().is_some_and(|number| (1..=65_535).contains(&number));
    if !target_fits {
        causes.push(Cause::invalid(
            &format!("{at}.targetPort"),
            target,
            "must be between 1 and 65535, inclusive",
        ));
    }

    one_of(&at, port, "protocol", &["SCTP", "TCP", "UDP"], causes);
    if all.len() > 1 && port["name"].as_str().unwrap_or("").is_empty() {
        causes.push(Cause::required(
            &format!("{at}.name"),
            "a service with several ports needs a name for each",
        ));
    }

    let same = |other: &Value| other["port"] == port["port"] && other["protocol"] == port["protocol"];
    if all.iter().take(index).any(same) {
        causes.push(Cause::duplicate(
            &at,
            &format!("{}/{}", port["port"], port["protocol"].as_str().unwrap_or("")),
        ));
    }

    if let Some(node_port) = port["nodePort"].as_i64().filter(|number| *number != 0)
        && !node_ports.contains(&node_port)
    {
        let why = format!(
            "provided port is not in the valid range. The range of valid ports is {}-{}",
            node_ports.start(),
            node_ports.end()
        );
        causes.push(Cause::invalid(&format!("{at}.nodePort"), &json!(node_port), &why));
    }
}

pub fn check_update(old: &Object, new: &Object) -> Vec<Cause> {
    let before = old.text("/spec/clusterIP");
    let after = new.text("/spec/clusterIP");
    if !before.is_empty() && before != after && new.text("/spec/type") != "ExternalName" {
        return vec![Cause::invalid("spec.clusterIP", &json!(after), "field is immutable")];
    }

    let is_balancer = [old, new].iter().all(|service| service.text("/spec/type") == "LoadBalancer");
    if is_balancer && !old.text("/spec/loadBalancerClass").is_empty() {
        return super::workload::immutable(old, new, &["loadBalancerClass"]);
    }

    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_port_is_validated() {
        let object = Object(json!({"spec": {"type": "NodePort", "ports": [
            {"name": "a", "port": 80, "protocol": "TCP", "nodePort": 80},
            {"port": 80, "protocol": "TCP"},
        ]}}));
        let fields: Vec<String> = check(&object).into_iter().map(|cause| cause.field).collect();
        assert_eq!(fields, ["spec.ports[0].nodePort", "spec.ports[1].name", "spec.ports[1]"]);
    }

    #[test]
    fn ipv6_service_addresses_are_rejected() {
        let fields = |spec: Value| check(&Object(json!({"spec": spec}))).len();
        let ports = json!([{"port": 80}]);
        assert_eq!(
            fields(json!({"ports": ports, "ipFamilies": ["IPv4"], "ipFamilyPolicy": "PreferDualStack"})),
            0
        );
        assert_eq!(fields(json!({"ports": ports, "ipFamilies": ["IPv6"]})), 1);

        assert_eq!(fields(json!({"ports": ports, "ipFamilyPolicy": "RequireDualStack"})), 1);
        assert_eq!(fields(json!({"clusterIP": "None", "ipFamilies": ["IPv6"]})), 0);
    }

    #[test]
    fn the_cluster_ip_is_immutable() {
        let with = |ip: &str| Object(json!({"spec": {"clusterIP": ip}}));
        assert!(check_update(&with(""), &with("10.43.0.5")).is_empty());
        assert_eq!(check_update(&with("10.43.0.5"), &with("10.43.0.6")).len(), 1);
    }
}
