//! Keeps the plans of Gateways and routes current. A change plans only the routes that have read the changed object.

pub(super) mod addresses;
pub mod statuses;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_cluster::store::object_cache::{Key, ObjectCache};
use agent_cluster::store::{list_shared, shared_object};
use api::gateway::{Class, Gateway, Grant, Resource, Route, TlsPolicy};
use api::kinds::Kind;
use api::{Object, definitions, keys};
use control::features;
use ingress::gateway::{self, GatewayPlan, Inputs, ListenerId, ListenerPlan, PolicyPlan, RoutePlan};
use ingress::{Entrance, Port};
use raft_store::{Version, View};

use super::changes::{Cursor, Readers};

pub struct Gateways {
    classes: ObjectCache<Class>,
    specs: ObjectCache<Gateway>,
    route_specs: [ObjectCache<Route>; 2],
    policy_specs: ObjectCache<TlsPolicy>,
    cursor: Cursor,
    version: Option<Version>,
    plans: BTreeMap<Key, Arc<GatewayPlan>>,
    /// The Gateways that have lost their plan, and would keep its status. Only that shows that a missing class was skein's.
    abandoned: BTreeSet<Key>,
    /// The served listeners, each with its Gateway and its index there. Conflicted ones are included, because their
    /// status reports on their certificates.
    listeners: BTreeMap<Key, (Arc<GatewayPlan>, usize)>,
    /// Each with the keys that it was planned from.
    routes: BTreeMap<Key, (RoutePlan, BTreeSet<Key>)>,
    policies: BTreeMap<Key, (Arc<PolicyPlan>, BTreeSet<Key>)>,
    /// The routes and the policies.
    readers: Readers<Key>,
    attached_routes: BTreeMap<ListenerId, usize>,
    /// The objects whose stored status may differ from the one that their plan implies.
    outdated_statuses: BTreeSet<Key>,
}

/// A listener is not an object, but needs a key among the members of groups.
fn listener_key(gateway: &Key, listener: &ListenerPlan) -> Key {
    [gateway, b"/".as_slice(), listener.spec.name.as_bytes()].concat()
}

fn gateway_key(namespace: &str, name: &str) -> Key {
    keys::object(Resource::Gateway.kind(), namespace, name).into_bytes()
}

/// Stands for a Gateway's plan. The Gateway's own key also changes with its status.
fn plan_key(gateway: &Key) -> Key {
    [b"plan:".as_slice(), gateway].concat()
}

/// Stands for all ReferenceGrants of a namespace.
fn grants_key(namespace: &str) -> Key {
    keys::prefix(Resource::Grant.kind(), Some(namespace)).into_bytes()
}

/// Stands for the plans of all BackendTLSPolicies of a namespace.
fn policies_key(namespace: &str) -> Key {
    keys::prefix(Resource::TlsPolicy.kind(), Some(namespace)).into_bytes()
}

pub(super) fn class_definition_key() -> String {
    let kind = Resource::Class.kind();
    definitions::key(kind.group, kind.plural)
}

fn namespace_of(key: &[u8]) -> &str {
    std::str::from_utf8(key).ok().and_then(keys::namespace_of).unwrap_or("")
}

fn resource_of(key: &[u8]) -> Option<Resource> {
    let (group, plural) = keys::resource(std::str::from_utf8(key).ok()?)?;
    if group != api::gateway::GROUP {
        return None;
    }

    Resource::ALL.into_iter().find(|resource| resource.kind().plural == plural)
}

impl Default for Gateways {
    fn default() -> Gateways {
        Gateways::new()
    }
}

impl Gateways {
    pub fn new() -> Gateways {
        Gateways {
            classes: ObjectCache::of(Resource::Class.kind(), Class::ours),
            specs: ObjectCache::of(Resource::Gateway.kind(), Gateway::of),
            route_specs: Resource::ROUTES
                .map(|resource| ObjectCache::of(resource.kind(), move |object| Route::of(resource, object))),
            policy_specs: ObjectCache::of(Resource::TlsPolicy.kind(), TlsPolicy::of),
            cursor: Cursor::default(),
            version: None,
            plans: BTreeMap::new(),
            abandoned: BTreeSet::new(),
            listeners: BTreeMap::new(),
            routes: BTreeMap::new(),
            policies: BTreeMap::new(),
            readers: Readers::default(),
            attached_routes: BTreeMap::new(),
            outdated_statuses: BTreeSet::new(),
        }
    }

    /// `None` unless the route is attached to a listener.
    pub fn route(&self, key: &Key) -> Option<&RoutePlan> {
        let (plan, _) = self.routes.get(key)?;
        plan.listeners().next().is_some().then_some(plan)
    }

    pub fn listener(&self, key: &Key) -> Option<(&GatewayPlan, &ListenerPlan)> {
        let (gateway, index) = self.listeners.get(key)?;
        Some((gateway, &gateway.listeners[*index]))
    }

