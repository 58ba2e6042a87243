//! Keeps the cluster DNS records current, for the DNS server in `netfabric`. A change of a Service or pod replaces
//! only its own records.

mod pods;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::store::PrefixChanges;
use agent_cluster::store::object_cache::{Key, ObjectCache};
use api::network::{self, ClusterNetwork};
use api::reference::OWN_REGISTRY;
use api::{Object, typed};
use netfabric::Protocol;
use netfabric::dns::{
    CustomRecords, DnsServer, NamedEndpoint, NamedPod, NamedPort, NamedService, Rank, Records, SERVER,
    ServiceAddresses,
};
use raft_store::{Revision, View};
use tokio::sync::watch;
use tracing::warn;

use crate::network::networks::{NetworkChoice, Networks};
use crate::network::platform::PlatformPods;
use crate::network::services::{endpoint_address, is_ready, port_number, service_key, unready};
use crate::network::{FabricHandle, fixed, resolv_conf, stable_addresses};

/// The packet rules lead port 53 of the server's addresses here, which leaves that port to programs on the host.
pub const LISTEN_PORT: u16 = 10_053;

/// Interval for rereading the host's resolv.conf, and for retrying an address that could not be bound.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const BIND_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves DNS at this node's addresses until the process ends.
pub async fn run(cluster: Arc<Cluster>, fabric: FabricHandle) {
    // Clients would trust answers from a stale or empty state.
    cluster.store.startup_view().await;

    let kinds =
        [typed::Service::KIND, typed::EndpointSlice::KIND, typed::Pod::KIND, typed::NetworkPolicy::KIND];
    let mut changes = cluster
        .store
        .subscribe()
        .kinds(&kinds)
        .kinds(&[typed::Node::KIND])
        .kinds(&Networks::KINDS)
        .prefix(stable_addresses::PREFIX)
        .prefix(fixed::CLAIMS_PREFIX);
    let cluster_dns @ [local_address, _] = cluster.network().dns_addresses();

    let mut names = Names::new(*cluster.network());
    names.node = cluster.name().into();
    names.run_dir = cluster.config.run.clone();
    names.search = search_domains();

    let (sender, records) = watch::channel(Records::default());
    names.follow(&changes.view(), &sender);

    let mut forwarders = upstreams(&cluster.config.upstream_dns, cluster_dns);
    let mut server = DnsServer::new(records, forwarders.clone(), local_address);
    let mut domain_forwarders = names.forwarders();
    server.forward_domains(domain_forwarders.clone());
    fabric.dns_revision.send_replace(names.revision);

    let mut ticks = tokio::time::interval(CHECK_INTERVAL);
    let mut was_listening = None;
    loop {
        tokio::select! {
            changed = changes.changed() => {
                if changed.is_err() {
                    return;
                }
                let has_new_networks = names.follow(&changes.view(), &sender);
                if std::mem::replace(&mut domain_forwarders, names.forwarders()) != domain_forwarders {
                    server.forward_domains(domain_forwarders.clone());
                }
                fabric.dns_revision.send_replace(names.revision);
                if !has_new_networks {
                    continue;
                }
            }
            _ = ticks.tick() => {
                ticks.reset_at(agent_cluster::clock::next_tick(CHECK_INTERVAL));

                let current_upstreams = upstreams(&cluster.config.upstream_dns, cluster_dns);
                if std::mem::replace(&mut forwarders, current_upstreams.clone()) != current_upstreams {
                    server.forward_to(current_upstreams);
                }
                names.search = search_domains();
                sender.send_modify(|records| records.set_search(&names.search));
            }
        }

        let blocks = names.networks.all().filter_map(|network| network.block(cluster.identity.member.block));
        let addresses: Vec<SocketAddr> = blocks
            .map(network::node_address)
            .chain([local_address])
            .map(|ip| (ip, LISTEN_PORT).into())
            .collect();

        let result = server.listen(&addresses);
        if result.is_err() {
            ticks.reset_after(BIND_RETRY_DELAY);
        }

        let is_listening = result.is_ok();
        if was_listening != Some(is_listening) {
            was_listening = Some(is_listening);
            match result {
                Ok(()) => tracing::info!(?addresses, "DNS server is listening"),
                Err(error) => warn!(%error, "DNS server cannot listen yet"),
            }
        }
    }
}

