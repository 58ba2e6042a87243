//! Keeps a user's pods, Services and DNS names in their namespace's network, unless the user may `use` another.

use std::collections::BTreeSet;

use agent_cluster::identity::stored_network;
use api::Object;
use api::containers::sandbox::{Report, Sandbox};
use api::containers::{CONTAINER, HOSTNAME, NAME};
use api::errors::{ApiError, Reason};
use api::network::{self, DEFAULT, FOUND_IN, NETWORK};
use api::typed::{Namespace, Network, ObjectMeta, Pod, PodTemplateSpec, Service};

use super::{WriteAttempt, may_use, namespace_in};
use crate::access::Caller;
use crate::objects::network::neighbours;

pub(super) fn check(caller: &Caller, write: WriteAttempt<'_>) -> Result<(), ApiError> {
    let templates = write.templates();
    if templates.is_none() && !matches!(write.kind.id(), Namespace::ID | Service::ID) {
        return Ok(());
    }

    let require = |network: &str, purpose: &str| {
        if may_use(caller, Network::KIND, network) {
            Ok(())
        } else {
            Err(write.denied_for(
                Reason::MissingPermission,
                format!(
                    "User {:?} cannot use network {network:?}{purpose}: that needs the verb \"use\" on \
             networks.skein.dev, granted by a ClusterRoleBinding",
                    caller.user.name
                ),
            ))
        }
    };

    if write.kind == Namespace::KIND {
        let [old, new] = [write.old, Some(write.new)]
            .map(|namespace| namespace.and_then(network::named_by).unwrap_or(DEFAULT));
        return if old == new { Ok(()) } else { require(new, "") };
    }

    let namespace = namespace_in(write.view, write.new.namespace());
    let home_network = namespace.as_deref().and_then(network::named_by).unwrap_or(DEFAULT);
    let (old, new) = match templates {
        Some((old, new)) => (old.map(PodTemplateSpec::metadata), new.metadata()),
        None => (write.old.map(|old| old.meta()), write.new.meta()),
    };

    // A Service without endpoints is in the network that its pods were last seen in.
    for key in [NETWORK, FOUND_IN] {
        let added_network = non_empty_annotation(new, key).filter(|name| {
            *name != home_network && old.and_then(|old| non_empty_annotation(old, key)) != Some(name)
        });
        added_network.map_or(Ok(()), |name| require(name, ""))?;
    }

    let Some((old_pod, new_pod)) = templates else { return Ok(()) };
    let pod = |template: PodTemplateSpec<'_>| Object(template.json().clone());
    let old_pod = old_pod.map(pod);
    let new_pod = pod(new_pod);
    let old_networks = old_pod.as_ref().map(|old| networks(write, old, home_network)).unwrap_or_default();
    let names = dns_names(&new_pod, &networks(write, &new_pod, home_network));

    // A pod can use the networks of those whose namespaces it joins.
    if write.old.is_none() && write.kind == Pod::KIND {
        let neighbour_networks = neighbours(write.view, write.new)
            .into_iter()
            .flat_map(|other| networks(write, &other, home_network));
        neighbour_networks.filter(|name| name != home_network).try_for_each(|name| require(&name, ""))?;
    }

    // The networks that the pod newly connects to.
    let endpoints_of = |pod: &Object| Sandbox::of(pod).unwrap_or_default().endpoints(pod, home_network);
    let old_endpoints = old_pod.as_ref().map(endpoints_of).unwrap_or_default();
    let added_endpoints = endpoints_of(&new_pod)
        .into_iter()
        .filter(|new| old_endpoints.iter().all(|old| old.network != new.network));
    added_endpoints
        .filter(|new| new.network != home_network)
        .try_for_each(|new| require(&new.network, ""))?;

    let old_names = old_pod.map(|old| dns_names(&old, &old_networks)).unwrap_or_default();
    // Everyone resolves the names of the default network, where one with a dot could replace any domain.
    let is_foreign = |(network, name): &&(String, String)| {
        network != home_network || (network == DEFAULT && name.contains('.'))
    };
    match names.difference(&old_names).find(is_foreign) {
        Some((network, name)) => require(network, &format!(" for the DNS name {name:?}")),
        None => Ok(()),
    }
}

fn non_empty_annotation<'a>(metadata: ObjectMeta<'a>, key: &str) -> Option<&'a str> {
    metadata.annotations().get(key).filter(|name| !name.is_empty())
}

/// The networks that a pod asks for, and those that it is in: it stays there even if its namespace moves to another.
fn networks(write: WriteAttempt<'_>, pod: &Object, home_network: &str) -> BTreeSet<String> {
    let requested_networks = Sandbox::of(pod)
        .unwrap_or_default()
        .endpoints(pod, home_network)
        .into_iter()
        .map(|endpoint| endpoint.network);
    let reported_networks =
        Report::of(pod).unwrap_or_default().interfaces.into_iter().map(|endpoint| endpoint.network);
    let address = Pod::of(pod).status().pod_ip().parse();
    let is_in_default = address.is_ok_and(|address| stored_network(write.view).pod_cidr.contains(address));
    requested_networks.chain(reported_networks).chain(is_in_default.then(|| DEFAULT.into())).collect()
}

/// The names that a pod asks for, each with one of these networks.
fn dns_names(pod: &Object, networks: &BTreeSet<String>) -> BTreeSet<(String, String)> {
    let metadata = pod.meta();
    let sandbox = Sandbox::of(pod).unwrap_or_default();
    let container_name = (non_empty_annotation(metadata, CONTAINER) == Some("true")).then(|| metadata.name());
    let common_names =
        [non_empty_annotation(metadata, NAME).or(container_name), non_empty_annotation(metadata, HOSTNAME)]
            .into_iter()
            .flatten();
    let pairs = networks.iter().flat_map(|network| {
        let names =
            sandbox.aliases_in(pod, network).into_iter().chain(common_names.clone().map(String::from));
        names.filter(|name| !name.is_empty()).map(|name| (network.clone(), name))
    });

    pairs.collect()
}
