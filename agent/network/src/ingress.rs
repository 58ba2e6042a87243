//! Drives this node's proxy: configures it from Ingresses, Gateways, routes, Secrets and endpoints, opens its ports
//! and records events. The leader also writes the status of the Gateway API's objects, and [`acme`] issues certificates.
//!
//! The proxy runs only while an Ingress or a Gateway exists, and opens its ports only once it has a routing table.

pub mod acme;
mod auth_servers;
mod backends;
mod changes;
mod entrances;
pub mod gateways;
mod groups;
mod member;
pub(crate) mod ports;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock::spawn;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::metrics::METRICS;
use agent_cluster::store::get;
use agent_cluster::store::object_cache::{Key, ObjectCache};
use agent_members::members::lifecycle::Lifecycle;
use agent_objects::objects::Objects;
use agent_objects::objects::sealed::Cipher;
use api::gateway::Resource;
use api::ingress::proxies::TrustedProxies;
use api::kinds::Kind;
use api::network::SETTINGS_NAMESPACE;
use api::typed::{ConfigMap, EndpointSlice, Ingress, IngressClass, Namespace, Node, Secret, Service};
use api::{Object, ingress};
use control::ingress_hosts;
use control::ingresses::{ListeningNode, published_addresses};
use raft_store::{Epoch, View};
use tokio::sync::watch;

use crate::network::ingress_state::{IngressState, Listening};
use crate::network::paths::Paths;
use entrances::Addresses;
use gateways::addresses::{self, Refusals};
use gateways::statuses::{self, StatusQueue, Surroundings};
use groups::{Groups, Update};
use member::Member;
use ports::Ports;

/// Interval for retrying a port that is in use, or loading the keys of Secrets.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);

