//! Creates the subsystems of a member from the bottom up, and starts each driver with the handles that it uses.

use std::sync::Arc;

use agent_cluster::clock::comparison::Comparison;
use agent_cluster::clock::{self, spawn};
use agent_cluster::cluster::Cluster;
use agent_cluster::config::{Config, VAR_LOG};
use agent_cluster::identity::address_choice::Choice;
use agent_cluster::identity::credential::Credential;
use agent_cluster::identity::roster::Roster;
use agent_cluster::identity::stores::Stores;
use agent_cluster::identity::{self, Identity};
use agent_cluster::keyring;
use agent_cluster::keyring::data_keys::KeyAccess;
use agent_cluster::mesh::Mesh;
use agent_cluster::store::{self, OpenMode, Store};
use agent_cores::membership::Membership;
use agent_disks::images::Images;
use agent_disks::{disks, volumes};
use agent_members::members;
use agent_members::members::lifecycle::Lifecycle;
use agent_members::members::probe::Pings;
use agent_members::members::{address, duplicate_members, feed_candidates, gossip};
use agent_members::recovery::copies::Starts;
use agent_members::recovery::{Recovery, backup, rebuild};
use agent_network::network::Sources;
use agent_network::network::dns;
use agent_network::network::ingress_state::IngressState;
use agent_network::network::paths::Paths;
use agent_network::{ingress, network};
use agent_objects::access::Authorizer;
use agent_objects::access::oidc::Oidc;
use agent_objects::access::tokens::Tokens;
use agent_objects::objects::{Objects, token_secrets};
use agent_operations::drills::{self, Drills};
use agent_operations::monitor::Monitor;
use agent_operations::node::{StatusSources, shutdown};
use agent_operations::problems::Inspector;
use agent_operations::stack_updates::Updater;
use agent_operations::{controllers, node, notifications};
use agent_pods::builds::Builder;
use agent_pods::pods;
use agent_pods::pods::PodHost;
use agent_pods::pods::addresses::Addresses;
use agent_server::server;
use agent_server::server::audit::AuditLog;
use agent_server::server::listen::{self, Handler, ListenerOptions};
use agent_server::server::peer_requests::PeerServer;
use agent_server::server::pod_streams::PodAccess;
use agent_server::server::registry::Registry;
use agent_server::server::{ApiServer, peer_requests};
use agent_storage::backups::{self, Backups};
use agent_storage::{replication, volume_moves};
use netfabric::{Fabric, FabricConfig, LocalPod};
use raft_store::{Config as ReplicaConfig, Input};
use runtime::Runtime;
use tokio::sync::{mpsc, watch};

use super::store_tasks::{
    connect_to_peers, follow_members, keep_connections, open_session, raft_sender, release_memory,
    retire_static_packet_keys,
};
use super::{RunError, leader};

