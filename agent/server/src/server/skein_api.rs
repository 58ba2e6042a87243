//! The router of skein's own API under `/skein/v1`: cluster status, tokens, kubeconfig, images and
//! exec. The routes and bodies are defined in [`api::skein_v1`].

mod api_address;
pub mod authentication;
pub mod backups;
pub(crate) mod build;
mod cluster_document;
pub(crate) mod containers;
mod credentials;
mod diagnosis;
mod docker;
mod drills;
mod encryption;
mod image_retention;
pub(crate) mod images;
mod join_tokens;
pub(crate) mod machine_usage;
pub mod maintenance;
mod needs;
pub(crate) mod network;
pub(crate) mod new_containers;
mod nodes;
mod notifications;
mod own_images;
mod rebalancing;
mod reboots;
mod remote_build;
mod replicated;
mod rotation;
mod stack_updates;
mod status;
pub(crate) mod users;

use std::sync::Arc;

use agent_cluster::cluster::Cluster;
use agent_members::members::join;
use agent_objects::access::Caller;
use agent_objects::objects::container_requests::Action;
use agent_objects::objects::no_leader;
use agent_operations::doctor;
use agent_operations::monitor::{failover, history};
use agent_operations::problems::Audience;
use agent_operations::stack_updates::StackId;
use api::errors::ApiError;
use api::skein_v1::{Endpoint, EvictionResumed, JoinToken, RegistryInfo};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{Method, Request};
use raft_store::{Version, View};
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt;

use super::http::{self, Reply};
use super::path::Query;
use super::{connect, pod_streams};
use crate::docker::{Context, Scope};
use crate::server::ApiServer;
use new_containers::{ContainerApi, Options};

/// Handles one request; `route` is the path below `/skein/v1/`.
pub async fn handle(
    server: &ApiServer,
    caller: &Arc<Caller>,
    route: &str,
    request: Request<Incoming>,
) -> Reply {
    match Endpoint::parse(request.method(), route) {
        Some(endpoint) if is_root_only(endpoint) && !caller.user.is_local => Err(root_only_error()),
        Some(endpoint) => dispatch(server, caller, endpoint, request).await,
        None if is_root_only_route(route) => Err(root_only_error()),
        None => Err(ApiError::NoSuchPath),
    }
}

/// Whether only root on the agent's socket may use an endpoint, whatever the roles of other users allow.
fn is_root_only(endpoint: Endpoint<'_>) -> bool {
    matches!(
        endpoint,
        Endpoint::Kubeconfig
            | Endpoint::CreateAdminCredential
            | Endpoint::CreateRecoveryKey
            | Endpoint::Unlock
            | Endpoint::GetRotation
            | Endpoint::Rotate
            | Endpoint::SetNodeAddress
            // A build reads a directory of this node.
            | Endpoint::Build
            | Endpoint::PlanBuild
            | Endpoint::SearchBackups
    )
}

/// Whether a path has endpoints, and all of them are for root only. Any other method on it gets the same refusal.
fn is_root_only_route(route: &str) -> bool {
    let methods = [Method::GET, Method::POST, Method::PUT, Method::DELETE];
    let endpoints: Vec<_> = methods.iter().filter_map(|method| Endpoint::parse(method, route)).collect();
    !endpoints.is_empty() && endpoints.into_iter().all(is_root_only)
}

fn root_only_error() -> ApiError {
    ApiError::BadRequest(
        "this request is allowed only for root on the agent's socket: run 'skein' as root on a node".into(),
    )
}

fn already_member_error(cluster: &Cluster) -> ApiError {
    ApiError::BadRequest(format!(
        "this machine is already a member of a cluster, as \"{}\". To leave it, run 'skein node \
         reset', which deletes this node's copy of the cluster state (save it first with 'skein \
         snapshot save FILE')",
        cluster.name()
    ))
}

