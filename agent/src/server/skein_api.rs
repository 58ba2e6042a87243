//! Routes and handlers of skein's own API under `/skein/v1`: cluster status, tokens, kubeconfig, images and
//! exec. The bodies are defined in [`api::skein_v1`].

mod api_address;
pub(crate) mod backups;
pub(crate) mod build;
pub(crate) mod containers;
mod credentials;
mod docker;
mod drills;
mod encryption;
pub(crate) mod images;
pub(crate) mod machine_usage;
pub(crate) mod maintenance;
pub(crate) mod network;
pub(crate) mod new_containers;
mod nodes;
mod rebalancing;
mod status;
pub(crate) mod users;

use std::sync::Arc;

use api::errors::ApiError;
use api::skein_v1::{EvictionResumed, JoinToken, RegistryInfo};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{Method, Request};
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt;

use super::http::{self, Reply};
use super::path::Query;
use super::pod_streams;
use crate::access::Caller;
use crate::cluster::Cluster;
use crate::docker::{Context, Scope};
use crate::doctor;
use crate::members::join;
use crate::server::ApiServer;
use new_containers::{ContainerApi, Options};

/// Answers one request; `rest` is the path below `/skein/v1/`.
pub async fn answer(
    server: &ApiServer,
    caller: &Arc<Caller>,
    rest: &str,
    request: Request<Incoming>,
) -> Reply {
    let cluster = &server.cluster;
    let user = &caller.user;
    let query = Query::parse(request.uri().query());

    let parts: Vec<&str> = rest.split('/').collect();
    let context = |namespace| Context { objects: &server.objects, caller, namespace, scope: Scope::Cluster };
    match (request.method().clone(), parts.as_slice()) {
        (Method::GET, ["cluster"]) => status::answer(cluster, &server.lifecycle).await,
        (Method::GET, ["history"]) => {
            http::reply(200, &crate::monitor::history::entries(&cluster.store.view()))
        }
        (Method::GET, ["failover"]) => http::reply(
            200,
            &crate::monitor::failover::check(&server.images, &query.all("node").collect()).await?,
        ),
        (Method::GET, ["doctor"]) => {
            let has_joined = query.is_true("joined");
            let findings =
                doctor::check_cluster(cluster, &server.fabric, &server.lifecycle, has_joined).await;
            http::reply(200, &findings)
        }
        (Method::POST, ["tokens"]) => token(cluster, query.is_true("noVoter")).await,
        (Method::GET, ["kubeconfig"]) if user.local => credentials::for_root(server, caller).await,
        (Method::POST, ["credentials"]) if user.local => {
            credentials::create(server, caller, None, request).await
        }
        (Method::POST, ["recovery-key"]) if user.local => maintenance::recovery_key(&server.keyring).await,
        (Method::POST, ["unlock"]) if user.local => maintenance::unlock(&server.keyring, request).await,
        // A build reads a directory of this node.
        (Method::POST, ["build"]) if user.local => {
            build::start(&server.builder, read(request).await?, ()).await
        }
        (Method::POST, ["build-plan"]) if user.local => build::plan(&query, request).await,
        (Method::POST, ["backup-search"]) if user.local => backups::search(&cluster.config, request).await,
        (_, ["kubeconfig" | "recovery-key" | "unlock" | "build" | "build-plan" | "backup-search"])
        | (Method::POST, ["credentials"]) => Err(ApiError::BadRequest(
            "this request is allowed only for root on the agent's socket: run 'skein' as root on a node"
                .into(),
        )),
        (_, ["images", verb @ ..]) => {
            images::answer(&server.images, &server.passwords, verb, &query, request).await
        }
        (Method::GET, ["registry"]) => {
            let addresses = cluster.network().dns_addresses().map(|address| address.to_string()).into();
            http::reply(200, &RegistryInfo { ca: cluster.identity.ca_certificate.clone(), addresses })
        }
        (Method::POST, ["containers", namespace, name, verb @ ("connect" | "disconnect")]) => {
            docker::change_endpoint(context(namespace), name, verb, read(request).await?).await
        }
        (Method::GET, ["volumes", namespace]) => docker::list_volumes(context(namespace), &query).await,
        (Method::POST, ["volumes", namespace]) => {
            docker::create_volume(context(namespace), read(request).await?).await
        }
        (Method::GET, ["volumes", namespace, name]) => docker::inspect_volume(context(namespace), name).await,
        (Method::DELETE, ["volumes", namespace, name]) => {
            docker::remove_volume(context(namespace), name).await
        }
        (Method::GET, ["networks"]) => docker::list_networks(context(""), &query).await,
        (Method::POST, ["networks"]) => docker::create_network(context(""), read(request).await?).await,
        (Method::DELETE, ["networks"]) => docker::remove_network(context(""), &query).await,
        (Method::GET, ["networks", "inspect"]) => docker::inspect_network(context(""), &query).await,
        (Method::POST, ["prune", "containers", namespace]) => {
            docker::prune_containers(context(namespace), &query).await
        }
        (Method::POST, ["prune", "volumes", namespace]) => {
            docker::prune_volumes(context(namespace), &query).await
        }
        (Method::POST, ["prune", "networks"]) => docker::prune_networks(context(""), &query).await,
        (Method::POST, ["prune", "images"]) => {
            docker::prune_images(context(""), &server.images, &query).await
        }
        (Method::GET, ["network", "check"]) => network::check(cluster, &server.fabric).await,
        (Method::GET, ["network", "subnets"]) => network::subnets(),
        (Method::POST, ["users"]) => users::add(&server.objects, request).await,
        (Method::PUT, ["users", name]) => users::passwd(&server.objects, name, request).await,
        (Method::POST, ["users", name, "credentials"]) => {
            credentials::create(server, caller, Some(name), request).await
        }
        (Method::GET, ["credentials"]) => credentials::list(&server.objects, request.uri().query()).await,
        (Method::DELETE, ["credentials", id]) => credentials::revoke(&server.objects, id).await,
        (Method::PUT, ["repositories", name @ ..]) => {
            users::share(&server.objects, None, &name.join("/"), request).await
        }
        (Method::POST, ["containers", namespace]) => {
            let containers = ContainerApi { server, caller, namespace };
            let written = containers.create(read(request).await?, &Options::of(&query)).await?;
            Ok(http::with_warnings(http::json(201, &written.object.0), &written.warnings))
        }
        (Method::GET, ["containers", namespace, name]) => {
            Ok(http::json(200, &ContainerApi { server, caller, namespace }.inspect(name).await?))
        }
        (Method::POST, ["containers", namespace, name, "rename"]) => {
            let containers = ContainerApi { server, caller, namespace };
            Ok(http::json(200, &containers.rename(name, query.get("name").unwrap_or("")).await?.object.0))
        }
        (Method::GET, ["containers", namespace, name, "usage"]) => {
            containers::usage(&server.access, namespace, name, query.get("container")).await
        }
        (Method::GET, ["container-events"]) => containers::events::answer(&server.events, None, &query),
        (Method::GET, ["container-events", namespace]) => {
            containers::events::answer(&server.events, Some(namespace), &query)
        }
        (Method::GET, ["deleted-pods", namespace]) => {
            pod_streams::deleted::list(&server.access, namespace, "").await
        }
        (Method::GET, ["deleted-pods", namespace, name]) => {
            pod_streams::deleted::list(&server.access, namespace, name).await
        }
        (Method::GET, ["deleted-pods", namespace, name, "log"]) => {
            pod_streams::deleted::log(&server.access, namespace, name, &query).await
        }
        (Method::DELETE, ["build-cache"]) => build::prune(&server.builder).await,
        (Method::GET, ["containers", namespace, name, "changes"]) => {
            build::changes(&server.builder, namespace, name, query.get("container")).await
        }
        (Method::POST, ["containers", namespace, name, "commit"]) => {
            build::commit(&server.builder, namespace, name, read(request).await?).await
        }
        (Method::POST, ["containers", namespace, name, verb]) => {
            containers::answer(&server.access, namespace, name, verb, &query).await
        }
        (Method::POST, ["exec", namespace, pod]) => {
            pod_streams::exec(&server.access, namespace, pod, request).await
        }
        (Method::POST, ["copy", namespace, pod]) => {
            pod_streams::copy(&server.access, namespace, pod, request).await
        }
        (Method::POST, ["logs", namespace, pod]) => {
            pod_streams::own_log(&server.access, namespace, pod, request).await
        }
        (Method::POST, ["attach", namespace, pod]) => {
            pod_streams::attach(&server.access, namespace, pod, request).await
        }
        (Method::POST, ["port-forward", namespace, pod]) => {
            pod_streams::own_forward(&server.access, namespace, pod, request).await
        }
        (Method::GET, ["nodes", name, "usage"]) => machine_usage::answer(cluster, name).await,
        (Method::DELETE, ["nodes", name]) => {
            nodes::remove(&server.images, &server.fabric, name, query.is_true("force")).await
        }
        (Method::GET, ["nodes", name, "last-copies"]) => nodes::last_copies(&server.images, name).await,
        (Method::POST, ["nodes", name, "copy-images"]) => nodes::copy_images(&server.images, name).await,
        (Method::GET, ["drills"]) => http::reply(200, &server.drills.status().await),
        (Method::POST, ["drills"]) => drills::start(&server.drills, caller, request).await,
        (Method::DELETE, ["drills"]) => drills::stop(&server.drills, caller, None).await,
        (Method::DELETE, ["drills", name]) => drills::stop(&server.drills, caller, Some(name)).await,
        (Method::PUT, ["drill-settings"]) => drills::configure(&server.drills, caller, request).await,
        (Method::GET, ["volume-moves"]) => http::reply(200, &server.mover.list().await?),
        (Method::POST, ["volume-moves"]) => {
            http::reply(201, &server.mover.start(read(request).await?, None).await?)
        }
        (Method::GET, ["volume-moves", id]) => http::reply(200, &server.mover.status(id).await?),
        (Method::DELETE, ["volume-moves", id]) => http::reply(200, &server.mover.cancel(id).await?),
        (Method::PUT, ["voters"]) => maintenance::pin_voters(&cluster.store, request).await,
        (Method::PUT, ["timeout-factor"]) => maintenance::set_timeout_factor(&cluster.store, request).await,
        (Method::GET, ["api-address"]) => api_address::get(cluster).await,
        (Method::PUT, ["api-address"]) => api_address::change(cluster, request).await,
        (Method::GET, ["encryption"]) => encryption::status(cluster).await,
        (Method::PUT, ["encryption"]) => encryption::change(cluster, request).await,
        (Method::GET, ["rebalancing"]) => rebalancing::status(cluster).await,
        (Method::PUT, ["rebalancing"]) => rebalancing::configure(cluster, request).await,
        (Method::GET, ["rebalance"]) => rebalancing::preview(cluster).await,
        (Method::POST, ["rebalance"]) => rebalancing::request(cluster).await,
        (Method::POST, ["recover"]) => maintenance::recover(&server.recovery, request).await,
        (Method::GET, ["backup"]) => maintenance::download(cluster).await,
        (Method::GET, ["backups"]) => maintenance::schedule(&server.objects).await,
        (Method::PUT, ["backups"]) => maintenance::set_schedule(&server.objects, request).await,
        (Method::GET, ["backup-status"]) => http::reply(200, &server.backups.status().await?),
        (Method::PUT, ["backup-settings"]) => backups::configure(&server.backups, request).await,
        (Method::DELETE, ["backup-settings"]) => http::reply(200, &server.backups.disable().await?),
        (Method::POST, ["backup-sets"]) => backups::create(&server.backups).await,
        (Method::GET, ["backup-sets"]) => http::reply(200, &server.backups.list().await?),
        (Method::GET, ["backup-sets", id]) => http::reply(200, &server.backups.inspect(id).await?),
        (Method::DELETE, ["backup-sets", id]) => backups::remove(&server.backups, id).await,
        (Method::POST, ["volume-restores"]) => backups::restore_volumes(server, caller, request).await,
        (Method::POST, ["locate", address]) => nodes::locate(cluster, address).await,
        (Method::POST, ["nodes", "confirm-dead"]) => {
            http::reply(200, &EvictionResumed { was_paused: nodes::confirm_dead(&cluster.store).await? })
        }
        (Method::POST, ["init" | "join" | "restore" | "backup-restore"]) => {
            let why = format!(
                "this machine is already a member of a cluster, as \"{}\". To leave it, run 'skein node \
                 reset', which deletes this node's copy of the cluster state (save it first with 'skein \
                 snapshot save FILE')",
                cluster.name()
            );

            http::refuse(request, ApiError::BadRequest(why)).await
        }
        _ => Err(ApiError::NoSuchPath),
    }
}

