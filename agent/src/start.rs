//! Agent startup: waits until the node creates or joins a cluster, then starts all drivers in order.

mod creation;
mod drill;
mod host_network;
mod joining;
mod late_identity;
mod leader;
pub mod reset;
pub(crate) mod restore;
mod store_tasks;
pub mod volume_helper;
mod wiring;

use std::net::IpAddr;
use std::sync::Arc;

use agent_cluster::config::{Config, short_timers};
use agent_cluster::identity::pki::{self, Token};
use agent_cluster::identity::{self, Identity};
use agent_cluster::keyring::seal::SealKey;
use agent_cluster::mesh::{check_port, join};
use agent_cluster::store::{self, OpenMode};
use agent_cluster::{client_limits, client_runtime, clock, keyring, restart};
use agent_disks::images::copies::report::ImageHealth;
use agent_disks::volumes;
use agent_members::members::address::host::Host;
use agent_members::members::join::{JoinError, Role};
use agent_members::members::{address, advertised, duplicate_members, timeout_factor};
use agent_members::recovery::{copies, order, rebuild};
use agent_pods::pods;
use agent_server::server;
use agent_server::server::http::{self, HttpResponse};
use agent_server::server::listen::{self, Handler};
use agent_server::server::skein_api::Upload;
use agent_server::server::{ApiServer, docker_api};
use api::errors::ApiError;
pub use api::members::parse_address;
use api::network::ClusterNetwork;
pub use api::skein_v1::recovery::RECOVERY_KEY_HEADER;
use api::skein_v1::{self, AddressSelector, Endpoint};
use hyper::{Method, Request};
use netfabric::{Fabric, FabricConfig};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tracing::{error, info, warn};

use creation::{KeySource, init, restore_cluster, restore_from_repository};
use joining::{JoinOptions, join_cluster};
use wiring::start;