fn search_domains() -> Vec<String> {
    resolv_conf::parse(&resolv_conf::read()).search
}

/// The configured servers, or else the host's, without the cluster's own.
fn upstreams(configured: &[IpAddr], cluster_dns: [Ipv4Addr; 2]) -> Vec<SocketAddr> {
    let servers: Vec<IpAddr> = if configured.is_empty() {
        resolv_conf::parse(&resolv_conf::read()).servers
    } else {
        configured.to_vec()
    };

    let excluded = cluster_dns.map(IpAddr::V4);
    servers.into_iter().filter(|ip| !excluded.contains(ip)).map(|ip| SocketAddr::new(ip, 53)).collect()
}

/// The objects that have DNS names, updated from view to view.
struct Names {
    settings: ClusterNetwork,
    networks: Networks,
    /// Without their endpoints, which are in the slices.
    services: ObjectCache<(NamedService, NetworkChoice)>,
    slices: ObjectCache<Slice>,
    /// The keys of Services and their slices.
    slices_by_service: BTreeSet<(Key, Key)>,
    /// The Services as they are in the records, with an address in each of their networks.
    published: BTreeMap<Key, (NamedService, Vec<Ipv4Addr>)>,
    pods: ObjectCache<Arc<pods::Pod>>,
    platform_pods: PlatformPods,
    stable_address_changes: PrefixChanges,
    /// The stable addresses as they are in the records.
    stable_addresses: Vec<NamedPod>,
    /// The namespace of each NetworkPolicy.
    policies: ObjectCache<String>,
    /// The namespaces that have one.
    restricted_namespaces: BTreeSet<String>,
    nodes: ObjectCache<(String, Ipv4Addr)>,
    /// At most one.
    custom_settings: ObjectCache<api::dns::Settings>,
    /// This node's name and run directory.
    node: String,
    run_dir: PathBuf,
    search: Vec<String>,
    is_built: bool,
    revision: Revision,
}

/// A slice's endpoints.
#[derive(PartialEq)]
struct Slice {
    service: Key,
    endpoints: Vec<NamedEndpoint>,
    unready: Vec<Ipv4Addr>,
}

impl Names {
    fn new(settings: ClusterNetwork) -> Names {
        Names {
            settings,
            networks: Networks::new(&settings),
            services: ObjectCache::of(typed::Service::KIND, |service| {
                Some((named_service(service)?, NetworkChoice::of(service)))
            }),
            slices: ObjectCache::of(typed::EndpointSlice::KIND, named_slice),
            slices_by_service: BTreeSet::new(),
            published: BTreeMap::new(),
            pods: ObjectCache::of(typed::Pod::KIND, move |pod| pods::of(pod, &settings).map(Arc::new)),
            platform_pods: PlatformPods::new(),
            stable_address_changes: PrefixChanges::watching([stable_addresses::PREFIX, fixed::CLAIMS_PREFIX]),
            stable_addresses: Vec::new(),
            restricted_namespaces: BTreeSet::new(),
            policies: ObjectCache::of(typed::NetworkPolicy::KIND, |policy| Some(policy.namespace().into())),
            nodes: ObjectCache::of(typed::Node::KIND, |node| {
                let address =
                    typed::Node::of(node).status().addresses().find_map(|entry| entry.address().parse().ok());
                Some((node.name().into(), address?))
            }),
            custom_settings: ObjectCache::of(typed::Namespace::KIND, |namespace| {
                (namespace.name() == network::SETTINGS_NAMESPACE).then(|| api::dns::Settings::of(namespace).0)
            }),
            node: String::new(),
            run_dir: PathBuf::new(),
            search: Vec::new(),
            is_built: false,
            revision: Revision(0),
        }
    }

    /// Advances to this view and updates the records. Returns whether they were rebuilt, because networks changed.
    fn follow(&mut self, view: &View, records: &watch::Sender<Records>) -> bool {
        let mut changes = self.collect_changes(view);
        let have_networks_changed = self.networks.follow(view);
        let needs_rebuild = have_networks_changed || !self.is_built;
        self.is_built = true;

        if needs_rebuild {
            self.published.clear();
            changes.services = self.services.entries().map(|(key, _)| key.clone()).collect();
            changes.pods = self.pods.values().map(|pod| (pod.clone(), true)).collect();
            changes.has_custom_changed = true;
            changes.have_platform_pods_changed = true;
            self.stable_addresses.clear();
            changes.stable_addresses = Some(named_stable_addresses(view));

            // Queries are answered from the old records meanwhile.
            let mut new_records = self.empty_records();
            self.apply(changes, &mut new_records);
            records.send_replace(new_records);
        } else {
            records.send_modify(|records| self.apply(changes, records));
        }

        needs_rebuild
    }

