//! Serves the kubelet's read endpoints on its port, which some monitoring programs have built in.
//!
//! Users are authenticated as on the API port, and authorized as the kubelet does it, by a subresource of this Node.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::client_limits::Resource;
use agent_cluster::clock::spawn;
use agent_cluster::cluster::Cluster;
use agent_cluster::config::KUBELET_PORT;
use agent_objects::access::Attributes;
use agent_operations::monitor::Report;
use api::errors::ApiError;
use hyper::Request;
use hyper::body::Incoming;
use tokio::sync::watch;
use tracing::warn;

use super::audit::Entry;
use super::client_connection::Protocol;
use super::http::{self, HttpResponse, Reply};
use super::limits::Ticket;
use super::listen::{self, Handler, ListenerOptions};
use super::{ApiServer, User, identify, metrics, require_permissions};

/// Exists in clusters whose nodes serve the port by default. An upgrade does not add it, and so opens no port.
pub const DEFAULT_ON_KEY: &str = "s/kubelet-port";
const BIND_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The subresource that permits every path.
const PROXY: &str = "nodes/proxy";

/// Returns the port at which this node should be scraped, once that is known: the kubelet's, or else the API's.
pub fn start(server: Arc<ApiServer>) -> watch::Receiver<Option<u16>> {
    let (sender, receiver) = watch::channel(None);
    spawn(async move {
        let api_port = server.cluster.identity.member.api_port;
        let announce_api_port = || {
            sender.send_replace(Some(api_port));
        };

        let Some(port) = wait_until_enabled(&server.cluster, announce_api_port).await else { return };
        let listener = bind(port, announce_api_port).await;

        let handler_server = server.clone();
        let handler: Handler =
            Arc::new(move |user, request| Box::pin(handle(handler_server.clone(), user, request)));
        let options = ListenerOptions::for_kubelet(handler, server.cluster.store.clone());

        match listen::serve_https(listener.into(), &server.credential, options) {
            Ok(()) => {
                sender.send_replace(Some(port));
            }
            Err(error) => {
                warn!(%error, "cannot serve the kubelet's port");
                announce_api_port();
            }
        }
    });

    receiver
}

/// `None` if it never will be. A new cluster's first node starts before the key is written.
async fn wait_until_enabled(cluster: &Cluster, on_disabled: impl Fn()) -> Option<u16> {
    match cluster.config.kubelet_port {
        Some(0) => {
            on_disabled();
            return None;
        }
        Some(port) => return Some(port),
        None => {}
    }

    cluster.store.startup_view().await;
    let mut changes = cluster.store.subscribe().key(DEFAULT_ON_KEY);
    while changes.view().get(DEFAULT_ON_KEY.as_bytes()).is_none() {
        on_disabled();
        changes.changed().await.ok()?;
    }

    Some(KUBELET_PORT)
}

async fn bind(port: u16, on_busy: impl Fn()) -> tokio::net::TcpListener {
    let mut has_warned = false;
    loop {
        match listen::bind(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port)).await {
            Ok(listener) => return listener,
            Err(error) if !has_warned => {
                warn!(%error, "this node does not serve the kubelet's port until it is free; to leave it to a kubelet, use --kubelet-port 0");
                has_warned = true;
                on_busy();
            }
            Err(_) => {}
        }

        tokio::time::sleep(BIND_RETRY_DELAY).await;
    }
}

async fn handle(server: Arc<ApiServer>, user: Option<User>, mut request: Request<Incoming>) -> HttpResponse {
    let mut entry = Entry::begin(&server.audit, &request);
    let identity = identify(&server, user, &mut request, &mut entry).await;
    let report = Report::from_path(request.uri().path().trim_matches('/'));
    let ticket = match &identity {
        Ok(user) if report != Some(Report::Health) => {
            Ticket::new(Protocol::Api, &user.name, Resource::Reads, &request)
        }
        _ => Ticket::default(),
    };

    let reply = ticket.run(request, |request| serve(&server, identity, report, request, &mut entry)).await;
    let response = reply.flatten().unwrap_or_else(|error| http::status(&error));
    entry.code = Some(response.status().as_u16());

    ticket.attach(response)
}

async fn serve(
    server: &ApiServer,
    identity: Result<User, ApiError>,
    report: Option<Report>,
    request: Request<Incoming>,
    entry: &mut Entry,
) -> Reply {
    match admit(server, identity, report, entry).await {
        Ok(report) => metrics::report(&server.monitor, server.cluster.name(), report, request).await,
        Err(error) => http::refuse(request, error).await,
    }
}

async fn admit(
    server: &ApiServer,
    identity: Result<User, ApiError>,
    report: Option<Report>,
    entry: &mut Entry,
) -> Result<Report, ApiError> {
    let user = identity?;

    // Only reads are served, so every request needs the verb `get`.
    let permission = |subresource: &'static str| {
        Attributes::resource("get", "", subresource).named("", server.cluster.name())
    };
    let subresources = subresources(report);
    let granted = subresources.iter().find(|name| server.authorizer.allows(&user, &permission(name)));
    let required = granted.or(subresources.last()).unwrap_or(&PROXY);
    require_permissions(server, &user, &[permission(required)], entry).await?;

    report.ok_or(ApiError::NoSuchPath)
}

/// Any one of these permits the request. A denial names the last.
fn subresources(report: Option<Report>) -> &'static [&'static str] {
    match report {
        Some(Report::Metrics | Report::Containers | Report::Resources | Report::Probes) => &["nodes/metrics"],
        Some(Report::Summary | Report::Usage) => &["nodes/stats"],
        Some(Report::Pods) => &["nodes/pods", PROXY],
        Some(Report::Health) => &["nodes/healthz", PROXY],
        None => &[PROXY],
    }
}
