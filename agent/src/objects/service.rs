//! Allocates the cluster IPs and node ports of Services.
//!
//! Each allocation is a record in the store, created by a transaction that requires it to be absent.

use api::Object;
use api::balancer::HOLDER;
use api::balancer::request::{self, Request};
use api::errors::{ApiError, Cause};
use api::validate::service::NODE_PORTS;
use control::features;
use raft_store::View;
use serde_json::{Value, json};

use crate::identity::stored_network;
use crate::store::TransactionBuilder;

/// The prefix of the records that prevent a cluster IP from being allocated twice.
const ADDRESSES: &str = "a/ip/";
/// The prefix of the records that prevent a node port from being allocated twice.
const PORTS: &str = "a/port/";

/// An update that omits a Service's addresses keeps the existing ones.
pub fn keep_addresses(old: &Object, new: &mut Object) {
    if let Some(holder) = old.annotation(HOLDER) {
        new.set_annotation(HOLDER, holder);
    }

    request::mark_movable(old, new);
    drop_fields_of_old_type(old, new);

    if new.text("/spec/type") == "ExternalName" {
        return;
    }

    for field in ["clusterIP", "clusterIPs"] {
        let absent =
            matches!(new.0["spec"].get(field), None | Some(Value::Null)) || new.0["spec"][field] == "";
        if let (true, Some(value)) = (absent, old.0["spec"].get(field)) {
            new.0["spec"][field] = value.clone();
        }
    }

    keep_node_ports(old, new);
}

const SERVERS_SCHEME: &str = "traefik.ingress.kubernetes.io/service.serversscheme";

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
    if has_api_address(service, view) {
        let text = "skein reverts changes to this Service's spec, except to loadBalancerSourceRanges: use 'skein cluster api-address'";
        warnings.push(text.into());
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

    if view.version() < features::SHARED_ADDRESSES && Request::of(service) != Request::of_spec(service) {
        let why = "load balancer annotations have no effect until all nodes are upgraded: see 'skein cluster status'";
        warnings.push(why.into());
    }

    warnings
}

/// Kubernetes chooses the IP families together with the addresses, so their defaults have no owner.
pub fn omit_ip_families(request: &Object, defaulted: &mut Object) {
    let Some(spec) = defaulted.0.get_mut("spec").and_then(Value::as_object_mut) else { return };
    spec.retain(|field, _| !field.starts_with("ipFamil") || request.0["spec"].get(field).is_some());
}

/// A change of type removes the fields that only the old type has, unless the same request changes them.
fn drop_fields_of_old_type(old: &Object, new: &mut Object) {
    const EXTERNAL: &[&str] = &["NodePort", "LoadBalancer"];
    const WITH_ADDRESS: &[&str] = &["", "ClusterIP", "NodePort", "LoadBalancer"];

    for (field, types) in [
        ("allocateLoadBalancerNodePorts", ["LoadBalancer"].as_slice()),
        ("loadBalancerClass", &["LoadBalancer"]),
        ("externalTrafficPolicy", EXTERNAL),
        ("internalTrafficPolicy", WITH_ADDRESS),
        ("ipFamilies", WITH_ADDRESS),
        ("ipFamilyPolicy", WITH_ADDRESS),
    ] {
        let [had, has] = [old, &*new].map(|service| types.contains(&service.text("/spec/type")));
        if had && !has && old.0["spec"][field] == new.0["spec"][field] {
            new.0["spec"].as_object_mut().map(|spec| spec.remove(field));
        }
    }
}