    fn collect_changes(&mut self, view: &View) -> Changes {
        let mut changes = Changes::default();
        let mut have_policies_changed = false;
        self.revision = view.revision();
        self.services.advance_to(view, |key, _, _| changes.services.extend([key.clone()]));
        self.slices.advance_to(view, |key, old, new| {
            if let Some(old) = old {
                self.slices_by_service.remove(&(old.service.clone(), key.clone()));
            }
            self.slices_by_service.extend(new.map(|new| (new.service.clone(), key.clone())));
            changes.services.extend(old.iter().chain(&new).map(|slice| slice.service.clone()));
        });

        self.pods.advance_to(view, |_, old, new| {
            changes.pods.extend(old.map(|old| (old.clone(), false)));
            changes.pods.extend(new.map(|new| (new.clone(), true)));
        });

        if self.stable_address_changes.poll_changed(view) {
            changes.stable_addresses = Some(named_stable_addresses(view));
        }

        self.policies.advance_to(view, |_, _, _| have_policies_changed = true);
        if have_policies_changed {
            let namespaces: BTreeSet<&String> = self.policies.values().collect();
            changes.have_restrictions_changed =
                !self.restricted_namespaces.iter().eq(namespaces.iter().copied());
            self.restricted_namespaces = namespaces.into_iter().cloned().collect();
        }

        self.nodes.advance_to(view, |_, _, _| changes.has_custom_changed = true);
        self.custom_settings.advance_to(view, |_, _, _| changes.has_custom_changed = true);
        changes.have_platform_pods_changed = self.platform_pods.follow(view);
        changes
    }

    fn apply(&mut self, changes: Changes, records: &mut Records) {
        for key in changes.services {
            let old = self.published.remove(&key);
            let new = self.service_with_endpoints(&key);
            if old != new {
                for (version, is_present) in [(&old, false), (&new, true)] {
                    let Some((service, networks)) = version else { continue };
                    for network in networks {
                        records.of_address(*network).set_service(service, is_present);
                    }
                }
            }

            self.published.extend(new.map(|new| (key, new)));
        }

        if let Some(new_addresses) = changes.stable_addresses {
            for (addresses, is_present) in [(&self.stable_addresses, false), (&new_addresses, true)] {
                for named in addresses {
                    records.of_address(named.address).set_pod(named, Rank::StableAddress, is_present);
                }
            }
            self.stable_addresses = new_addresses;
        }

        let has_policies = &|namespace: &str| self.restricted_namespaces.contains(namespace);
        let Names { node, run_dir: run, settings, networks, .. } = &*self;
        let server = pods::Server { node, run, settings, networks, has_policies };

        for (pod, is_present) in changes.pods {
            pod.set_names(records, is_present);
            pod.set_client(records, &server, is_present);
        }

        if changes.have_restrictions_changed {
            for pod in self.pods.values() {
                pod.set_client(records, &server, true);
            }
        }

        if changes.have_platform_pods_changed {
            records.set_platform_clients(self.platform_pods.addresses(&[]));
        }

        if changes.has_custom_changed {
            let custom =
                self.custom_settings.values().flat_map(|settings| settings.records.clone()).collect();
            records.set_custom(CustomRecords::new(&custom, self.nodes.values()));
        }
    }

    fn forwarders(&self) -> BTreeMap<String, Vec<SocketAddr>> {
        self.custom_settings.values().flat_map(|settings| settings.forwarders.clone()).collect()
    }

