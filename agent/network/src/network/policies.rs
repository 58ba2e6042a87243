//! Resolves NetworkPolicies into addresses and ports for this node's pods.
//!
//! Only the peers in the rules of local pods are tracked, and a changed pod is compared with those alone. Selectors can
//! also match the DNS server and the Ingress proxy, which are not pods in skein. A rule that cannot be parsed allows nothing.

mod rules;
#[cfg(test)]
mod tests;
pub mod verdicts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::{Arc, LazyLock};

use agent_cluster::store::object_cache::{Key, ObjectCache};
use api::containers::sandbox;
use api::{Object, keys, typed};
use netfabric::{Allowed, Direction, Filter, LocalPod};
use raft_store::View;
use serde_json::{Value, json};

pub use rules::namespace_reach::{Clients, Server};
use rules::{Peers, Policy, Ports, Rules};

/// The labels of the namespace `ingress-nginx` while it does not exist.
static NGINX_NAMESPACE_LABELS: LazyLock<Value> = LazyLock::new(
    || json!({"kubernetes.io/metadata.name": "ingress-nginx", "name": "ingress-nginx", "app.kubernetes.io/name": "ingress-nginx"}),
);

#[derive(Default, PartialEq)]
struct Pod {
    uid: String,
    namespace: String,
    labels: Value,
    addresses: Vec<Ipv4Addr>,
    /// Only the named ports.
    ports: Vec<Value>,
    is_proxy: bool,
}

/// The labels of each namespace.
struct Namespaces(ObjectCache<Value>);

impl Namespaces {
    fn labels(&self, name: &str) -> &Value {
        let labels = self.0.get(&keys::object(typed::Namespace::KIND, "", name).into_bytes());
        labels.unwrap_or(if name == "ingress-nginx" { &NGINX_NAMESPACE_LABELS } else { &Value::Null })
    }
}

pub struct Policies {
    policies: ObjectCache<Policy>,
    pods: ObjectCache<Pod>,
    namespaces: Namespaces,
    /// The IngressClasses which show that Traefik is installed.
    traefik: ObjectCache<()>,
    by_uid: BTreeMap<String, Key>,
    /// The rules of each local pod, by UID. A missing entry is computed when it is needed.
    rules: BTreeMap<String, Arc<[Option<Rules>; 2]>>,
    /// The pods among the peers of those rules. A missing entry is computed too.
    members: BTreeMap<Arc<Peers>, BTreeSet<Key>>,
    /// The last result and the pods that it was for, until something changes.
    filters: Option<(Vec<UidAndAddress>, Vec<Filter>)>,
}

type UidAndAddress = (String, Ipv4Addr);

impl Default for Policies {
    fn default() -> Policies {
        Policies {
            policies: ObjectCache::of(typed::NetworkPolicy::KIND, |policy| Some(Policy::of(policy))),
            pods: ObjectCache::of(typed::Pod::KIND, pod),
            namespaces: Namespaces(ObjectCache::of(typed::Namespace::KIND, |namespace| {
                Some(namespace.meta().labels().json().clone())
            })),
            traefik: ObjectCache::of(typed::IngressClass::KIND, |class| {
                api::ingress::is_traefik(class).then_some(())
            }),
            by_uid: BTreeMap::new(),
            rules: BTreeMap::new(),
            members: BTreeMap::new(),
            filters: None,
        }
    }
}

fn pod(pod: &Object) -> Option<Pod> {
    let fields = typed::Pod::of(pod);
    let ports = fields
        .spec()
        .containers()
        .chain(fields.spec().init_containers())
        .flat_map(|container| container.ports());
    (!fields.spec().host_network()).then(|| Pod {
        uid: pod.uid().into(),
        namespace: pod.namespace().into(),
        labels: pod.meta().labels().json().clone(),
        addresses: if fields.has_ended() { Vec::new() } else { sandbox::addresses(pod) },
        ports: ports.filter(|port| !port.name().is_empty()).map(Value::from).collect(),
        is_proxy: false,
    })
}

