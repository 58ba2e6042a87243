//! Plans the proxy's routes in groups: the Ingresses that are connected by shared hosts. A change rebuilds only the
//! groups that it touches, and a change of endpoints does not parse their Ingresses again.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ::ingress::{Endpoints, Routes};
use api::typed::Secret;
use api::{Object, ingress, keys};
use raft_store::{Revision, View};

use super::backends::Backends;
use super::{Fault, Ingresses};
use crate::objects::sealed::Cipher;
use crate::store::object_cache::Key;

type GroupId = u64;

#[derive(Default)]
struct Group {
    /// The keys of its Ingresses, the oldest first.
    members: Vec<Key>,
    routes: Arc<Routes>,
    /// For each backend, the key of its Ingress.
    owners: Vec<Key>,
    /// What `routes` depends on: its Ingresses, their Secrets and their hosts.
    inputs: BTreeSet<Key>,
    /// What the endpoints depend on.
    services: BTreeSet<Key>,
    faults: Vec<Fault>,
    missing_backends: Vec<Fault>,
}

/// The arguments of `Proxy::update`.
#[derive(Default)]
pub struct Update {
    pub removed: Vec<Arc<Routes>>,
    pub added: Vec<(Arc<Routes>, Vec<Endpoints>)>,
}

pub struct Groups {
    pub ingresses: Ingresses,
    pub backends: Backends,
    groups: BTreeMap<GroupId, Group>,
    next_id: GroupId,
    /// The inputs and Services of all groups.
    readers: BTreeSet<(Key, GroupId)>,
    /// The groups with a Secret that could not be decrypted.
    locked: BTreeSet<GroupId>,
    /// The faults of Ingresses that no controller serves.
    unserved: BTreeMap<Key, Fault>,
    seen_revision: Option<Revision>,
    /// What the next [`Update`] has to remove, and to add.
    removed: Vec<Arc<Routes>>,
    unpublished: BTreeSet<GroupId>,
    /// Whether the dead nodes may have changed.
    pub has_new_health: bool,
}

/// Hosts are indexed together with the store's keys.
fn host_keys(ingress: &Object) -> impl Iterator<Item = Key> {
    Routes::hosts_of(ingress).into_iter().map(|host| format!("host:{host}").into())
}

