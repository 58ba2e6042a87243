//! Validates Services. The API server allocates their addresses and ports.

use std::ops::RangeInclusive;

use serde_json::json;

use super::values::{PORT_RULE, check_immutable, check_one_of, is_port, items_with_paths};
use crate::errors::Cause;
use crate::names;
use crate::network::ANY_NODE_PORT;
pub use crate::network::NODE_PORTS;
use crate::object::Object;
use crate::prefix::Ipv4Net;
use crate::typed::{Service, ServicePort, ServiceSpec, ServiceType};

pub fn check(object: &Object) -> Vec<Cause> {
    let spec = Service::of(object).spec();
    let mut causes = Vec::new();
    check_one_of(
        "spec",
        "type",
        spec.type_(),
        &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"],
        &mut causes,
    );
    check_one_of("spec", "sessionAffinity", spec.session_affinity(), &["ClientIP", "None"], &mut causes);

    if spec.type_() == ServiceType::ExternalName {
        let name = spec.external_name();
        if names::problem(names::NameForm::Subdomain, name.strip_suffix('.').unwrap_or(name)).is_some() {
            causes.push(Cause::invalid("spec.externalName", spec.external_name_json(), "must be a DNS name"));
        }
    } else if spec.ports().is_empty() && !is_headless(spec) {
        causes.push(Cause::required("spec.ports", ""));
    }

    check_ip_families(spec, &mut causes);
    check_traffic(spec, &mut causes);

    let is_any_allowed = object.annotation(ANY_NODE_PORT) == Some("true");
    let node_ports = if is_any_allowed { 1..=65_535 } else { NODE_PORTS };
    for (index, port) in spec.ports().enumerate() {
        check_port(spec, index, port, &node_ports, &mut causes);
    }

    causes.extend(super::check_labels("spec.selector", spec.selector()));
    causes
}

fn is_headless(spec: ServiceSpec<'_>) -> bool {
    spec.cluster_ip() == "None"
}

/// Validates the allowed clients, the addresses and the traffic policies.
fn check_traffic(spec: ServiceSpec<'_>, causes: &mut Vec<Cause>) {
    check_one_of(
        "spec",
        "externalTrafficPolicy",
        spec.external_traffic_policy(),
        &["Cluster", "Local"],
        causes,
    );
    check_one_of(
        "spec",
        "internalTrafficPolicy",
        spec.internal_traffic_policy(),
        &["Cluster", "Local"],
        causes,
    );

    let seconds = spec.session_affinity_config().client_ip().timeout_seconds();
    if seconds.is_some_and(|seconds| !(1..=86_400).contains(&seconds)) {
        let field = "spec.sessionAffinityConfig.clientIP.timeoutSeconds";
        causes.push(Cause::invalid(field, &json!(seconds), "must be between 1 and 86400"));
    }

    if !spec.external_ips().is_empty() {
        let why = "this field would let any Service intercept traffic to any address (CVE-2020-8554). Use type LoadBalancer with \
            loadBalancerIP, after 'skein address-pool add ADDRESS'";
        causes.push(Cause::forbidden("spec.externalIPs", why));
    }

    let address = spec.load_balancer_ip();
    if !address.is_empty() && address.parse::<std::net::IpAddr>().is_err() {
        let why = "must be an address such as 192.0.2.100";
        causes.push(Cause::invalid("spec.loadBalancerIP", &json!(address), why));
    }

    for (at, range) in
        items_with_paths("spec", "loadBalancerSourceRanges", spec.load_balancer_source_ranges())
    {
        // An IPv6 range matches no client here.
        if range.trim().parse::<Ipv4Net>().is_err() && !range.contains(':') {
            causes.push(Cause::invalid(&at, &json!(range), "must be a CIDR range such as 192.0.2.0/24"));
        }
    }

    if spec.type_() == ServiceType::LoadBalancer && is_headless(spec) {
        let why = "a LoadBalancer cannot be headless";
        causes.push(Cause::invalid("spec.clusterIP", spec.cluster_ip_json(), why));
    }

    if spec.type_() == ServiceType::NodePort && is_headless(spec) {
        let why = "may not be set to 'None' for NodePort services";
        causes.push(Cause::invalid("spec.clusterIPs[0]", spec.cluster_ip_json(), why));
    }
}

