//! Resolves cluster names from Services and pods, without I/O. The result is a set of records, no data, no
//! such name, or not a cluster name.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::DOMAIN;
use super::client::{Client, Scope};
use super::custom::CustomRecords;
use super::table::{Rank, Table};
use crate::desired::Protocol;
use crate::net::Ipv4Net;

/// The version of the Kubernetes DNS specification that the names follow.
const SPEC_VERSION: &str = "1.1.0";

/// The DNS data of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedService {
    pub name: String,
    pub namespace: String,
    /// What the name resolves to.
    pub addresses: ServiceAddresses,
    /// Its ready endpoints, each of which has a name below the service's.
    pub endpoints: Vec<NamedEndpoint>,
    /// Its ports, unless its endpoints have their own.
    pub ports: Vec<NamedPort>,
}

/// What a Service's name resolves to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceAddresses {
    /// One virtual address.
    Vip(Ipv4Addr),
    /// Headless: its endpoints.
    Endpoints,
    /// Another name, usually outside the cluster.
    Alias(String),
}

/// An endpoint of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedEndpoint {
    pub address: Ipv4Addr,
    /// The endpoint's name below the Service's. If absent, one is derived from the address.
    pub hostname: Option<String>,
    /// The ports that it listens on.
    pub ports: Vec<NamedPort>,
}

/// A port of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedPort {
    pub name: Option<String>,
    pub protocol: Protocol,
    pub port: u16,
}

/// The DNS data of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedPod {
    pub namespace: String,
    pub address: Ipv4Addr,
    /// The pod's names in its network, in lower case: its own name, then its aliases.
    pub names: Vec<String>,
}

/// The DNS records of one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Records {
    /// The network's name in lower case.
    network: String,
    names: Table,
    /// Ranges whose reverse lookups are never forwarded.
    ranges: Vec<Ipv4Net>,
    /// The records for pods of other networks.
    other_networks: Vec<(Ipv4Net, Records)>,
    /// The node's search domains, which its pods append to names.
    search: Vec<String>,
    /// Keyed by address and pod UID, because a deleted pod may still be listed with an address that has been
    /// reused.
    clients: BTreeMap<(Ipv4Addr, String), Client>,
    custom: CustomRecords,
    /// The clients that also resolve the Services of all other networks.
    platform_clients: BTreeSet<Ipv4Addr>,
    pub(super) is_internal: bool,
}

/// The records of a name.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordSet {
    pub addresses: Vec<Ipv4Addr>,
    /// The first address is preferred, so they are not rotated.
    pub is_ordered: bool,
    /// SRV records, as port and target name.
    pub services: Vec<(u16, String)>,
    /// PTR records.
    pub pointers: Vec<String>,
    /// A CNAME record.
    pub alias: Option<String>,
    /// A TXT record.
    pub text: Option<&'static str>,
}

impl RecordSet {
    pub(super) const EMPTY: RecordSet = RecordSet {
        addresses: Vec::new(),
        is_ordered: false,
        services: Vec::new(),
        pointers: Vec::new(),
        alias: None,
        text: None,
    };

    pub(super) fn is_empty(&self) -> bool {
        let has_list = !(self.addresses.is_empty() && self.services.is_empty() && self.pointers.is_empty());
        !has_list && self.alias.is_none() && self.text.is_none()
    }

    pub(super) fn remove_duplicates(&mut self) {
        fn unique<T: Ord>(list: &mut Vec<T>) {
            list.sort_unstable();
            list.dedup();
            list.shrink_to_fit();
        }

        unique(&mut self.addresses);
        unique(&mut self.services);
        unique(&mut self.pointers);
    }
}

/// The result of looking up a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LookupResult<'a> {
    /// A name of the cluster. It may have no records of the requested type.
    Found(&'a RecordSet),
    /// In the cluster's domain, but nonexistent.
    NxDomain,
    /// Outside the cluster's domain.
    External,
}

