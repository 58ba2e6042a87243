//! Plans the proxy's routes in groups: the Ingresses, routes and listeners that are connected by shared hosts. A change
//! rebuilds only the groups that it touches, and a change of endpoints does not parse their members again.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_cluster::store::object_cache::Key;
use agent_objects::objects::sealed::Cipher;
use api::ingress::loans::{self, Loan};
use api::kinds::Kind;
use api::typed::{ConfigMap, Pod, Secret};
use api::{Object, keys};
use ingress::{Backend, Endpoints, Routes, ingresses, review};
use raft_store::View;

use super::auth_servers::{self, REACH_KEY};
use super::backends::Backends;
use super::changes::{Cursor, Readers};
use super::gateways::Gateways;
use super::member::Member;
use super::{Fault, Ingresses};

type GroupId = u64;

#[derive(Default)]
struct Group {
    /// The keys of its members, in their order.
    members: Vec<Key>,
    routes: Arc<Routes>,
    /// For each backend, the key of its member.
    owners: Vec<Key>,
    /// What `routes` depends on: its members, their Secrets and ConfigMaps, and their hosts.
    inputs: BTreeSet<Key>,
    /// What the endpoints depend on.
    endpoint_inputs: BTreeSet<Key>,
    faults: Vec<Fault>,
    missing_backends: Vec<Fault>,
    /// For each listener with an unusable certificate, the reason.
    certificate_errors: Vec<(Key, String)>,
    has_undecrypted_secret: bool,
}

/// The arguments of `Proxy::update`.
#[derive(Default)]
pub struct Update {
    pub removed: Vec<Arc<Routes>>,
    pub added: Vec<(Arc<Routes>, Vec<Endpoints>)>,
}

pub struct Groups {
    pub ingresses: Ingresses,
    pub gateways: Gateways,
    pub backends: Backends,
    groups: BTreeMap<GroupId, Group>,
    next_id: GroupId,
    /// By the inputs and the endpoint inputs of all groups.
    readers: Readers<GroupId>,
    /// The groups with a Secret that could not be decrypted.
    locked: BTreeSet<GroupId>,
    /// The faults of Ingresses that no controller serves.
    unserved: BTreeMap<Key, Fault>,
    /// Those of all groups.
    pub certificate_errors: BTreeMap<Key, String>,
    cursor: Cursor,
    /// What the next [`Update`] has to remove, and to add.
    removed: Vec<Arc<Routes>>,
    unpublished: BTreeSet<GroupId>,
    /// Whether the dead nodes may have changed.
    pub has_new_health: bool,
}

/// Hosts are indexed together with the store's keys.
fn host_keys(member: Member<'_>) -> impl Iterator<Item = Key> + use<> {
    member.host_keys().into_iter().map(|host| format!("host:{host}").into())
}

