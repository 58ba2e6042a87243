//! Shows a new load balancer address in its Service's status, once this node holds and serves it.
//!
//! Clients connect as soon as they see it. A connection that comes before the rules stays untranslated, and fails.

use std::net::Ipv4Addr;
use std::time::Duration;

use agent_cluster::store::object_cache::{Key, ObjectCache};
use agent_cluster::store::{Store, TransactionBuilder, list_shared, read_unversioned};
use api::balancer;
use api::typed::{EndpointSlice, Service};
use raft_store::View;
use tokio::sync::watch;
use tracing::debug;

use super::FabricHandle;
use super::holding::Addresses;
use super::services::slice;

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// What an address leads to.
#[derive(PartialEq)]
enum Server {
    Pods,
    Api,
    Proxy,
}

/// A pending address that is assigned to this node.
#[derive(PartialEq)]
struct Pending {
    address: Ipv4Addr,
    namespace: String,
    server: Server,
}

/// `announced` has the addresses that this node has taken. Runs until the process ends.
pub async fn run(fabric: FabricHandle, node_name: String, mut announced: watch::Receiver<Addresses>) {
    let store = fabric.store.clone();
    let mut changes = store.subscribe().kinds(&[Service::KIND]);
    let mut proxy_addresses = fabric.proxy_addresses.subscribe();

    let own_name = node_name.clone();
    let mut services = ObjectCache::of(Service::KIND, move |service| {
        let address = balancer::pending_address(service)?;
        let (_, holder) = balancer::assigned_address(service)?;

        let server = if balancer::is_served_by_proxy(service) {
            Server::Proxy
        } else if balancer::is_served_by_agents(service) {
            Server::Api
        } else {
            Server::Pods
        };
        (holder == own_name).then_some(Pending { address, namespace: service.namespace().into(), server })
    });

    loop {
        let view = changes.view();
        services.advance_to(&view, |_, _, _| {});

        let is_served = |(key, Pending { address, namespace, server }): &(&Key, &Pending)| {
            announced.borrow().contains(address)
                && (*server == Server::Pods || is_endpoint(&view, namespace, key, &node_name))
                && (*server != Server::Proxy || proxy_addresses.borrow().contains(address))
        };
        let served: Vec<_> = services.entries().filter(is_served).collect();
        let updates: Vec<_> =
            served.iter().filter_map(|(key, pending)| update(&view, key, pending.address)).collect();

        let revision = view.revision();
        drop(view);
        if !updates.is_empty() && fabric.applied(revision).await {
            commit(&store, updates).await;
        }

        // The timer covers a change of the endpoints, and a failed write.
        let is_waiting = services.values().next().is_some();
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            changed = announced.changed() => if changed.is_err() { return },
            _ = proxy_addresses.changed() => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if is_waiting => {}
        }
    }
}

/// Whether the Service lists this node's agent.
fn is_endpoint(view: &View, namespace: &str, service: &Key, node_name: &str) -> bool {
    let objects = list_shared(view, EndpointSlice::KIND, Some(namespace));
    let mut slices = objects.iter().filter_map(|object| slice(object));
    slices.any(|slice| {
        slice.service == *service && slice.endpoints.iter().any(|endpoint| endpoint.node == node_name)
    })
}

fn update(view: &View, key: &Key, address: Ipv4Addr) -> Option<TransactionBuilder> {
    let entry = view.get(key)?;
    let mut service = read_unversioned(entry)?;
    balancer::publish(&mut service, address);

    let key = String::from_utf8_lossy(key);
    Some(TransactionBuilder::new().expect_unchanged(&key, Some(entry)).put(&key, service.to_vec()))
}

async fn commit(store: &Store, updates: Vec<TransactionBuilder>) {
    let writes = updates.into_iter().map(|update| store.transact(update.build(), None));

    for error in futures_util::future::join_all(writes).await.into_iter().filter_map(Result::err) {
        debug!(%error, "cannot publish a load balancer address");
    }
}