impl Records {
    /// All records of a network with these services and pods.
    pub fn build<'a>(
        network: &str,
        services: impl IntoIterator<Item = &'a NamedService>,
        pods: impl IntoIterator<Item = &'a NamedPod>,
    ) -> Self {
        let mut records = Self { network: network.to_lowercase(), ..Self::default() };
        let version = RecordSet { text: Some(SPEC_VERSION), ..RecordSet::EMPTY };
        records.names.set_claim(&format!("dns-version.{DOMAIN}"), (Rank::Cluster, version), true);

        for zone in ["svc", "pod"] {
            // The zone exists without records. `is_ordered` distinguishes it from a claim that only reserves
            // the name.
            let zone_marker = RecordSet { is_ordered: true, ..RecordSet::EMPTY };
            records.names.set_claim(&format!("{zone}.{DOMAIN}"), (Rank::Cluster, zone_marker), true);
        }

        for service in services {
            records.set_service(service, true);
        }

        for pod in pods {
            records.set_pod(pod, Rank::ReadyPod, true);
        }

        records
    }

    /// Adds a Service, or removes one that was added. It takes precedence over pods, both for its name and for the
    /// reverse lookups of its endpoints.
    pub fn set_service(&mut self, service: &NamedService, is_present: bool) {
        let mut claims = Claims::default();
        claims.add_service(service);
        self.apply_claims(claims, Rank::Service, is_present);
    }

    /// Adds a pod, or removes one that was added with this rank.
    pub fn set_pod(&mut self, pod: &NamedPod, rank: Rank, is_present: bool) {
        let mut claims = Claims::default();
        let by_address = format!("{}.{}.pod.{DOMAIN}", dashed_address(pod.address), pod.namespace);
        let in_network = |name| format!("{name}.{}", self.network);

        for name in &pod.names {
            claims.add_address(&in_network(name), pod.address);
            claims.add_address(name, pod.address);
            // This name is the first match in the search list of the namespace's pods.
            claims.add_address(&format!("{name}.{}.svc.{DOMAIN}", pod.namespace), pod.address);
        }

        claims.add_address(&by_address, pod.address);
        claims.add_pointer(&pod.names.first().map_or(by_address, in_network), pod.address);
        self.apply_claims(claims, rank, is_present);
    }

    fn apply_claims(&mut self, claims: Claims, rank: Rank, is_present: bool) {
        for (name, mut record_set) in claims.0 {
            record_set.remove_duplicates();
            self.names.set_claim(&name, (rank, record_set), is_present);
        }
    }

    /// The records of the network that contains this address, or else `self`.
    pub fn of_address(&mut self, address: Ipv4Addr) -> &mut Records {
        match self.other_networks.iter().position(|(range, _)| range.contains(address)) {
            Some(index) => &mut self.other_networks[index].1,
            None => self,
        }
    }

    /// Reverse lookups in these ranges are not forwarded.
    pub fn with_ranges(self, ranges: Vec<Ipv4Net>) -> Self {
        Self { ranges, ..self }
    }

    /// The node forwards no queries for pods that have only internal networks.
    pub fn with_internal(self, is_internal: bool) -> Self {
        Self { is_internal, ..self }
    }

    /// Adds the records of other networks. A client in one of these ranges gets that range's records.
    pub fn with_networks(self, other_networks: Vec<(Ipv4Net, Records)>) -> Self {
        Self { other_networks, ..self }
    }

    /// A cluster name with one of these domains appended is not forwarded, so that it resolves while upstream servers are down.
    pub fn set_search(&mut self, search: &[String]) {
        for (_, records) in &mut self.other_networks {
            records.set_search(search);
        }
        self.search = search.to_vec();
    }

    /// Whether `name` is a cluster name with a search domain appended. A single label does not qualify:
    /// `nas.lan` must resolve even if a container is named `nas`.
    fn is_expanded_cluster_name(&self, name: &str) -> bool {
        let mut bases = self.search.iter().filter_map(|domain| name.strip_suffix(domain)?.strip_suffix('.'));
        bases.any(|base| base.contains('.') && self.names.get(base).is_some())
            || name
                .match_indices(DOMAIN)
                .any(|(at, _)| name[..at].ends_with('.') && name[at + DOMAIN.len()..].starts_with('.'))
    }

    /// Sets or clears a pod's DNS settings. A client without any gets the records of its address's network,
    /// and the node's upstream servers.
    pub fn set_client(&mut self, address: Ipv4Addr, uid: &str, client: Option<Client>) {
        match client {
            Some(client) => self.clients.insert((address, uid.into()), client),
            None => self.clients.remove(&(address, uid.into())),
        };
    }

    /// Clients that use the node's upstream servers get these records first.
    pub fn set_custom(&mut self, custom: CustomRecords) {
        self.custom = custom;
    }

    /// These clients also resolve the Services of all other networks.
    pub fn set_platform_clients(&mut self, addresses: BTreeSet<Ipv4Addr>) {
        self.platform_clients = addresses;
    }

    /// Looks up a Service's name in every network. Pods choose their other names freely, so those are left out.
    pub(super) fn find_service_anywhere(&self, name: &str) -> Option<&RecordSet> {
        let mut networks =
            std::iter::once(self).chain(self.other_networks.iter().map(|(_, records)| records));
        networks.find_map(|records| records.names.get_service(name).filter(|found| !found.is_empty()))
    }

    /// The records for a client.
    pub fn seen_by(&self, address: Ipv4Addr) -> Scope<'_> {
        let records_of = |address| {
            self.other_networks
                .iter()
                .find(|(range, _)| range.contains(address))
                .map_or(self, |(_, records)| records)
        };
        let next_entry = self.clients.range((address, String::new())..).next();
        let client = next_entry
            .filter(|((client_address, _), _)| *client_address == address)
            .map(|(_, client)| client);
        let networks = match client {
            Some(client) => client.networks.iter().map(|range| records_of(range.address())).collect(),
            None => vec![records_of(address)],
        };

        let all_networks = self.platform_clients.contains(&address).then_some(self);
        Scope { networks, all_networks, client, node_search: &self.search, custom: &self.custom }
    }

    /// Adds a name for the cluster itself.
    pub fn with_name(mut self, name: &str, addresses: &[Ipv4Addr]) -> Self {
        let record_set = RecordSet { addresses: addresses.to_vec(), is_ordered: true, ..RecordSet::EMPTY };
        self.names.set_claim(name, (Rank::Cluster, record_set), true);
        self
    }

    /// Looks up `name`, which must be in lower case and have no trailing dot.
    pub fn find(&self, name: &str) -> LookupResult<'_> {
        match self.names.get(name) {
            Some(record_set) => LookupResult::Found(record_set),
            None if name.strip_suffix(DOMAIN).is_some_and(|start| start.ends_with('.')) => {
                LookupResult::NxDomain
            }
            None if address_of_reverse_name(name)
                .is_some_and(|address| self.ranges.iter().any(|range| range.contains(address))) =>
            {
                LookupResult::NxDomain
            }
            None if self.is_expanded_cluster_name(name) => LookupResult::NxDomain,
            None => LookupResult::External,
        }
    }
}

