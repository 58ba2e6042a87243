//! A pod's names in each of its networks, and how its own queries are answered.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use api::containers::sandbox::{self, Report, Sandbox};
use api::network::{self, ClusterNetwork};
use api::stacks::{TASKS_PREFIX, qualified_name};
use api::{Object, containers, typed};
use netfabric::dns::{Client, DOMAIN, NamedPod, Rank, Records, Upstream};

use crate::network::networks::Networks;
use crate::network::resolv_conf;
use crate::network::stable_addresses::Owner;

#[derive(PartialEq)]
pub struct Pod {
    /// One for each address.
    named_addresses: Vec<NamedPod>,
    /// `None` if its address says everything about its queries.
    resolver: Option<Box<Resolver>>,
    /// Of the pods that share an alias, only those with the best rank have it.
    rank: Rank,
}

/// As in Docker, the health of a container does not affect its names.
fn rank(pod: &Object) -> Rank {
    let has_aliases = [network::ALIASES, sandbox::SANDBOX].iter().any(|name| pod.annotation(name).is_some());
    let is_ready = |condition: typed::PodCondition<'_>| {
        condition.type_() == "Ready" && condition.status() == typed::ConditionStatus::True
    };
    if !has_aliases || pod.annotation_is_true(containers::CONTAINER) {
        Rank::ReadyPod
    } else if pod.is_deleting() {
        Rank::TerminatingPod
    } else if typed::Pod::of(pod).status().conditions().any(is_ready) {
        Rank::ReadyPod
    } else {
        Rank::UnreadyPod
    }
}

#[derive(PartialEq)]
struct Resolver {
    /// Without its networks and upstream.
    client: Client,
    servers: Vec<IpAddr>,
    uid: String,
    node: String,
}

/// The node that answers.
pub struct Server<'a> {
    pub node: &'a str,
    pub run: &'a Path,
    pub settings: &'a ClusterNetwork,
    pub networks: &'a Networks,
    pub has_policies: &'a dyn Fn(&str) -> bool,
}

/// Makes the name of a pod's own service resolve to the service's pods. A program that listens on that name, or finds
/// its peers by it, has no use for the stable address.
fn links_to_own_service(owner: &Owner) -> Vec<(String, String)> {
    let target = format!("{TASKS_PREFIX}{}", owner.service).to_lowercase();

    let mut links = Vec::new();
    for name in [owner.service.to_lowercase(), qualified_name(&owner.stack, &owner.service).to_lowercase()] {
        // Some resolvers try the first search domain before the name itself.
        links.push((format!("{name}.{}.svc.{DOMAIN}", owner.namespace), target.clone()));
        links.push((name, target.clone()));
    }

    links
}

pub fn of(pod: &Object, settings: &ClusterNetwork) -> Option<Pod> {
    let fields = typed::Pod::of(pod);
    let addresses = sandbox::addresses(pod);
    if addresses.is_empty() || fields.has_ended() {
        return None;
    }

    let sandbox = Sandbox::of(pod).unwrap_or_default();
    let report = Report::of(pod).unwrap_or_default();
    let is_container = pod.annotation_is_true(containers::CONTAINER);
    let is_host_network = fields.spec().host_network();

    let owner = Owner::of(pod);
    // It is not among the aliases in the template, because adding it there would replace the pods.
    let tasks_name =
        owner.as_ref().map(|owner| format!("{TASKS_PREFIX}{}", qualified_name(&owner.stack, &owner.service)));

    let hostname = api::stacks::task::hostname(pod).unwrap_or_default();
    let named_addresses = addresses.iter().map(|address| {
        // In the default network pods have the names that Kubernetes gives them, and no more.
        let is_named = is_container || !settings.pod_cidr.contains(*address);
        let interface = report.interfaces.iter().find(|interface| interface.address == *address);
        let aliases = sandbox.aliases_in(pod, interface.map_or("", |interface| &interface.network));

        let mut names: Vec<&str> = Vec::new();
        if is_named {
            names.extend([containers::names::display_name(&pod.0), hostname.as_str()]);
        }
        names.extend(aliases.iter().map(String::as_str));
        if is_named {
            names.extend(tasks_name.as_deref());
        }
        names.retain(|name| network::is_name(name) && !is_host_network);

        NamedPod {
            namespace: pod.namespace().into(),
            address: *address,
            names: names.into_iter().map(str::to_lowercase).collect(),
        }
    });

    let has_own_resolver =
        is_container || owner.is_some() || addresses.len() > 1 || !sandbox.links.is_empty();
    let resolver =
        (has_own_resolver && !is_host_network).then(|| Box::new(Resolver::of(pod, &sandbox, settings)));

    Some(Pod { named_addresses: named_addresses.collect(), resolver, rank: rank(pod) })
}