/// Starts every driver of a member. Whatever the kernel or other programs can refuse comes first, so that a
/// node fails before it has acted as a member.
pub(super) async fn start(
    config: &Config,
    identity: Identity,
    open_mode: OpenMode,
) -> Result<Arc<ApiServer>, RunError> {
    let me = identity.member.clone();
    // Resources of the machine.
    let api_listener = listen::Sockets::bind(config.api_port, config.ipv6_addresses.as_ref()).await?;
    let network = Fabric::open(FabricConfig::default()).await?;
    let (runtime, events) = open_runtime(config).await?;
    let addresses = Addresses::open(&config.run)?;
    let boot = identity::next_boot(&config.data)?;
    let starts = Starts::record(config, boot);
    let roster = Roster::default();
    roster.replace(identity.known.clone());

    // The mesh and the store.
    let (incoming_sender, incoming) = mpsc::channel(4096);
    let seal_key = keyring::load_or_create_seal_key(&config.data)?;
    let credential = Credential::new(&identity)?;
    let mesh = Mesh::start(&identity, &credential, roster.clone(), incoming_sender)?;
    mesh.set_agreement(keyring::keeper::key_agreement(seal_key.clone()));
    if !config.limits_clients {
        mesh.disable_address_limits();
    }

    let store = match open_store(config, &identity, open_mode, &mesh, boot) {
        Ok(store) => store,
        Err(error) => {
            mesh.close();
            return Err(error);
        }
    };

    spawn(open_session(store.clone(), Stores::in_data_dir(&config.data).session_file()));
    follow_members(store.clone(), roster.clone(), mesh.clone(), config.data.clone());
    spawn(keep_connections(store.clone(), mesh.clone()));
    spawn(retire_static_packet_keys(store.clone(), mesh.clone()));
    spawn(members::timeout_factor::follow(store.clone(), config.data.clone()));

    // Gossip, and the handle that all subsystems share.
    let membership = Membership::new(me.node_id(), boot, clock::random_u64());
    let (gossip, suspects) = gossip::start(membership, &mesh, roster.clone(), store.clone());
    clock::with_comparison(|comparison, _| *comparison = Comparison::new(me.node_id(), config.built));

    let clock_suspicion = watch::Sender::new(None);
    let cluster = Arc::new(Cluster {
        config: config.clone(),
        address_choice: watch::Sender::new(Choice::load(&config.data, identity.local_ip())),
        identity,
        roster,
        mesh,
        store,
        suspects,
        clock_suspicion,
        memory_pressure: watch::Sender::new(None),
    });

    let Cluster { config, store, roster, suspects, .. } = &*cluster;

    // The pod network.
    let pings = Arc::new(Pings::new(*cluster.network()));
    let lifecycle = Lifecycle::default();
    let paths = network::paths::start(&cluster, &pings);
    agent_objects::webhooks::avoid_nodes(roster.clone(), paths.avoided_nodes.clone());

    let sources = Sources {
        me,
        settings: network::Settings {
            network: *cluster.network(),
            local_address: cluster.identity.local_ip(),
            publish_addresses: cluster.publish_addresses(),
            checksum_offload: config.checksum_offload,
            registry_port: config.registry_port,
        },
        roster: roster.clone(),
        store: store.clone(),
        avoided_nodes: paths.avoided_nodes.clone(),
        is_removed: lifecycle.removed.subscribe(),
        tunnels: network::encryption::start(&cluster),
        pods: attached_pods(&runtime, &addresses, config).await,
    };

    // API objects, and what this node's pods need.
    let keyring = KeyAccess { cluster: cluster.clone(), seal_key };
    let repositories = Arc::new(agent_server::server::passwords::Passwords::default());
    let objects = Objects {
        store: store.clone(),
        keys: keyring.clone(),
        catalog: Arc::default(),
        repositories,
        caller: None,
        manager: None,
    };

    let runtime = Arc::new(runtime);
    let host = Arc::new(PodHost {
        cluster: cluster.clone(),
        images: Arc::new(Images::new(cluster.clone(), objects.clone(), runtime.images().clone())),
        objects,
        devices: Arc::new(pods::devices::Devices::new(cluster.clone(), runtime.clone())),
        runtime,
        fabric: network::start(network, sources),
        addresses: Arc::new(addresses),
        fencing: Arc::default(),
        lifecycle,
    });

    // The servers for clients and for other nodes.
    let inspector = Arc::new(Inspector {
        objects: host.objects.clone(),
        runtime: host.runtime.clone(),
        lifecycle: host.lifecycle.clone(),
        failing_receivers: notifications::queue::failures,
    });
    let monitor = Arc::new(Monitor::new(cluster.clone(), inspector, credential.clone()));
    spawn(agent_operations::monitor::clients::report_refusals(cluster.clone()));
    spawn(agent_operations::monitor::recent::run(monitor.clone()));
    spawn(agent_operations::monitor::custom_kinds::run(cluster.store.clone()));
    let (jobs, job_queue) = backups::jobs::queue();
    let backups = Arc::new(Backups::new(host.images.clone(), host.runtime.clone(), jobs));
    let server = Arc::new(api_server(&host, &keyring, &monitor, &pings, &credential, &backups));
    server.mover.set_fill(backups::restores::fill(backups.clone()));

    let peers = PeerServer {
        cluster: cluster.clone(),
        keyring: keyring.clone(),
        recovery: server.recovery.clone(),
        access: server.access.clone(),
        incarnations: Arc::default(),
        starts,
        pings: pings.clone(),
        gossip,
        images: host.images.clone(),
        runtime: host.runtime.clone(),
        fabric: host.fabric.clone(),
        monitor: monitor.clone(),
        drills: server.drills.clone(),
        backups: backups.clone(),
        mover: server.mover.clone(),
    };

    spawn(feed_candidates::run(store.clone(), roster.clone(), cluster.me(), suspects.clone()));
    spawn(peer_requests::dispatch(Arc::new(peers), incoming));
    serve_clients(&server, &credential, api_listener)?;

    // Background tasks.
    spawn(leader::run(
        keyring.clone(),
        pings,
        host.images.clone(),
        monitor,
        credential.clone(),
        backups.clone(),
        server.updater.clone(),
    ));

    spawn(agent_operations::monitor::history::report_quorum_losses(cluster.clone()));
    spawn(controllers::run(cluster.clone(), host.objects.clone()));
    spawn(token_secrets::run(host.objects.clone()));
    spawn(release_memory(cluster.store.clone()));
    spawn(members::clock_check::run(cluster.clone()));
    spawn(duplicate_members::run(cluster.clone()));
    spawn(address::run(cluster.clone(), credential.clone()));
    spawn(members::removal::run(cluster.clone(), host.lifecycle.clone()));

    spawn(volume_moves::run(server.mover.clone()));
    spawn(drills::target::run(server.drills.clone()));
    spawn(server.events.clone().record(store.clone()));

    spawn(backup::run(cluster.clone()));
    spawn(backups::jobs::run(backups.clone(), job_queue));
    spawn(backups::pending::run(backups));
    spawn(keyring::keeper::publish(keyring.clone()));
    spawn(members::trust::run(cluster.clone(), credential.clone()));
    spawn(members::renewal::run(keyring.clone(), credential));
    start_node(host, &keyring, paths, events, server::kubelet::start(server.clone()));

    Ok(server)
}

