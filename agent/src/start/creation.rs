//! Creates a cluster on its first node, empty or from a backup, with the initial objects. The caller must
//! ensure that this runs only once.

use std::net::SocketAddr;
use std::sync::Arc;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::config::Config;
use agent_cluster::identity::pki::{self, Authority};
use agent_cluster::identity::roster::{Member, id_of_key};
use agent_cluster::identity::{self, Identity, roster};
use agent_cluster::keyring::data_keys::BACKUP_SETTINGS_KEY;
use agent_cluster::keyring::seal::SealKey;
use agent_cluster::keyring::{self, Ring, Secrets, signing};
use agent_cluster::mesh::wire::JoinRequest;
use agent_cluster::store::{OpenMode, TransactionBuilder};
use agent_cores::timing;
use agent_disks::images::copies::repair;
use agent_disks::images::copies::report;
use agent_members::members;
use agent_members::members::address::host::Host;
use agent_members::members::address::{self, selection};
use agent_members::members::encryption::{self, phases::Setting};
use agent_server::server::ApiServer;
use agent_server::server::skein_api::Upload;
use agent_storage::backups::disaster::{self, FetchedBackup};
use api::network::{ClusterNetwork, SETTINGS_KEY};
use api::skein_v1::{AddressSelector, ClusterRestore, NodeAddress};
use api::typed::Namespace;
use api::{Object, duration, keys};
use control::rebalance;
use serde_json::json;
use tracing::{Instrument, debug_span, info};

use super::host_network::{self, Origin};
use super::wiring::start;
use super::{RunError, SetupResponse, base_response, node_name, restore};

const OLD_PASSWORD_WARNING: &str = "the restore brings back the backup password of that time. If you have run \
    'skein node rm --stolen' or 'skein cluster rotate --compromised' since, the thief knows it: move to a new \
    repository with 'skein backup configure' before the next backup";

/// The identity and keys of a new cluster's first member.
struct NewCluster {
    identity: Identity,
    secrets: Secrets,
    seal_key: SealKey,
    recovery_key: SealKey,
}

impl NewCluster {
    /// Saves the sealed keyring, which this node writes to the store once it is the leader.
    fn seal(&self, config: &Config) -> Result<(), RunError> {
        let recipients =
            agent_cores::voters::SealKeys::from([(self.identity.member.node_id(), self.seal_key.public())]);
        let recovery = Some(self.recovery_key.public());
        let ring = Ring::seal(
            &self.identity.cluster,
            &self.secrets,
            &recipients,
            recovery,
            keyring::random_key_bytes,
        )?;
        Ok(keyring::save_first_keyring(&config.data, &ring)?)
    }
}

/// Generates a new cluster with a new CA, without saving its identity.
fn generate_cluster(
    config: &Config,
    name: Option<String>,
    selector: Option<AddressSelector>,
    network: ClusterNetwork,
) -> Result<NewCluster, RunError> {
    let name = node_name(config, name)?;
    let choice = selection::choose(config, selector.as_ref(), None)?;
    choice.save(&config.data)?;

    let (address, local_address) = members::advertised::addresses(config, choice.address);
    let mut id = [0u8; 16];
    clock::fill_random(&mut id);

    let cluster_id = pki::hex(&id);
    let seal_key = keyring::load_or_create_seal_key(&config.data)?;
    let authority = Authority::create(&cluster_id[..8])?;
    let key = pki::new_key()?;

    let signing_request = pki::signing_request(&key)?;
    let request = JoinRequest {
        secret: String::new(),
        name: name.clone(),
        address: SocketAddr::new(address, config.mesh_port),
        api_port: config.api_port,
        signing_request,
    };

    let certificate =
        signing::sign_node(&authority, &request, &network, Vec::new(), config.certificate_lifetime)?;

    let hash = pki::key_hash(&pki::certificate_der(&certificate)?)?;
    let member = Member {
        name,
        id: id_of_key(&hash),
        key: pki::hex(&hash),
        address: request.address,
        api_port: config.api_port,
        block: 0,
        no_voter: false,
        witness: false,
        seal_key: pki::hex(&seal_key.public()),
        versions: roster::supported_versions(),
    };

    let identity = Identity {
        cluster: cluster_id,
        epoch: 0,
        member: member.clone(),
        local_address,
        network,
        key,
        certificate,
        ca_certificate: authority.certificate.clone(),
        known: vec![member],
    };

    let mut secrets = Secrets::new(authority.key.clone(), keyring::random_key_bytes());
    secrets.ensure_token_key();
    Ok(NewCluster {
        identity,
        secrets,
        seal_key,
        recovery_key: SealKey::from_bytes(keyring::random_key_bytes()),
    })
}

