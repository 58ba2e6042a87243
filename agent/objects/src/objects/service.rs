//! Allocates the cluster IPs and node ports of Services.
//!
//! Each allocation is a record in the store, created by a transaction that requires it to be absent.

pub mod health_check;

use agent_cluster::identity::stored_network;
use agent_cluster::store::TransactionBuilder;
use api::Object;
use api::balancer::HOLDER_ANNOTATION;
use api::balancer::request::{self, Request};
use api::errors::{ApiError, Cause};
use api::gateway::address::SERVICE_OF;
use api::typed::{Service, ServicePort, ServiceSpec, ServiceType};
use api::validate::service::NODE_PORTS;
use control::{features, held_health_check_port};
use raft_store::View;
use serde_json::json;

/// The prefix of the records that prevent a cluster IP from being allocated twice.
const ADDRESS_KEY_PREFIX: &str = "a/ip/";
/// The prefix of the records that prevent a node port from being allocated twice.
const PORT_KEY_PREFIX: &str = "a/port/";
const SERVERS_SCHEME: &str = "traefik.ingress.kubernetes.io/service.serversscheme";

fn spec(service: &Object) -> ServiceSpec<'_> {
    Service::of(service).spec()
}

/// An update that omits a Service's addresses keeps the existing ones.
pub fn keep_addresses(old: &Object, new: &mut Object) {
    for name in [HOLDER_ANNOTATION, SERVICE_OF] {
        if let Some(value) = old.annotation(name) {
            new.set_annotation(name, value);
        }
    }

    request::mark_movable(old, new);
    drop_fields_of_old_type(old, new);
    health_check::preserve(old, new);

    if spec(new).type_() == ServiceType::ExternalName {
        return;
    }

    if spec(new).cluster_ip().is_empty() {
        Service::edit(new).spec().cluster_ip().set_if_present(spec(old).cluster_ip_json().as_str());
    }
    if !spec(new).cluster_ips().exists() {
        Service::edit(new).spec().cluster_ips().set_if_present(spec(old).cluster_ips());
    }

    // A Gateway's Service has none, so the leader must be able to remove one that a user has added.
    if old.annotation(SERVICE_OF).is_none() {
        keep_node_ports(old, new);
    }
}

fn has_api_address(service: &Object, view: &View) -> bool {
    api::api_address::is_service(service) && control::api_service::setting(view).address.is_some()
}

/// Deleting the Service of the API address would only lose its source ranges, because it is created again.
pub fn users(service: &Object, view: &View) -> Vec<String> {
    let user = || "the API address ('skein cluster api-address off' removes it)".into();
    Vec::from_iter(has_api_address(service, view).then(user))
}

/// Warnings about the parts of a Service that have no effect.
pub fn warnings(service: &Object, _namespace: &str, view: &View) -> Vec<String> {
    let mut warnings = request::warnings(service);
    warnings.extend(health_check::warning(service, view));

    if has_api_address(service, view) {
        let text = "skein reverts changes to this Service's spec, except to loadBalancerSourceRanges: use 'skein cluster api-address'";
        warnings.push(text.into());
    }

    if let Some(gateway) = service.annotation(SERVICE_OF) {
        warnings.push(format!(
            "skein keeps changes to this Service's source ranges. For its ports and address, edit Gateway {gateway}"
        ));
    }

    if let Some(scheme @ ("https" | "h2c")) = service.annotation(SERVERS_SCHEME) {
        let protocol = if scheme == "h2c" { "kubernetes.io/h2c" } else { scheme };
        warnings.push(format!(
            "{SERVERS_SCHEME} has no effect on the built-in Ingress proxy: set the port's appProtocol to {protocol}"
        ));
    }

    if let Some((source, "0.0.0.0")) = Request::of(service).address {
        warnings.push(format!(
            "{source}: skein gets no addresses by DHCP. Remove it to get one from an address pool"
        ));
    }

    if view.version() < features::HELD_REQUESTS && api::hold::limit(service).is_some() {
        let name = api::hold::ANNOTATION;
        warnings
            .push(format!("{name} has no effect until all nodes are upgraded: see 'skein cluster status'"));
    }

    if view.version() < features::SHARED_ADDRESSES && Request::of(service) != Request::of_spec(service) {
        let why = "load balancer annotations have no effect until all nodes are upgraded: see 'skein cluster status'";
        warnings.push(why.into());
    }

    warnings
}

