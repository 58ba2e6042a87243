//! Checks what a write changes in a pod's networks and shared namespaces, whoever makes it.

use agent_cluster::identity::stored_network;
use agent_cluster::store::shared_object;
use api::Object;
use api::containers::sandbox::{SANDBOX, Sandbox};
use api::errors::ApiError;
use api::keys;
use api::network::Network;
use api::typed::{self, Pod, PodTemplateSpec};
use control::features;

use super::{WriteAttempt, pod_security};
use crate::access::Caller;

pub(super) fn check(caller: &Caller, write: WriteAttempt<'_>) -> Result<(), ApiError> {
    let Some((old, new)) = write.templates() else { return Ok(()) };
    let annotation_of =
        |pod: PodTemplateSpec<'_>| pod.metadata().annotations().get(SANDBOX).map(String::from);

    if old.is_none() && write.kind == Pod::KIND {
        pod_security::warn(caller, unpublished_ports_warning(write));
    }
    if old.and_then(annotation_of) == annotation_of(new) {
        return Ok(());
    }

    if write.view.version() < features::CONTAINERS && annotation_of(new).is_some() {
        let why = "several networks, fixed addresses and shared namespaces require all nodes to be upgraded: 'skein cluster status' shows which are not";
        return Err(ApiError::Unavailable(why.into()));
    }

    let sandbox_of = |pod: PodTemplateSpec<'_>| Sandbox::of(&Object(pod.json().clone()));
    let old = old.map(|old| sandbox_of(old).unwrap_or_default());
    sandbox_of(new).and_then(|sandbox| check_change(write, old, &sandbox, new)).map_err(ApiError::BadRequest)
}

fn check_change(
    write: WriteAttempt<'_>,
    old: Option<Sandbox>,
    new: &Sandbox,
    pod: PodTemplateSpec<'_>,
) -> Result<(), String> {
    new.check()?;
    if pod.spec().host_network() && (new.networks.is_some() || new.network_of.is_some()) {
        return Err("a container on the host's network cannot have other networks".into());
    }

    let fixed_addresses =
        new.networks.iter().flatten().filter_map(|endpoint| Some((&endpoint.network, endpoint.address?)));
    for (name, address) in fixed_addresses {
        // The node reports a missing network.
        network(write, name).map_or(Ok(()), |network| network.check_fixed(address))?;
    }

    if write.kind != Pod::KIND && new.neighbours().next().is_some() {
        return Err(format!(
            "a pod template cannot join the namespaces of another pod: remove that from {SANDBOX}"
        ));
    }

    let immutable_part = |sandbox: Sandbox| Sandbox { networks: None, links: Vec::new(), ..sandbox };
    if write.kind == Pod::KIND && old.is_some_and(|old| immutable_part(old) != immutable_part(new.clone())) {
        return Err(format!(
            "only the networks and links in {SANDBOX} can be changed: recreate the container"
        ));
    }

    Ok(())
}

fn network(write: WriteAttempt<'_>, name: &str) -> Option<Network> {
    if name == api::network::DEFAULT {
        return Some(stored_network(write.view).default_network());
    }
    Network::of(&*shared_object(write.view.get(keys::object(typed::Network::KIND, "", name).as_bytes())?)?)
}

/// A warning about host ports that will not be opened.
fn unpublished_ports_warning(write: WriteAttempt<'_>) -> Option<String> {
    let mut ports = Pod::of(write.new).spec().ports();
    ports.find(|port| port.host_port() != 0)?;

    let namespace = super::namespace_in(write.view, write.new.namespace());
    let home_network = namespace.as_deref().and_then(api::network::named_by).unwrap_or(api::network::DEFAULT);
    let endpoints = Sandbox::of(write.new).ok()?.endpoints(write.new, home_network);
    let is_internal = |name: &str| network(write, name).is_some_and(|network| network.is_internal);

    (!endpoints.is_empty() && endpoints.iter().all(|endpoint| is_internal(&endpoint.network)))
        .then(|| "ports are not published while the container has only internal networks".into())
}