impl Groups {
    pub fn new() -> Groups {
        Groups {
            ingresses: Ingresses::matching(|_| true),
            gateways: Gateways::new(),
            backends: Backends::default(),
            groups: BTreeMap::new(),
            next_id: 0,
            readers: Readers::default(),
            locked: BTreeSet::new(),
            unserved: BTreeMap::new(),
            certificate_errors: BTreeMap::new(),
            cursor: Cursor::default(),
            removed: Vec::new(),
            unpublished: BTreeSet::new(),
            has_new_health: false,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub fn has_undecrypted_secrets(&self) -> bool {
        !self.locked.is_empty()
    }

    /// The keys of the Ingresses that the proxy serves.
    pub fn served_ingresses(&self) -> impl Iterator<Item = &Key> {
        let members = self.groups.values().flat_map(|group| &group.members);
        members.filter(|key| self.ingresses.served(key).is_some())
    }

    pub fn faults(&self) -> impl Iterator<Item = &Fault> {
        let of_groups =
            self.groups.values().flat_map(|group| group.faults.iter().chain(&group.missing_backends));
        of_groups.chain(self.unserved.values())
    }

    /// `None` unless the proxy serves it.
    pub fn member(&self, key: &Key) -> Option<Member<'_>> {
        let route = || self.gateways.route(key).map(Member::Route);
        let listener =
            || self.gateways.listener(key).map(|(gateway, listener)| Member::Listener(gateway, listener));
        self.ingresses.served(key).map(Member::Ingress).or_else(route).or_else(listener)
    }

    /// Advances the routes to this view. Returns whether any were rebuilt.
    pub fn follow(&mut self, view: &View, cipher: &Cipher) -> bool {
        let mut changed_keys = self.ingresses.follow(view);
        for key in &changed_keys {
            match self.ingresses.unserved_reason(key) {
                Some((reason, message)) => self.unserved.insert(key.clone(), (key.clone(), reason, message)),
                None => self.unserved.remove(key),
            };
        }
        changed_keys.append(&mut self.gateways.follow(view));

        let mut stale_groups = self.follow_inputs(view);
        stale_groups.extend(changed_keys.iter().flat_map(|key| self.readers.of(key)));
        changed_keys.retain(|key| self.member(key).is_some());

        let hosts = changed_keys.iter().filter_map(|key| self.member(key)).flat_map(host_keys);
        stale_groups.extend(hosts.flat_map(|host| self.readers.of(&host)));

        let has_changed = !stale_groups.is_empty() || !changed_keys.is_empty();
        self.rebuild(stale_groups, changed_keys, view, cipher);
        has_changed
    }

    /// Rebuilds the groups whose Secrets could not be decrypted.
    pub fn retry_decryption(&mut self, view: &View, cipher: &Cipher) {
        self.rebuild(self.locked.clone(), BTreeSet::new(), view, cipher);
    }

    /// Returns the groups with a changed Secret or ConfigMap, and marks those whose authentication servers must be
    /// checked again.
    fn follow_inputs(&mut self, view: &View) -> BTreeSet<GroupId> {
        let Some(changed_keys) = self.cursor.advance(view) else {
            return self.groups.keys().copied().collect();
        };
        if self.groups.is_empty() {
            return BTreeSet::new();
        }

        let prefixes =
            |kinds: &[&Kind]| kinds.iter().map(|kind| keys::prefix(kind, None)).collect::<Vec<_>>();
        let is_among = |prefixes: &[String], key: &[u8]| {
            prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
        };
        let route_inputs = prefixes(&[Secret::KIND, ConfigMap::KIND]);
        let reach_inputs = prefixes(&auth_servers::KINDS);
        let pods = prefixes(&[Pod::KIND]);
        let proxy_service = auth_servers::proxy_service_key();

        let mut stale_groups = BTreeSet::new();
        let mut has_new_reach = false;
        for key in changed_keys {
            if is_among(&route_inputs, key) {
                stale_groups.extend(self.readers.of(key));
            } else if is_among(&pods, key) {
                self.unpublished.extend(self.readers.of(key));
            } else {
                has_new_reach |= is_among(&reach_inputs, key) || key == proxy_service.as_bytes();
            }
        }

        if has_new_reach {
            self.unpublished.extend(self.readers.of(REACH_KEY));
        }

        stale_groups
    }

    /// Dissolves groups, and forms new ones of their members and of `ungrouped`, which share no host with any other group.
    fn rebuild(
        &mut self,
        stale_groups: BTreeSet<GroupId>,
        mut ungrouped: BTreeSet<Key>,
        view: &View,
        cipher: &Cipher,
    ) {
        for id in stale_groups {
            let Some(group) = self.groups.remove(&id) else { continue };
            self.readers.remove(&id, group.inputs.into_iter().chain(group.endpoint_inputs));
            self.locked.remove(&id);
            self.unpublished.remove(&id);
            self.removed.push(group.routes);
            ungrouped.extend(group.members);

            for (listener, _) in group.certificate_errors {
                self.certificate_errors.remove(&listener);
                self.gateways.outdate_listener_status(&listener);
            }
        }

        let members = ungrouped.into_iter().filter_map(|key| Some((self.member(&key)?, key)));
        let components = connected_components(members.collect()).into_iter();
        let new_groups: Vec<Group> = components.map(|members| Group::of(members, view, cipher)).collect();

        for group in new_groups {
            let id = self.next_id;
            self.next_id += 1;
            self.readers.add(&id, &group.inputs);
            self.unpublished.insert(id);

            if group.has_undecrypted_secret {
                self.locked.insert(id);
            }

            for (listener, error) in &group.certificate_errors {
                self.certificate_errors.insert(listener.clone(), error.clone());
                self.gateways.outdate_listener_status(listener);
            }

            self.groups.insert(id, group);
        }
    }

    /// Makes the next [`Update`] add every group.
    pub fn republish(&mut self) {
        self.unpublished.extend(self.groups.keys());
        self.has_new_health = true;
    }

    /// Advances the endpoints to this view, and returns what has changed since the last call.
    pub fn update(&mut self, view: &View, suspected: BTreeSet<String>) -> Update {
        // Without routes, Services are not read.
        if !self.groups.is_empty() {
            match self.backends.follow(view, suspected) {
                Some(services) => {
                    self.unpublished.extend(services.iter().flat_map(|key| self.readers.of(key)))
                }
                None => self.republish(),
            }
        }

        let mut update = Update { removed: std::mem::take(&mut self.removed), added: Vec::new() };
        for id in std::mem::take(&mut self.unpublished) {
            let Some(group) = self.groups.get_mut(&id) else { continue };
            self.readers.remove(&id, std::mem::take(&mut group.endpoint_inputs));

            let endpoints = group.resolve_backends(&self.backends, view);
            update.added.push((group.routes.clone(), endpoints));
            self.readers.add(&id, &group.endpoint_inputs);
        }

        update
    }
}

/// Partitions members so that those which share a host are together, in their order.
fn connected_components(members: Vec<(Member<'_>, Key)>) -> Vec<Vec<(Member<'_>, Key)>> {
    let mut indexes_by_host: BTreeMap<Key, Vec<usize>> = BTreeMap::new();
    for (index, (member, _)) in members.iter().enumerate() {
        for host in host_keys(*member) {
            indexes_by_host.entry(host).or_default().push(index);
        }
    }

    let mut unvisited = members.into_iter().map(Some).collect::<Vec<_>>();
    let mut components = Vec::new();
    for first in 0..unvisited.len() {
        let mut component = Vec::new();
        let mut stack = vec![first];
        while let Some(index) = stack.pop() {
            let Some(member) = unvisited[index].take() else { continue };
            stack.extend(host_keys(member.0).filter_map(|host| indexes_by_host.remove(&host)).flatten());
            component.push(member);
        }

        component.sort_by_cached_key(|(member, key)| (member.order(), key.clone()));
        if !component.is_empty() {
            components.push(component);
        }
    }

    components
}

impl Group {
    fn of(members: Vec<(Member<'_>, Key)>, view: &View, cipher: &Cipher) -> Group {
        let mut group = Group { faults: shared_hosts(&members), ..Group::default() };
        let mut routes = Routes::default();

        for (member, key) in members.iter().cloned() {
            let mut lookup = |kind: &Kind, namespace: &str, name: &str| {
                group.read_input(view, cipher, kind, namespace, name)
            };

            match member {
                Member::Ingress(object) => {
                    let problems = ingresses::add(&mut routes, object, &mut lookup);
                    group
                        .faults
                        .extend(problems.into_iter().map(|problem| (key.clone(), "Invalid", problem)));
                }
                Member::Route(plan) => plan.add_to(&mut routes),
                Member::Listener(gateway, plan) => {
                    if let Err(error) = plan.add_certificates(gateway, &mut routes, &mut lookup) {
                        group.certificate_errors.push((key.clone(), error));
                    }
                }
            }

            group.owners.resize(routes.backends.len(), key.clone());
            group.inputs.extend(host_keys(member).chain([key.clone()]));
            group.members.push(key);
        }

        group.add_borrowed_paths(&mut routes, &members, view, cipher);

        for finding in review::review(&routes) {
            if let Some((_, key)) = members.iter().find(|(member, _)| member.is_subject_of(&finding)) {
                group.faults.push((key.clone(), finding.reason, finding.message));
            }
        }

        group.routes = routes.into();
        group
    }

    /// Reads a Secret or a ConfigMap, and notes that the routes depend on it.
    fn read_input(
        &mut self,
        view: &View,
        cipher: &Cipher,
        kind: &Kind,
        namespace: &str,
        name: &str,
    ) -> Result<Object, String> {
        let key = keys::object(kind, namespace, name).into_bytes();
        let entry = view.get(&key);
        self.inputs.insert(key);

        let entry =
            entry.ok_or_else(|| format!("{} {name} not found in namespace {namespace}", kind.kind))?;
        self.has_undecrypted_secret |=
            kind == Secret::KIND && (cipher.is_empty() || cipher.is_outdated(view));
        cipher.read(entry).map_err(|error| error.to_string())
    }

    /// A lender and its borrowers share a host, so they are in one group.
    fn add_borrowed_paths(
        &mut self,
        routes: &mut Routes,
        members: &[(Member<'_>, Key)],
        view: &View,
        cipher: &Cipher,
    ) {
        let objects = members.iter().filter_map(|(member, key)| match member {
            Member::Ingress(object) => Some((*object, key)),
            _ => None,
        });
        let granted: Vec<Loan<'_>> = objects.clone().flat_map(|(object, _)| loans::granted(object)).collect();

        for (object, key) in objects {
            let mut lookup = |kind: &Kind, namespace: &str, name: &str| {
                self.read_input(view, cipher, kind, namespace, name)
            };
            let problems = ingresses::add_borrowed(routes, object, &granted, &mut lookup);
            self.faults.extend(problems.into_iter().map(|problem| (key.clone(), "Invalid", problem)));
            self.owners.resize(routes.backends.len(), key.clone());

            let missing = loans::needed(object).into_iter().filter(|loan| !loan.is_among(&granted));
            self.faults.extend(missing.map(|loan| (key.clone(), "PathNotLent", loan.refusal())));
        }
    }

    fn resolve_backends(&mut self, backends: &Backends, view: &View) -> Vec<Endpoints> {
        self.missing_backends.clear();

        let mut all_endpoints = Vec::new();
        for (backend, owner) in self.routes.backends.iter().zip(&self.owners) {
            let endpoints = match backend {
                Backend::Service(port) => backends.endpoints(port, &mut self.endpoint_inputs),
                Backend::Auth(server) => {
                    auth_servers::endpoints(server, backends, view, &mut self.endpoint_inputs)
                }
            };

            all_endpoints.push(endpoints.unwrap_or_else(|message| {
                self.missing_backends.push((owner.clone(), "NoBackend", message));
                Endpoints::default()
            }));
        }

        all_endpoints
    }
}

/// A fault for each member that shares a host with another namespace.
fn shared_hosts(members: &[(Member<'_>, Key)]) -> Vec<Fault> {
    let mut users_by_host: BTreeMap<&str, Vec<&(Member<'_>, Key)>> = BTreeMap::new();
    for user in members {
        for host in user.0.routed_hosts() {
            users_by_host.entry(host).or_default().push(user);
        }
    }

    let mut faults = Vec::new();
    for (host, users) in users_by_host {
        // Routes share the hosts of a Gateway by design.
        if !users.iter().any(|(member, _)| matches!(member, Member::Ingress(_))) {
            continue;
        }

        let (first, _) = users[0];
        let mut members = users.iter().map(|(member, _)| member);
        let Some(second) = members.find(|other| other.namespace() != first.namespace()) else { continue };

        for (member, key) in &users {
            let foreign = if member.namespace() == first.namespace() { second } else { first };
            let (kind, object) = foreign.subject();
            faults.push((key.clone(), "SharedHost", api::ingress::shared_host_warning(host, kind, &object)));
        }
    }

    faults
}
