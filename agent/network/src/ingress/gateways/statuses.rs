//! Derives the statuses of Gateway API objects from their plans, and writes them while this node is the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::store::object_cache::Key;
use agent_cluster::store::{Store, TransactionBuilder, get_shared, read_unversioned, shared_object};
use agent_objects::objects::{Objects, WriteOptions, write_error};
use api::errors::ApiError;
use api::gateway::address::{Request, service_name};
use api::gateway::{CLASS, CLASS_REQUEST, CONTROLLER, Resource};
use api::typed::Service;
use api::{duration, keys};
use control::features;
use control::gateway_addresses::{Allocation, allocation};
use control::ingresses::ListeningNode;
use ingress::Entrance;
use ingress::gateway::status::{ListenerState, Status};
use ingress::gateway::{GatewayPlan, ListenerId, ListenerPlan, Problem, Reason};
use parking_lot::Mutex;
use raft_store::{Epoch, View};
use serde_json::json;
use tokio::sync::Notify;
use tracing::{debug, warn};

use super::addresses::Refusals;
use super::{Gateways, class_definition_key, gateway_key, listener_key};

/// The limits of one transaction, which a single larger object may exceed.
const MAX_BATCH_OBJECTS: usize = 64;
const MAX_BATCH_BYTES: usize = 512 << 10;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// What a Gateway's status shows beyond its plan.
pub struct Surroundings<'a> {
    pub view: &'a View,
    pub addresses: &'a [String],
    pub nodes: &'a [ListeningNode],
    /// By the keys of listeners.
    pub certificate_errors: &'a BTreeMap<Key, String>,
    pub refusals: &'a Refusals,
}

impl Surroundings<'_> {
    fn is_listening_or_replaceable(&self, holder: &str) -> bool {
        self.nodes.iter().any(|node| node.name == holder || node.may_hold_addresses)
    }

    /// A Gateway's own address, or why it has none. `None` while a specific address is being assigned: clients take
    /// the first status of a generation as the answer to their request.
    fn own_address(
        &self,
        key: &Key,
        plan: &GatewayPlan,
        request: &Request,
    ) -> Option<Result<String, Problem>> {
        let unassigned = |message: &str| Err(Reason::AddressNotAssigned.because(message));
        if let Some(message) = self.refusals.get(key) {
            return Some(unassigned(message));
        }

        let name = service_name(&plan.identity);
        let service = get_shared(self.view, Service::KIND, &plan.identity.namespace, &name);
        let is_specific = request.address.is_some();

        Some(match allocation(&plan.identity, request, service.as_deref()) {
            Allocation::Pending if is_specific => return None,
            Allocation::Pending => unassigned(&format!("Service {name} has no address yet")),
            Allocation::Failed(message) if is_specific => Err(Reason::AddressNotUsable.because(message)),
            Allocation::Failed(message) => unassigned(message),
            Allocation::Held { address, holder, .. } if !self.is_listening_or_replaceable(holder) => {
                Err(Reason::Pending.because(format!(
                    "{address} is held by node {holder}, whose proxy is not listening: see the Gateway's events"
                )))
            }
            Allocation::Held { is_pending: true, .. } if is_specific => return None,
            Allocation::Held { address, holder, is_pending: true } => {
                Err(Reason::Pending.because(format!("node {holder} does not serve {address} yet")))
            }
            // The address stays in the status while it moves away from a failed node, because DNS records follow it.
            Allocation::Held { address, .. } => Ok(address.to_string()),
        })
    }
}

impl Gateways {
    pub fn has_any(&self) -> bool {
        !self.plans.is_empty()
    }

    pub fn outdate_all_statuses(&mut self) {
        self.outdated_statuses.extend(self.routes.keys().chain(self.policies.keys()).cloned());
        self.outdate_shared_statuses();
    }

    /// Those of the classes and the Gateways.
    pub fn outdate_shared_statuses(&mut self) {
        let keys = self.classes.entries().map(|(key, _)| key).chain(self.specs.entries().map(|(key, _)| key));
        self.outdated_statuses.extend(keys.cloned());
    }