/// The agent cannot start.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Identity(#[from] identity::IdentityError),
    #[error(transparent)]
    Config(#[from] agent_cluster::config::ConfigError),
    #[error(transparent)]
    Ipv6(#[from] agent_cluster::config::Ipv6Error),
    #[error(transparent)]
    Listen(#[from] listen::ListenError),
    #[error(transparent)]
    Mesh(#[from] agent_cluster::mesh::MeshError),
    #[error(transparent)]
    Store(#[from] store::StoreError),
    #[error(transparent)]
    Pki(#[from] pki::PkiError),
    #[error("the network cannot be set up: {0}")]
    Fabric(#[from] netfabric::OpenError),
    #[error(transparent)]
    HostNetwork(#[from] host_network::HostNetworkError),
    #[error("the container runtime cannot start: {0}")]
    Runtime(#[from] runtime::OpenError),
    #[error(transparent)]
    UserNamespace(#[from] runtime::InUserNamespace),
    #[error(transparent)]
    Addresses(#[from] pods::addresses::AddressError),
    #[error(transparent)]
    Advertised(#[from] advertised::AddressError),
    #[error(transparent)]
    Selection(#[from] address::selection::SelectionError),
    #[error("the cluster encrypts pod traffic, but {0}")]
    CannotJoinEncrypted(String),
    #[error("cannot encrypt pod traffic: {0}")]
    CannotEncrypt(String),
    #[error("joining failed: {0}")]
    Join(#[from] join::JoinError),
    #[error("invalid response from the cluster: {0}")]
    InvalidResponse(String),
    #[error("the backup cannot be restored: {0}")]
    Restore(#[from] restore::RestoreError),
    #[error("the backup cannot be restored: {0}")]
    Repository(#[from] agent_storage::backups::BackupError),
    #[error(transparent)]
    Keyring(#[from] keyring::SealError),
    #[error("cannot use the backup's keyring: {0}{hint}", hint = recovery_hint(.0))]
    Recovery(#[from] keyring::OpenError),
    #[error("cannot rejoin under a new identity: {0}")]
    Rebuild(#[from] rebuild::RebuildError),
    #[error(transparent)]
    Epoch(#[from] order::OrderError),
    #[error("{0}")]
    Duplicate(String),
    /// The drivers are running, but the cluster could not be created.
    #[error(transparent)]
    AfterStart(Box<RunError>),
    #[error("no leader within 10 s")]
    NoLeader,
    #[error("cannot create the cluster's initial objects: {0}")]
    InitialObjects(store::TransactError),
}

fn recovery_hint(error: &keyring::OpenError) -> &'static str {
    match error {
        keyring::OpenError::Sealed => {
            ". If the recovery key has been replaced, use the one that was current when the snapshot was saved"
        }
        _ => "",
    }
}

const ALREADY_MEMBER_MESSAGE: &str = "this machine is now a cluster member: see 'skein cluster status'";

/// A command that makes this node a cluster member.
enum SetupCommand {
    Init {
        name: Option<String>,
        advertise: Option<IpAddr>,
        selector: Option<AddressSelector>,
        factor: u32,
        encrypt: bool,
        network: ClusterNetwork,
    },
    Join {
        options: JoinOptions,
        advertise: Option<IpAddr>,
    },
    Restore {
        upload: Upload,
        name: Option<String>,
        recovery_key: Option<SealKey>,
    },
    RestoreFromRepository(skein_v1::ClusterRestore),
}

type SetupResponse = skein_v1::SetupResponse<ImageHealth>;

/// A command, and the channel for its result.
type SetupRequest = (SetupCommand, oneshot::Sender<Result<SetupResponse, String>>);

/// Determines how requests on the Unix socket are handled.
#[derive(Clone, Default)]
enum Phase {
    /// Membership is not known yet, or not all drivers are running.
    #[default]
    Starting,
    Unjoined,
    Member(Arc<ApiServer>),
}

#[derive(Clone, Default)]
struct SharedPhase(Arc<Mutex<Phase>>);

impl SharedPhase {
    fn get(&self) -> Phase {
        self.0.lock().clone()
    }

    fn set(&self, phase: Phase) {
        *self.0.lock() = phase;
    }
}

/// Runs the agent until the process is ended.
pub async fn run(config: Config) -> Result<(), RunError> {
    if let Some(address) = config.advertise_address {
        agent_cluster::config::check_advertised(address)?;
    }

    check_ipv6(&config)?;

    if config.limits_clients {
        client_limits::enable(config.user_limits);
    } else {
        ingress::clients::disable_limits();
    }

    if let Some(warning) = short_timers::warning() {
        warn!("{warning}");
    }

    agent_cores::timing::set_factor(timeout_factor::saved_factor(&config.data));
    restart::reap_earlier_children();
    identity::create_private_directory(&config.data)?;
    identity::create_private_directory(&config.run)?;

    let _lock = listen::claim(&config.socket()).await?;
    drill::wait_for_end(&config).await;

    // Removes the remains of interrupted uploads.
    let _ = std::fs::remove_dir_all(config.data.join("uploads"));
    volumes::privacy::restrict_data_directories(&config.data);

    // The sockets are served from the start, so that clients learn which phase the agent is in.
    let state = SharedPhase::default();
    let (requests, mut setup_requests) = mpsc::channel::<SetupRequest>(1);
    listen::serve_unix(&config.socket(), None, socket_handler(config.clone(), state.clone(), requests))?;
    docker_api::socket::update_directory(&config)?;
    serve_docker(&config, state.clone())?;

    if let Err(error) = docker_api::socket::update_link(&config, config.links_docker_socket) {
        warn!(%error, "cannot change /var/run/docker.sock");
    }

    rebuild::install_next_identity(&config.data)?;
    let is_half_created = |identity: &Identity| identity::is_half_created(&config.data, identity);
    let identity = match Identity::load(&config.data)? {
        Some(identity) if is_half_created(&identity) => {
            warn!(
                "the agent was stopped while creating a cluster, and the incomplete cluster was discarded: run 'skein init' or 'skein snapshot restore' again"
            );
            identity::remove_member_files(&config.data);
            None
        }
        identity => identity,
    };

    match identity {
        Some(mut identity) => {
            if let Some(why) = duplicate_members::recorded_on_disk(&config.data) {
                return Err(RunError::Duplicate(why));
            }

            copies::check(&config, &identity).await.map_err(RunError::Duplicate)?;
            order::execute(&config.data, &mut identity)?;
            info!(name = %identity.member.name, cluster = %identity.cluster, "starting as a cluster member");

            let open_mode = open_mode(&config, &identity);
            state.set(Phase::Member(start_existing(&config, identity, open_mode).await?));
        }
        None => {
            info!("not a member of any cluster: waiting for 'skein init' or 'skein join'");
            state.set(Phase::Unjoined);
            wait_for_setup(&config, &state, &mut setup_requests).await?;
            setup_requests.close();

            // Commands that were queued meanwhile are refused.
            while let Some((_, reply)) = setup_requests.recv().await {
                let _ = reply.send(Err(ALREADY_MEMBER_MESSAGE.into()));
            }
        }
    }

    std::future::pending().await
}

/// Starts an existing member. If its store cannot be trusted, it first rejoins under a new identity.
async fn start_existing(
    config: &Config,
    identity: Identity,
    open_mode: OpenMode,
) -> Result<Arc<ApiServer>, RunError> {
    let error = match start(config, identity.clone(), open_mode).await {
        Ok(server) => return Ok(server),
        Err(error) => error,
    };
    let untrusted_reason = match &error {
        RunError::Store(error) => rebuild::untrusted_reason(error),
        _ => None,
    };
    let Some(why) = untrusted_reason else { return Err(error) };

    match rebuild::rebuild(config, &identity, &why).await {
        Ok(identity) => start(config, identity, OpenMode::Joining).await,
        Err(rebuild_error) => {
            error!(error = %rebuild_error, "this node cannot rejoin automatically");
            Err(error)
        }
    }
}

/// How to open a member's store. After the first start, its files must exist.
fn open_mode(config: &Config, identity: &Identity) -> OpenMode {
    let is_sole_member =
        identity.epoch == 0 && identity.known.len() == 1 && identity.known.first() == Some(&identity.member);
    match (config.data.join("member").join(identity::STORE_SEEN_FILE).exists(), is_sole_member) {
        (true, _) => OpenMode::Existing,
        (false, true) => OpenMode::First,
        (false, false) => OpenMode::Joining,
    }
}

fn socket_handler(config: Config, state: SharedPhase, requests: mpsc::Sender<SetupRequest>) -> Handler {
    Arc::new(move |user, request| {
        let config = config.clone();
        let state = state.clone();
        let requests = requests.clone();
        Box::pin(async move {
            match state.get() {
                Phase::Member(server) => server::handle(server, user, request).await,
                Phase::Unjoined => handle_unjoined(config, requests, user, request).await,
                Phase::Starting if user.is_none() => http::status(&ApiError::Unauthorized),
                Phase::Starting => http::refuse(request, ApiError::Starting)
                    .await
                    .unwrap_or_else(|error| http::status(&error)),
            }
        })
    })
}

fn serve_docker(config: &Config, state: SharedPhase) -> Result<(), listen::ListenError> {
    let runtime = client_runtime::handle();
    let _on_client_runtime = runtime.enter();
    listen::serve_unix(&config.docker_socket(), config.docker_socket_group, docker_handler(state))
}

fn docker_handler(state: SharedPhase) -> Handler {
    let sessions = Arc::<docker_api::Sessions>::default();
    Arc::new(move |user, request| {
        let server = match state.get() {
            Phase::Member(server) => Ok(server),
            Phase::Starting => Err(ApiError::Starting),
            Phase::Unjoined => Err(ApiError::Unavailable(
                "this machine is not in a cluster: run 'skein init' or 'skein join'".into(),
            )),
        };

        let is_copy = request.method() == Method::PUT && request.uri().path().ends_with("/archive");
        let response = docker_api::handle(server, sessions.clone(), user, request);
        if !is_copy {
            return response;
        }

        // A response is dropped, possibly before its first poll, if the client leaves after its last byte. A task is not.
        let copy = clock::spawn(response);
        Box::pin(async {
            copy.await.unwrap_or_else(|error| http::status(&ApiError::Internal(error.to_string())))
        })
    })
}

/// Handles a request on a node that is not in a cluster.
async fn handle_unjoined(
    config: Config,
    requests: mpsc::Sender<SetupRequest>,
    user: Option<server::User>,
    request: Request<hyper::body::Incoming>,
) -> HttpResponse {
    if user.is_none() {
        return http::status(&ApiError::Unauthorized);
    }

    let route = request.uri().path().strip_prefix(skein_v1::PATH_PREFIX).map(String::from);
    let endpoint = route.as_deref().and_then(|route| Endpoint::parse(request.method(), route));
    if endpoint == Some(Endpoint::SearchBackups) {
        let result = server::skein_api::backups::search(&config, request).await;
        return result.unwrap_or_else(|error| http::status(&error));
    }

    match request_setup(&config, requests, endpoint, request).await {
        Ok(value) => http::json(200, &value),
        Err(error) => http::status(&error),
    }
}

async fn request_setup(
    config: &Config,
    requests: mpsc::Sender<SetupRequest>,
    endpoint: Option<Endpoint<'_>>,
    request: Request<hyper::body::Incoming>,
) -> Result<Value, ApiError> {
    if endpoint == Some(Endpoint::RestoreSnapshot) {
        let name = server::path::Query::parse(request.uri().query()).get("name").map(String::from);
        let upload = Upload(config.data.join("uploads").join(clock::uuid()));
        let recovery_key = parse_recovery_key(&request)?;
        server::skein_api::receive_upload(&upload.0, request).await?;
        return submit(requests, SetupCommand::Restore { upload, name, recovery_key }).await;
    }

    let body = http::body(request).await?;
    let bad_request = |error: &dyn std::fmt::Display| ApiError::BadRequest(error.to_string());
    let command = match endpoint {
        Some(Endpoint::Doctor) => {
            let status = Ok("waiting for 'skein init' or 'skein join'".into());
            return Ok(json!(agent_operations::doctor::check_unjoined(config, status).await));
        }
        Some(Endpoint::CheckUnjoined) => return Ok(json!(skein_v1::SetupSupport { node_options: true, witness: true })),
        Some(Endpoint::Init) => {
            let fields: serde_json::Map<String, Value> = serde_json::from_slice(&body).unwrap_or_default();
            let skein_v1::InitRequest { name, pod_cidr, service_cidr, vxlan_port, advertise_address, timeout_factor, encrypt, node_address } =
                serde_json::from_value(fields.into()).map_err(|error| bad_request(&error))?;
            let network =
                ClusterNetwork::from_flags(pod_cidr.as_deref(), service_cidr.as_deref(), vxlan_port, config.mesh_port);
            let factor = timeout_factor::check(timeout_factor.unwrap_or(1)).map_err(|error| bad_request(&error))?;

            SetupCommand::Init { name, advertise: advertise_address, selector: node_address, factor, encrypt, network: network.map_err(|error| bad_request(&error))? }
        }
        Some(Endpoint::Join) => {
            let skein_v1::JoinRequest { address: text, token, name, advertise_address, node_address, no_voter, witness, timeout_factor } =
                serde_json::from_slice(&body).unwrap_or_default();
            let token = Token::parse(&token).map_err(|error| bad_request(&error))?;
            let address = parse_address(&text).ok_or_else(|| bad_request(&format!("invalid address \"{text}\": use IP or IP:PORT")))?;

            let role = match (no_voter, witness) {
                (true, true) => return Err(bad_request(&JoinError::WitnessWithoutVote)),
                (true, false) => Role::NoVoter,
                (false, true) => Role::Witness,
                (false, false) => Role::Ordinary,
            };

            let options = JoinOptions { address, token, name, selector: node_address, role, timeout_factor };
            SetupCommand::Join { options, advertise: advertise_address }
        }
        Some(Endpoint::RestoreBackup) => {
            SetupCommand::RestoreFromRepository(serde_json::from_slice(&body).map_err(|error| bad_request(&error))?)
        }
        _ => return Err(ApiError::Unavailable("this machine is not a member of a cluster: run 'skein init' or 'skein join ADDRESS --token TOKEN'".into())),
    };

    submit(requests, command).await
}

/// The recovery key of a restore request. It is sent in a header, because paths may be logged.
fn parse_recovery_key(request: &Request<hyper::body::Incoming>) -> Result<Option<SealKey>, ApiError> {
    let Some(text) = request.headers().get(RECOVERY_KEY_HEADER) else { return Ok(None) };
    let key = text.to_str().ok().and_then(keyring::recovery_key);
    key.map(Some).ok_or_else(|| {
        ApiError::BadRequest(server::skein_api::maintenance::INVALID_RECOVERY_KEY_MESSAGE.into())
    })
}

/// Submits a command and waits for its result.
async fn submit(requests: mpsc::Sender<SetupRequest>, command: SetupCommand) -> Result<Value, ApiError> {
    let (reply, response) = oneshot::channel();
    requests.try_send((command, reply)).map_err(|_| {
        ApiError::Unavailable("this machine is already joining a cluster; wait for it to finish".into())
    })?;

    let result = response
        .await
        .map_err(|_| ApiError::Internal("the agent stopped while joining; see its log".into()))?;

    Ok(json!(result.map_err(ApiError::BadRequest)?))
}

/// Executes setup commands until one succeeds.
async fn wait_for_setup(
    config: &Config,
    state: &SharedPhase,
    setup_requests: &mut mpsc::Receiver<SetupRequest>,
) -> Result<(), RunError> {
    loop {
        let request = tokio::select! {
            Some(request) = setup_requests.recv() => Some(request),
            () = late_identity::wait(&config.data) => None,
        };

        // Also checked for a command, because a failed one deletes the identity in the data directory.
        if late_identity::exists(&config.data) {
            info!(data = %config.data.display(), "the data directory now belongs to a cluster member: restarting");
            state.set(Phase::Starting);

            if let Some((_, reply)) = request {
                let _ = reply.send(Err(ALREADY_MEMBER_MESSAGE.into()));
            }

            restart::restart_soon(|| {});
            return std::future::pending().await;
        }

        let Some((command, reply)) = request else { continue };
        match execute_setup(config, command).await {
            Ok((server, response)) => {
                // Before the reply, because the client's next request follows at once.
                state.set(Phase::Member(server));

                let has_keys = !response.recovery_key.is_empty();
                if reply.send(Ok(response)).is_err() && has_keys {
                    warn!(
                        "the client that created this cluster disconnected before it received the recovery key: create a new one with 'skein cluster recovery-key'"
                    );
                }

                return Ok(());
            }
            Err(error) => {
                error!(%error, "cannot create or join the cluster");
                let drivers_running = matches!(error, RunError::AfterStart(_));
                if drivers_running {
                    state.set(Phase::Starting);
                }

                let _ = reply.send(Err(error.to_string()));
                if drivers_running {
                    // Its ports and its store stay in use until the agent restarts.
                    let data = config.data.clone();
                    restart::restart_soon(move || identity::remove_member_files(&data));
                    return std::future::pending().await;
                }
            }
        }
    }
}

/// Executes a command, and removes what it wrote if it fails.
async fn execute_setup(
    config: &Config,
    command: SetupCommand,
) -> Result<(Arc<ApiServer>, SetupResponse), RunError> {
    let (advertise_flag, factor) = match &command {
        SetupCommand::Init { advertise, factor, .. } => (*advertise, *factor),
        SetupCommand::Join { advertise, .. } => (*advertise, 1),
        _ => (None, 1),
    };

    let config = &advertised::configure(config, advertise_flag)?;
    agent_cores::timing::set_factor(factor);
    check_prerequisites(config).await?;

    let result = match command {
        SetupCommand::Init { name, selector, network, encrypt, .. } => {
            init(config, name, selector, network, encrypt).await
        }
        SetupCommand::Join { options, .. } => join_cluster(config, options).await,
        SetupCommand::Restore { upload, name, recovery_key } => {
            restore_cluster(config, &upload, name, KeySource::Recovery(recovery_key.as_ref())).await
        }
        SetupCommand::RestoreFromRepository(request) => restore_from_repository(config, request).await,
    };

    // A failed attempt's files would block the next one, but running drivers still need them.
    result.inspect_err(|error| {
        if !matches!(error, RunError::AfterStart(_)) {
            identity::remove_member_files(&config.data);
        }
    })
}

fn check_ipv6(config: &Config) -> Result<(), RunError> {
    let Some(ipv6_addresses) = &config.ipv6_addresses else { return Ok(()) };
    ipv6_addresses.check(config.publish_addresses.as_ref())?;

    // Not an error, because an address from a router advertisement may arrive after the agent has started.
    let is_published = |address| matches!(address, IpAddr::V6(address) if ipv6_addresses.publishes(address));
    if !address::local_addresses().into_iter().any(is_published) {
        warn!(
            "no address of this node matches --ipv6-addresses, so IPv6 clients cannot connect until one is added: see 'ip -6 address'"
        );
    }

    Ok(())
}

fn node_name(config: &Config, name: Option<String>) -> Result<String, RunError> {
    let config = Config { name: name.or_else(|| config.name.clone()), ..config.clone() };
    Ok(config.node_name()?)
}

/// Checks the privileges, the ports and the network before anything is saved, and before other nodes rely on this one.
async fn check_prerequisites(config: &Config) -> Result<(), RunError> {
    runtime::check_user_namespace()?;
    drop(listen::Sockets::bind(config.api_port, config.ipv6_addresses.as_ref()).await?);
    check_port(config.mesh_port).await?;
    drop(Fabric::open(FabricConfig::default()).await?);
    Ok(identity::set_store_aside(&config.data, clock::wall().as_second())?)
}

/// The fields that all setup responses have.
fn base_response(cluster: &agent_cluster::cluster::Cluster) -> SetupResponse {
    SetupResponse {
        cluster: cluster.identity.cluster.clone(),
        name: cluster.name().into(),
        address: cluster.identity.member.address.to_string(),
        node_address: Some(address::describe(&Host::read(), cluster.identity.local_ip())),
        witness: cluster.identity.member.witness,
        ..SetupResponse::default()
    }
}