/// Starts the drivers of this node's pods, network and Node object.
fn start_node(
    host: Arc<PodHost>,
    keyring: &KeyAccess,
    paths: Paths,
    events: runtime::Events,
    kubelet_port: watch::Receiver<Option<u16>>,
) {
    let PodHost { cluster, objects, images, runtime, fabric, fencing, lifecycle, .. } = &*host;
    let ingress = IngressState::default();
    let status = StatusSources {
        cluster: cluster.clone(),
        fabric: fabric.clone(),
        paths: paths.clone(),
        ingress: ingress.clone(),
        devices: host.devices.clone(),
        images: images.clone(),
        kubelet_port,
        is_store_disk_low: disks::store_space::watch(cluster.config.data.clone()),
        lifecycle: lifecycle.clone(),
    };

    spawn(node::run(status, disks::watch(images.clone(), runtime.clone())));
    spawn(disks::deleted_logs::run(cluster.clone(), runtime.clone()));
    spawn(pods::fencing::run(cluster.clone(), runtime.clone(), fencing.clone()));
    spawn(pods::run(host.clone(), events));
    spawn(volumes::run(cluster.clone(), objects.clone()));

    spawn(network::substitute::run(cluster.clone(), ingress.clone()));
    spawn(dns::run(cluster.clone(), fabric.clone()));
    let proxy_addresses = fabric.proxy_addresses.clone();
    spawn(ingress::run(cluster.clone(), objects.clone(), paths, ingress, lifecycle.clone(), proxy_addresses));
    spawn(ingress::acme::run(cluster.clone(), objects.clone()));

    let replication = spawn(replication::run(host.clone(), keyring.seal_key.clone()));
    spawn(shutdown::run(host, replication));
}

fn api_server(
    host: &PodHost,
    keyring: &KeyAccess,
    monitor: &Arc<Monitor>,
    pings: &Arc<Pings>,
    credential: &Credential,
    backups: &Arc<Backups>,
) -> ApiServer {
    let PodHost { cluster, objects, images, runtime, fabric, addresses, lifecycle, .. } = host;
    let access = PodAccess { cluster: cluster.clone(), objects: objects.clone(), runtime: runtime.clone() };

    let builder = Builder {
        images: images.clone(),
        runtime: runtime.clone(),
        fabric: fabric.clone(),
        addresses: addresses.clone(),
        slots: Default::default(),
        ssh_requests: Default::default(),
    };

    let mover = Arc::new(volume_moves::Mover::new(images.clone(), runtime.clone()));
    let updater = Updater {
        images: images.clone(),
        backups: backups.clone(),
        mover: mover.clone(),
        pings: pings.clone(),
        inspector: monitor.inspector.clone(),
    };

    ApiServer {
        cluster: cluster.clone(),
        objects: objects.clone(),
        keyring: keyring.clone(),
        recovery: Arc::new(Recovery::load(cluster.clone())),
        images: images.clone(),
        access: Arc::new(access),
        mover,
        updater: Arc::new(updater),
        events: Default::default(),
        builder: Arc::new(builder),
        monitor: monitor.clone(),
        inspector: monitor.inspector.clone(),
        fabric: fabric.clone(),
        pings: pings.clone(),
        drills: Arc::new(Drills::new(cluster.clone(), runtime.clone(), pings.clone())),
        backups: backups.clone(),
        passwords: Arc::default(),
        credential: credential.clone(),
        authorizer: Authorizer::new(cluster.store.clone()),
        tokens: Tokens::new(cluster.store.clone()),
        oidc: Oidc::new(cluster.store.clone()),
        audit: AuditLog::open(&cluster.config.data.join("audit")),
        lifecycle: lifecycle.clone(),
    }
}

