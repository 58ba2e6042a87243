//! The API rules of the cluster's DNS settings that depend on the cluster.

use std::net::IpAddr;

use agent_cluster::identity::stored_network;
use api::errors::{ApiError, Cause};
use api::typed::{Namespace, Service, ServiceType};
use api::{Object, dns};
use control::features;
use raft_store::View;
use serde_json::json;

pub fn check(old: Option<&Object>, namespace: &Object, view: &View) -> Result<(), ApiError> {
    if !dns::is_changed(old, namespace) {
        return Ok(());
    }

    if view.version() < features::K3S_COMPATIBILITY {
        let why = "DNS settings require all nodes to be upgraded: 'skein cluster status' shows which are not";
        return Err(ApiError::Unavailable(why.into()));
    }

    let cluster_servers = stored_network(view).dns_addresses().map(IpAddr::V4);
    let (settings, _) = dns::Settings::of(namespace);
    let Some(server) =
        settings.forwarders.values().flatten().find(|server| cluster_servers.contains(&server.ip()))
    else {
        return Ok(());
    };

    let why = "is the cluster's own DNS server, so queries would loop";
    Err(ApiError::Invalid {
        kind: Namespace::KIND.kind.into(),
        group: String::new(),
        name: namespace.name().into(),
        causes: vec![Cause::invalid(&dns::field(dns::FORWARDERS), &json!(server.ip()), why)],
    })
}

/// The `kube-dns` Service cannot send queries to other pods, or publish the DNS server.
pub fn service_warnings(service: &Object, namespace: &str) -> Vec<String> {
    let spec = Service::of(service).spec();
    let is_exposed = matches!(spec.type_(), ServiceType::NodePort | ServiceType::LoadBalancer);
    let is_changed = service.name() == dns::SERVICE && (is_exposed || !spec.selector().is_empty());
    Vec::from_iter(dns::warning(service.name(), namespace).filter(|_| is_changed))
}

/// Warns about annotations that look like a misspelled DNS setting.
pub fn namespace_warnings(namespace: &Object) -> Vec<String> {
    let keys = namespace.meta().annotations().iter().map(|(key, _)| key);
    let unknown_keys = keys.filter(|key| key.starts_with("skein.dev/dns") && !dns::SETTINGS.contains(key));
    unknown_keys
        .map(|key| format!("{key} has no effect: the DNS settings are {}", dns::SETTINGS.join(" and ")))
        .collect()
}