/// The records that one Service or pod has, by name.
#[derive(Default)]
struct Claims(BTreeMap<String, RecordSet>);

impl Claims {
    fn records_mut(&mut self, name: String) -> &mut RecordSet {
        self.0.entry(name).or_default()
    }

    fn add_address(&mut self, name: &str, address: Ipv4Addr) {
        self.records_mut(name.to_owned()).addresses.push(address);
    }

    fn add_pointer(&mut self, name: &str, address: Ipv4Addr) {
        self.records_mut(reverse_name(address)).pointers.push(name.to_owned());
    }

    fn add_service(&mut self, service: &NamedService) {
        let name = format!("{}.{}.svc.{DOMAIN}", service.name, service.namespace);
        match &service.addresses {
            ServiceAddresses::Vip(vip) => {
                self.add_address(&name, *vip);
                self.add_pointer(&name, *vip);
                self.add_ports(&name, &name, &service.ports);
            }
            // Without a ready endpoint the name does not exist (Kubernetes DNS specification, 2.4.1).
            ServiceAddresses::Endpoints => {
                self.records_mut(name.clone());
            }
            ServiceAddresses::Alias(target) => {
                self.records_mut(name).alias = Some(target.trim_end_matches('.').to_lowercase());
                return;
            }
        }

        for NamedEndpoint { address, hostname, ports } in &service.endpoints {
            let endpoint_name =
                format!("{}.{name}", hostname.clone().unwrap_or_else(|| dashed_address(*address)));
            let is_headless = service.addresses == ServiceAddresses::Endpoints;
            self.add_address(&endpoint_name, *address);

            if is_headless || hostname.is_some() {
                self.add_pointer(&endpoint_name, *address);
            }

            if is_headless {
                self.add_address(&name, *address);
                self.add_ports(&name, &endpoint_name, ports);
            }
        }
    }

