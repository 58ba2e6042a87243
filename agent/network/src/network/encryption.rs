//! This node's part in encryption: it keeps its keys, hands the cluster's setting to the network driver, tests a
//! new transport, and reports the result in the store.
//!
//! A setting is saved before it is confirmed, so that an old copy of the store cannot take the node back to clear
//! text.

mod saved;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock::{blocking, spawn};
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::IdentityError;
use agent_cluster::identity::roster::{self, Member, Roster};
use agent_cluster::keyring::public_key_from_hex;
use agent_cluster::store::{PrefixChanges, TransactionBuilder};
use agent_cores::timing;
use agent_members::members::address::source_address;
use agent_members::members::encryption::phases::{Generation, Phase, Setting};
use agent_members::members::encryption::{self, REPORT_PREFIX, Report, SETTING_KEY};
use api::network::node_address;
use netfabric::encryption::probe::{Origin, Prober, Target};
use netfabric::encryption::{Encryption, PrivateKey, PublicKey, Tunnel};
use netfabric::{Failure, NodeName, Subject};
use raft_store::View;
use tokio::sync::watch;

use super::networks;
use saved::Saved;

/// The interval of probes, and of retries.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// How long the agent holds back its own traffic to pods at startup.
const ROUTES_TIMEOUT: Duration = Duration::from_secs(30);

/// Makes a joining node wait for the cluster's current setting. Its store replays older ones first.
pub fn prepare_join(data: &Path) -> Result<(), IdentityError> {
    Saved::default().save(data)
}

/// Waits until packets to pods no longer take the default route, as they do after a reboot or a join until the
/// network is configured. Gives up eventually, because another program's routes may always take precedence.
pub async fn wait_for_routes(cluster: &Cluster) {
    let pod_cidr = cluster.network().pod_cidr;
    let is_outside = |source| !matches!(source, IpAddr::V4(source) if pod_cidr.contains(source));
    let wait_until_configured = async {
        // The port is arbitrary: only the route is looked up.
        while source_address((pod_cidr.last(), 9).into()).is_some_and(is_outside) {
            tokio::time::sleep(timing::RETRY_PAUSE).await;
        }
    };
    let _ = tokio::time::timeout(ROUTES_TIMEOUT, wait_until_configured).await;
}

/// The serial of the setting that the kernel was given, and why that failed.
type Applied = Option<(u64, Option<String>)>;

/// The network driver's side.
pub struct Tunnels {
    saved: watch::Receiver<Saved>,
    applied: watch::Sender<Applied>,
    reports: PrefixChanges,
    /// The public keys by generation.
    keys: BTreeMap<u64, BTreeMap<NodeName, PublicKey>>,
    /// The setting of the last desired state.
    setting: Setting,
}

/// Starts the task, which runs as long as the process does.
pub fn start(cluster: &Arc<Cluster>) -> Tunnels {
    let (sender, saved) = watch::channel(Saved::default());
    let (applied, results) = watch::channel(None);
    spawn(run(cluster.clone(), sender, results));
    let reports = PrefixChanges::watching([REPORT_PREFIX]);
    Tunnels { saved, applied, reports, keys: BTreeMap::new(), setting: Setting::default() }
}

impl Tunnels {
    /// Waits until the setting is known. Nothing may be configured before that.
    pub async fn wait_until_known(&mut self) {
        if self.saved.wait_for(|saved| saved.setting.is_some()).await.is_err() {
            std::future::pending().await
        }
    }