    pub fn outdate_listener_status(&mut self, key: &Key) {
        if let Some((plan, _)) = self.listeners.get(key) {
            self.outdated_statuses.insert(gateway_key(&plan.identity.namespace, &plan.identity.name));
        }
    }

    /// For a node that is not the leader. It starts from all statuses when it becomes the leader.
    pub fn discard_outdated_statuses(&mut self) {
        self.outdated_statuses.clear();
    }

    pub fn take_outdated_statuses(&mut self, surroundings: &Surroundings<'_>) -> Vec<(Key, Status)> {
        let keys = std::mem::take(&mut self.outdated_statuses);
        keys.into_iter()
            .filter_map(|key| self.status(&key, surroundings).map(|status| (key, status)))
            .collect()
    }

    /// `None` for a class or a Gateway of another controller.
    fn status(&self, key: &Key, surroundings: &Surroundings<'_>) -> Option<Status> {
        if let Some((plan, _)) = self.routes.get(key) {
            return Some(Status::of_route(plan));
        }

        if let Some((plan, _)) = self.policies.get(key) {
            return Some(Status::of_policy(plan, self.routes.values().map(|(route, _)| route)));
        }

        if let Some(class) = self.classes.get(key) {
            // Nodes of an earlier release lack some of the features.
            let view = surroundings.view;
            let is_upgraded = view.version() >= features::GATEWAY_ADDRESSES;
            let definition = if is_upgraded { view.get(class_definition_key().as_bytes()) } else { None };
            return Some(Status::of_class(class, definition.and_then(shared_object).as_deref()));
        }

        if let Some(plan) = self.plans.get(key) {
            return self.gateway_status(key, plan, surroundings);
        }

        let gateway = self.specs.get(key)?;
        let name = &gateway.gateway_class_name;
        let class = surroundings.view.get(keys::object(Resource::Class.kind(), "", name).as_bytes());
        let is_ours = name == CLASS || self.abandoned.contains(key);
        (is_ours && class.is_none()).then(|| Status::of_gateway_without_class(&gateway.identity, name))
    }

    fn gateway_status(
        &self,
        key: &Key,
        plan: &GatewayPlan,
        surroundings: &Surroundings<'_>,
    ) -> Option<Status> {
        let addresses = match &plan.address_request {
            Ok(None) => Ok(surroundings.addresses.to_vec()),
            Ok(Some(request)) => surroundings.own_address(key, plan, request)?.map(|address| vec![address]),
            Err(error) => Err(Reason::AddressNotUsable.because(error.to_string())),
        };

        // A Gateway with its own address opens no port on the nodes.
        let nodes = if plan.entrance == Entrance::Shared { surroundings.nodes } else { &[] };
        let state_of = |listener: &ListenerPlan| {
            let closed_node = nodes.iter().find(|node| !node.has_port(listener.spec.port));
            let attached_routes = self.attached_routes.get(&ListenerId::new(plan, listener));
            let certificate_error = surroundings.certificate_errors.get(&listener_key(key, listener));

            ListenerState {
                attached_routes: attached_routes.copied().unwrap_or(0),
                certificate_error: certificate_error.map(String::as_str),
                node_without_port: closed_node.map(|node| node.name.as_str()),
            }
        };

        Some(Status::of_gateway(plan, addresses.as_deref(), state_of))
    }
}

/// The statuses that wait to be written. A newer one replaces an older one of its object.
#[derive(Default)]
pub struct StatusQueue {
    pending: Mutex<BTreeMap<Key, Status>>,
    has_entries: Notify,
}

impl StatusQueue {
    pub fn push(&self, statuses: Vec<(Key, Status)>) {
        if !statuses.is_empty() {
            self.pending.lock().extend(statuses);
            self.has_entries.notify_one();
        }
    }