pub(super) async fn init(
    config: &Config,
    name: Option<String>,
    selector: Option<AddressSelector>,
    network: ClusterNetwork,
    encrypt: bool,
) -> Result<(Arc<ApiServer>, SetupResponse), RunError> {
    if encrypt {
        check_encryption(config, &network).await.map_err(RunError::CannotEncrypt)?;
    }

    let warnings = host_network::check(network, Origin::Flags).await?;
    let new_cluster = generate_cluster(config, name, selector, network)?;
    identity::begin_creation(&config.data, &new_cluster.identity.cluster)?;
    new_cluster.identity.save(&config.data)?;
    new_cluster.seal(config)?;

    let server = start(config, new_cluster.identity, OpenMode::First).await?;
    let cluster = &server.cluster;
    let initialize = async {
        write_first_objects(cluster).await?;
        if encrypt {
            write_encryption(cluster).await?;
        }

        let response = creation_response(cluster, &new_cluster.recovery_key).await?;
        identity::finish_creation(&config.data)?;
        Ok(response)
    };

    let response = initialize.await.map_err(|error| RunError::AfterStart(Box::new(error)))?;
    Ok((server, SetupResponse { warnings, ..response }))
}

async fn check_encryption(config: &Config, network: &ClusterNetwork) -> Result<(), String> {
    let ports = Setting::encrypted().ports();
    if let Some(port) = ports.iter().find(|port| [config.mesh_port, network.vxlan_port].contains(port)) {
        return Err(format!(
            "WireGuard's port {port} is the mesh or VXLAN port: omit --encrypt, then run 'skein cluster encryption on --port PORT'"
        ));
    }

    encryption::check_machine(&ports).await
}

/// Turns encryption on before any token exists, and after the version that keeps older agents out.
async fn write_encryption(cluster: &Cluster) -> Result<(), RunError> {
    let mut views = cluster.store.views();
    let version_raised = async {
        let _ = views.wait_for(|view| view.version() >= control::features::ENCRYPTION).await;
    };
    tokio::time::timeout(timing::LEADER_REQUEST_TIMEOUT, version_raised)
        .await
        .map_err(|_| RunError::NoLeader)?;

    let transaction = encryption::replace_setting(&cluster.store.view(), &Setting::encrypted());
    cluster.store.transact(transaction, None).await.map(drop).map_err(RunError::InitialObjects)
}

