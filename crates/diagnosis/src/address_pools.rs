//! Finds load balancer addresses that no client can reach, because ARP announces them outside their subnet.

use api::Object;
use api::balancer::{self, Mode, Range};
use api::typed::AddressPool;

use crate::finding::{Cause, Finding, link};
use crate::reader::Reader;

pub fn examine(reader: &Reader<'_>, pool: &Object) -> Finding {
    let causes = arp_ranges(pool).filter_map(|range| range_cause(reader, pool, &range));
    Finding::new(Mode::of(pool).map_or("invalid", Mode::as_str), causes)
}

/// The cause of the pool from which a Service has its address.
pub fn service_cause(reader: &Reader<'_>, service: &Object) -> Option<Cause> {
    let (address, _) = balancer::assigned_address(service)?;

    reader.list(AddressPool::KIND, "")?.iter().find_map(|pool| {
        let range = arp_ranges(pool).find(|range| range.contains(&address))?;
        Some(range_cause(reader, pool, &range)?.via(link(AddressPool::KIND, pool, "arp")))
    })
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