    /// Takes statuses until a transaction is full. Skips those that are stored already.
    fn next_batch(&self, current_view: impl Fn() -> View) -> (Vec<(Key, Status)>, TransactionBuilder) {
        let now = duration::rfc3339(clock::agreed());
        let mut batch = Vec::new();
        let mut plan = TransactionBuilder::new();
        let mut bytes = 0;

        while batch.len() < MAX_BATCH_OBJECTS && bytes < MAX_BATCH_BYTES {
            let Some((key, status)) = self.pending.lock().pop_first() else { break };

            // A view from before the status was queued may lack its object, and nothing would queue it again.
            let view = current_view();
            let entry = view.get(&key);
            let stored = entry.and_then(read_unversioned);
            let Some(object) = stored.and_then(|stored| status.merged_into(&stored, &now)) else { continue };

            let value = object.to_vec();
            let key_text = String::from_utf8_lossy(&key);
            bytes += value.len();
            plan = plan.expect_unchanged(&key_text, entry).put(&key_text, value);
            batch.push((key, status));
        }

        (batch, plan)
    }

    fn put_back(&self, batch: Vec<(Key, Status)>) {
        let mut pending = self.pending.lock();
        for (key, status) in batch {
            pending.entry(key).or_insert(status);
        }
    }
}

/// Runs until the process ends.
pub async fn write(store: Store, queue: Arc<StatusQueue>) {
    loop {
        let Some(epoch) = store.leadership().borrow().epoch else {
            queue.pending.lock().clear();
            queue.has_entries.notified().await;
            continue;
        };

        let (batch, plan) = queue.next_batch(|| store.view());
        if batch.is_empty() {
            queue.has_entries.notified().await;
        } else if let Err(error) = store.transact(plan.build(), Some(epoch)).await {
            debug!(%error, count = batch.len(), "cannot write the status of Gateways and routes");
            queue.put_back(batch);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Creates skein's GatewayClass whenever that is requested. Runs while this node is the leader.
pub async fn create_class_on_request(objects: &Objects, epoch: Epoch) {
    const CLASS_RETRY_DELAY: Duration = Duration::from_secs(10);

    let kind = Resource::Class.kind();
    let definition = class_definition_key();
    let mut changes = objects.store.subscribe().key(CLASS_REQUEST).key(&definition);

    let served_kind = |view: &View| {
        view.get(CLASS_REQUEST.as_bytes())?;
        objects.catalog.resolve(view, kind.group, kind.version, kind.plural)
    };

    while let Ok(served) =
        changes.wait_for(|view| served_kind(view).is_some()).await.map(|view| served_kind(&view))
    {
        if let Some(served) = served
            && let Err(error) = create_class(objects, served, epoch).await
        {
            warn!(%error, "cannot create the GatewayClass {CLASS}");
            tokio::time::sleep(CLASS_RETRY_DELAY).await;
        }
    }
}

async fn create_class(objects: &Objects, kind: &'static api::Kind, epoch: Epoch) -> Result<(), ApiError> {
    let class = json!({
        "apiVersion": kind.api_version(), "kind": kind.kind,
        "metadata": {"name": CLASS}, "spec": {"controllerName": CONTROLLER},
    });

    match objects.create(kind, "", class.into(), WriteOptions::default()).await {
        Ok(_) | Err(ApiError::AlreadyExists { .. }) => {}
        Err(error) => return Err(error),
    }

    let transaction = TransactionBuilder::new().delete(CLASS_REQUEST).build();
    objects.store.transact(transaction, Some(epoch)).await.map_err(write_error)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use agent_cluster::testing;
    use api::Object;
    use api::gateway::Identity;

    use super::*;

    #[test]
    fn status_that_is_queued_during_a_batch_is_written() {
        let gateway = |name: &str| Object(json!({"metadata": {"namespace": "default", "name": name}}));
        let entry =
            |name: &str| (keys::object(Resource::Gateway.kind(), "default", name), gateway(name).to_vec());
        let status = |name: &str| {
            let status = Status::of_gateway_without_class(&Identity::of(&gateway(name)), CLASS);
            vec![(gateway_key("default", name), status)]
        };

        let queue = StatusQueue::default();
        queue.push(status("early"));

        // The second Gateway is created and planned just after the first view is taken.
        let is_created = Cell::new(false);
        let (batch, _) = queue.next_batch(|| {
            if is_created.replace(true) {
                return testing::view(&[entry("early"), entry("late")]);
            }

            queue.push(status("late"));
            testing::view(&[entry("early")])
        });

        assert_eq!(batch.len(), 2);
    }
}