impl Groups {
    pub fn new() -> Groups {
        Groups {
            ingresses: Ingresses::matching(|_| true),
            backends: Backends::default(),
            groups: BTreeMap::new(),
            next_id: 0,
            readers: BTreeSet::new(),
            locked: BTreeSet::new(),
            unserved: BTreeMap::new(),
            seen_revision: None,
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
    pub fn served(&self) -> impl Iterator<Item = &Key> {
        self.groups.values().flat_map(|group| &group.members)
    }

    pub fn faults(&self) -> impl Iterator<Item = &Fault> {
        let of_groups =
            self.groups.values().flat_map(|group| group.faults.iter().chain(&group.missing_backends));
        of_groups.chain(self.unserved.values())
    }

    fn readers_of(&self, key: &Key) -> impl Iterator<Item = GroupId> + use<'_> {
        self.readers.range((key.clone(), 0)..=(key.clone(), GroupId::MAX)).map(|(_, id)| *id)
    }

    /// Advances the routes to this view. Returns whether any were rebuilt.
    pub fn follow(&mut self, view: &View, cipher: &Cipher) -> bool {
        let mut changed_keys = self.ingresses.follow(view);
        let mut stale_groups = self.groups_with_changed_secrets(view);
        stale_groups.extend(changed_keys.iter().flat_map(|key| self.readers_of(key)));

        changed_keys.retain(|key| {
            match self.ingresses.unserved_reason(key) {
                Some((reason, message)) => self.unserved.insert(key.clone(), (key.clone(), reason, message)),
                None => self.unserved.remove(key),
            };
            self.ingresses.served(key).is_some()
        });

        let hosts = changed_keys.iter().filter_map(|key| self.ingresses.served(key)).flat_map(host_keys);
        stale_groups.extend(hosts.flat_map(|host| self.readers_of(&host)));

        let has_changed = !stale_groups.is_empty() || !changed_keys.is_empty();
        self.rebuild(stale_groups, changed_keys, view, cipher);
        has_changed
    }

    /// Rebuilds the groups whose Secrets could not be decrypted.
    pub fn retry_decryption(&mut self, view: &View, cipher: &Cipher) {
        self.rebuild(self.locked.clone(), BTreeSet::new(), view, cipher);
    }

    fn groups_with_changed_secrets(&mut self, view: &View) -> BTreeSet<GroupId> {
        let previous_revision = self
            .seen_revision
            .replace(view.revision())
            .filter(|previous_revision| *previous_revision <= view.revision());
        let Some(Ok(changes)) = previous_revision.map(|previous_revision| view.changes(previous_revision))
        else {
            return self.groups.keys().copied().collect();
        };

        let prefix = keys::prefix(Secret::KIND, None);
        let secrets = changes.map(|change| change.key()).filter(|key| key.starts_with(prefix.as_bytes()));
        secrets.flat_map(|key| self.readers_of(&key.to_vec())).collect()
    }

    /// Dissolves groups, and forms new ones of their Ingresses and of `ungrouped`, which share no host with any other group.
    fn rebuild(
        &mut self,
        stale_groups: BTreeSet<GroupId>,
        mut ungrouped: BTreeSet<Key>,
        view: &View,
        cipher: &Cipher,
    ) {
        for id in stale_groups {
            let Some(group) = self.groups.remove(&id) else { continue };
            for key in group.inputs.into_iter().chain(group.services) {
                self.readers.remove(&(key, id));
            }

            self.locked.remove(&id);
            self.unpublished.remove(&id);
            self.removed.push(group.routes);
            ungrouped.extend(group.members);
        }

        let served = ungrouped.into_iter().filter_map(|key| Some((self.ingresses.served(&key)?, key)));
        for members in connected_components(served.collect()) {
            let (group, is_locked) = Group::of(members, view, cipher);
            let id = self.next_id;
            self.readers.extend(group.inputs.iter().map(|key| (key.clone(), id)));
            if is_locked {
                self.locked.insert(id);
            }
            self.unpublished.insert(id);
            self.groups.insert(id, group);
            self.next_id += 1;
        }
    }

    /// Makes the next [`Update`] add every group.
    pub fn republish(&mut self) {
        self.unpublished.extend(self.groups.keys());
        self.has_new_health = true;
    }

    /// Advances the endpoints to this view, and returns what has changed since the last call.
    pub fn update(&mut self, view: &View, suspected: BTreeSet<String>) -> Update {
        // Without Ingresses, Services are not read.
        if !self.groups.is_empty() {
            match self.backends.follow(view, suspected) {
                Some(services) => {
                    let affected_groups: Vec<GroupId> =
                        services.iter().flat_map(|key| self.readers_of(key)).collect();
                    self.unpublished.extend(affected_groups);
                }
                None => self.republish(),
            }
        }

        let mut update = Update { removed: std::mem::take(&mut self.removed), added: Vec::new() };
        for id in std::mem::take(&mut self.unpublished) {
            let Some(group) = self.groups.get_mut(&id) else { continue };
            for key in std::mem::take(&mut group.services) {
                self.readers.remove(&(key, id));
            }
            group.missing_backends.clear();

            let mut endpoints = Vec::new();
            for (backend, owner) in group.routes.backends.iter().zip(&group.owners) {
                match self.backends.endpoints(backend, &mut group.services) {
                    Ok(backend_endpoints) => endpoints.push(backend_endpoints),
                    Err(message) => {
                        group.missing_backends.push((owner.clone(), "NoBackend", message));
                        endpoints.push(Endpoints::default());
                    }
                }
            }

            update.added.push((group.routes.clone(), endpoints));
            self.readers.extend(group.services.iter().map(|key| (key.clone(), id)));
        }

        update
    }
}

/// Partitions Ingresses so that those which share a host are together, the oldest first.
fn connected_components(ingresses: Vec<(&Object, Key)>) -> Vec<Vec<(&Object, Key)>> {
    let mut indexes_by_host: BTreeMap<Key, Vec<usize>> = BTreeMap::new();
    for (index, (object, _)) in ingresses.iter().enumerate() {
        for host in host_keys(object) {
            indexes_by_host.entry(host).or_default().push(index);
        }
    }

    let mut unvisited = ingresses.into_iter().map(Some).collect::<Vec<_>>();
    let mut components = Vec::new();
    for first in 0..unvisited.len() {
        let mut component = Vec::new();
        let mut stack = vec![first];
        while let Some(index) = stack.pop() {
            let Some(member) = unvisited[index].take() else { continue };
            stack.extend(host_keys(member.0).filter_map(|host| indexes_by_host.remove(&host)).flatten());
            component.push(member);
        }

        component
            .sort_by_cached_key(|(object, key)| (object.meta().creation_timestamp().as_str(), key.clone()));
        if !component.is_empty() {
            components.push(component);
        }
    }

    components
}

impl Group {
    /// Also returns whether a Secret could not be decrypted.
    fn of(members: Vec<(&Object, Key)>, view: &View, cipher: &Cipher) -> (Group, bool) {
        let mut group = Group::default();
        let mut routes = Routes::default();
        let mut is_locked = false;
        for (ingress, key) in &members {
            let faults = routes.add(ingress, &mut |namespace, name| {
                let key = keys::object(Secret::KIND, namespace, name).into_bytes();
                let entry = view.get(&key);
                group.inputs.insert(key);
                is_locked |= entry.is_some() && (cipher.is_empty() || cipher.is_outdated(view));

                cipher
                    .read(entry.ok_or_else(|| format!("Secret {name} not found in namespace {namespace}"))?)
                    .map_err(|error| error.to_string())
            });

            group.faults.extend(faults.into_iter().map(|fault| (key.clone(), "Invalid", fault)));
            group.owners.resize(routes.backends.len(), key.clone());
            group.inputs.extend(host_keys(ingress).chain([key.clone()]));
        }

        group.faults.extend(shared_hosts(&members));

        (
            Group {
                routes: routes.into(),
                members: members.into_iter().map(|(_, key)| key).collect(),
                ..group
            },
            is_locked,
        )
    }
}

/// A fault for each Ingress that shares a host with another namespace.
fn shared_hosts(ingresses: &[(&Object, Key)]) -> Vec<Fault> {
    let mut users: BTreeMap<&str, Vec<&(&Object, Key)>> = BTreeMap::new();
    for member in ingresses {
        for host in ingress::hosts(member.0) {
            users.entry(host).or_default().push(member);
        }
    }

    users.retain(|_, users| users.iter().any(|(member, _)| member.namespace() != users[0].0.namespace()));
    let faults = users.iter().flat_map(|(host, users)| {
        users.iter().filter_map(move |(member, key)| {
            let (foreign_ingress, _) = users
                .iter()
                .find(|(foreign_ingress, _)| foreign_ingress.namespace() != member.namespace())?;
            Some((key.clone(), "SharedHost", ingress::shared_host_warning(host, foreign_ingress)))
        })
    });

    faults.collect()
}