/// Serves the API on `listener`, and the registry if it is enabled.
fn serve_clients(
    server: &Arc<ApiServer>,
    credential: &Credential,
    listener: listen::Sockets,
) -> Result<(), RunError> {
    let ApiServer { cluster, images, passwords, lifecycle, audit, .. } = &**server;
    spawn(server::docker_api::socket::remount(server.clone()));

    let store_stream_server = server.clone();
    let server = server.clone();
    let handler: Handler = Arc::new(move |user, request| server::handle(server.clone(), user, request));
    let options = ListenerOptions::for_api(handler, store_stream_server);
    listen::serve_https(listener, credential, options)?;

    if cluster.config.is_registry {
        let registry = Registry {
            images: images.clone(),
            passwords: passwords.clone(),
            lifecycle: lifecycle.clone(),
            audit: audit.clone(),
        };
        spawn(server::registry::run(Arc::new(registry), credential.clone()));
    }

    Ok(())
}

fn open_store(
    config: &Config,
    identity: &Identity,
    open_mode: OpenMode,
    mesh: &Mesh,
    boot: u64,
) -> Result<Store, RunError> {
    let stores = Stores::in_data_dir(&config.data);
    stores.create()?;

    let me = identity.member.node_id();
    let replica = ReplicaConfig::new(me, identity.store_id(identity.epoch), clock::random_u64());

    if let Some(why) = rebuild::marked_untrusted(&stores) {
        return Err(store::StoreError::Untrusted(why).into());
    }

    let is_alone = identity.known.iter().all(|member| member.node_id() == me);
    if let Some((there, last)) = identity::detect_store_rollback(&config.data)
        && !is_alone
    {
        return Err(store::StoreError::Older { there, last, mark: stores.boot_file() }.into());
    }

    let log = stores.log_dir();
    let on_untrusted = Box::new(move |why: &str| rebuild::mark_untrusted(&stores, why));
    let marker = store::DurableMarker::open(&config.run);
    let running_replica =
        store::start(&log, replica, open_mode, marker, raft_sender(mesh.clone()), on_untrusted, mesh)?;

    // Recorded with the identity, because a member that has lost its store must not vote under its old ID.
    identity::record_store_opened(&config.data, boot, me)?;

    let store = Store::new(me, running_replica, mesh.clone());
    let sink = store.clone();
    mesh.set_raft_sink(Box::new(move |from, bytes| sink.send_input(Input::Message { from, bytes })));
    spawn(connect_to_peers(store.clone(), mesh.clone(), identity.known.clone()));

    Ok(store)
}

pub(super) async fn open_runtime(config: &Config) -> Result<(Runtime, runtime::Events), RunError> {
    if !config.links_logs
        && let Err(error) = runtime::remove_log_links(VAR_LOG.as_ref(), &config.data)
    {
        tracing::warn!(%error, "cannot remove the links to the pods' logs from {VAR_LOG}");
    }

    let settings = runtime::Config {
        data: config.data.clone(),
        run: config.run.clone(),
        cgroup_parent: config.cgroup_parent.clone(),
        executable: config.runtime_program.clone(),
        log_retention: runtime::LogRetention { age: config.keep_deleted_logs, ..Default::default() },
        var_log: config.links_logs.then(|| VAR_LOG.into()),
        ..runtime::Config::default()
    };

    Ok(Runtime::open(settings).await?)
}

/// The pods that an earlier agent attached.
async fn attached_pods(runtime: &Runtime, addresses: &Addresses, config: &Config) -> Vec<LocalPod> {
    let runtime_pods = runtime.pods().await;
    let local_pods =
        runtime_pods.iter().filter(|pod| pod.sandboxed && !pod.spec.host_network).flat_map(|pod| {
            let uid = pod.spec.uid.as_str();
            let netns = config.run.join("netns").join(uid);
            network::local_pods(&pod.spec, &addresses.leases(uid), &netns)
        });

    local_pods.collect()
}