/// Ports are matched by name, because their numbers may change. A node port that another port requests goes
/// to that port.
fn keep_node_ports(old: &Object, new: &mut Object) {
    let requested = node_ports(new);
    let name = |port: &Value| port["name"].as_str().unwrap_or("").to_string();
    for port in ports_mut(new) {
        let same = old.list("/spec/ports").iter().find(|old| name(old) == name(port));
        let previous =
            same.and_then(|old| old["nodePort"].as_i64()).filter(|previous| !requested.contains(previous));
        if let (true, Some(previous)) = (port["nodePort"].as_i64().unwrap_or(0) == 0, previous) {
            port["nodePort"] = json!(previous);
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
    let is_external_name = object.text("/spec/type") == "ExternalName";
    if is_external_name {
        // It gets no address, even if one was requested, and releases any that it had.
        for field in ["clusterIP", "clusterIPs"] {
            object.0["spec"].as_object_mut().map(|spec| spec.remove(field));
        }

        let previous = old
            .map(|old| old.text("/spec/clusterIP"))
            .filter(|previous| !previous.is_empty() && *previous != "None");
        plan =
            previous.into_iter().fold(plan, |plan, previous| plan.delete(&format!("{ADDRESSES}{previous}")));
    }

    let wants_address = !is_external_name && object.text("/spec/clusterIP") != "None";
    if wants_address && old.is_none_or(|old| old.text("/spec/clusterIP").is_empty()) {
        let address = choose_address(object, view, random)?;
        object.set(&["spec", "clusterIP"], json!(address));
        let key = format!("{ADDRESSES}{address}");
        plan = plan.expect_absent(&key).put(&key, &owner);
    }

    if !object.text("/spec/clusterIP").is_empty() {
        let address = object.text("/spec/clusterIP").to_string();
        object.set(&["spec", "clusterIPs"], json!([address]));
    }

    let before: Vec<i64> = old.map(node_ports).unwrap_or_default();
    if matches!(object.text("/spec/type"), "NodePort" | "LoadBalancer") {
        plan = choose_ports(object, &before, view, random, &owner, plan)?;
    } else {
        for port in ports_mut(object) {
            port.as_object_mut().map(|map| map.remove("nodePort"));
        }
    }

    let after = node_ports(object);
    for released in before.iter().filter(|port| !after.contains(port)) {
        plan = plan.delete(&format!("{PORTS}{released}"));
    }

    Ok(plan)
}

/// The keys of its allocation records.
pub fn allocations(service: &Object) -> Vec<String> {
    let address =
        Some(service.text("/spec/clusterIP")).filter(|address| !address.is_empty() && *address != "None");
    let address = address.map(|address| format!("{ADDRESSES}{address}"));
    address.into_iter().chain(node_ports(service).iter().map(|port| format!("{PORTS}{port}"))).collect()
}

fn ports_mut(service: &mut Object) -> impl Iterator<Item = &mut Value> {
    service.0.pointer_mut("/spec/ports").and_then(Value::as_array_mut).into_iter().flatten()
}

/// The node ports that a service holds, each once.
fn node_ports(service: &Object) -> Vec<i64> {
    let ports = service.list("/spec/ports").iter().filter_map(|port| port["nodePort"].as_i64());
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
    let free = |address: &str| view.get(format!("{ADDRESSES}{address}").as_bytes()).is_none();
    let network = stored_network(view);
    let requested = object.text("/spec/clusterIP");
    let range = network.service_cidr;

    if !requested.is_empty() {
        let in_range = requested.parse().is_ok_and(|address| network.is_assignable(address));
        return match (in_range, free(requested)) {
            (true, true) => Ok(requested.into()),
            (true, false) => Err(invalid(
                object,
                Cause::invalid(
                    "spec.clusterIPs",
                    &json!([requested]),
                    "failed to allocate IP: provided IP is already allocated",
                ),
            )),
            _ => Err(invalid(
                object,
                Cause::invalid(
                    "spec.clusterIPs",
                    &json!([requested]),
                    &format!("the provided IP is not in the service range {range} or is reserved"),
                ),
            )),
        };
    }

    let found = network.assignable(random()).map(|address| address.to_string()).find(|address| free(address));
    found.ok_or_else(|| {
        ApiError::Internal(format!(
            "all addresses in the service range {range} are allocated: delete unused Services"
        ))
    })
}

fn choose_ports(
    object: &mut Object,
    before: &[i64],
    view: &View,
    random: &dyn Fn() -> u64,
    owner: &str,
    plan: TransactionBuilder,
) -> Result<TransactionBuilder, ApiError> {
    let mut plan = plan;
    let mut taken = node_ports(object);
    let span = NODE_PORTS.end() - NODE_PORTS.start() + 1;
    let mut ports = object.0["spec"]["ports"].as_array().cloned().unwrap_or_default();
    for (index, port) in ports.iter_mut().enumerate() {
        let requested = port["nodePort"].as_i64().filter(|port| *port > 0);
        let free = |number: i64| view.get(format!("{PORTS}{number}").as_bytes()).is_none();
        let chosen = match requested {
            Some(number) if before.contains(&number) => continue,
            // A TCP and a UDP port may share one.
            Some(number)
                if object.list("/spec/ports")[..index]
                    .iter()
                    .any(|other| other["nodePort"] == number && other["protocol"] != port["protocol"]) =>
            {
                continue;
            }
            Some(number) if free(number) => number,
            Some(number) => {
                let field = format!("spec.ports[{index}].nodePort");
                return Err(invalid(
                    object,
                    Cause::invalid(&field, &json!(number), "provided port is already allocated"),
                ));
            }
            None if object.text("/spec/type") == "LoadBalancer"
                && object.0["spec"]["allocateLoadBalancerNodePorts"] == false =>
            {
                continue;
            }
            None => {
                let start = (random() % span as u64) as i64;
                let found = (0..span)
                    .map(|step| NODE_PORTS.start() + (start + step) % span)
                    .find(|n| !taken.contains(n) && free(*n));
                found.ok_or_else(|| ApiError::Internal("all node ports 30000-32767 are allocated".into()))?
            }
        };

        taken.push(chosen);
        port["nodePort"] = json!(chosen);

        let key = format!("{PORTS}{chosen}");
        plan = plan.expect_absent(&key).put(&key, owner);
    }

    object.0["spec"]["ports"] = json!(ports);
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use super::*;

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
            let ports =
                [0, 1].map(|at| new.list("/spec/ports").get(at).and_then(|port| port["nodePort"].as_i64()));
            assert_eq!(ports, expected);
        }
    }
}