impl Pod {
    /// Adds or removes its names. Pods on the host's network belong to the default network.
    pub fn set_names(&self, records: &mut Records, is_present: bool) {
        for named_pod in self.named_addresses.iter() {
            records.of_address(named_pod.address).set_pod(named_pod, self.rank, is_present);
        }
    }

    /// Adds or removes the pod as a client, under each of its addresses.
    pub fn set_client(&self, records: &mut Records, server: &Server<'_>, is_present: bool) {
        let (Some(resolver), Some(primary)) = (&self.resolver, self.named_addresses.first()) else { return };
        let networks = self
            .named_addresses
            .iter()
            .filter_map(|named_pod| Some(server.networks.of_address(named_pod.address)?.cidr));
        let upstream = resolver.upstream(server, &primary.namespace);
        let client =
            is_present.then(|| Client { networks: networks.collect(), upstream, ..resolver.client.clone() });

        for named_pod in self.named_addresses.iter() {
            records.set_client(named_pod.address, &resolver.uid, client.clone());
        }
    }
}

impl Resolver {
    fn of(pod: &Object, sandbox: &Sandbox, settings: &ClusterNetwork) -> Resolver {
        let spec = typed::Pod::of(pod).spec();
        let has_docker_resolv_conf = resolv_conf::is_docker_style(pod);

        // Forwarding to one of these would be a loop.
        let [local_dns, fallback_dns] = settings.dns_addresses();
        let cluster_dns = [local_dns, fallback_dns, netfabric::docker_dns::ADDRESS].map(IpAddr::V4);
        let servers = spec.dns_config().nameservers().filter_map(|text| text.parse().ok());
        let servers = servers.filter(|server| has_docker_resolv_conf && !cluster_dns.contains(server));

        let mut links: Vec<(String, String)> = sandbox
            .links
            .iter()
            .map(|link| (link.alias.to_lowercase(), link.container.to_lowercase()))
            .collect();
        if let Some(owner) = Owner::of(pod)
            && network::aliases(pod).any(|alias| alias.starts_with(TASKS_PREFIX))
        {
            links.extend(links_to_own_service(&owner));
        }

        let client = Client {
            namespace: has_docker_resolv_conf.then(|| pod.namespace().into()),
            search: resolv_conf::search_override(spec.dns_config()),
            links,
            ..Client::default()
        };

        Resolver { client, servers: servers.collect(), uid: pod.uid().into(), node: spec.node_name().into() }
    }

    /// Another node, which answers while the pod's agent is down, cannot send from the pod's namespace. It asks only the
    /// servers that the pod could certainly reach itself.
    fn upstream(&self, server: &Server<'_>, namespace: &str) -> Upstream {
        if self.servers.is_empty() {
            return Upstream::Node;
        }

        let netns = (self.node == server.node).then(|| server.run.join("netns").join(&self.uid));
        let is_outside = |address: &IpAddr| match *address {
            IpAddr::V4(address) => {
                network::reserved_overlap(&(address..=address)).is_none()
                    && server.networks.of_address(address).is_none()
                    && !server.settings.service_cidr.contains(address)
            }
            IpAddr::V6(_) => false,
        };

        let may_query =
            |address: &&IpAddr| netns.is_some() || is_outside(address) && !(server.has_policies)(namespace);
        let servers =
            self.servers.iter().filter(may_query).map(|address| SocketAddr::new(*address, 53)).collect();

        Upstream::Own { servers, netns }
    }
}