/// Where the data keys of a restored state come from.
#[derive(Clone, Copy)]
pub(super) enum KeySource<'a> {
    /// Its own keyring. Without a recovery key, they are lost.
    Recovery(Option<&'a SealKey>),
    Repository(&'a FetchedBackup),
}

pub(super) async fn restore_from_repository(
    config: &Config,
    request: ClusterRestore,
) -> Result<(Arc<ApiServer>, SetupResponse), RunError> {
    let name = node_name(config, request.name.clone())?;
    let state_file = Upload(config.data.join("uploads").join(clock::uuid()));
    let span = debug_span!("restore", backup = request.backup);
    let fetched_backup = disaster::fetch(config, request, &state_file.0).instrument(span).await?;
    let (server, response) =
        restore_cluster(config, &state_file, Some(name), KeySource::Repository(&fetched_backup)).await?;
    Ok((server, SetupResponse { backup: fetched_backup.id().into(), ..response }))
}

pub(super) async fn restore_cluster(
    config: &Config,
    upload: &Upload,
    name: Option<String>,
    keys: KeySource<'_>,
) -> Result<(Arc<ApiServer>, SetupResponse), RunError> {
    let backup = restore::Backup::read(&upload.0)?;
    let mut warnings = host_network::check(backup.network(), Origin::Cluster).await?;
    let ports = encryption::setting(&backup.view()).ports();
    if !ports.is_empty()
        && let Err(why) = encryption::check_machine(&ports).await
    {
        warnings.push(format!(
            "the cluster encrypts pod traffic, but {why}. Until then, pods here cannot reach other nodes; or run 'skein cluster encryption off'"
        ));
    }

    // The record of a theft is only in later states, so the backup cannot tell whether this applies.
    if matches!(keys, KeySource::Repository(_)) || backup.view().get(BACKUP_SETTINGS_KEY.as_bytes()).is_some()
    {
        warnings.push(OLD_PASSWORD_WARNING.into());
    }

    let mut new_cluster = generate_cluster(config, name, None, backup.network())?;
    let mut changes = TransactionBuilder::new();
    if let KeySource::Repository(fetched_backup) = keys {
        warnings.extend(fetched_backup.restore_images(&config.data).await?);
        warnings.extend(fetched_backup.warnings(&backup.view()));
        new_cluster.secrets.import_data_keys(&fetched_backup.keys, keyring::random_key_bytes());
        changes = fetched_backup.changes(
            &backup.view(),
            &new_cluster.secrets,
            &new_cluster.identity.cluster,
            &new_cluster.identity.member.name,
        );
    }

    let restored_state = backup.restore(&config.data, &new_cluster.identity, changes.build())?;
    if let KeySource::Recovery(Some(key)) = keys {
        let ring = restored_state.ring.as_ref().ok_or(keyring::OpenError::Absent)?;
        let old_secrets = ring.open_by_recovery(&restored_state.cluster, key)?;
        new_cluster.secrets.import_data_keys(&old_secrets, keyring::random_key_bytes());
    }

    new_cluster.seal(config)?;

    // Saved last, so that an interrupted restore can be repeated. That includes one whose recovery key was
    // never returned.
    identity::begin_creation(&config.data, &new_cluster.identity.cluster)?;
    new_cluster.identity.save(&config.data)?;

    let server = start(config, new_cluster.identity, OpenMode::Existing).await?;
    let cluster = &server.cluster;
    let initialize = async {
        if !cluster.store.wait_for_leader(std::time::Duration::from_secs(10)).await {
            return Err(RunError::NoLeader);
        }

        let response = creation_response(cluster, &new_cluster.recovery_key).await?;
        identity::finish_creation(&config.data)?;
        Ok(response)
    };

    let mut response = initialize.await.map_err(|error| RunError::AfterStart(Box::new(error)))?;
    // The backup's holder lists describe the old cluster. The leader corrects whatever this misses.
    let _ =
        tokio::time::timeout(timing::REQUEST_DEADLINE.get(), repair::correct_holders(&server.images)).await;

    response.images = Some(report::image_health(&cluster.store.view(), &cluster.suspects()));
    response.secrets_kept = Some(!matches!(keys, KeySource::Recovery(None)));
    response.warnings = warnings;
    response.from = restored_state.cluster;
    response.objects = Some(restored_state.objects);

    Ok((server, response))
}

/// The response to init or restore.
async fn creation_response(cluster: &Cluster, recovery_key: &SealKey) -> Result<SetupResponse, RunError> {
    if !signing::wait_for_keyring(&cluster.store).await {
        return Err(RunError::InvalidResponse("the keyring was not written to the store".into()));
    }

    agent_objects::access::credentials::revoke_legacy_in_new_cluster(&cluster.store).await;
    // `false`: the token's node may become a voter.
    let token = members::join::create_token(cluster, false)
        .await
        .map_err(|error| RunError::InvalidResponse(error.to_string()))?;
    let recovery_key = keyring::recovery_text(recovery_key).to_string();

    let other_addresses = other_addresses(cluster);
    Ok(SetupResponse { token: token.to_string(), recovery_key, other_addresses, ..base_response(cluster) })
}

/// The addresses of the other interfaces, unless the operator has chosen.
fn other_addresses(cluster: &Cluster) -> Vec<NodeAddress> {
    let choice = cluster.address_choice.borrow().clone();
    if choice.pin.is_some() || cluster.config.address.is_some() {
        return Vec::new();
    }

    let host = Host::read();
    let others = host.usable().filter(|other| choice.interface.as_ref() != Some(&other.interface));
    others.map(|other| address::describe(&host, other.ip)).collect()
}

/// Writes the first member, the network settings and the default namespaces.
async fn write_first_objects(cluster: &Cluster) -> Result<(), RunError> {
    if !cluster.store.wait_for_leader(std::time::Duration::from_secs(10)).await {
        return Err(RunError::NoLeader);
    }

    let mut transaction =
        members::join::join_transaction(&cluster.identity.member, cluster.network(), &cluster.store.view());
    let settings = TransactionBuilder::new()
        .put(SETTINGS_KEY, json!(cluster.network()).to_string())
        .put(agent_server::server::kubelet::DEFAULT_ON_KEY, "true")
        .put(members::timeout_factor::KEY, timing::factor().to_string())
        .put(agent_cluster::memory::PROTECTION_KEY, "true")
        .put(rebalance::SETTING, json!(rebalance::DEFAULT).to_string());
    transaction.ops.extend(settings.build().ops);
    cluster.store.transact(transaction, None).await.map_err(RunError::InitialObjects)?;

    let kind = Namespace::KIND;
    for name in agent_objects::objects::namespace::DEFAULTS {
        let mut object = Object(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}));
        agent_objects::objects::admission::prepare_create(
            kind,
            "",
            &mut object,
            clock::wall(),
            &clock::uuid(),
        );
        api::defaults::apply(kind.type_name, &mut object.0);
        let plan = TransactionBuilder::new().put(&keys::object(kind, "", name), object.to_vec());
        cluster.store.transact(plan.build(), None).await.map_err(RunError::InitialObjects)?;
    }

    info!(at = %duration::rfc3339(clock::wall()), "cluster created");
    Ok(())
}
