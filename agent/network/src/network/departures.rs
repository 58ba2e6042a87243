//! Ends the connections that Services have translated to pods which are gone, so that their clients reconnect.
//!
//! A pod that stops normally closes its own. This covers one that was frozen, forcibly deleted or replaced on a node that
//! does not respond. The fabric itself ends those to dead nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::store::object_cache::ObjectCache;
use api::Object;
use api::containers::sandbox;
use api::typed::{EndpointSlice, Pod};
use parking_lot::Mutex;
use raft_store::View;
use tokio::sync::Notify;
use tracing::warn;

use super::services::endpoint_address;
use super::stable_addresses::Owner;

/// The least time between two searches. Each lists all of the node's translated connections.
const MIN_PAUSE: Duration = Duration::from_millis(500);
/// With many connections, the pause is this many times as long as the last search took.
const PAUSE_FACTOR: u32 = 10;

/// A pod that has addresses of its own.
#[derive(PartialEq)]
struct Resident {
    uid: String,
    addresses: Vec<Ipv4Addr>,
    /// Stable addresses lead to it without an EndpointSlice.
    is_in_stack: bool,
    /// Its node, once a taint of that node has evicted it.
    evicted_from: Option<String>,
}

impl Resident {
    fn of(object: &Object) -> Option<Resident> {
        let pod = Pod::of(object);
        let addresses = sandbox::addresses(object);
        if addresses.is_empty() || pod.has_ended() || pod.spec().host_network() {
            return None;
        }

        let is_evicted = object.is_deleting()
            && pod.status().conditions().any(|entry| entry.reason() == control::TAINT_EVICTION_REASON);

        Some(Resident {
            uid: object.uid().into(),
            addresses,
            is_in_stack: Owner::of(object).is_some(),
            evicted_from: is_evicted.then(|| pod.spec().node_name().into()),
        })
    }
}

#[derive(Default)]
struct Usage {
    /// A new pod may have the address before the object of the old one is deleted.
    pod_count: usize,
    was_endpoint: bool,
}

/// What the driver shares with [`run`].
#[derive(Default)]
pub struct Departed {
    addresses: Mutex<BTreeSet<Ipv4Addr>>,
    /// The Services that the rules have, from the time at which some address departed.
    applied: Mutex<Option<netfabric::Services>>,
    has_news: Notify,
}

impl Departed {
    /// Call it when the rules reflect the view that [`Departures`] has read.
    pub fn record_applied(&self, services: &netfabric::Services) {
        if !self.addresses.lock().is_empty() {
            *self.applied.lock() = Some(services.clone());
            self.has_news.notify_one();
        }
    }

    /// Call it before the rules can lead to a new pod with this address.
    pub fn record_reuse(&self, address: Ipv4Addr) {
        self.addresses.lock().remove(&address);
    }

    /// The addresses to which the rules no longer lead. Until then, a client's next packet could go there again.
    fn due(&self) -> BTreeSet<Ipv4Addr> {
        let Some(services) = self.applied.lock().take() else { return BTreeSet::new() };

        let mut addresses = self.addresses.lock().clone();
        for address in services.endpoint_addresses() {
            addresses.remove(&address);
        }

        addresses
    }
}

/// Finds the addresses of endpoints whose pods are gone, from view to view.
pub struct Departures {
    pods: ObjectCache<Resident>,
    slices: ObjectCache<Vec<Ipv4Addr>>,
    usage: BTreeMap<Ipv4Addr, Usage>,
    pub departed: Arc<Departed>,
}

impl Departures {
    pub fn new() -> Departures {
        let addresses_of = |slice: &Object| {
            Some(EndpointSlice::of(slice).endpoints().filter_map(endpoint_address).collect())
        };

        Departures {
            pods: ObjectCache::of(Pod::KIND, Resident::of),
            slices: ObjectCache::of(EndpointSlice::KIND, addresses_of),
            usage: BTreeMap::new(),
            departed: Arc::default(),
        }
    }

    /// Advances to this view. An evicted pod of a healthy node still stops normally.
    pub fn follow(&mut self, view: &View, is_unhealthy: impl Fn(&str) -> bool) {
        let Departures { usage, departed, .. } = self;
        let mut released: Vec<Ipv4Addr> = Vec::new();
        let mut written_off: Vec<Ipv4Addr> = Vec::new();

        self.pods.advance_to(view, |_, before, after| {
            released.extend(before.iter().flat_map(|pod| &pod.addresses));
            let Some(pod) = after else { return };

            for address in &pod.addresses {
                let usage = usage.entry(*address).or_default();
                usage.pod_count += 1;
                usage.was_endpoint |= pod.is_in_stack;

                if before.is_none_or(|before| before.uid != pod.uid || !before.addresses.contains(address)) {
                    departed.record_reuse(*address);
                }
            }

            if pod.evicted_from.as_deref().is_some_and(&is_unhealthy) {
                written_off.extend(&pod.addresses);
            }
        });

        self.slices.advance_to(view, |_, _, addresses| {
            for address in addresses.into_iter().flatten() {
                usage.entry(*address).and_modify(|usage| usage.was_endpoint = true);
            }
        });

        let mut gone = Vec::new();
        for address in released {
            let Some(entry) = usage.get_mut(&address) else { continue };

            entry.pod_count -= 1;
            if entry.pod_count == 0 && usage.remove(&address).is_some_and(|entry| entry.was_endpoint) {
                gone.push(address);
            }
        }

        let is_sole_endpoint = |address: &Ipv4Addr| {
            usage.get(address).is_some_and(|entry| entry.pod_count == 1 && entry.was_endpoint)
        };
        gone.extend(written_off.into_iter().filter(is_sole_endpoint));
        departed.addresses.lock().extend(gone);
    }
}