/// Kubernetes chooses the IP families together with the addresses, so their defaults have no owner.
pub fn omit_ip_families(request: &Object, defaulted: &mut Object) {
    if !spec(request).ip_families().exists() {
        Service::edit(defaulted).spec().ip_families().remove();
    }
    if spec(request).ip_family_policy().is_none() {
        Service::edit(defaulted).spec().ip_family_policy().remove();
    }
}

fn has_node_ports(type_: ServiceType<'_>) -> bool {
    matches!(type_, ServiceType::NodePort | ServiceType::LoadBalancer)
}

fn has_cluster_ip(type_: ServiceType<'_>) -> bool {
    has_node_ports(type_)
        || matches!(type_, ServiceType::ClusterIP | ServiceType::Unset | ServiceType::Other(""))
}

/// A change of type removes the fields that only the old type has, unless the same request changes them.
fn drop_fields_of_old_type(old: &Object, new: &mut Object) {
    let request = spec(new).json().clone();
    let old_spec = spec(old);
    let new_spec = ServiceSpec::new(&request);
    let mut service = Service::edit(new);
    let mut spec = service.spec();

    if old_spec.type_() == ServiceType::LoadBalancer && new_spec.type_() != ServiceType::LoadBalancer {
        if old_spec.allocate_load_balancer_node_ports() == new_spec.allocate_load_balancer_node_ports() {
            spec.allocate_load_balancer_node_ports().remove();
        }
        if old_spec.load_balancer_class() == new_spec.load_balancer_class() {
            spec.load_balancer_class().remove();
        }
    }

    if has_node_ports(old_spec.type_())
        && !has_node_ports(new_spec.type_())
        && old_spec.external_traffic_policy() == new_spec.external_traffic_policy()
    {
        spec.external_traffic_policy().remove();
    }

    if has_cluster_ip(old_spec.type_()) && !has_cluster_ip(new_spec.type_()) {
        if old_spec.internal_traffic_policy() == new_spec.internal_traffic_policy() {
            spec.internal_traffic_policy().remove();
        }
        if old_spec.ip_families().json() == new_spec.ip_families().json() {
            spec.ip_families().remove();
        }
        if old_spec.ip_family_policy() == new_spec.ip_family_policy() {
            spec.ip_family_policy().remove();
        }
    }
}

/// Ports are matched by name, because their numbers may change. A node port that another port requests goes
/// to that port.
fn keep_node_ports(old: &Object, new: &mut Object) {
    let requested_ports = node_ports(new);
    for mut port in Service::edit(new).spec().ports().items() {
        let old_port = spec(old).ports().find(|old| old.name() == port.view().name());
        if port.view().node_port() == 0
            && let Some(old_node_port) = old_port.and_then(|old| old.node_port_json().as_i64())
            && !requested_ports.contains(&old_node_port)
        {
            port.node_port().set(old_node_port);
        }
    }
}

/// Allocates a Service's addresses and ports, and returns the operations that reserve them.
pub fn allocate(
    old: Option<&Object>,
    object: &mut Object,
    view: &View,
    random: &dyn Fn() -> u64,
) -> Result<TransactionBuilder, ApiError> {
    let owner = format!("{}/{}", object.namespace(), object.name());
    let mut plan = TransactionBuilder::new();
    let is_external_name = spec(object).type_() == ServiceType::ExternalName;
    if is_external_name {
        // It gets no address, even if one was requested, and releases any that it had.
        Service::edit(object).spec().cluster_ip().remove();
        Service::edit(object).spec().cluster_ips().remove();

        if let Some(key) = old.and_then(address_key) {
            plan = plan.delete(&key);
        }
    }

    let wants_address = !is_external_name && spec(object).cluster_ip() != "None";
    if wants_address && old.is_none_or(|old| spec(old).cluster_ip().is_empty()) {
        let address = choose_address(object, view, random)?;
        Service::edit(object).spec().cluster_ip().set(&address);
        let key = format!("{ADDRESS_KEY_PREFIX}{address}");
        plan = plan.expect_absent(&key).put(&key, &owner);
    }

    if !spec(object).cluster_ip().is_empty() {
        let addresses = json!([spec(object).cluster_ip()]);
        Service::edit(object).spec().cluster_ips().set_json(addresses);
    }

    let old_ports: Vec<i64> = old.map(node_ports).unwrap_or_default();
    if has_node_ports(spec(object).type_()) {
        plan = choose_ports(object, &old_ports, view, random, &owner, plan)?;
    } else {
        for mut port in Service::edit(object).spec().ports().items() {
            port.node_port().remove();
        }
    }

    let old_health_port = old.and_then(|old| held_health_check_port(old, view));
    let health_port = health_check::choose(old, object, view, random)?;
    if let Some(port) = health_port
        && health_port != old_health_port
    {
        let key = format!("{PORT_KEY_PREFIX}{port}");
        plan = plan.expect_absent(&key).put(&key, &owner);
    }

    let mut new_ports = node_ports(object);
    new_ports.extend(health_port);
    for released_port in old_ports.iter().chain(&old_health_port).filter(|port| !new_ports.contains(port)) {
        plan = plan.delete(&format!("{PORT_KEY_PREFIX}{released_port}"));
    }

    Ok(plan)
}