    /// The node's port for each served listener, with the listener's key.
    pub fn ports(&self) -> impl Iterator<Item = (Port, &Key)> {
        self.listeners.iter().filter_map(|(key, (gateway, index))| {
            let listener = &gateway.listeners[*index];
            let port = match gateway.entrance {
                Entrance::Shared => Port { number: listener.spec.port, has_tls: listener.has_tls() },
                Entrance::Gateway(_) if listener.has_tls() => Port::HTTPS,
                Entrance::Gateway(_) => Port::HTTP,
            };

            listener.is_served().then_some((port, key))
        })
    }

    /// Advances to this view. Returns the keys of the routes and listeners that have changed.
    pub fn follow(&mut self, view: &View) -> BTreeSet<Key> {
        // Nodes of an earlier release would not serve them at the shared address.
        if view.version() < features::GATEWAY_API {
            return BTreeSet::new();
        }

        if self.version.replace(view.version()) != Some(view.version()) {
            self.outdate_shared_statuses();
        }

        let mut stale_routes = BTreeSet::new();
        let mut are_gateways_stale = self.follow_inputs(view, &mut stale_routes);
        self.follow_policies(view, &mut stale_routes);
        self.classes.advance_to(view, |_, _, _| are_gateways_stale = true);
        self.specs.advance_to(view, |_, _, _| are_gateways_stale = true);
        for specs in &mut self.route_specs {
            specs.advance_to(view, |key, _, _| stale_routes.extend([key.clone()]));
        }

        let mut changed_keys = BTreeSet::new();
        if are_gateways_stale {
            for gateway in self.plan_gateways(view) {
                stale_routes.extend(self.readers.of(&plan_key(&gateway)));
            }

            changed_keys = self.index_listeners();
        }

        for key in &stale_routes {
            self.plan_route(key, view);
        }

        changed_keys.append(&mut stale_routes);
        changed_keys
    }

    /// Adds the routes and policies that have read a changed object. Returns whether the Gateways may have read one.
    fn follow_inputs(&mut self, view: &View, stale_routes: &mut BTreeSet<Key>) -> bool {
        let Some(changed_keys) = self.cursor.advance(view) else {
            stale_routes.extend(self.routes.keys().chain(self.policies.keys()).cloned());
            self.outdate_all_statuses();
            return true;
        };

        let class_definition = class_definition_key();
        let mut has_new_grants = false;
        for key in changed_keys {
            match resource_of(key) {
                Some(Resource::Grant) => {
                    stale_routes.extend(self.readers.of(&grants_key(namespace_of(key))));
                    has_new_grants = true;
                }
                // Another program may have overwritten the status.
                Some(_) => {
                    self.outdated_statuses.insert(key.to_vec());
                }
                None if key == class_definition.as_bytes() => self.outdate_shared_statuses(),
                None if self.routes.is_empty() && self.policies.is_empty() => {}
                None => stale_routes.extend(self.readers.of(key)),
            }
        }

        has_new_grants
    }

    /// Plans the policies that have changed or are among `stale_keys`, and replaces them there with their routes.
    fn follow_policies(&mut self, view: &View, stale_keys: &mut BTreeSet<Key>) {
        if view.version() < features::GATEWAY_ADDRESSES {
            return;
        }

        let mut stale_policies: BTreeSet<Key> =
            stale_keys.iter().filter(|key| self.policies.contains_key(*key)).cloned().collect();
        self.policy_specs.advance_to(view, |key, _, _| stale_policies.extend([key.clone()]));

        for key in stale_policies {
            stale_keys.remove(&key);
            stale_keys.extend(self.readers.of(&policies_key(namespace_of(&key))));
            self.plan_policy(key, view);
        }
    }

    fn plan_policy(&mut self, key: Key, view: &View) {
        if let Some((_, read_keys)) = self.policies.remove(&key) {
            self.readers.remove(&key, read_keys);
        }

        let Some(spec) = self.policy_specs.get(&key) else { return };
        let mut inputs = ViewInputs::new(view, self);
        let plan = gateway::plan_policy(spec, &mut inputs);
        let read_keys = inputs.read_keys;

        self.readers.add(&key, &read_keys);
        self.outdated_statuses.insert(key.clone());
        self.policies.insert(key, (plan.into(), read_keys));
    }