/// Runs until the process ends. It is no part of the driver, so that it delays no change of the rules.
pub async fn run(departed: Arc<Departed>) {
    loop {
        departed.has_news.notified().await;

        let due = Arc::new(departed.due());
        let start = clock::monotonic();

        if !due.is_empty() {
            let is_gone = {
                let due = due.clone();
                let departed = departed.clone();
                // A new pod may get the address during the search.
                move |address| due.contains(&address) && departed.addresses.lock().contains(&address)
            };

            if let Ok(Err(error)) = clock::blocking(move || netfabric::end_connections(is_gone)).await {
                warn!(%error, "cannot end the connections to deleted pods: their clients must time out");
            }
            departed.addresses.lock().retain(|address| !due.contains(address));
        }

        tokio::time::sleep(MIN_PAUSE.max(start.elapsed() * PAUSE_FACTOR)).await;
    }
}

#[cfg(test)]
mod tests {
    use agent_cluster::testing::Bed;
    use serde_json::json;

    use super::*;

    struct World {
        bed: Bed,
        departures: Departures,
    }

    impl World {
        /// The pods `a` and `b` are endpoints, and `c` is none. Their addresses end with 1, 2 and 3.
        fn new() -> World {
            let mut world = World { bed: Bed::new(&["host1"]), departures: Departures::new() };
            for (name, number) in [("a", 1), ("b", 2), ("c", 3)] {
                world.create_pod(name, number);
            }

            let endpoints = json!([{"addresses": ["10.42.1.1"]}, {"addresses": ["10.42.1.2"]}]);
            world.bed.create("EndpointSlice", json!({"metadata": {"name": "web"}, "endpoints": endpoints}));
            assert_eq!(world.departed(false), [0; 0]);
            world
        }

        fn create_pod(&mut self, name: &str, number: u8) {
            let status = json!({"phase": "Running", "podIP": format!("10.42.1.{number}")});
            self.bed.create(
                "Pod",
                json!({"metadata": {"name": name}, "spec": {"nodeName": "host1"}, "status": status}),
            );
        }

        fn end_pod(&mut self, name: &str) {
            self.bed.change("Pod", name, |pod| pod.0["status"]["phase"] = json!("Failed"));
        }

        fn departed(&mut self, is_node_unhealthy: bool) -> Vec<u8> {
            self.departures.follow(&self.bed.view(), |_| is_node_unhealthy);
            self.departures.departed.addresses.lock().iter().map(|address| address.octets()[3]).collect()
        }
    }

    #[test]
    fn only_the_end_of_an_endpoints_pod_counts() {
        let mut world = World::new();

        world.bed.change("EndpointSlice", "web", |slice| slice.0["endpoints"] = json!([]));
        assert_eq!(world.departed(true), [0; 0], "neither the Service nor the node's health");

        world.end_pod("a");
        world.end_pod("c");
        assert_eq!(world.departed(false), [1]);
        assert_eq!(world.departures.usage.len(), 1);
    }

    #[test]
    fn address_of_a_new_pod_is_left_alone() {
        let mut world = World::new();

        world.create_pod("early", 1);
        world.end_pod("a");
        world.end_pod("b");
        assert_eq!(world.departed(false), [2]);

        world.create_pod("late", 2);
        assert_eq!(world.departed(false), [0; 0]);
    }

    #[test]
    fn evicted_pod_departs_at_once_only_from_an_unhealthy_node() {
        let mut world = World::new();
        let evict = |pod: &mut Object| {
            pod.0["metadata"]["deletionTimestamp"] = json!("2027-01-01T00:00:00Z");
            pod.0["status"]["conditions"] = json!([{"reason": control::TAINT_EVICTION_REASON}]);
        };

        world.bed.change("Pod", "a", evict);
        assert_eq!(world.departed(false), [0; 0]);

        world.bed.change("Pod", "b", evict);
        assert_eq!(world.departed(true), [2]);
    }

    #[test]
    fn address_is_due_once_no_rule_leads_to_it() {
        let mut world = World::new();
        world.end_pod("a");
        world.end_pod("b");
        world.departed(false);

        let departed = &world.departures.departed;
        assert_eq!(departed.due(), BTreeSet::new());

        let mut services = netfabric::Services::default();
        services.set_stable_addresses([([10, 42, 9, 9].into(), [[10, 42, 1, 1].into()].into())].into());
        departed.record_applied(&services);
        assert_eq!(departed.due(), [Ipv4Addr::new(10, 42, 1, 2)].into());
    }
}