    pub async fn changed(&mut self) {
        if self.saved.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Reads the members' keys. Returns whether they may have changed.
    pub fn follow(&mut self, view: &View) -> bool {
        if !self.reports.poll_changed(view) {
            return false;
        }

        self.keys.clear();
        for member in roster::read_members(view) {
            for (generation, key) in encryption::report(view, &member.name).unwrap_or_default().keys {
                let key = public_key_from_hex(&key).map(|key| (member.name.as_str().into(), PublicKey(key)));
                self.keys.entry(generation).or_default().extend(key);
            }
        }

        true
    }

    /// The roster stands in for the members while the store has none.
    pub fn desired(&mut self, members: &[Member], roster: &Roster) -> Encryption {
        let saved = self.saved.borrow_and_update();
        self.setting = saved.setting.unwrap_or_default();

        let tunnel = |generation: Generation| {
            let key = saved.key(generation.id)?;
            Some(Tunnel {
                slot: generation.slot(),
                port: generation.port(),
                private_key: PrivateKey(*key.to_bytes()),
                public_key: PublicKey(key.public()),
                peers: self.keys.get(&generation.id).cloned().unwrap_or_default(),
            })
        };

        // No key generation is accepted, only clear text: encryption is off.
        if self.setting.accepted_transports() == [None] {
            return Encryption::default();
        }

        let members = if members.is_empty() { &roster.all() } else { members };
        Encryption {
            tunnels: self.setting.generations().filter_map(tunnel).collect(),
            sends_through: self.setting.sending_transport().map(Generation::slot),
            refuses_clear_text: !self.setting.accepted_transports().contains(&None),
            numbers: members.iter().map(|member| (member.name.as_str().into(), member.block)).collect(),
        }
    }

    /// Records the outcome of the last desired state. The device that a change abandons may fail, so that a
    /// node that has lost WireGuard does not prevent turning it off.
    pub fn record_outcome(&self, failures: &[Failure]) {
        let is_preparing = matches!(self.setting.phase, Phase::Prepare { .. });
        let problem = failures.iter().find(|failure| match failure.subject {
            Subject::Tunnel => !is_preparing,
            Subject::SpareTunnel => is_preparing,
            Subject::Node | Subject::Rules | Subject::Peer(_) => true,
            // A network that this node cannot have carries no traffic.
            Subject::Network(_) | Subject::Pod(_) | Subject::Service(_) => false,
        });

        let outcome = Some((self.setting.serial, problem.map(|failure| failure.reason.to_string())));
        self.applied.send_if_modified(|old| std::mem::replace(old, outcome.clone()) != outcome);
    }
}

async fn run(
    cluster: Arc<Cluster>,
    saved_sender: watch::Sender<Saved>,
    mut applied: watch::Receiver<Applied>,
) {
    let store = &cluster.store;
    let data = &cluster.config.data;
    let mut saved_on_disk = Saved::load(data);
    let mut changes = store.subscribe().key(SETTING_KEY).key(encryption::report_key(cluster.name()));

    // Without a quorum, the node starts from what it has saved.
    saved_sender.send_replace(saved_on_disk.clone());
    store.startup_view().await;

    let mut is_confirmed = false;
    let mut probes = None;
    loop {
        let view = changes.view();
        let stored_setting = encryption::setting(&view);
        let saved = saved_sender.borrow().clone();
        let mut is_done = is_confirmed;
        let setting = if is_confirmed {
            Some(stored_setting)
        } else {
            Setting::while_unconfirmed(stored_setting, saved.setting)
        };
        if let Some(setting) = setting {
            let new_saved = saved.for_setting(setting);
            let save_error = save(&new_saved, &mut saved_on_disk, data).await.err();
            saved_sender.send_if_modified(|old| std::mem::replace(old, new_saved.clone()) != new_saved);
            cluster.mesh.set_wireguard_ports(setting.ports());
            is_done &= save_error.is_none();

            let result = applied.borrow_and_update().clone().filter(|(serial, _)| *serial == setting.serial);
            if is_confirmed
                && setting.serial > 0
                && let Some((serial, problem)) = result
            {
                let unheard_peers = probe(&cluster, &view, &setting, &mut probes).await;
                is_done &= probes.is_none() && unheard_peers.is_ok();
                let problem = problem.or(save_error).or(unheard_peers.clone().err());
                let report = Report {
                    keys: new_saved.public_keys(),
                    serial,
                    problem,
                    unheard: unheard_peers.unwrap_or_default(),
                };
                is_done &= publish_report(&cluster, &view, report).await;
            }
        }

        if !is_confirmed && let Some(view) = store.linearizable_view().await {
            is_confirmed = store.view_at_least(view.revision()).await.is_some();
            continue;
        }

        drop(view);
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            changed = applied.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(ROUND_INTERVAL), if !is_done => {}
        }
    }
}