    /// The records of all networks, without Services and pods.
    fn empty_records(&self) -> Records {
        let ranges: Vec<_> =
            self.networks.all().map(|network| network.cidr).chain([self.settings.service_cidr]).collect();
        let registry = OWN_REGISTRY.split(':').next().unwrap_or(OWN_REGISTRY);

        // This node's server comes first. Clients use the other one while its agent is down.
        let servers = self.settings.dns_addresses();
        let mut by_network = self.networks.all().map(|network| {
            let records = Records::build(&network.name, [], []).with_internal(network.is_internal);
            (
                network.cidr,
                records.with_name(registry, &servers).with_name(SERVER, &servers).with_ranges(ranges.clone()),
            )
        });

        // The default network comes first, and its records contain those of the others.
        let mut records = by_network
            .next()
            .map(|(_, records)| records)
            .unwrap_or_default()
            .with_networks(by_network.collect());
        records.set_search(&self.search);
        records
    }

    /// A Service with its endpoints, and an address in each of its networks.
    fn service_with_endpoints(&self, key: &Key) -> Option<(NamedService, Vec<Ipv4Addr>)> {
        let (service, choice) = self.services.get(key)?;
        let keys = self
            .slices_by_service
            .range((key.clone(), Key::new())..)
            .take_while(|(service, _)| service == key);
        let slices = keys.filter_map(|(_, slice)| self.slices.get(slice));
        let ready_endpoints = slices.clone().flat_map(|slice| &slice.endpoints);
        let unready_addresses = slices.flat_map(|slice| &slice.unready).copied();

        let home_network = self.networks.of_service(
            choice,
            ready_endpoints.clone().map(|endpoint| endpoint.address),
            unready_addresses,
        )?;
        let endpoints = ready_endpoints
            .filter(|endpoint| !self.networks.is_in_other_network(endpoint.address, home_network))
            .cloned()
            .collect();
        let networks =
            self.networks.all().filter(|network| *choice == NetworkChoice::All || *network == home_network);

        Some((
            NamedService { endpoints, ..service.clone() },
            networks.map(|network| network.cidr.address()).collect(),
        ))
    }
}

/// What the records do not reflect yet.
#[derive(Default)]
struct Changes {
    services: BTreeSet<Key>,
    /// In order, the versions to remove (false) and to add (true).
    pods: Vec<(Arc<pods::Pod>, bool)>,
    /// All of them, if any has changed.
    stable_addresses: Option<Vec<NamedPod>>,
    /// Whether the set of namespaces with NetworkPolicies has changed.
    have_restrictions_changed: bool,
    have_platform_pods_changed: bool,
    has_custom_changed: bool,
}

/// A stable address has the same records as a pod with its names.
fn named_stable_addresses(view: &View) -> Vec<NamedPod> {
    let assignments = stable_addresses::in_effect(view).into_iter();
    let named = assignments.map(|(address, assignment)| NamedPod {
        namespace: assignment.owner.namespace,
        address,
        names: assignment.names.into_iter().collect(),
    });

    named.collect()
}

fn named_service(service: &Object) -> Option<NamedService> {
    let spec = typed::Service::of(service).spec();
    let addresses = match spec.cluster_ip() {
        _ if spec.type_() == typed::ServiceType::ExternalName => {
            ServiceAddresses::Alias(spec.external_name().into())
        }
        "None" => ServiceAddresses::Endpoints,
        text => ServiceAddresses::Vip(text.parse().ok()?),
    };

    Some(NamedService {
        name: service.name().into(),
        namespace: service.namespace().into(),
        addresses,
        endpoints: Vec::new(),
        ports: spec
            .ports()
            .filter_map(|port| named_port(port.name(), port.protocol(), port.port()))
            .collect(),
    })
}

fn named_port(name: &str, protocol: typed::Protocol<'_>, port: i64) -> Option<NamedPort> {
    Some(NamedPort {
        name: (!name.is_empty()).then(|| name.to_string()),
        protocol: if protocol == typed::Protocol::UDP { Protocol::Udp } else { Protocol::Tcp },
        port: port_number(port)?,
    })
}

fn named_slice(object: &Object) -> Option<Slice> {
    let slice = typed::EndpointSlice::of(object);
    let ports: Vec<NamedPort> = slice
        .ports()
        .filter_map(|port| named_port(port.name().unwrap_or(""), port.protocol(), port.port()?))
        .collect();
    let endpoints = slice.endpoints().filter(is_ready).filter_map(|endpoint| {
        let hostname = endpoint.hostname().map(String::from);
        Some(NamedEndpoint { address: endpoint_address(endpoint)?, hostname, ports: ports.clone() })
    });

    Some(Slice { service: service_key(object)?, endpoints: endpoints.collect(), unready: unready(object) })
}
