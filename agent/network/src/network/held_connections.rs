//! Turns the waits of Services and stable addresses into the holds of the packet rules, and counts them.

use std::net::Ipv4Addr;
use std::time::Instant;

use agent_cluster::metrics::METRICS;
use agent_cluster::store::object_cache::Key;
use netfabric::{Hold, Protocol, Service};
use raft_store::View;

use super::holds::{Holds, Phase};
use super::services::Services;
use super::stable_addresses::backends::Backends;

/// What clients connect to.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Service(Key),
    StableAddress(Ipv4Addr),
}

pub struct HeldConnections {
    holds: Holds<Target>,
}

impl HeldConnections {
    pub fn new() -> HeldConnections {
        HeldConnections { holds: Holds::new() }
    }

    /// Records the endpoints that the rules are about to get.
    pub fn observe(&mut self, services: &mut Services, backends: &Backends, now: Instant) {
        for (key, request) in services.take_hold_changes() {
            let target = Target::Service(key);
            match request {
                Some((request, supply)) => self.holds.observe(&target, request, supply, now),
                None => self.holds.remove(&target, now),
            }
        }

        let requests = backends.hold_requests(services.excluded());
        let is_withdrawn = |target: &&Target| matches!(target, Target::StableAddress(address) if !requests.contains_key(address));
        let withdrawn_targets: Vec<Target> = self.holds.keys().filter(is_withdrawn).cloned().collect();

        for target in withdrawn_targets {
            self.holds.remove(&target, now);
        }
        for (address, (request, supply)) in requests {
            self.holds.observe(&Target::StableAddress(address), request, supply, now);
        }
    }

    /// Advances to this view and time. Returns whether the holds may have changed.
    pub fn advance(&mut self, view: &View, now: Instant) -> bool {
        let changed_targets = self.holds.advance(view, now);

        for wait in self.holds.take_ended() {
            METRICS.count_hold(wait.duration, wait.is_replaced);
        }
        let waiting = self.holds.phases().filter(|(_, phase)| matches!(phase, Phase::Waiting { .. }));
        METRICS.active_holds.set(waiting.count() as i64);

        !changed_targets.is_empty()
    }

    pub fn next_expiry(&self) -> Option<Instant> {
        self.holds.next_expiry()
    }

    pub fn desired(&self, services: &Services, backends: &Backends) -> netfabric::Holds {
        let mut all_holds = netfabric::Holds::new();

        for (target, phase) in self.holds.phases() {
            let holds = match target {
                Target::Service(key) => {
                    services.get(key).map_or(Vec::new(), |service| of_service(service, phase))
                }
                Target::StableAddress(address) => of_stable_address(*address, backends, phase),
            };

            let (Phase::Waiting { until } | Phase::Starting { until }) = phase;
            all_holds.extend(holds.into_iter().map(|hold| (hold, until)));
        }

        all_holds
    }
}

fn of_service(service: &Service, phase: Phase) -> Vec<Hold> {
    let balancer_address = service.traffic.balancer.as_ref().map(|balancer| balancer.address);
    let mut holds = Vec::new();

    for port in service.ports.iter().filter(|port| port.protocol == Protocol::Tcp) {
        match phase {
            Phase::Waiting { .. } => {
                let addresses = [service.vip].into_iter().chain(balancer_address);
                holds.extend(addresses.map(|address| Hold::Port { address, port: port.port }));
                holds.extend(port.node_port.map(Hold::NodePort));
            }
            Phase::Starting { .. } => {
                holds.extend(port.endpoints.iter().copied().map(Hold::StartingEndpoint))
            }
        }
    }

    holds
}

fn of_stable_address(address: Ipv4Addr, backends: &Backends, phase: Phase) -> Vec<Hold> {
    let pod_addresses = backends.pod_addresses(address);

    match phase {
        Phase::Waiting { .. } => {
            // A health check may connect to the name of its own service.
            let exemptions = pod_addresses.map(|client| Hold::Exemption { client, address });
            exemptions.chain([Hold::Address(address)]).collect()
        }
        Phase::Starting { .. } => pod_addresses.map(Hold::StartingPod).collect(),
    }
}
