//! Chooses the network that a Service belongs to.
//!
//! A Service moves only when all its pods are in other networks. Selected pods that it cannot route to are
//! reported.

use std::collections::BTreeSet;

use api::network::{self, DEFAULT, FOUND_IN, Network};
use api::typed::ConditionStatus::True;
use api::typed::{self, EndpointSlice};

use crate::conditions::{self, Condition};
use crate::key::ObjectKey;
use crate::step::{Context, Step};

const OTHER_NETWORK: &str = "PodsInOtherNetwork";

pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let Some(cached) = cx.cached(key) else { return step };

    let networks: Vec<Network> = cx
        .cache
        .of_kind(typed::Network::KIND)
        .filter_map(|(_, network)| Network::of(network.object()))
        .collect();

    let slices = cx.cache.controlled(cached.uid(), EndpointSlice::KIND);
    let pod_networks =
        slices.flat_map(|(_, slice)| EndpointSlice::of(slice.object()).endpoints()).filter_map(|endpoint| {
            let address = endpoint.addresses().next()?.parse().ok()?;
            Some(networks.iter().find(|network| network.cidr.contains(address))?.name.as_str())
        });
    let pod_networks: BTreeSet<&str> = pod_networks.collect();

    let mut service = cached.object().clone();
    let previous_network = cached.object().annotation(FOUND_IN).unwrap_or(DEFAULT);
    let current_network =
        pod_networks.get(previous_network).or(pod_networks.first()).copied().unwrap_or(previous_network);
    if current_network != previous_network {
        service.set_annotation(FOUND_IN, current_network);
    }

    let service_network = network::named_by(cached.object()).unwrap_or(current_network);
    match pod_networks.iter().find(|name| **name != service_network) {
        Some(other_network) => {
            let message = format!(
                "The Service is in network {service_network}: its pods in {other_network} receive no traffic"
            );
            conditions::set(
                &mut service,
                &Condition { name: OTHER_NETWORK, status: True, reason: OTHER_NETWORK, message: &message },
                &cx.time(),
            );

            step.warn((cached.kind, cached.object()), OTHER_NETWORK, message);
        }
        None => conditions::remove(&mut service, OTHER_NETWORK),
    }

    step.put_changed(key, cached, service);
    step
}