/// The keys of its allocation records.
pub fn allocations(service: &Object, view: &View) -> Vec<String> {
    let ports = node_ports(service).into_iter().chain(held_health_check_port(service, view));
    let port_keys = ports.map(|port| format!("{PORT_KEY_PREFIX}{port}"));
    address_key(service).into_iter().chain(port_keys).collect()
}

/// The key of the record of its cluster IP, if it has one.
fn address_key(service: &Object) -> Option<String> {
    match spec(service).cluster_ip() {
        "" | "None" => None,
        address => Some(format!("{ADDRESS_KEY_PREFIX}{address}")),
    }
}

/// The node ports that a service holds, each once.
fn node_ports(service: &Object) -> Vec<i64> {
    let ports = spec(service).ports().map(ServicePort::node_port);
    ports.filter(|port| *port > 0).collect::<std::collections::BTreeSet<_>>().into_iter().collect()
}

fn invalid(object: &Object, cause: Cause) -> ApiError {
    ApiError::Invalid {
        kind: "Service".into(),
        group: String::new(),
        name: object.name().into(),
        causes: vec![cause],
    }
}

fn choose_address(object: &Object, view: &View, random: &dyn Fn() -> u64) -> Result<String, ApiError> {
    let is_free = |address: &str| view.get(format!("{ADDRESS_KEY_PREFIX}{address}").as_bytes()).is_none();
    let network = stored_network(view);
    let requested_address = spec(object).cluster_ip();
    let range = network.service_cidr;

    if !requested_address.is_empty() {
        let in_range = requested_address.parse().is_ok_and(|address| network.is_assignable(address));
        return match (in_range, is_free(requested_address)) {
            (true, true) => Ok(requested_address.into()),
            (true, false) => Err(invalid(
                object,
                Cause::invalid(
                    "spec.clusterIPs",
                    &json!([requested_address]),
                    "failed to allocate IP: provided IP is already allocated",
                ),
            )),
            _ => Err(invalid(
                object,
                Cause::invalid(
                    "spec.clusterIPs",
                    &json!([requested_address]),
                    &format!("the provided IP is not in the service range {range} or is reserved"),
                ),
            )),
        };
    }

    let free_address =
        network.assignable(random()).map(|address| address.to_string()).find(|address| is_free(address));
    free_address.ok_or_else(|| {
        ApiError::Internal(format!(
            "all addresses in the service range {range} are allocated: delete unused Services"
        ))
    })
}

fn is_port_free(view: &View, port: i64) -> bool {
    view.get(format!("{PORT_KEY_PREFIX}{port}").as_bytes()).is_none()
}

/// The end of a sentence that names the Service with this port. One in another namespace is not disclosed.
fn port_holder(view: &View, port: i64, requester: &Object) -> String {
    let entry = view.get(format!("{PORT_KEY_PREFIX}{port}").as_bytes());
    let owner = entry.and_then(|entry| str::from_utf8(entry.value()).ok()?.split_once('/'));

    match owner {
        Some((namespace, name)) if namespace == requester.namespace() => format!(" to service/{name}"),
        Some(_) => " to a Service in another namespace: find it with 'skein get services -A'".into(),
        None => String::new(),
    }
}

