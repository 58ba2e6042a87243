//! Resolves the Services of routes to endpoints.
//!
//! As with Services, pods on dead nodes get no traffic, and terminating pods and pods on suspected nodes get it
//! only if no others are left.

use std::collections::{BTreeMap, BTreeSet};

use agent_cluster::clock;
use agent_cluster::identity::roster;
use agent_cluster::store::object_cache::{Key, ObjectCache};
use api::typed::{EndpointSlice, Node, Service, ServicePort};
use api::{keys, typed};
use control::features;
use control::health::Health;
use ingress::{Endpoints, Hold, Phase, Protocol};
use raft_store::View;
use serde_json::Value;

use crate::network::holds::{self, Holds, Supply};
use crate::network::networks::Networks;
use crate::network::services::{Candidate, Slice, Tier, slice};
use crate::network::unhealthy::UnhealthyNode;

#[derive(PartialEq)]
struct ServiceSpec {
    ports: Vec<Value>,
    external_name: String,
    hold: Option<holds::Request>,
}

pub struct Backends {
    services: ObjectCache<ServiceSpec>,
    slices: ObjectCache<Slice>,
    /// The keys of Services and their slices.
    slices_by_service: BTreeSet<(Key, Key)>,
    unhealthy: ObjectCache<UnhealthyNode>,
    suspected: BTreeSet<String>,
    holds: Holds<Key>,
    are_holds_enabled: bool,
}

impl Default for Backends {
    fn default() -> Backends {
        Backends {
            services: ObjectCache::of(Service::KIND, |service| {
                let spec = Service::of(service).spec();
                Some(ServiceSpec {
                    ports: spec.ports().map(Value::from).collect(),
                    external_name: spec.external_name().into(),
                    hold: holds::Request::of_service(service),
                })
            }),
            slices: ObjectCache::of(EndpointSlice::KIND, slice),
            slices_by_service: BTreeSet::new(),
            unhealthy: ObjectCache::of(Node::KIND, UnhealthyNode::of),
            suspected: BTreeSet::new(),
            holds: Holds::new(),
            are_holds_enabled: false,
        }
    }
}

impl Backends {
    /// Advances to this view. Returns the keys of the changed Services, or `None` if a node's health has changed.
    pub fn follow(&mut self, view: &View, suspected: BTreeSet<String>) -> Option<BTreeSet<Key>> {
        let mut affects_all = std::mem::replace(&mut self.suspected, suspected) != self.suspected;
        let are_holds_enabled = view.version() >= features::HELD_REQUESTS;
        affects_all |= std::mem::replace(&mut self.are_holds_enabled, are_holds_enabled) != are_holds_enabled;

        let mut changed_services = BTreeSet::new();
        self.unhealthy.advance_to(view, |_, _, _| affects_all = true);
        self.services.advance_to(view, |key, _, _| changed_services.extend([key.clone()]));
        self.slices.advance_to(view, |key, old, new| {
            if let Some(old) = old {
                self.slices_by_service.remove(&(old.service.clone(), key.clone()));
            }
            self.slices_by_service.extend(new.map(|new| (new.service.clone(), key.clone())));
            changed_services.extend(old.iter().chain(&new).map(|slice| slice.service.clone()));
        });

        let mut observed_services = changed_services.clone();
        if affects_all {
            observed_services.extend(self.holds.keys().cloned());
        }
        changed_services.extend(self.follow_holds(view, &observed_services));

        (!affects_all).then_some(changed_services)
    }

    /// Records the endpoints of these Services. Returns those whose hold has changed for another reason.
    fn follow_holds(&mut self, view: &View, services: &BTreeSet<Key>) -> BTreeSet<Key> {
        let now = clock::monotonic();

        for key in services {
            let Some(request) = self.services.get(key).and_then(|spec| spec.hold.clone()) else {
                self.holds.remove(key, now);
                continue;
            };

            let slices = self.slice_keys(key.clone()).filter_map(|key| self.slices.get(key));
            let tiers =
                slices.flat_map(|slice| &slice.endpoints).filter_map(|candidate| self.tier(candidate));
            let supply = Supply::of(tiers.min());
            self.holds.observe(key, request, supply, now);
        }

        let changed_services = self.holds.advance(view, now);
        // The packet rules count the same waits.
        self.holds.take_ended();

        changed_services
    }

    /// `None` on a dead node.
    fn tier(&self, candidate: &Candidate) -> Option<Tier> {
        let node = self.unhealthy.values().find(|node| node.name == candidate.node);
        if node.is_some_and(|node| node.health == Health::Dead) {
            return None;
        }

        Some(candidate.tier(node.is_some() || self.suspected.contains(&candidate.node)))
    }