    /// Adds SRV records under each port's name, and for all ports under the Service's name, which StatefulSet
    /// pods use to discover each other.
    fn add_ports(&mut self, service: &str, target: &str, ports: &[NamedPort]) {
        if ports.is_empty() {
            self.records_mut(service.to_owned()).services.push((0, target.to_owned()));
        }

        for port in ports {
            let port_names =
                port.name.iter().map(|name| format!("_{name}._{}.{service}", port.protocol.name()));
            for name in port_names.chain([service.to_owned()]) {
                self.records_mut(name).services.push((port.port, target.to_owned()));
            }
        }
    }
}

/// The address that a name in the reverse zone encodes.
fn address_of_reverse_name(name: &str) -> Option<Ipv4Addr> {
    let reversed_address: Ipv4Addr = name.strip_suffix(".in-addr.arpa")?.parse().ok()?;
    Some(reversed_address.to_bits().swap_bytes().into())
}

fn dashed_address(address: Ipv4Addr) -> String {
    address.to_string().replace('.', "-")
}

pub(super) fn reverse_name(address: Ipv4Addr) -> String {
    let [a, b, c, d] = address.octets();
    format!("{d}.{c}.{b}.{a}.in-addr.arpa")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records() -> Records {
        let port = NamedPort { name: Some("http".to_owned()), protocol: Protocol::Tcp, port: 80 };
        let web = NamedService {
            name: "web".to_owned(),
            namespace: "default".to_owned(),
            addresses: ServiceAddresses::Vip([10, 43, 1, 1].into()),
            endpoints: Vec::new(),
            ports: vec![port.clone()],
        };

        let endpoint = |last, hostname: Option<&str>| NamedEndpoint {
            address: [10, 42, 1, last].into(),
            hostname: hostname.map(str::to_owned),
            ports: vec![NamedPort { port: 8080, ..port.clone() }],
        };

        let db = NamedService {
            name: "db".to_owned(),
            addresses: ServiceAddresses::Endpoints,
            endpoints: vec![endpoint(10, Some("db-0")), endpoint(11, None)],
            ..web.clone()
        };

        let empty = NamedService { name: "empty".to_owned(), endpoints: Vec::new(), ..db.clone() };
        let pod = |last, names: &[&str]| NamedPod {
            namespace: "default".to_owned(),
            address: [10, 42, 1, last].into(),
            names: names.iter().map(ToString::to_string).collect(),
        };

        let pods = [pod(10, &[]), pod(20, &["one", "both", "web"]), pod(21, &["two", "both"])];
        Records::build("shop", &[web, db, empty], &pods).with_ranges(vec!["10.42.0.0/16".parse().unwrap()])
    }

    fn lookup(name: &str) -> RecordSet {
        match records().find(name) {
            LookupResult::Found(record_set) => record_set.clone(),
            other => panic!("{name}: {other:?}"),
        }
    }

    #[test]
    fn services_and_pods_have_forward_and_reverse_records() {
        assert_eq!(lookup("web.default.svc.cluster.local").addresses, [Ipv4Addr::new(10, 43, 1, 1)]);
        assert_eq!(lookup("10-42-1-10.default.pod.cluster.local").addresses, [Ipv4Addr::new(10, 42, 1, 10)]);
        assert_eq!(lookup("10.1.42.10.in-addr.arpa").pointers[0], "db-0.db.default.svc.cluster.local");
        assert_eq!(lookup("1.1.43.10.in-addr.arpa").pointers, ["web.default.svc.cluster.local"]);
    }

    #[test]
    fn headless_services_resolve_to_their_endpoints() {
        assert_eq!(lookup("db.default.svc.cluster.local").addresses.len(), 2);
        assert_eq!(lookup("db-0.db.default.svc.cluster.local").addresses, [Ipv4Addr::new(10, 42, 1, 10)]);
        assert_eq!(lookup("db.default.svc.cluster.local").services.len(), 2);
        assert_eq!(records().find("empty.default.svc.cluster.local"), LookupResult::NxDomain);

        let targets = lookup("_http._tcp.db.default.svc.cluster.local").services;
        assert_eq!(targets[0], (8080, "10-42-1-11.db.default.svc.cluster.local".to_owned()));
    }

    #[test]
    fn container_names_never_shadow_a_service() {
        for name in ["both", "both.shop", "both.default.svc.cluster.local"] {
            assert_eq!(lookup(name).addresses.len(), 2, "{name}");
        }

        assert_eq!(lookup("20.1.42.10.in-addr.arpa").pointers, ["one.shop"]);
        assert_eq!(lookup("web.default.svc.cluster.local").addresses, [Ipv4Addr::new(10, 43, 1, 1)]);
        assert_eq!(records().find("22.1.42.10.in-addr.arpa"), LookupResult::NxDomain);
        assert_eq!(records().find("22.1.41.10.in-addr.arpa"), LookupResult::External);
    }

    #[test]
    fn shared_name_goes_to_the_highest_rank() {
        let pod = |last| NamedPod {
            namespace: "n".into(),
            address: [10, 42, 1, last].into(),
            names: vec!["a".into()],
        };

        let addresses = |records: &Records, name| match records.find(name) {
            LookupResult::Found(record_set) => {
                record_set.addresses.iter().map(|address| address.octets()[3]).collect()
            }
            _ => Vec::new(),
        };

        let service = NamedService {
            name: "a".into(),
            namespace: "n".into(),
            addresses: ServiceAddresses::Endpoints,
            endpoints: Vec::new(),
            ports: Vec::new(),
        };

        let mut records = Records::build("shop", [&service], [&pod(1)]);
        records.set_pod(&pod(2), Rank::UnreadyPod, true);
        assert_eq!(addresses(&records, "a"), [1]);
        assert_eq!(records.find("a.n.svc.cluster.local"), LookupResult::NxDomain);

        records.set_service(&service, false);
        records.set_pod(&pod(1), Rank::ReadyPod, false);
        assert_eq!(addresses(&records, "a.n.svc.cluster.local"), [2]);

        records.set_pod(&pod(2), Rank::UnreadyPod, false);
        assert_eq!(records, Records::build("shop", [], []));
    }

    #[test]
    fn ancestors_of_names_exist_and_other_names_do_not() {
        assert_eq!(lookup("default.svc.cluster.local"), RecordSet::default());
        assert_eq!(lookup("_tcp.web.default.svc.cluster.local"), RecordSet::default());
        assert_eq!(records().find("nope.default.svc.cluster.local"), LookupResult::NxDomain);
        assert_eq!(records().find("example.com"), LookupResult::External);
        assert_eq!(records().find("notcluster.local"), LookupResult::External);

        for name in ["svc.cluster.local", "cluster.local"] {
            assert!(
                matches!(Records::build("", &[], &[]).find(name), LookupResult::Found(record_set) if record_set.is_empty())
            );
        }
    }

    #[test]
    fn cluster_names_with_a_search_domain_are_not_forwarded() {
        let pod = NamedPod { namespace: "n".into(), address: Ipv4Addr::LOCALHOST, names: vec!["nas".into()] };
        let mut records = Records::build("front", [], [&pod]);
        records.set_search(&["lan".into()]);

        for name in ["nas.front.lan", "web.n.svc.cluster.local.lan"] {
            assert_eq!(records.find(name), LookupResult::NxDomain, "{name}");
        }

        for name in ["nas.lan", "nas.front.com", "other.front.lan"] {
            assert_eq!(records.find(name), LookupResult::External, "{name}");
        }
    }
}
