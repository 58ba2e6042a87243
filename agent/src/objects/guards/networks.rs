//! Keeps a user's pods, Services and DNS names in their namespace's network, unless the user may `use` another.

use api::containers::{CONTAINER, HOSTNAME, NAME};
use api::errors::ApiError;
use api::network::{self, ALIASES, DEFAULT, FOUND_IN, NETWORK};
use api::typed::{Namespace, Network, ObjectMeta, Pod, PodTemplateSpec, Service};

use super::{Write, may_use, namespace_in};
use crate::access::Caller;
use crate::identity::stored_network;

pub(super) fn check(caller: &Caller, write: Write<'_>) -> Result<(), ApiError> {
    let templates = write.templates();
    if templates.is_none() && !matches!(write.kind.id(), Namespace::ID | Service::ID) {
        return Ok(());
    }
    let require = |network: &str, purpose: &str| match may_use(caller, Network::KIND, network) {
        true => Ok(()),
        false => Err(write.denied(format!(
            "User {:?} cannot use network {network:?}{purpose}: that needs the verb \"use\" on \
             networks.skein.dev, granted by a ClusterRoleBinding",
            caller.user.name
        ))),
    };
    if write.kind == Namespace::KIND {
        let [old, new] = [write.old, Some(write.new)]
            .map(|namespace| namespace.and_then(network::named_by).unwrap_or(DEFAULT));
        return if old == new { Ok(()) } else { require(new, "") };
    }
    let namespace = namespace_in(write.view, write.new.namespace());
    let own = namespace.as_deref().and_then(network::named_by).unwrap_or(DEFAULT);
    let (old, new) = match templates {
        Some((old, new)) => (old.map(PodTemplateSpec::metadata), new.metadata()),
        None => (write.old.map(|old| old.meta()), write.new.meta()),
    };
    // A Service without endpoints is in the network that its pods were last seen in.
    for key in [NETWORK, FOUND_IN] {
        let added =
            named(new, key).filter(|name| *name != own && old.and_then(|old| named(old, key)) != Some(name));
        added.map_or(Ok(()), |name| require(name, ""))?;
    }
    let Some((old_pod, new_pod)) = templates else { return Ok(()) };
    // A pod stays in the network of its address, even if its namespace has moved to another.
    let address = Pod::of(write.new).status().pod_ip().parse();
    let is_in_default = address.is_ok_and(|address| stored_network(write.view).pod_cidr.contains(address));
    let network = if is_in_default { DEFAULT } else { named(new, NETWORK).unwrap_or(own) };
    let stays = old.is_some_and(|old| named(old, NETWORK) == named(new, NETWORK));
    let known = old_pod.filter(|_| stays).map(dns_names).unwrap_or_default();
    // Everyone resolves the names of the default network, where one with a dot could replace any domain.
    let is_foreign = |name: &&str| network != own || (network == DEFAULT && name.contains('.'));
    match dns_names(new_pod).into_iter().filter(is_foreign).find(|name| !known.contains(name)) {
        Some(name) => require(network, &format!(" for the DNS name {name:?}")),
        None => Ok(()),
    }
}

fn named<'a>(metadata: ObjectMeta<'a>, key: &str) -> Option<&'a str> {
    metadata.annotations().get(key).filter(|name| !name.is_empty())
}

/// The names that a pod asks for in its network.
fn dns_names(pod: PodTemplateSpec<'_>) -> Vec<&str> {
    let metadata = pod.metadata();
    let aliases = named(metadata, ALIASES).into_iter().flat_map(|list| list.split(',')).map(str::trim);
    let own = (named(metadata, CONTAINER) == Some("true")).then(|| metadata.name());
    let names = [named(metadata, NAME).or(own), named(metadata, HOSTNAME)].into_iter().flatten();
    aliases.chain(names).filter(|name| !name.is_empty()).collect()
}