    /// Listeners can conflict, so all Gateways are planned together. Returns the keys of those whose plan has changed.
    fn plan_gateways(&mut self, view: &View) -> Vec<Key> {
        let ours =
            self.specs.values().filter_map(|gateway| Some((gateway, self.class_of(gateway)?))).collect();
        let new_plans = gateway::plan_gateways(ours, &mut ViewInputs::new(view, self));

        let mut old_plans = std::mem::take(&mut self.plans);
        let mut changed_keys = Vec::new();
        for plan in new_plans {
            let key = gateway_key(&plan.identity.namespace, &plan.identity.name);
            let unchanged_plan = old_plans.remove(&key).filter(|old_plan| **old_plan == plan);
            if unchanged_plan.is_none() {
                changed_keys.push(key.clone());
            }

            self.plans.insert(key, unchanged_plan.unwrap_or_else(|| plan.into()));
        }

        self.abandoned.extend(old_plans.keys().cloned());
        self.abandoned.retain(|key| self.specs.get(key).is_some() && !self.plans.contains_key(key));

        changed_keys.extend(old_plans.into_keys());
        self.outdate_shared_statuses();
        changed_keys
    }

    fn class_of(&self, gateway: &Gateway) -> Option<&Class> {
        self.classes.get(&keys::object(Resource::Class.kind(), "", &gateway.gateway_class_name).into_bytes())
    }

    /// Returns the keys of the listeners that have changed.
    fn index_listeners(&mut self) -> BTreeSet<Key> {
        let mut old_listeners = std::mem::take(&mut self.listeners);
        let mut changed_keys = BTreeSet::new();

        for (gateway_key, plan) in &self.plans {
            for (index, listener) in plan
                .listeners
                .iter()
                .enumerate()
                .filter(|(_, listener)| listener.is_served() || listener.conflict().is_some())
            {
                let key = listener_key(gateway_key, listener);
                if !old_listeners.remove(&key).is_some_and(|(old_plan, _)| Arc::ptr_eq(&old_plan, plan)) {
                    changed_keys.insert(key.clone());
                }

                self.listeners.insert(key, (plan.clone(), index));
            }
        }

        changed_keys.extend(old_listeners.into_keys());
        changed_keys
    }

    fn plan_route(&mut self, key: &Key, view: &View) {
        if let Some((old_plan, read_keys)) = self.routes.remove(key) {
            self.readers.remove(key, read_keys);
            self.count_attachments(&old_plan, -1);
            self.outdate_policy_statuses(&old_plan);
        }

        let Some(spec) = self.route_specs.iter().find_map(|specs| specs.get(key)) else { return };
        let mut inputs = ViewInputs::new(view, self);
        let plan = gateway::plan_route(spec, &mut inputs);
        let read_keys = inputs.read_keys;

        self.readers.add(key, &read_keys);
        self.count_attachments(&plan, 1);
        self.outdate_policy_statuses(&plan);
        self.outdated_statuses.insert(key.clone());
        self.routes.insert(key.clone(), (plan, read_keys));
    }

    fn outdate_policy_statuses(&mut self, route: &RoutePlan) {
        for policy in route.policies() {
            let key = keys::object(Resource::TlsPolicy.kind(), &policy.namespace, &policy.name);
            self.outdated_statuses.insert(key.into_bytes());
        }
    }

    fn count_attachments(&mut self, plan: &RoutePlan, change: isize) {
        for listener in plan.listeners() {
            let count = self.attached_routes.entry(listener.clone()).or_default();
            *count = count.saturating_add_signed(change);
            if *count == 0 {
                self.attached_routes.remove(listener);
            }

            self.outdated_statuses.insert(gateway_key(&listener.namespace, &listener.gateway));
        }
    }
}

/// Reads a plan's inputs from the store, and records their keys.
struct ViewInputs<'a> {
    view: &'a View,
    gateways: &'a Gateways,
    read_keys: BTreeSet<Key>,
}

impl<'a> ViewInputs<'a> {
    fn new(view: &'a View, gateways: &'a Gateways) -> ViewInputs<'a> {
        ViewInputs { view, gateways, read_keys: BTreeSet::new() }
    }
}

impl Inputs for ViewInputs<'_> {
    fn object(&mut self, kind: &Kind, namespace: &str, name: &str) -> Option<Arc<Object>> {
        let key = keys::object(kind, namespace, name).into_bytes();
        let object = self.view.get(&key).and_then(shared_object);
        self.read_keys.insert(key);
        object
    }

    fn grants(&mut self, namespace: &str) -> Vec<Grant> {
        self.read_keys.insert(grants_key(namespace));
        let grants = list_shared(self.view, Resource::Grant.kind(), Some(namespace));
        grants.iter().filter_map(|grant| Grant::of(grant)).collect()
    }

    fn tls_policies(&mut self, namespace: &str) -> Vec<Arc<PolicyPlan>> {
        let prefix = policies_key(namespace);
        self.read_keys.insert(prefix.clone());

        let entries = self.gateways.policies.range(prefix.clone()..);
        entries.take_while(|(key, _)| key.starts_with(&prefix)).map(|(_, (plan, _))| plan.clone()).collect()
    }

    fn gateway(&mut self, namespace: &str, name: &str) -> Option<Arc<GatewayPlan>> {
        let key = gateway_key(namespace, name);
        self.read_keys.insert(plan_key(&key));
        self.gateways.plans.get(&key).cloned()
    }
}