async fn dispatch(
    server: &ApiServer,
    caller: &Arc<Caller>,
    endpoint: Endpoint<'_>,
    request: Request<Incoming>,
) -> Reply {
    let ApiServer { cluster, objects, access, .. } = server;
    let query = Query::parse(request.uri().query());
    let name_parameter = query.get("name").unwrap_or("");
    let context = |namespace| Context { objects, caller, namespace, scope: Scope::Cluster };

    if let Err(denial) = connect::admit_endpoint(objects, caller, endpoint, &query).await {
        return http::refuse(request, denial).await;
    }

    match endpoint {
        Endpoint::CheckUnjoined => Err(ApiError::NoSuchPath),
        Endpoint::Init | Endpoint::Join | Endpoint::RestoreSnapshot | Endpoint::RestoreBackup => {
            http::refuse(request, already_member_error(cluster)).await
        }

        Endpoint::ClusterStatus => status::handle(cluster, &server.lifecycle).await,
        Endpoint::History => http::reply(200, &history::entries(&cluster.store.view())),
        Endpoint::Failover => http::reply(
            200,
            &failover::check(&server.images, &server.pings, &server.monitor, &query.all("node").collect())
                .await?,
        ),
        Endpoint::Doctor => check_cluster(server, caller, query.is_true("joined")).await,
        Endpoint::CheckNetwork => network::check(cluster, &server.fabric).await,
        Endpoint::Subnets => network::subnets(),
        Endpoint::CreateJoinToken => create_join_token(cluster, query.is_true("noVoter")).await,
        Endpoint::ListJoinTokens => join_tokens::list(cluster).await,
        Endpoint::RevokeJoinToken(id) => join_tokens::revoke(cluster, id).await,
        Endpoint::RevokeAllJoinTokens => join_tokens::revoke_all(cluster).await,
        Endpoint::SetVoters => maintenance::pin_voters(&cluster.store, request).await,
        Endpoint::SetTimeoutFactor => maintenance::set_timeout_factor(&cluster.store, request).await,
        Endpoint::SetMemoryProtection => maintenance::set_memory_protection(&cluster.store, request).await,
        Endpoint::GetApiAddress => api_address::get(cluster).await,
        Endpoint::SetApiAddress => api_address::change(cluster, request).await,
        Endpoint::GetEncryption => encryption::status(cluster).await,
        Endpoint::SetEncryption => encryption::change(cluster, request).await,
        Endpoint::GetImageRetention => image_retention::show(cluster).await,
        Endpoint::SetImageRetention => image_retention::configure(cluster, request).await,
        Endpoint::GetRebalancing => rebalancing::status(cluster).await,
        Endpoint::SetRebalancing => rebalancing::configure(cluster, request).await,
        Endpoint::PreviewRebalance => rebalancing::preview(cluster).await,
        Endpoint::Rebalance => rebalancing::request(cluster).await,
        Endpoint::CreateRecoveryKey => maintenance::replace_recovery_key(&server.keyring).await,
        Endpoint::Unlock => maintenance::unlock(&server.keyring, request).await,
        Endpoint::GetRotation => rotation::status(cluster).await,
        Endpoint::Rotate => rotation::change(&server.keyring, caller, request).await,
        Endpoint::Recover => maintenance::recover(&server.recovery, request).await,
        Endpoint::CompareSecrets => cluster_document::compare_secrets(&server.keyring, request).await,
        Endpoint::RemovedNodes => cluster_document::removed_nodes(cluster).await,

        Endpoint::NodeUsage(name) => machine_usage::handle(cluster, name).await,
        Endpoint::RecentNodeUsage(name) => machine_usage::recent_of_node(&server.monitor, name).await,
        Endpoint::LastCopies(name) => nodes::last_copies(&server.images, name).await,
        Endpoint::Obstacles(name) => nodes::obstacles(server, name, query.all("operation").next()).await,
        Endpoint::CopyImages(name) => nodes::copy_images(&server.images, name).await,
        Endpoint::RemoveNode(name) => nodes::remove(server, name, query.is_true("force")).await,
        Endpoint::ConfirmDead => {
            http::reply(200, &EvictionResumed { was_paused: nodes::confirm_dead(&cluster.store).await? })
        }
        Endpoint::SetNodeAddress => {
            nodes::set_address(cluster, &server.credential, read_json(request).await?).await
        }
        Endpoint::Locate(address) => nodes::locate(cluster, address).await,

        Endpoint::GetReboot => reboots::status(cluster).await,
        Endpoint::StartReboot => reboots::start(cluster, &server.pings, caller, request).await,
        Endpoint::CancelReboot => reboots::cancel(cluster, caller).await,
        Endpoint::GetRebootWindow => reboots::window(cluster).await,
        Endpoint::SetRebootWindow => reboots::set_window(cluster, caller, request).await,

        Endpoint::GetStackUpdate(namespace, name)
        | Endpoint::StartStackUpdate(namespace, name)
        | Endpoint::CancelStackUpdate(namespace, name)
        | Endpoint::SetUpdatePolicy(namespace, name)
        | Endpoint::CheckStackImages(namespace, name) => {
            let stack = StackId { namespace, name };
            Box::pin(stack_updates::handle(&server.updater, caller, endpoint, stack, request)).await
        }

        Endpoint::AllProblems => diagnosis::problems(server, caller, None).await,
        Endpoint::Problems(namespace) => diagnosis::problems(server, caller, Some(namespace)).await,
        Endpoint::DiagnoseClusterWide(resource, name) => {
            diagnosis::object(server, caller, "", resource, name, &query).await
        }
        Endpoint::Diagnose(namespace, resource, name) => {
            diagnosis::object(server, caller, namespace, resource, name, &query).await
        }
        Endpoint::DiagnoseConnection(namespace, pod) => {
            diagnosis::connection(server, caller, namespace, pod, &query).await
        }
        Endpoint::NeededBy(namespace, resource, name) => {
            needs::object(server, caller, namespace, resource, name).await
        }
        Endpoint::DiskUsage(namespace) => needs::disk_usage(server, caller, namespace).await,
        Endpoint::ImageNeededBy => needs::image(server, caller, query.get("name").unwrap_or_default()).await,

        Endpoint::Notifications => notifications::status(&server.keyring).await,
        Endpoint::SetReceiver(name) => {
            notifications::set_receiver(&server.keyring, name, read_json(request).await?).await
        }
        Endpoint::RemoveReceiver(name) => notifications::remove_receiver(&server.keyring, name).await,
        Endpoint::TestReceiver(name) => notifications::test_receiver(&server.keyring, name).await,
        Endpoint::FilterReceiver(name) => {
            notifications::filter_receiver(&server.keyring, name, read_json(request).await?).await
        }
        Endpoint::SilenceReceiver(name) => {
            notifications::silence_receiver(&server.keyring, name, read_json(request).await?).await
        }
        Endpoint::SetHeartbeat => {
            notifications::set_heartbeat(&server.keyring, read_json(request).await?).await
        }
        Endpoint::DisableHeartbeat => notifications::disable_heartbeat(&server.keyring).await,
        Endpoint::TestHeartbeat => notifications::test_heartbeat(&server.keyring).await,

        Endpoint::ListDrills => http::reply(200, &server.drills.status().await),
        Endpoint::StartDrill => drills::start(&server.drills, caller, request).await,
        Endpoint::StopAllDrills => drills::stop(&server.drills, caller, None).await,
        Endpoint::StopDrill(node) => drills::stop(&server.drills, caller, Some(node)).await,
        Endpoint::SetDrillSettings => drills::configure(&server.drills, caller, request).await,

        Endpoint::DownloadSnapshot => maintenance::download_snapshot(cluster).await,
        Endpoint::GetSnapshotSchedule => maintenance::schedule(objects).await,
        Endpoint::SetSnapshotSchedule => maintenance::set_schedule(objects, request).await,
        Endpoint::BackupStatus => http::reply(200, &server.backups.status().await?),
        Endpoint::ConfigureBackups => backups::configure(&server.backups, request).await,
        Endpoint::DisableBackups => http::reply(200, &server.backups.disable().await?),
        Endpoint::ListBackups => http::reply(200, &server.backups.list().await?),
        Endpoint::CreateBackup => backups::create(&server.backups).await,
        Endpoint::BackUpVolumes => backups::back_up_volumes(&server.backups, request).await,
        Endpoint::CheckBackups => backups::check(&server.backups, request).await,
        Endpoint::InspectBackup(id) => http::reply(200, &server.backups.inspect(id).await?),
        Endpoint::RemoveBackup(id) => backups::remove(&server.backups, id).await,
        Endpoint::SearchBackups => backups::search(&cluster.config, request).await,
        Endpoint::RestoreVolumes => backups::restore_volumes(server, caller, request).await,

        Endpoint::Kubeconfig => {
            credentials::kubeconfig_for_root(server, caller, query.all("requestedBy").next()).await
        }
        Endpoint::CreateAdminCredential => credentials::create(server, caller, None, request).await,
        Endpoint::CreateUserCredential(user) => {
            credentials::create(server, caller, Some(user), request).await
        }
        Endpoint::RenewCredential => credentials::renew(server, caller, request).await,
        Endpoint::ListCredentials => credentials::list(objects, request.uri().query()).await,
        Endpoint::RevokeCredential(id) => credentials::revoke(objects, id).await,
        Endpoint::AddUser => users::add(objects, request).await,
        Endpoint::SetPassword(user) => users::set_password(objects, user, request).await,
        Endpoint::GetAuthentication => authentication::status(cluster, query.is_true("recent")).await,
        Endpoint::SetAuthentication => authentication::set(cluster, request).await,
        Endpoint::DisableAuthentication => authentication::disable(cluster).await,

        Endpoint::RegistryInfo => {
            let addresses = cluster.network().dns_addresses().map(|address| address.to_string()).into();
            http::reply(200, &RegistryInfo { ca: server.credential.roots().to_string(), addresses })
        }
        Endpoint::ShareRepository(repository) => users::share(objects, None, repository, request).await,
        Endpoint::LoadImages => {
            images::load(&server.images, query.get("name").map(String::from), request).await
        }
        Endpoint::RemoveImage => images::remove(&server.images, name_parameter, query.is_true("force")).await,
        Endpoint::InspectImage => images::inspect(&server.images, name_parameter).await,
        Endpoint::Mirrors => images::mirrors(name_parameter),
        Endpoint::SaveImages => images::save(&server.images, query.get("names").unwrap_or("")).await,
        Endpoint::Login => {
            let credentials = images::read_credentials(request).await?;
            images::login(&server.images.objects, &server.passwords, name_parameter, credentials).await
        }
        Endpoint::PullImage => {
            let credentials = images::read_credentials(request).await?;
            images::pull(&server.images, name_parameter, query.is_true("progress"), credentials).await
        }
        Endpoint::PushImage => {
            images::push(&server.images, name_parameter, images::read_credentials(request).await?).await
        }
        Endpoint::TagImage => {
            images::tag(&server.images, query.get("from").unwrap_or(""), name_parameter).await
        }
        Endpoint::PruneImages => docker::prune_images(context(""), &server.images, &query).await,
        Endpoint::Build => build::start(&server.builder, read_json(request).await?, ()).await,
        Endpoint::PlanBuild => build::plan(&query, request).await,
        Endpoint::RespondToSsh(_) => build::respond_to_ssh(&server.builder, read_json(request).await?),
        Endpoint::PruneRevisions(namespace) => {
            needs::prune_revisions(context(namespace), query.get("keep")).await
        }
        Endpoint::PruneAllRevisions => needs::prune_revisions(context(""), query.get("keep")).await,
        Endpoint::PruneBuildCache => build::prune(&server.builder).await,
        Endpoint::CheckRemoteBuild(namespace) => {
            remote_build::check(&server.builder, caller, namespace, request).await
        }
        Endpoint::RemoteBuild(namespace) => {
            remote_build::run(&server.builder, caller, namespace, request).await
        }
        Endpoint::ListOwnImages => own_images::list(objects, caller).await,
        Endpoint::InspectUsableImage(namespace) => {
            own_images::inspect(&server.images, caller, namespace, name_parameter).await
        }
        Endpoint::ListOwnRepositories => own_images::repositories(objects, caller).await,
        Endpoint::ShareOwnRepository(repository) => {
            own_images::share(objects, caller, repository, request).await
        }

        Endpoint::CreateContainer(namespace) => {
            let containers = ContainerApi { server, caller, namespace };
            let written = containers.create(read_json(request).await?, &Options::from_query(&query)).await?;
            Ok(http::with_warnings(http::json(201, &written.object.0), &written.warnings))
        }
        Endpoint::InspectContainer(namespace, pod) => {
            Ok(http::json(200, &ContainerApi { server, caller, namespace }.inspect(pod).await?))
        }
        Endpoint::ContainerUsage(namespace, pod) => {
            containers::usage(access, namespace, pod, query.get("container")).await
        }
        Endpoint::RecentPodUsage(namespace, pod) => {
            machine_usage::recent_of_pod(&server.monitor, objects, namespace, pod).await
        }
        Endpoint::ContainerChanges(namespace, pod) => {
            build::changes(&server.builder, namespace, pod, query.get("container")).await
        }
        Endpoint::CommitContainer(namespace, pod) => {
            build::commit(&server.builder, namespace, pod, read_json(request).await?).await
        }
        Endpoint::RenameContainer(namespace, pod) => {
            let containers = ContainerApi { server, caller, namespace };
            Ok(http::json(200, &containers.rename(pod, name_parameter).await?.object.0))
        }
        Endpoint::StartContainer(namespace, pod) => {
            containers::request_action(
                access,
                namespace,
                pod,
                Action::Start { attached: query.is_true("attach") },
            )
            .await
        }
        Endpoint::StopContainer(namespace, pod) => {
            let action = Action::Stop { seconds: query.number("t")?, signal: None };
            containers::request_action(access, namespace, pod, action).await
        }
        Endpoint::RestartContainer(namespace, pod) => {
            containers::request_action(
                access,
                namespace,
                pod,
                Action::Restart { seconds: query.number("t")?, signal: None },
            )
            .await
        }
        Endpoint::KillContainer(namespace, pod) => {
            containers::kill(access, namespace, pod, query.get("signal")).await
        }
        Endpoint::PauseContainer(namespace, pod) => {
            containers::request_action(access, namespace, pod, Action::Pause).await
        }
        Endpoint::UnpauseContainer(namespace, pod) => {
            containers::request_action(access, namespace, pod, Action::Unpause).await
        }
        Endpoint::ConnectContainer(namespace, pod) => {
            docker::connect(context(namespace), pod, read_json(request).await?).await
        }
        Endpoint::DisconnectContainer(namespace, pod) => {
            docker::disconnect(context(namespace), pod, read_json(request).await?).await
        }
        Endpoint::PruneContainers(namespace) => docker::prune_containers(context(namespace), &query).await,
        Endpoint::AllContainerEvents => containers::events::handle(&server.events, None, &query),
        Endpoint::ContainerEvents(namespace) => {
            containers::events::handle(&server.events, Some(namespace), &query)
        }

        Endpoint::Exec(namespace, pod) => pod_streams::exec(access, namespace, pod, request).await,
        Endpoint::Attach(namespace, pod) => pod_streams::attach(access, namespace, pod, request).await,
        Endpoint::CopyFiles(namespace, pod) => pod_streams::copy(access, namespace, pod, request).await,
        Endpoint::Logs(namespace, pod) => pod_streams::framed_log(access, namespace, pod, request).await,
        Endpoint::PortForward(namespace, pod) => {
            pod_streams::framed_forward(access, namespace, pod, request).await
        }
        Endpoint::DeletedPods(namespace) => pod_streams::deleted::list(access, namespace, "").await,
        Endpoint::DeletedPodsNamed(namespace, pod) => {
            pod_streams::deleted::list(access, namespace, pod).await
        }
        Endpoint::DeletedPodLog(namespace, pod) => {
            pod_streams::deleted::log(access, caller.share.clone(), namespace, pod, &query).await
        }

        Endpoint::ListVolumes(namespace) => docker::list_volumes(context(namespace), &query).await,
        Endpoint::CreateVolume(namespace) => {
            docker::create_volume(context(namespace), read_json(request).await?).await
        }
        Endpoint::InspectVolume(namespace, claim) => docker::inspect_volume(context(namespace), claim).await,
        Endpoint::RemoveVolume(namespace, claim) => docker::remove_volume(context(namespace), claim).await,
        Endpoint::PruneVolumes(namespace) => docker::prune_volumes(context(namespace), &query).await,
        Endpoint::ListVolumeMoves => http::reply(200, &server.mover.list().await?),
        Endpoint::StartVolumeMove => {
            http::reply(201, &server.mover.start(read_json(request).await?, None).await?)
        }
        Endpoint::ConvertVolume => http::reply(201, &server.mover.convert(read_json(request).await?).await?),
        Endpoint::SurveyDirectory => http::reply(200, &server.mover.survey(read_json(request).await?).await?),
        Endpoint::GetVolumeMove(id) => http::reply(200, &server.mover.status(id).await?),
        Endpoint::CancelVolumeMove(id) => http::reply(200, &server.mover.cancel(id).await?),
        Endpoint::ListReplicatedVolumes => replicated::list(objects).await,
        Endpoint::SetVolumeDestination(volume) => {
            replicated::set_destination(server, volume, read_json(request).await?).await
        }
        Endpoint::ClearVolumeDestination(volume) => replicated::clear_destination(objects, volume).await,
        Endpoint::PromoteVolume(volume) => {
            replicated::promote(objects, volume, read_json(request).await?).await
        }
        Endpoint::VerifyVolume(volume) => replicated::verify(objects, volume).await,
        Endpoint::CancelVolumeVerification(volume) => replicated::cancel_verification(objects, volume).await,
        Endpoint::KeepVolumeCopy(volume) => {
            replicated::keep(objects, volume, read_json(request).await?).await
        }
        Endpoint::RepairVolume(volume) => replicated::repair(objects, volume).await,
        Endpoint::CancelVolumePromotion(volume) => replicated::cancel_promotion(objects, volume).await,

        Endpoint::ListNetworks => docker::list_networks(context(""), &query).await,
        Endpoint::CreateNetwork => docker::create_network(context(""), read_json(request).await?).await,
        Endpoint::RemoveNetwork => docker::remove_network(context(""), &query).await,
        Endpoint::InspectNetwork => docker::inspect_network(context(""), &query).await,
        Endpoint::PruneNetworks => docker::prune_networks(context(""), &query).await,
    }
}