/// A warning event: the key of an Ingress, a route or a listener, a reason and a message.
type Fault = (Key, &'static str, String);

/// The Ingresses and their classes, updated from view to view.
struct Ingresses {
    objects: ObjectCache<Object>,
    classes: ObjectCache<Object>,
}

impl Ingresses {
    const KINDS: [&'static Kind; 2] = [Ingress::KIND, IngressClass::KIND];

    fn matching(is_wanted: fn(&Object) -> bool) -> Ingresses {
        let read = |object: &Object| object.clone().without_resource_version();
        Ingresses {
            objects: ObjectCache::of(Ingress::KIND, move |object| is_wanted(object).then(|| read(object))),
            classes: ObjectCache::of(IngressClass::KIND, move |object| Some(read(object))),
        }
    }

    /// Returns the keys of the Ingresses that have changed, or whose class may have.
    fn follow(&mut self, view: &View) -> BTreeSet<Key> {
        let mut changed_keys = BTreeSet::new();
        let mut has_new_classes = false;
        self.objects.advance_to(view, |key, _, _| changed_keys.extend([key.clone()]));
        self.classes.advance_to(view, |_, _, _| has_new_classes = true);

        if has_new_classes {
            changed_keys.extend(self.objects.entries().map(|(key, _)| key.clone()));
        }

        changed_keys
    }

    fn served(&self, key: &Key) -> Option<&Object> {
        self.objects.get(key).filter(|object| ingress_hosts::is_served(object, self.classes.values()))
    }

    /// The reason and message for an Ingress that no controller serves.
    fn unserved_reason(&self, key: &Key) -> Option<(&'static str, String)> {
        let object = self.objects.get(key)?;
        if ingress::is_ours(object, self.classes.values()) {
            Some(("Withheld", ingress_hosts::withheld_message(object)?))
        } else {
            Some(("UnknownClass", ingress::unknown_class(object, self.classes.values())?))
        }
    }

    /// The oldest first, without canaries.
    fn all_served(&self) -> Vec<&Object> {
        let mut served: Vec<_> = self.objects.entries().filter_map(|(key, _)| self.served(key)).collect();
        served.retain(|object| !ingress::is_canary(object));
        served.sort_by_key(|object| object.meta().creation_timestamp().as_str());
        served
    }
}

/// The settings in `kube-system`. An older release may have stored them without validating them.
fn trusted_proxies(namespace: &Object) -> Option<Result<TrustedProxies, String>> {
    (namespace.name() == SETTINGS_NAMESPACE).then(|| {
        TrustedProxies::of(namespace).map_err(|cause| {
            format!(
                "No proxy is trusted, because of {} of namespace {SETTINGS_NAMESPACE}: {}",
                cause.field, cause.message
            )
        })
    })
}

fn record_expiries(update: &Update) {
    for (host, _) in update.removed.iter().flat_map(|routes| routes.certificates()) {
        METRICS.ingress_expiry.remove(&[("host", host.into())]);
    }

    for (host, certificate) in update.added.iter().flat_map(|(routes, _)| routes.certificates()) {
        if let Ok((_, expiry)) = agent_cluster::identity::pki::validity(certificate) {
            METRICS.ingress_expiry.get_or_create(&[("host", host.into())]).set(expiry as f64);
        }
    }
}

struct Driver {
    cluster: Arc<Cluster>,
    objects: Objects,
    paths: Paths,
    ingress: IngressState,
    lifecycle: Lifecycle,
    groups: Groups,
    /// At most one.
    settings: ObjectCache<Result<TrustedProxies, String>>,
    cipher: Cipher,
    ports: Ports,
    /// For how many rounds each fault has existed.
    fault_ages: BTreeMap<Fault, u32>,
    statuses: Arc<StatusQueue>,
    /// The epoch in which this node has last queued statuses, and the addresses that they showed.
    status_epoch: Option<Epoch>,
    status_addresses: Vec<String>,
    listening_nodes: ObjectCache<ListeningNode>,
    addresses: Addresses,
    proxy_addresses: watch::Sender<BTreeSet<Ipv4Addr>>,
    refusals: watch::Receiver<Refusals>,
}

/// Runs until the process ends.
pub async fn run(
    cluster: Arc<Cluster>,
    objects: Objects,
    paths: Paths,
    ingress: IngressState,
    lifecycle: Lifecycle,
    proxy_addresses: watch::Sender<BTreeSet<Ipv4Addr>>,
) {
    cluster.store.startup_view().await;
    crate::network::encryption::wait_for_routes(&cluster).await;

    let kinds =
        [Service::KIND, EndpointSlice::KIND, Node::KIND, Secret::KIND, ConfigMap::KIND, Namespace::KIND];
    let changes =
        cluster.store.subscribe().kinds(&Ingresses::KINDS).kinds(&kinds).kinds(&auth_servers::KINDS);
    let mut changes =
        changes.kinds(&Resource::ALL.map(Resource::kind)).key(gateways::class_definition_key()).membership();
    let mut leadership = cluster.store.leadership();
    let mut suspects = paths.avoided_nodes.clone();

    let statuses = Arc::new(StatusQueue::default());
    spawn(statuses::write(cluster.store.clone(), statuses.clone()));

    let (refusal_sender, mut refusals) = watch::channel(Refusals::new());
    spawn(addresses::run(objects.clone(), refusal_sender));

    let groups = Groups::new();
    let settings = ObjectCache::of(Namespace::KIND, trusted_proxies);
    let mut driver = Driver {
        cluster,
        objects,
        paths,
        ingress,
        lifecycle,
        groups,
        settings,
        cipher: Cipher::default(),
        ports: Ports::default(),
        fault_ages: BTreeMap::new(),
        statuses,
        status_epoch: None,
        status_addresses: Vec::new(),
        listening_nodes: ObjectCache::of(Node::KIND, ListeningNode::of),
        addresses: Addresses::new(),
        proxy_addresses,
        refusals: refusals.clone(),
    };

    let mut rounds = tokio::time::interval(ROUND_INTERVAL);
    let mut is_round = true;
    rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    loop {
        driver.follow(&changes.view(), std::mem::take(&mut is_round)).await;
        let has_ingresses = driver.groups.ingresses.objects.values().next().is_some();
        let has_routes = has_ingresses || !driver.groups.is_empty();
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            changed = suspects.changed() => if changed.is_err() { return },
            changed = leadership.changed() => if changed.is_err() { return },
            Ok(()) = refusals.changed() => driver.groups.gateways.outdate_shared_statuses(),
            _ = rounds.tick(), if has_routes => is_round = true,
        }
    }
}

impl Driver {
    async fn follow(&mut self, view: &View, is_round: bool) {
        let has_rebuilt = self.groups.follow(view, &self.cipher);
        if (has_rebuilt || is_round)
            && self.groups.has_undecrypted_secrets()
            && let Ok(Ok(cipher)) =
                tokio::time::timeout(ROUND_INTERVAL / 2, self.objects.cipher(Secret::KIND)).await
        {
            self.groups.retry_decryption(view, &cipher);
            self.cipher = cipher;
        }

        let was_running = self.ports.proxy().is_some();
        let gateway_ports = || self.groups.gateways.ports().map(|(port, _)| port).collect();
        let must_toggle_ports = (has_rebuilt || is_round)
            && self.ports.set_wanted(
                &self.cluster,
                &self.lifecycle,
                !self.groups.is_empty(),
                gateway_ports(),
            );
        self.configure(view, !was_running && self.ports.proxy().is_some());

        if must_toggle_ports || is_round {
            let state = self.ports.open_or_close(view, self.cluster.name());
            self.ingress.send_if_modified(|current| current.replace(state.clone()) != Some(state));
        }

        self.queue_statuses(view);

        if is_round {
            self.report_faults();
        }
    }

    /// On the leader, hands the changed statuses of the Gateway API's objects to their writer.
    fn queue_statuses(&mut self, view: &View) {
        let Groups { gateways, certificate_errors, .. } = &mut self.groups;
        let epoch = self.cluster.store.leadership().borrow().epoch;
        let is_new_epoch = std::mem::replace(&mut self.status_epoch, epoch) != epoch;
        if epoch.is_none() {
            return gateways.discard_outdated_statuses();
        }

        if is_new_epoch {
            gateways.outdate_all_statuses();
        }

        let mut nodes = Vec::new();
        if gateways.has_any() {
            let mut have_nodes_changed = false;
            self.listening_nodes.advance_to(view, |_, _, _| have_nodes_changed = true);
            nodes.extend(self.listening_nodes.values().cloned());

            let service = get(view, Service::KIND, ingress::SERVICE.0, ingress::SERVICE.1);
            let addresses = published_addresses(service.as_ref(), &nodes)
                .unwrap_or_else(|| self.status_addresses.clone());
            if have_nodes_changed || addresses != self.status_addresses {
                self.status_addresses = addresses;
                gateways.outdate_shared_statuses();
            }
        }

        let refusals = self.refusals.borrow();
        let surroundings = Surroundings {
            view,
            addresses: &self.status_addresses,
            nodes: &nodes,
            certificate_errors,
            refusals: &refusals,
        };
        self.statuses.push(gateways.take_outdated_statuses(&surroundings));
    }

    /// Passes the changes to the proxy, or everything if it has just started.
    fn configure(&mut self, view: &View, has_started: bool) {
        let mut has_new_settings = has_started;
        self.settings.advance_to(view, |_, _, _| has_new_settings = true);

        if has_started {
            self.groups.republish();
        }

        let suspects = self.paths.avoided_nodes.borrow().clone();
        let members = if suspects.is_empty() { Vec::new() } else { self.cluster.roster.all() };
        let suspected = members.into_iter().filter(|member| suspects.contains(&member.node_id()));
        let update = self.groups.update(view, suspected.map(|member| member.name).collect());
        record_expiries(&update);

        let has_new_addresses = self.addresses.follow(view) || has_started;
        if has_new_addresses {
            self.groups.gateways.outdate_shared_statuses();
        }

        let Some(proxy) = self.ports.proxy() else { return };
        if has_new_addresses {
            proxy.set_entrances(self.addresses.entrances());
        }

        if has_new_settings {
            proxy.set_trusted_proxies(self.settings.values().flatten().next().cloned().unwrap_or_default());
        }

        // Networks and members, which determine the blocks, may change while a node is dead.
        if std::mem::take(&mut self.groups.has_new_health) || !update.added.is_empty() {
            proxy.set_dead_blocks(self.groups.backends.dead_blocks(view, self.cluster.name()));
        }

        proxy.update(&update.removed, update.added);

        if has_new_addresses {
            self.proxy_addresses.send_replace(self.addresses.assigned());
        }
    }

    /// Reports the faults that outlast a round, by when a manifest's other objects exist. Only the leader
    /// reports those common to all nodes.
    fn report_faults(&mut self) {
        const REPEAT_ROUNDS: u32 = 900;

        let is_leader = self.cluster.store.leadership().borrow().epoch.is_some();
        let mut faults = BTreeSet::<Fault>::new();
        let for_all_served = |reason, message: &String| {
            self.groups
                .served_ingresses()
                .map(|key| (key.clone(), reason, message.clone()))
                .collect::<Vec<_>>()
        };

        if is_leader {
            faults.extend(self.groups.faults().cloned());
            faults.extend(
                self.settings
                    .values()
                    .filter_map(|setting| setting.as_ref().err())
                    .flat_map(|message| for_all_served("Invalid", message)),
            );
        }

        if let Some(Listening::PortTaken(message)) = &*self.ingress.borrow() {
            faults.extend(for_all_served("PortTaken", message));
        }

        for (port, listener) in self.groups.gateways.ports() {
            if let Some(message) = self.ports.taken_ports.get(&port) {
                faults.insert((listener.clone(), "PortTaken", message.clone()));
            }
        }

        self.fault_ages = faults
            .into_iter()
            .map(|fault| {
                (fault.clone(), self.fault_ages.get(&fault).map_or(0, |age| (age + 1) % REPEAT_ROUNDS))
            })
            .collect();

        // A fault is reported in its second round, and again each time its age wraps around.
        for ((key, reason, message), _) in self.fault_ages.iter().filter(|(_, age)| **age == 1) {
            let ingress = self.groups.ingresses.objects.get(key).map(Member::Ingress);
            if let Some((kind, object)) = ingress.or_else(|| self.groups.member(key)).map(Member::subject) {
                Report::warning(kind, &object, reason, message).send_in_background(&self.cluster);
            }
        }
    }
}