/// The DNS server and the Ingress proxy, with the labels that common policies select.
fn built_in(dns: Ipv4Addr, replaces_traefik: bool) -> Vec<Pod> {
    let ports = [("dns", "UDP"), ("dns-tcp", "TCP")]
        .map(|(name, protocol)| json!({"name": name, "protocol": protocol, "containerPort": 53}));
    let proxy = |(namespace, name): (&str, &str)| {
        let labels = json!({"app.kubernetes.io/name": name, "app.kubernetes.io/instance": name, "app.kubernetes.io/component": "controller"});
        Pod { namespace: namespace.into(), labels, is_proxy: true, ..Pod::default() }
    };

    let dns = Pod {
        namespace: "kube-system".into(),
        labels: json!({"k8s-app": "kube-dns"}),
        addresses: vec![dns],
        ports: ports.into(),
        ..Pod::default()
    };

    let traefik = replaces_traefik.then(|| Pod {
        labels: json!({"app.kubernetes.io/name": "traefik", "app.kubernetes.io/instance": "traefik-kube-system"}),
        ..proxy(api::ingress::SERVICE)
    });

    [dns, proxy(api::ingress::SERVICE), proxy(("ingress-nginx", "ingress-nginx"))]
        .into_iter()
        .chain(traefik)
        .collect()
}

impl Policies {
    /// Advances to this view. Returns whether the last filters may be outdated. Without policies, pods are not read.
    pub fn follow(&mut self, view: &View) -> bool {
        let Policies { policies, pods, namespaces, traefik, by_uid, rules, members, filters } = self;
        let was_empty = policies.values().next().is_none();
        let mut changed_namespaces = BTreeSet::new();
        policies.advance_to(view, |_, old, new| {
            changed_namespaces.extend(old.or(new).map(|policy| policy.namespace.clone()))
        });

        if policies.values().next().is_none() {
            rules.clear();
            members.clear();
            *filters = None;
            return !was_empty;
        }

        let mut has_changed = was_empty;
        // A changed policy invalidates the rules of the pods in its namespace.
        if !changed_namespaces.is_empty() {
            rules.retain(|uid, _| {
                let pod = by_uid.get(uid).and_then(|key| pods.get(key));
                let is_outdated = pod.is_some_and(|pod| changed_namespaces.contains(&pod.namespace));
                has_changed |= is_outdated;
                !is_outdated
            });
        }

        traefik.advance_to(view, |_, _, _| has_changed = true);

        namespaces.0.advance_to(view, |_, old, new| {
            members.retain(|peers, _| {
                // An absent namespace may have other labels than none, or hold pods that are about to go.
                let is_outdated = peers
                    .distinguishes(old.unwrap_or(&Value::Null), new.unwrap_or(&Value::Null))
                    || old
                        .xor(new)
                        .is_some_and(|labels| peers.distinguishes(labels, &NGINX_NAMESPACE_LABELS));
                has_changed |= is_outdated;
                !is_outdated
            });
        });

        // A changed pod loses its rules, and is matched against each tracked set of peers again.
        pods.advance_to(view, |key, old, new| {
            if let Some(old) = old {
                by_uid.remove(&old.uid);
            }
            by_uid.extend(new.map(|new| (new.uid.clone(), key.clone())));

            for pod in old.iter().chain(&new) {
                has_changed |= rules.remove(&pod.uid).is_some();
            }

            let new = new.map(|new| (new, namespaces.labels(&new.namespace)));
            for (peers, members) in members.iter_mut() {
                has_changed |= members.remove(key);
                if new.is_some_and(|(pod, namespace)| peers.includes(pod, namespace)) {
                    has_changed |= members.insert(key.clone());
                }
            }
        });

        if has_changed {
            *filters = None;
        }

        has_changed
    }