/// Reads a JSON request body.
async fn read_json<T: DeserializeOwned>(request: Request<Incoming>) -> Result<T, ApiError> {
    let body = http::body(request).await?;
    serde_json::from_slice(&body).map_err(|error| ApiError::BadRequest(error.to_string()))
}

/// The findings of `doctor`. This node's end with the problems that the caller may see.
async fn check_cluster(server: &ApiServer, caller: &Arc<Caller>, has_joined: bool) -> Reply {
    let ApiServer { cluster, images, fabric, lifecycle, inspector, .. } = server;
    let mut nodes = doctor::check_cluster(cluster, images, fabric, lifecycle, has_joined).await;

    // Without a leader, `doctor` has a fault for that, and the list is outdated.
    if !has_joined
        && cluster.store.leader().is_some()
        && let Some((_, findings)) = nodes.iter_mut().find(|(name, _)| name == cluster.name())
        && let Ok(list) = inspector.problems(Audience::Caller(caller.clone()), None).await
    {
        findings.extend(doctor::problem_notes(&list));
    }

    http::reply(200, &nodes)
}

async fn create_join_token(cluster: &Cluster, no_voter: bool) -> Reply {
    let token = join::create_token(cluster, no_voter)
        .await
        .map_err(|error| ApiError::Unavailable(error.to_string()))?;
    let address = cluster.identity.member.address.to_string();
    http::reply(201, &JoinToken { address, token: token.to_string() })
}