/// Services have only IPv4 addresses. A headless Service without a selector may declare any IP family.
fn check_ip_families(spec: ServiceSpec<'_>, causes: &mut Vec<Cause>) {
    if spec.type_() == ServiceType::ExternalName || (is_headless(spec) && spec.selector().is_empty()) {
        return;
    }

    for (at, family) in items_with_paths("spec", "ipFamilies", spec.ip_families()) {
        if family != "IPv4" {
            causes.push(Cause::invalid(&at, &json!(family), "not configured on this cluster"));
        }
    }

    if spec.ip_family_policy() == Some("RequireDualStack") {
        let why = "this cluster is not configured for dual-stack services";
        causes.push(Cause::invalid("spec.ipFamilyPolicy", &json!(spec.ip_family_policy()), why));
    }
}

fn check_port(
    spec: ServiceSpec<'_>,
    index: usize,
    port: ServicePort<'_>,
    node_ports: &RangeInclusive<i64>,
    causes: &mut Vec<Cause>,
) {
    let at = format!("spec.ports[{index}]");
    if !is_port(port.port()) {
        causes.push(Cause::invalid(&format!("{at}.port"), port.port_json(), PORT_RULE));
    }

    let target = port.target_port();
    if target.exists() && target.as_str().is_none() && !target.as_int().is_some_and(is_port) {
        causes.push(Cause::invalid(&format!("{at}.targetPort"), target.json(), PORT_RULE));
    }

    check_one_of(&at, "protocol", port.protocol(), &["SCTP", "TCP", "UDP"], causes);
    if spec.ports().len() > 1 && port.name().is_empty() {
        causes.push(Cause::required(
            &format!("{at}.name"),
            "a service with several ports needs a name for each",
        ));
    }

    let mut earlier_ports = spec.ports().take(index);
    if earlier_ports.any(|other| other.port_json() == port.port_json() && other.protocol() == port.protocol())
    {
        causes.push(Cause::duplicate(&at, &format!("{}/{}", port.port_json(), port.protocol().as_str())));
    }

    let node_port = port.node_port();
    if node_port != 0 && !node_ports.contains(&node_port) {
        let why = format!(
            "provided port is not in the valid range. The range of valid ports is {}-{}",
            node_ports.start(),
            node_ports.end()
        );
        causes.push(Cause::invalid(&format!("{at}.nodePort"), &json!(node_port), &why));
    }
}

pub fn check_update(old: &Object, new: &Object) -> Vec<Cause> {
    let old = Service::of(old).spec();
    let new = Service::of(new).spec();
    if !old.cluster_ip().is_empty()
        && new.type_() != ServiceType::ExternalName
        && let Some(cause) =
            check_immutable("spec.clusterIP", &old.cluster_ip().into(), &new.cluster_ip().into())
    {
        return vec![cause];
    }

    let stays_balancer = old.type_() == ServiceType::LoadBalancer && new.type_() == ServiceType::LoadBalancer;
    if stays_balancer && let Some(class) = old.load_balancer_class().filter(|class| !class.is_empty()) {
        return Vec::from_iter(check_immutable(
            "spec.loadBalancerClass",
            &class.into(),
            &new.load_balancer_class().into(),
        ));
    }

    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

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
        let service_with = |ip: &str| Object(json!({"spec": {"clusterIP": ip}}));
        assert!(check_update(&service_with(""), &service_with("10.43.0.5")).is_empty());
        assert_eq!(check_update(&service_with("10.43.0.5"), &service_with("10.43.0.6")).len(), 1);
    }

    #[test]
    fn headless_node_port_service_is_rejected_unless_it_exists() {
        let headless = |service_type: &str, port: u16| {
            let spec = json!({"type": service_type, "clusterIP": "None", "ports": [{"port": port, "protocol": "TCP"}]});
            Object(json!({"metadata": {"namespace": "default", "name": "web"}, "spec": spec}))
        };
        let update = |old: Object, new: Object| crate::validate::update(Service::KIND, &old, &new);

        let causes = check(&headless("NodePort", 80));
        let fields: Vec<String> = causes.into_iter().map(|cause| cause.field).collect();
        assert_eq!(fields, ["spec.clusterIPs[0]"]);

        assert!(update(headless("ClusterIP", 80), headless("NodePort", 80)).is_err());
        assert_eq!(update(headless("NodePort", 80), headless("NodePort", 81)), Ok(()));
    }
}