    /// The address blocks of dead nodes, except this one: a node that returns may read of its own death.
    pub fn dead_blocks(&self, view: &View, own_name: &str) -> Vec<api::prefix::Ipv4Net> {
        let is_dead = |node: &&UnhealthyNode| node.health == Health::Dead && node.name != own_name;
        let dead_nodes: Vec<_> = self.unhealthy.values().filter(is_dead).collect();
        if dead_nodes.is_empty() {
            return Vec::new();
        }

        let networks = Networks::from_view(view);
        let mut blocks = Vec::new();
        for member in roster::read_members(view) {
            if let Some(node) = dead_nodes.iter().find(|node| node.name == member.name) {
                blocks.extend(node.blocks(&member, &networks));
            }
        }

        blocks
    }

    fn hold(&self, service: &Key, port: &str, best_tier: Option<Tier>) -> Option<Hold> {
        if !self.are_holds_enabled {
            return None;
        }

        let limit = self.services.get(service)?.hold.as_ref()?.limit;
        let phase = match self.holds.phase(service) {
            Some(holds::Phase::Waiting { until }) => Phase::Waiting { until },
            _ if best_tier == Some(Tier::ReadySuspected) => Phase::Suspected,
            Some(holds::Phase::Starting { until }) => Phase::Starting { until },
            None => Phase::Idle,
        };
        Some(Hold { backend: format!("{}:{port}", String::from_utf8_lossy(service)), limit, phase })
    }

    /// The backend's endpoints, or why it can have none. Adds the keys of the Services that it reads to `read_keys`.
    pub fn endpoints(
        &self,
        backend: &ingress::ServicePort,
        read_keys: &mut BTreeSet<Key>,
    ) -> Result<Endpoints, String> {
        let (mut key, mut port, external_name) =
            self.service_port(&backend.namespace, &backend.service, &backend.port, read_keys)?;
        let protocol =
            backend.protocol.or_else(|| Protocol::from_name(port.app_protocol()?)).unwrap_or_default();
        // An external name is either another Service of the cluster, or is dialed as it is.
        if !external_name.is_empty() {
            let number = if port.exists() { port.port().to_string() } else { backend.port.clone() };
            let cluster_name =
                external_name.trim_end_matches('.').trim_end_matches(".cluster.local").strip_suffix(".svc");
            let Some((name, namespace)) = cluster_name.and_then(|cluster_name| cluster_name.split_once('.'))
            else {
                let ready = number.parse().map(|number| (external_name.into(), number)).into_iter().collect();
                return Ok(Endpoints { protocol, ready, ..Endpoints::default() });
            };

            (key, port, _) = self.service_port(namespace, name, &number, read_keys)?;
        }

        let mut tiers: BTreeMap<Tier, Vec<(String, u16)>> = BTreeMap::new();
        let mut lost = Vec::new();
        for slice in self.slice_keys(key.clone()).filter_map(|key| self.slices.get(key)) {
            let Some((_, number)) = slice.ports.iter().find(|(name, _)| name == port.name()) else {
                continue;
            };

            for candidate in &slice.endpoints {
                let address = (candidate.endpoint_address.to_string(), *number);
                match self.tier(candidate) {
                    Some(tier) => tiers.entry(tier).or_default().push(address),
                    None => lost.push(address),
                }
            }
        }

        let hold = self.hold(&key, port.name(), tiers.keys().next().copied());
        let ready = tiers.pop_first().map(|(_, addresses)| addresses).unwrap_or_default();
        // A terminating pod on a healthy node is not lost: it finishes the requests that it has.
        tiers.remove(&Tier::Terminating);
        lost.extend(tiers.into_values().flatten());

        Ok(Endpoints { protocol, ready, lost, reach: None, hold })
    }

    /// The keys of a Service's EndpointSlices.
    pub fn slice_keys(&self, service: Key) -> impl Iterator<Item = &Key> {
        let pairs = self.slices_by_service.range((service.clone(), Key::new())..);
        pairs.take_while(move |(other, _)| *other == service).map(|(_, slice)| slice)
    }

    /// The Service's key, the port and the external name. A Service with an external name need not list the port.
    fn service_port(
        &self,
        namespace: &str,
        name: &str,
        name_or_number: &str,
        read_keys: &mut BTreeSet<Key>,
    ) -> Result<(Key, ServicePort<'_>, &str), String> {
        let key = keys::object(Service::KIND, namespace, name).into_bytes();
        read_keys.insert(key.clone());

        let ServiceSpec { ports, external_name, .. } = self
            .services
            .get(&key)
            .ok_or_else(|| format!("Service {name} not found in namespace {namespace}"))?;
        let is_wanted = |port: &ServicePort<'_>| {
            let is_named = !name_or_number.is_empty() && port.name() == name_or_number;
            port.protocol() != typed::Protocol::UDP
                && (is_named || name_or_number.parse::<i64>() == Ok(port.port()))
        };
        let unlisted_port = (!external_name.is_empty()).then_some(ServicePort::new(&Value::Null));
        let port = ports.iter().map(ServicePort::new).find(is_wanted).or(unlisted_port);

        Ok((
            key,
            port.ok_or_else(|| {
                format!(
                    "Service {name} has no port {name_or_number}: use a port of the Service, not of its pods"
                )
            })?,
            external_name,
        ))
    }
}