    pub fn filters(&mut self, local_pods: &[LocalPod], dns: Ipv4Addr) -> Vec<Filter> {
        if self.policies.values().next().is_none() {
            return Vec::new();
        }

        let local_pods = local_pods.iter().filter(|pod| !pod.uid.0.starts_with(super::BUILD_STEP_PREFIX));
        let local_pods: Vec<_> = local_pods.map(|pod| (pod.uid.0.clone(), pod.address)).collect();
        if let Some((_, filters)) =
            self.filters.as_ref().filter(|(previous_rules, _)| *previous_rules == local_pods)
        {
            return filters.clone();
        }

        let mut previous_rules = std::mem::take(&mut self.rules);
        for (uid, _) in &local_pods {
            if !self.rules.contains_key(uid) {
                let rules = previous_rules.remove(uid).unwrap_or_else(|| self.rules_of(uid).into());
                self.rules.insert(uid.clone(), rules);
            }
        }

        let built_in = built_in(dns, self.traefik.values().next().is_none());
        let resolved = self.resolve(&built_in);
        let filters = local_pods.iter().flat_map(|(uid, address)| {
            let directions = self.rules[uid].iter().zip([Direction::Ingress, Direction::Egress]);
            directions.filter_map(|(rules, direction)| {
                Some(Filter { pod: *address, direction, allowed: merge_by_ports(rules.as_ref()?, &resolved) })
            })
        });

        let filters: Vec<Filter> = filters.collect();
        self.filters = Some((local_pods, filters.clone()));
        filters
    }

    /// For each direction, `None` if no policy selects the pod.
    fn rules_of(&self, uid: &str) -> [Option<Rules>; 2] {
        match self.by_uid.get(uid).and_then(|key| self.pods.get(key)) {
            Some(pod) => rules::of_pod(pod, self.policies.values()),
            // A force-deleted pod is about to stop, and stays restricted until then.
            None => [Some(Rules::new()), Some(Rules::new())],
        }
    }

    /// Tracks exactly the peers of the local pods' rules, and returns their addresses.
    fn resolve(&mut self, built_in: &[Pod]) -> Resolved {
        let Policies { pods, namespaces, rules, members, .. } = self;
        let mut previous_members = std::mem::take(members);
        let mut resolved = Resolved::new();
        for peers in rules.values().flat_map(|directions| directions.iter().flatten()).flat_map(Rules::keys) {
            if resolved.contains_key(peers) {
                continue;
            }

            let includes = |pod: &Pod| peers.includes(pod, namespaces.labels(&pod.namespace));
            let keys = previous_members.remove(peers).unwrap_or_else(|| {
                let candidates = pods.entries().filter(|(_, pod)| peers.may_include(&pod.namespace));
                candidates.filter(|(_, pod)| includes(pod)).map(|(key, _)| key.clone()).collect()
            });
            let included_pods = keys
                .iter()
                .filter_map(|key| pods.get(key))
                .chain(built_in.iter().filter(|pod| includes(pod)));
            resolved.insert(peers.clone(), peers.resolve(included_pods, namespaces));
            members.insert(peers.clone(), keys);
        }

        resolved
    }
}

/// What each set of peers stands for. Its ports are set only if the peers determine them.
type Resolved = BTreeMap<Arc<Peers>, Vec<Allowed>>;

/// Rules with the same peers have been merged, and now those with the same ports are. The kernel is slow to load many.
fn merge_by_ports(rules: &Rules, resolved: &Resolved) -> Vec<Allowed> {
    let mut by_ports = BTreeMap::<&Ports, Allowed>::new();
    let mut named_port_entries = Vec::new();
    for (peers, ports) in rules {
        for entry in &resolved[peers] {
            if entry.ports.is_some() {
                named_port_entries.push(entry.clone());
                continue;
            }

            let merged_entry = by_ports.entry(ports).or_insert_with(|| Allowed {
                peers: Vec::new(),
                proxies: false,
                ports: ports.as_ref().map(|ranges| {
                    ranges.iter().map(|(protocol, first, last)| (*protocol, *first..=*last)).collect()
                }),
            });

            merged_entry.peers.extend_from_slice(&entry.peers);
            merged_entry.proxies |= entry.proxies;
        }
    }

    by_ports.into_values().chain(named_port_entries).collect()
}