/// The newest state, if all nodes support `feature`. `subject` begins the refusal, as in "encryption is".
async fn view_supporting(cluster: &Cluster, feature: Version, subject: &str) -> Result<View, ApiError> {
    let view = cluster.store.linearizable_view().await.ok_or_else(no_leader)?;
    if view.version() < feature {
        return Err(ApiError::BadRequest(format!(
            "{subject} available once all nodes are upgraded: see 'skein cluster status'"
        )));
    }

    Ok(view)
}

/// An uploaded file, which is removed on drop, also when the client disconnects.
pub struct Upload(pub std::path::PathBuf);

impl Drop for Upload {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Streams a request body to a file.
pub async fn receive_upload(path: &std::path::Path, request: Request<Incoming>) -> Result<(), ApiError> {
    let to_error = |error: std::io::Error| ApiError::Internal(format!("{}: {error}", path.display()));
    let directory = path.parent().unwrap_or(path);
    tokio::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).await.map_err(to_error)?;

    let mut file = tokio::fs::File::create(path).await.map_err(to_error)?;
    let mut body = request.into_body();
    while let Some(frame) = body.frame().await {
        let frame =
            frame.map_err(|error| ApiError::BadRequest(format!("the upload was interrupted: {error}")))?;
        if let Some(bytes) = frame.data_ref() {
            file.write_all(bytes).await.map_err(to_error)?;
        }
    }

    file.flush().await.map_err(to_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_only_routes_exclude_shared_paths() {
        let root_only =
            ["kubeconfig", "recovery-key", "unlock", "rotation", "build", "build-plan", "backup-search"];
        for route in root_only {
            assert!(is_root_only_route(route), "{route}");
        }
        for route in ["credentials", "cluster", "unknown"] {
            assert!(!is_root_only_route(route), "{route}");
        }
    }
}