fn random_free_port(view: &View, excluded: &[i64], random: &dyn Fn() -> u64) -> Result<i64, ApiError> {
    let range_size = NODE_PORTS.end() - NODE_PORTS.start() + 1;
    let start = (random() % range_size as u64) as i64;

    let mut ports = (0..range_size).map(|step| NODE_PORTS.start() + (start + step) % range_size);
    let free_port = ports.find(|port| !excluded.contains(port) && is_port_free(view, *port));
    free_port.ok_or_else(|| ApiError::Internal("all node ports 30000-32767 are allocated".into()))
}

fn choose_ports(
    object: &mut Object,
    old_ports: &[i64],
    view: &View,
    random: &dyn Fn() -> u64,
    owner: &str,
    mut plan: TransactionBuilder,
) -> Result<TransactionBuilder, ApiError> {
    let spec = spec(object);
    let mut used_ports = node_ports(object);
    used_ports.push(spec.health_check_node_port());

    let mut ports: Vec<_> = spec.ports().map(|port| port.json().clone()).collect();
    for (index, port) in spec.ports().enumerate() {
        let requested_port = Some(port.node_port()).filter(|number| *number > 0);
        let node_port = match requested_port {
            Some(number) if old_ports.contains(&number) => continue,
            // A TCP and a UDP port may share one.
            Some(number)
                if spec
                    .ports()
                    .take(index)
                    .any(|other| other.node_port() == number && other.protocol() != port.protocol()) =>
            {
                continue;
            }
            Some(number) if is_port_free(view, number) => number,
            Some(number) => {
                let field = format!("spec.ports[{index}].nodePort");
                let why = format!("provided port is already allocated{}", port_holder(view, number, object));
                return Err(invalid(object, Cause::invalid(&field, &json!(number), &why)));
            }
            None if spec.type_() == ServiceType::LoadBalancer
                && spec.allocate_load_balancer_node_ports() == Some(false) =>
            {
                continue;
            }
            None => random_free_port(view, &used_ports, random)?,
        };

        used_ports.push(node_port);
        ServicePort::edit_json(&mut ports[index]).node_port().set(node_port);

        let key = format!("{PORT_KEY_PREFIX}{node_port}");
        plan = plan.expect_absent(&key).put(&key, owner);
    }

    Service::edit(object).spec().ports().set_json(ports);
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    #[test]
    fn a_health_check_port_of_an_earlier_release_frees_nobody_elses_record() {
        let spec =
            json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": 30001});
        let service = Object(json!({"metadata": {"namespace": "n", "name": "a"}, "spec": spec}));
        let view_with_owner =
            |owner: &str| agent_cluster::testing::view(&[("a/port/30001".to_string(), Vec::from(owner))]);

        assert_eq!(allocations(&service, &view_with_owner("n/a")), ["a/port/30001"]);
        assert!(allocations(&service, &view_with_owner("n/b")).is_empty());
    }

    #[test]
    fn a_port_keeps_its_node_port_by_name() {
        let service = |ports: Value| Object(json!({"spec": {"type": "NodePort", "ports": ports}}));
        let named = json!([{"name": "a", "port": 80, "nodePort": 30001}, {"name": "b", "port": 81, "nodePort": 30002}]);
        for (old, new, expected) in [
            (json!([{"port": 80, "nodePort": 30001}]), json!([{"port": 8080}]), [Some(30001), None]),
            (
                named.clone(),
                json!([{"name": "b", "port": 80}, {"name": "a", "port": 81}]),
                [Some(30002), Some(30001)],
            ),
            (
                named.clone(),
                json!([{"name": "c", "port": 80}, {"name": "a", "port": 81, "nodePort": 30003}]),
                [None, Some(30003)],
            ),
            (
                named,
                json!([{"name": "a", "port": 80}, {"name": "b", "port": 81, "nodePort": 30001}]),
                [None, Some(30001)],
            ),
        ] {
            let mut new = service(new);
            keep_addresses(&service(old), &mut new);
            let ports = [0, 1]
                .map(|index| new.list("/spec/ports").get(index).and_then(|port| port["nodePort"].as_i64()));
            assert_eq!(ports, expected);
        }
    }
}