/// Reads a JSON request body.
async fn read<T: DeserializeOwned>(request: Request<Incoming>) -> Result<T, ApiError> {
    let body = http::body(request).await?;
    serde_json::from_slice(&body).map_err(|error| ApiError::BadRequest(error.to_string()))
}

async fn token(cluster: &Cluster, no_voter: bool) -> Reply {
    let token = join::create_token(cluster, no_voter)
        .await
        .map_err(|error| ApiError::Unavailable(error.to_string()))?;
    let address = cluster.identity.member.address.to_string();
    http::reply(201, &JoinToken { address, token: token.to_string() })
}

/// An uploaded file, which is removed on drop, also when the client disconnects.
pub struct Upload(pub std::path::PathBuf);

impl Drop for Upload {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Streams a request body to a file.
pub async fn receive(path: &std::path::Path, request: Request<Incoming>) -> Result<(), ApiError> {
    let failed = |error: std::io::Error| ApiError::Internal(format!("{}: {error}", path.display()));
    let directory = path.parent().unwrap_or(path);
    tokio::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).await.map_err(failed)?;

    let mut file = tokio::fs::File::create(path).await.map_err(failed)?;
    let mut body = request.into_body();
    while let Some(frame) = body.frame().await {
        let frame =
            frame.map_err(|error| ApiError::BadRequest(format!("the upload was interrupted: {error}")))?;
        if let Some(bytes) = frame.data_ref() {
            file.write_all(bytes).await.map_err(failed)?;
        }
    }

    file.flush().await.map_err(failed)
}
