//! Creates the default objects, and recreates them if they are deleted: each namespace's service account and
//! CA certificate, the default network, the ServiceCIDR, the `kube-dns` Service, and the system priority classes.

use api::kinds::Kind;
use api::network::{Network, SETTINGS_NAMESPACE};
use api::typed::{
    self, ConfigMap, CustomResourceDefinition, PriorityClass, Service, ServiceAccount, ServiceCIDR,
};
use api::{Object, dns, service_accounts};
use serde_json::{Value, json};

use super::key::ObjectKey;
use super::step::{Context, Step};
use super::template;
use crate::features;

/// The objects of every namespace, by kind and name.
const NAMESPACE_OBJECTS: [(&Kind, &str); 2] =
    [(ServiceAccount::KIND, service_accounts::DEFAULT), (ConfigMap::KIND, service_accounts::ROOT_CA)];

/// The name of the ServiceCIDR that reports the Service range.
const SERVICE_RANGE: &str = "kubernetes";

/// Whether a namespace may have a default object of this kind and name.
pub fn is_default_object(kind: &Kind, name: &str) -> bool {
    NAMESPACE_OBJECTS.contains(&(kind, name)) || (kind, name) == (Service::KIND, dns::SERVICE)
}

/// Creates the missing default objects of an active namespace.
pub fn create_in_namespace(cx: &Context<'_>, namespace: &str) -> Step {
    let mut step = Step::default();
    let data = json!({"ca.crt": cx.ca_certificate});
    for (kind, name) in NAMESPACE_OBJECTS {
        let key = ObjectKey::new(kind, namespace, name);
        let is_ca_config_map = kind == ConfigMap::KIND;
        match cx.cached(&key) {
            None if is_ca_config_map => {
                create(cx, kind, namespace, json!({"metadata": {"name": name}, "data": data}), &mut step)
            }
            None => create(cx, kind, namespace, json!({"metadata": {"name": name}}), &mut step),
            Some(cached) if is_ca_config_map && *ConfigMap::of(cached.object()).data().json() != data => {
                let mut object = cached.object().clone();
                ConfigMap::edit(&mut object).data().set_json(data.clone());
                step.put(key, cached.kind, object);
            }
            Some(_) => {}
        }
    }

    // Earlier releases would reject the packets for its address, because it has no endpoints.
    if namespace == SETTINGS_NAMESPACE
        && cx.version >= features::K3S_COMPATIBILITY
        && cx.cached(&ObjectKey::new(Service::KIND, namespace, dns::SERVICE)).is_none()
    {
        create(cx, Service::KIND, namespace, dns_service(cx), &mut step);
    }

    if !step.writes.is_empty() {
        step.read_namespace(namespace);
    }

    step
}

/// It only publishes the address. Each node answers there itself.
fn dns_service(cx: &Context<'_>) -> Value {
    let [address, _] = cx.network.dns_addresses();
    let ports = [("dns", "UDP"), ("dns-tcp", "TCP")]
        .map(|(name, protocol)| json!({"name": name, "port": 53, "targetPort": 53, "protocol": protocol}));

    json!({
        "metadata": {"name": dns::SERVICE, "labels": {"k8s-app": dns::SERVICE, "kubernetes.io/cluster-service": "true"}},
        "spec": {"type": "ClusterIP", "clusterIP": address, "clusterIPs": [address], "ports": ports},
        "status": {"loadBalancer": {}},
    })
}

/// Creates the missing priority classes.
pub fn create_priority_classes(cx: &Context<'_>) -> Step {
    let mut step = Step::default();
    for (name, value, description) in api::priority::SYSTEM_CLASSES {
        if cx.cached(&ObjectKey::new(PriorityClass::KIND, "", name)).is_none() {
            let class = json!({"metadata": {"name": name}, "value": value, "description": description});
            create(cx, PriorityClass::KIND, "", class, &mut step);
        }
    }

    step
}

/// Creates the object for the default network.
pub fn create_default_network(cx: &Context<'_>) -> Step {
    let mut step = Step::default();
    let Network { name, cidr, vni, block_size, .. } = cx.network.default_network();
    if cx.cached(&ObjectKey::new(typed::Network::KIND, "", &name)).is_none() {
        let spec = json!({"cidr": cidr.to_string(), "vni": vni, "blockSize": block_size});
        create(cx, typed::Network::KIND, "", json!({"metadata": {"name": name}, "spec": spec}), &mut step);
    }

    step
}

/// Whether a change of this object may require creating the ServiceCIDR.
pub fn affects_service_range(kind: &Kind, name: &str) -> bool {
    (kind == ServiceCIDR::KIND && name == SERVICE_RANGE)
        || (kind == CustomResourceDefinition::KIND && name == ServiceCIDR::KIND.resource())
}

/// Creates the ServiceCIDR, unless a definition from before the kind was built in has its name.
pub fn create_service_range(cx: &Context<'_>) -> Step {
    let mut step = Step::default();
    let key = ObjectKey::new(ServiceCIDR::KIND, "", SERVICE_RANGE);
    let definition_key = ObjectKey::new(CustomResourceDefinition::KIND, "", &ServiceCIDR::KIND.resource());

    if cx.version >= features::LISTED_KINDS
        && cx.cached(&key).is_none()
        && cx.cached(&definition_key).is_none()
    {
        let ready = json!({
            "type": "Ready", "status": "True", "reason": "", "lastTransitionTime": cx.time(),
            "message": "Services get their addresses from this range",
        });
        let range = json!({
            "metadata": {"name": SERVICE_RANGE},
            "spec": {"cidrs": [cx.network.service_cidr.to_string()]},
            "status": {"conditions": [ready]},
        });
        create(cx, ServiceCIDR::KIND, "", range, &mut step);
    }

    step
}

pub fn create(cx: &Context<'_>, kind: &'static Kind, namespace: &str, object: Value, step: &mut Step) {
    let new = template::complete(cx, kind, namespace, Object(object));
    step.put(new.key, new.kind, new.object);
}
