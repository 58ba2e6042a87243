//! Finds load balancer addresses that no client can reach, because ARP announces them outside their subnet, and
//! floating addresses that their provider would not move.

use std::collections::BTreeMap;

use api::Object;
use api::balancer::provider::{self, Fault, Provider, ProviderType, SERVER_ID, ServerId};
use api::balancer::{self, Mode, Range};
use api::network::SETTINGS_NAMESPACE;
use api::typed::ConditionStatus::False;
use api::typed::{AddressPool, Node};

use crate::finding::{Cause, Finding, link, listed};
use crate::reader::{Reader, condition};

pub fn examine(reader: &Reader<'_>, pool: &Object) -> Finding {
    let causes = arp_ranges(pool).filter_map(|range| range_cause(reader, pool, &range));
    let causes = causes.chain(provider_cause(pool)).chain(server_causes(reader, pool));

    Finding::new(Mode::of(pool).map_or("invalid", Mode::as_str), causes)
}

/// The cause of the pool from which a Service has its address.
pub fn service_cause(reader: &Reader<'_>, service: &Object) -> Option<Cause> {
    let (address, holder) = balancer::assigned_address(service)?;

    reader.list(AddressPool::KIND, "")?.iter().find_map(|pool| {
        if Mode::of(pool) == Some(Mode::Provider) && balancer::contains(pool, address) {
            // An address that has reached its holder works until the next move.
            if provider::routed_node(pool, address) == Some(holder) {
                return None;
            }

            let cause = provider_cause(pool)?;
            return Some(cause.via(link(AddressPool::KIND, pool, Mode::Provider.as_str())));
        }

        let range = arp_ranges(pool).find(|range| range.contains(&address))?;
        Some(range_cause(reader, pool, &range)?.via(link(AddressPool::KIND, pool, "arp")))
    })
}

/// The cause if a Service's new address is not published because its provider has yet to route it.
pub fn routing_cause(reader: &Reader<'_>, service: &Object) -> Option<Cause> {
    let address = balancer::pending_address(service)?;
    let holder = service.annotation(balancer::HOLDER_ANNOTATION)?;

    let pools = reader.list(AddressPool::KIND, "")?;
    let pool = pools
        .iter()
        .find(|pool| Mode::of(pool) == Some(Mode::Provider) && balancer::contains(pool, address))?;
    if provider::routed_node(pool, address) == Some(holder) {
        return None;
    }

    let message =
        format!("Service {} is waiting for the provider to route {address} to node {holder}", service.name());
    let remedy = format!("If this lasts, see 'skein why addresspool/{}'", pool.name());
    let link = link(AddressPool::KIND, pool, Mode::Provider.as_str());

    Some(Cause::progressing("AddressPending", &message).remedy(&remedy).via(link))
}

/// What the leader has found in its calls.
fn provider_cause(pool: &Object) -> Option<Cause> {
    let Provider { secret_name, .. } = Provider::of(pool)?;
    let entry = condition(pool, provider::READY, False)?;

    let remedy = match Fault::parse(entry.reason()) {
        Some(Fault::SecretUnusable | Fault::TokenRejected) => format!(
            "Put a token that may read and write into the key token of the Secret {SETTINGS_NAMESPACE}/{secret_name}"
        ),
        Some(Fault::RateLimited) => "Reduce the requests of the other programs that share this limit".into(),
        Some(Fault::AssignmentFailed) => {
            format!("Check the holder's annotation {SERVER_ID}, and that no other program moves the address")
        }
        Some(Fault::AddressUnknown) => "Create it at the provider, or remove it from the pool".into(),
        Some(Fault::ProviderUnavailable) | None => {
            "Check the pool's endpoint, the leader's connection to it, and the provider's status".into()
        }
    };

    let message = format!("Pool {} cannot fail over: {}", pool.name(), entry.message());
    Some(Cause::degraded(entry.reason(), &message).remedy(&remedy))
}

/// The nodes to which the provider cannot be told to route.
fn server_causes(reader: &Reader<'_>, pool: &Object) -> Vec<Cause> {
    let Some(Provider { provider_type, .. }) = Provider::of(pool) else { return Vec::new() };
    let nodes = reader.list(Node::KIND, "").unwrap_or_default();

    let mut nodes_by_server: BTreeMap<Option<ServerId>, Vec<&str>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| balancer::may_hold_addresses(node)) {
        nodes_by_server.entry(provider_type.server_of(node)).or_default().push(node.name());
    }

    let form = if provider_type == ProviderType::Hetzner { "NUMBER" } else { "ID" };
    let command = format!("'skein annotate --overwrite node NAME {SERVER_ID}={form}'");

    let causes = nodes_by_server.into_iter().filter_map(|(server, names)| match server {
        None => {
            let message = format!(
                "These nodes have no valid server ID, so they cannot hold the addresses of pool {}: {}",
                pool.name(),
                listed(names)
            );
            let remedy = format!("Run {command}, or give them the label {}", balancer::EXCLUDE_LABEL);
            Some(Cause::degraded("ServerIDMissing", &message).remedy(&remedy))
        }
        Some(server) if names.len() > 1 => {
            let message = format!("These nodes have the same server ID {server}: {}", listed(names));
            Some(Cause::degraded("ServerIDShared", &message).remedy(&format!("Correct it with {command}")))
        }
        Some(_) => None,
    });

    causes.collect()
}

fn arp_ranges(pool: &Object) -> impl Iterator<Item = Range> {
    let is_announced = Mode::of(pool) == Some(Mode::Arp);
    is_announced.then(|| balancer::ranges(pool)).into_iter().flatten()
}

fn range_cause(reader: &Reader<'_>, pool: &Object, range: &Range) -> Option<Cause> {
    if !reader.is_outside_node_networks(range) {
        return None;
    }

    let message = format!(
        "The addresses {}-{} of pool {} are not in the nodes' subnet, where ARP announces them",
        range.start(),
        range.end(),
        pool.name()
    );
    Some(
        Cause::degraded("PoolOutsideSubnet", &message)
            .remedy("Replace the pool with unused addresses of that subnet, or use a routed pool"),
    )
}