async fn save(new: &Saved, on_disk: &mut Saved, data: &Path) -> Result<(), String> {
    if new != on_disk {
        let copy = new.clone();
        let data = data.to_owned();
        let result = blocking(move || copy.save(&data)).await.map_err(|error| error.to_string())?;
        result.map_err(|error| format!("cannot save its keys: {error}"))?;
        *on_disk = new.clone();
    }

    Ok(())
}

/// Writes the report while this node is a member. Returns false if that must be retried.
async fn publish_report(cluster: &Cluster, view: &View, report: Report) -> bool {
    let member_key = roster::key(cluster.name());
    let is_listed =
        || roster::read_members(view).iter().any(|member_key| member_key.node_id() == cluster.me());
    if encryption::report(view, cluster.name()).as_ref() == Some(&report) || !is_listed() {
        return true;
    }

    let write = TransactionBuilder::new()
        .expect_unchanged(&member_key, view.get(member_key.as_bytes()))
        .put(&encryption::report_key(cluster.name()), serde_json::to_vec(&report).unwrap_or_default());

    cluster.store.transact(write.build(), None).await.is_ok()
}

/// The test of a new transport.
struct Probes {
    serial: u64,
    prober: Arc<Prober>,
    heard_from: BTreeSet<Ipv4Addr>,
}

/// In the first phase, sends a probe to every peer, and returns those from which none has arrived yet.
async fn probe(
    cluster: &Cluster,
    view: &View,
    setting: &Setting,
    probes: &mut Option<Probes>,
) -> Result<Vec<String>, String> {
    let describe_error = |error: std::io::Error| format!("cannot send test packets: {error}");
    probes.take_if(|probes| probes.serial != setting.serial);

    let Phase::Prepare { to, .. } = setting.phase else { return Ok(Vec::new()) };
    let probes = match probes {
        Some(probes) => probes,
        None => {
            let prober = Arc::new(Prober::open(setting.serial).map_err(describe_error)?);
            probes.insert(Probes { serial: setting.serial, prober, heard_from: BTreeSet::new() })
        }
    };

    let network = cluster.network().default_network();
    let target = |member: &Member| {
        let through = to.map_or(member.address.ip(), |to| to.slot().address(member.block).into());
        Some(Target {
            name: member.name.as_str().into(),
            overlay: node_address(network.block(member.block)?),
            through,
        })
    };

    let Some(local_target) = target(&cluster.identity.member) else { return Ok(Vec::new()) };
    let origin = Origin {
        name: local_target.name,
        overlay: local_target.overlay,
        underlay: cluster.identity.local_ip(),
        network: networks::id(&network),
        vni: network.vni,
        vxlan_port: cluster.network().vxlan_port,
    };

    let members = roster::read_members(view);
    let peers: Vec<Target> =
        members.iter().filter(|member| member.name != cluster.name()).filter_map(target).collect();
    probes.heard_from.extend(probes.prober.received());

    let unheard_peers = peers.iter().filter(|peer| !probes.heard_from.contains(&peer.overlay));
    let unheard_peers = unheard_peers.map(|peer| peer.name.to_string()).collect();
    let prober = probes.prober.clone();
    blocking(move || prober.send(&origin, &peers))
        .await
        .map_err(|error| error.to_string())?
        .map_err(describe_error)?;

    Ok(unheard_peers)
}
