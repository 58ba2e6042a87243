//! Passes this node's addresses of routed pools to [`netfabric::routed`].
//!
//! An address is added only once the packet rules cover it. Without them, it would lead to the host's own
//! programs.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use agent_cluster::clock::blocking;
use agent_cluster::store::object_cache::ObjectCache;
use agent_cores::timing::HOLDER_ROUND;
use api::balancer::{self, Mode, Range};
use api::typed::AddressPool;
use raft_store::View;
use tokio::sync::watch;
use tracing::warn;

/// The ranges of the routed pools.
pub struct RoutedPools(ObjectCache<Vec<Range>>);

impl RoutedPools {
    pub fn new() -> RoutedPools {
        RoutedPools(ObjectCache::of(AddressPool::KIND, |pool| {
            (Mode::of(pool) == Some(Mode::Routed)).then(|| balancer::ranges(pool).collect())
        }))
    }

    pub fn follow(&mut self, view: &View) {
        self.0.advance_to(view, |_, _, _| {});
    }

    pub fn contains(&self, address: Ipv4Addr) -> bool {
        self.0.values().flatten().any(|range| range.contains(&address))
    }

    /// Those of the addresses that are in a routed pool.
    pub fn select(&self, addresses: &BTreeSet<Ipv4Addr>) -> BTreeSet<Ipv4Addr> {
        addresses.iter().copied().filter(|address| self.contains(*address)).collect()
    }
}

/// The result of one check of this node's routed addresses.
#[derive(Clone, Default, PartialEq)]
pub struct Holding {
    pub addresses: BTreeSet<Ipv4Addr>,
    /// Whether a quorum has just confirmed that this node holds them.
    pub is_confirmed: bool,
}

/// Applies each holding to the addresses that are `covered` by the rules. Runs until the process ends.
pub async fn run(
    mut holdings: watch::Receiver<Holding>,
    mut covered: watch::Receiver<Option<BTreeSet<Ipv4Addr>>>,
) {
    // Until then, the addresses of the previous agent must stay.
    if covered.wait_for(Option::is_some).await.is_err() {
        return;
    }

    let mut last_error = None;
    loop {
        let holding = holdings.borrow_and_update().clone();
        let held = &holding.addresses & &covered.borrow_and_update().clone().unwrap_or_default();

        let Ok(result) = blocking(move || netfabric::routed::hold(&held, holding.is_confirmed)).await else {
            return;
        };

        let error = result.err().map(|error| error.to_string());
        if let Some(error) = &error
            && last_error.as_ref() != Some(error)
        {
            warn!(%error, "cannot update the addresses of routed pools; will retry");
        }
        last_error = error;

        tokio::select! {
            changed = holdings.changed() => if changed.is_err() { return },
            changed = covered.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(HOLDER_ROUND), if last_error.is_some() => {}
        }
    }
}
