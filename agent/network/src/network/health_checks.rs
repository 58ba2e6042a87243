//! Answers on the `healthCheckNodePort` of Services, as kube-proxy does: an external load balancer learns there
//! whether this node has a ready endpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock::spawn;
use agent_cluster::store::Store;
use agent_cluster::store::object_cache::{Key, ObjectCache};
use agent_objects::objects::service::health_check::effective_port;
use api::{Object, typed};
use hyper::header::{CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tracing::warn;

use super::services::{PROXY_NAME_LABEL, endpoint_address, is_ready, port_number, service_key};

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The limits on the connections of one port.
const MAX_CONNECTIONS: usize = 256;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// What one port reports.
#[derive(Debug, Clone, PartialEq)]
struct Check {
    namespace: String,
    name: String,
    local_endpoints: usize,
}

/// By port.
type Checks = BTreeMap<u16, Check>;

/// The ready endpoints that a slice has on this node.
#[derive(PartialEq)]
struct LocalEndpoints {
    service: Key,
    addresses: Vec<Ipv4Addr>,
}

/// What all listeners read.
#[derive(Clone)]
struct Shared {
    checks: watch::Receiver<Checks>,
    published_addresses: watch::Receiver<BTreeSet<Ipv4Addr>>,
    is_removed: watch::Receiver<bool>,
}

/// Keeps a listener for each port until the process ends.
pub async fn run(
    store: Store,
    node: String,
    published_addresses: watch::Receiver<BTreeSet<Ipv4Addr>>,
    is_removed: watch::Receiver<bool>,
) {
    store.startup_view().await;

    let mut changes = store.subscribe().kinds(&[typed::Service::KIND, typed::EndpointSlice::KIND]);
    let mut services = ObjectCache::of(typed::Service::KIND, checked_service);
    let mut slices = ObjectCache::of(typed::EndpointSlice::KIND, move |slice| local_endpoints(slice, &node));

    let (sender, checks) = watch::channel(Checks::new());
    let shared = Shared { checks, published_addresses, is_removed };
    let mut listeners: BTreeMap<u16, JoinHandle<()>> = BTreeMap::new();

    loop {
        let view = changes.view();
        services.advance_to(&view, |_, _, _| {});
        if services.values().next().is_some() {
            slices.advance_to(&view, |_, _, _| {});
        }
        drop(view);

        let checks = count_endpoints(&services, &slices);
        for (_, listener) in listeners.extract_if(.., |port, _| !checks.contains_key(port)) {
            listener.abort();
        }

        sender.send_replace(checks.clone());
        for port in checks.into_keys() {
            listeners.entry(port).or_insert_with(|| spawn(listen(port, shared.clone())));
        }

        if changes.changed().await.is_err() {
            return;
        }
    }
}

fn checked_service(service: &Object) -> Option<(u16, Check)> {
    if service.label(PROXY_NAME_LABEL).is_some() {
        return None;
    }

    let port = port_number(effective_port(service)?)?;
    Some((
        port,
        Check { namespace: service.namespace().into(), name: service.name().into(), local_endpoints: 0 },
    ))
}

fn local_endpoints(slice: &Object, node: &str) -> Option<LocalEndpoints> {
    let endpoints = typed::EndpointSlice::of(slice).endpoints();
    let local = endpoints.filter(|endpoint| is_ready(endpoint) && endpoint.node_name() == Some(node));
    let addresses: Vec<Ipv4Addr> = local.filter_map(endpoint_address).collect();
    if addresses.is_empty() {
        return None;
    }

    Some(LocalEndpoints { service: service_key(slice)?, addresses })
}

fn count_endpoints(services: &ObjectCache<(u16, Check)>, slices: &ObjectCache<LocalEndpoints>) -> Checks {
    let mut checks = Checks::new();
    for (key, (port, check)) in services.entries() {
        // A pod may be in several slices.
        let own_slices = slices.values().filter(|slice| slice.service == *key);
        let addresses: BTreeSet<&Ipv4Addr> = own_slices.flat_map(|slice| &slice.addresses).collect();
        checks.insert(*port, Check { local_endpoints: addresses.len(), ..check.clone() });
    }

    checks
}

async fn listen(port: u16, shared: Shared) {
    let listener = bind(port).await;
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));

    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };

        // The port answers on the same addresses as NodePorts.
        let is_published = match stream.local_addr().map(|address| address.ip()) {
            Ok(IpAddr::V4(address)) => shared.published_addresses.borrow().contains(&address),
            _ => false,
        };

        if is_published && let Ok(slot) = slots.clone().try_acquire_owned() {
            let shared = shared.clone();
            spawn(async move {
                serve(stream, port, &shared).await;
                drop(slot);
            });
        }
    }
}

async fn bind(port: u16) -> TcpListener {
    let mut has_warned = false;
    loop {
        match TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await {
            Ok(listener) => return listener,
            Err(error) if !has_warned => {
                warn!(port, %error, "cannot answer on a Service's healthCheckNodePort until the port is free: see 'ss -ltnp'");
                has_warned = true;
            }
            Err(_) => {}
        }

        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Answers one request, whatever its path.
async fn serve(stream: TcpStream, port: u16, shared: &Shared) {
    let Some(check) = shared.checks.borrow().get(&port).cloned() else { return };
    let is_serving = !*shared.is_removed.borrow();

    let service = service_fn(move |_| std::future::ready(Ok::<_, !>(response(&check, is_serving))));
    let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);

    // A client's failure concerns only itself.
    let _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection).await;
}

fn response(check: &Check, is_serving: bool) -> Response<String> {
    let body = json!({
        "service": {"namespace": check.namespace, "name": check.name},
        "localEndpoints": check.local_endpoints,
        "serviceProxyHealthy": is_serving,
    });

    let mut response = Response::new(body.to_string());
    if check.local_endpoints == 0 || !is_serving {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    }

    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert("x-load-balancing-endpoint-weight", check.local_endpoints.into());

    response
}
