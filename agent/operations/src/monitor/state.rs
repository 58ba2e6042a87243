//! `/metrics`: this agent's counters, and the cluster's state as this node sees it. It needs no quorum.

use std::collections::BTreeMap;
use std::path::PathBuf;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::{pki, roster};
use agent_cluster::metrics::METRICS;
use agent_cluster::store::object_cache::ObjectCache;
use agent_disks::images::copies::report::{self, ImageHealth};
use agent_disks::volumes;
use agent_disks::volumes::jobs::{MeasureSpace, Space};
use api::Object;
use api::skein_v1::{BackupResult, CheckResult};
use api::typed::{ConditionStatus, PersistentVolume, PersistentVolumeClaim, Pod};
use control::directory::provisioned_path;
use control::health::{Health, nodes_with_health};
use futures_util::future::join_all;
use raft_store::{Status, View};

use super::Monitor;
use super::page::{Labels, Page, labels};

const POD_STATES: [&str; 6] = ["unscheduled", "pending", "unready", "ready", "succeeded", "failed"];

/// The objects that the leader counts, updated from scrape to scrape.
pub struct Counts {
    pods: ObjectCache<&'static str>,
    claims: ObjectCache<String>,
}

impl Default for Counts {
    fn default() -> Counts {
        let phase =
            |claim: &Object| Some(PersistentVolumeClaim::of(claim).status().phase().as_str().to_lowercase());
        Counts {
            pods: ObjectCache::of(Pod::KIND, pod_state),
            claims: ObjectCache::of(PersistentVolumeClaim::KIND, phase),
        }
    }
}

fn pod_state(pod: &Object) -> Option<&'static str> {
    let pod = Pod::of(pod);
    let is_ready = pod
        .status()
        .conditions()
        .any(|condition| condition.type_() == "Ready" && condition.status() == ConditionStatus::True);
    Some(match pod.status().phase().as_str() {
        "Succeeded" => "succeeded",
        "Failed" => "failed",
        _ if pod.spec().node_name().is_empty() => "unscheduled",
        "Running" if is_ready => "ready",
        "Running" => "unready",
        _ => "pending",
    })
}

fn rows_by<const N: usize>(label: &'static str, counts: [(&str, usize); N]) -> [(Labels, f64); N] {
    counts.map(|(value, count)| (labels([(label, value)]), count as f64))
}

pub async fn page(monitor: &Monitor) -> String {
    let cluster = &monitor.cluster;
    let mut page = Page::default();
    // First, so that the census counts its caches as they are now.
    if cluster.store.leader() == Some(cluster.me()) {
        super::problems::add(&mut page, &monitor.inspector).await;
    }

    let view = cluster.store.view();
    METRICS.register(&mut page.0);

    let build =
        labels([("version", env!("CARGO_PKG_VERSION")), ("commit", cluster.config.commit.unwrap_or(""))]);
    page.add("skein_build_info", "This agent's build", [(build, 1.0)]);
    page.gauge("skein_cluster_version", "The cluster version", f64::from(view.version().0));
    add_process(&mut page);
    super::census::add(&mut page, &cluster.store, &view);

    if let Some(status) = cluster.store.status().await {
        add_raft(&mut page, cluster, &view, &status);
    }

    add_nodes(&mut page, cluster, &view);
    add_traffic(&mut page);
    add_connection_table(&mut page).await;
    super::clients::add(&mut page);
    super::kubelet::add_running(&mut page, &monitor.runtime, cluster.name()).await;

    let certificate = pki::certificate_der(&monitor.credential.certificate());
    if let Ok((_, expiry)) = certificate.and_then(|certificate| pki::validity(&certificate)) {
        page.gauge(
            "skein_node_certificate_expiry_timestamp_seconds",
            "When this node's certificate expires",
            expiry as f64,
        );
    }

    if cluster.store.leader() == Some(cluster.me()) {
        add_objects(&mut page, monitor, &view);
        add_backups(&mut page, &view);
        super::replicated::add_status(&mut page, &agent_objects::objects::replicated::list(&view));
    }

    add_disks(&mut page, cluster, &view).await;
    page.text()
}

fn add_process(page: &mut Page) {
    let cpu =
        nix::time::clock_gettime(nix::time::ClockId::CLOCK_PROCESS_CPUTIME_ID).map(std::time::Duration::from);
    page.add(
        "process_cpu_seconds_total",
        "The agent's CPU time",
        cpu.map(|time| (Vec::new(), time.as_secs_f64())),
    );

    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let resident_kib =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse().ok());
    page.gauge("process_resident_memory_bytes", "The agent's memory", resident_kib.unwrap_or(0.0) * 1024.0);

    let files = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    page.gauge("process_open_fds", "The agent's open files", files as f64);
}

fn add_raft(page: &mut Page, cluster: &Cluster, view: &View, status: &Status) {
    let suspects = cluster.suspects();
    let reachable_voters = status.voters.iter().filter(|voter| !suspects.contains(voter)).count();
    for (name, help, value) in [
        ("raft_has_leader", "Whether this node knows a leader", u64::from(status.leader.is_some())),
        ("raft_is_leader", "Whether this node is the leader", u64::from(status.leader == Some(status.id))),
        ("raft_term", "The term, which rises with every election", status.term),
        ("raft_commit_index", "The last log entry known to be committed", status.commit),
        ("raft_applied_index", "The last log entry applied here", status.applied),
        ("raft_voters", "Voters", status.voters.len() as u64),
        ("raft_voters_reachable", "Voters that this node does not suspect", reachable_voters as u64),
        ("raft_disk_full", "Whether this node's store cannot write", u64::from(status.disk_full)),
        ("store_keys", "Keys in the store", view.len() as u64),
        ("store_bytes", "Size of the cluster state", view.bytes()),
        ("store_limit_bytes", "The size at which creating objects fails", raft_store::limits::STATE_BYTES),
        ("gossip_suspected_nodes", "Nodes that do not answer this node's gossip", suspects.len() as u64),
    ] {
        page.gauge(&format!("skein_{name}"), help, value as f64);
    }

    let (open_connections, opened_total) = cluster.mesh.connection_counts();
    page.gauge("skein_mesh_connections", "Open connections to other nodes", open_connections as f64);
    page.add(
        "skein_mesh_connections_opened_total",
        "Connections to other nodes that were opened",
        [(labels([]), opened_total as f64)],
    );
}

fn add_nodes(page: &mut Page, cluster: &Cluster, view: &View) {
    let count = |wanted| nodes_with_health(view, |health| health == wanted).len();
    let dead = count(Health::Dead);
    let agent_down = count(Health::AgentDown);
    let alive = view.prefix(roster::MEMBER_PREFIX.as_bytes(), None).count().saturating_sub(dead + agent_down);
    page.add(
        "skein_nodes",
        "Nodes by state",
        rows_by("state", [("alive", alive), ("agent-away", agent_down), ("dead", dead)]),
    );

    if cluster.store.leader() == Some(cluster.me()) {
        let down = nodes_with_health(view, Health::is_down);
        let rows = down.iter().map(|name| (labels([("name", name)]), 1.0));
        page.add("skein_node_down", "A node or its agent is down. Reported by the leader", rows);

        let prefix = api::keys::prefix(api::typed::Node::KIND, None);
        let nodes = view.prefix(prefix.as_bytes(), None).filter_map(agent_cluster::store::shared_object);
        let rows = nodes.filter_map(|node| {
            let start_failure = api::fitness::start_failure(&node).map(|_| api::fitness::CANNOT_START_PODS);
            let reason = api::fitness::Cause::of(&node).map(api::fitness::Cause::reason).or(start_failure)?;
            Some((labels([("name", node.name()), ("reason", reason)]), 1.0))
        });
        page.add("skein_node_unfit", "A node is alive but unfit. Reported by the leader", rows);
    }
}

fn add_traffic(page: &mut Page) {
    let responses = netfabric::dns::responses().map(|(code, count)| (labels([("code", code)]), count as f64));
    page.add("skein_dns_responses_total", "DNS responses", responses);

    let totals = ingress::totals();
    let requests = totals.iter().flat_map(|(name, totals)| {
        let row = |(class, count): (usize, &u64)| {
            (labels([("ingress", name), ("code", &format!("{class}xx"))]), *count as f64)
        };
        totals.by_class.iter().enumerate().filter(|(_, count)| **count > 0).map(row)
    });

    page.add("skein_ingress_requests_total", "Requests to the Ingress proxy", requests);
    let seconds =
        totals.iter().map(|(name, totals)| (labels([("ingress", name)]), totals.time.as_secs_f64()));
    page.add("skein_ingress_request_seconds_total", "Time until the end of those requests", seconds);

    let ingress::WaitTotals { waiting, answered, failed, abandoned, rejected, time } = ingress::wait_totals();
    let outcomes =
        [("answered", answered), ("failed", failed), ("abandoned", abandoned), ("rejected", rejected)];
    let outcomes = outcomes.map(|(outcome, count)| (labels([("outcome", outcome)]), count as f64));

    page.gauge("skein_ingress_waiting_requests", "Requests that wait for a replacement", waiting as f64);
    page.add("skein_ingress_waits_total", "Requests that had to wait for a replacement", outcomes);
    page.add("skein_ingress_wait_seconds_total", "Time that they waited", [(labels([]), time.as_secs_f64())]);
}

async fn add_connection_table(page: &mut Page) {
    let Ok(Ok(usage)) = clock::blocking(netfabric::connection_table::usage).await else { return };

    page.gauge("skein_conntrack_entries", "Connections that the kernel tracks", usage.entries as f64);
    page.gauge("skein_conntrack_limit", "The most connections that the kernel can track", usage.limit as f64);
    page.add(
        "skein_conntrack_drops_total",
        "Packets that the kernel could not track, and connections that it evicted",
        [(labels([]), usage.drops as f64)],
    );
}

fn add_objects(page: &mut Page, monitor: &Monitor, view: &View) {
    let Counts { pods, claims } = &mut *monitor.counts.lock();
    pods.advance_to(view, |_, _, _| {});
    claims.advance_to(view, |_, _, _| {});

    let pods = POD_STATES.map(|state| (state, pods.values().filter(|value| **value == state).count()));
    page.add("skein_pods", "Pods by state. Reported by the leader", rows_by("state", pods));

    let claims = ["pending", "bound", "lost"]
        .map(|phase| (phase, claims.values().filter(|value| *value == phase).count()));
    page.add(
        "skein_volume_claims",
        "PersistentVolumeClaims by phase. Reported by the leader",
        rows_by("phase", claims),
    );

    let ImageHealth { lost, unavailable, under_replicated } =
        report::image_health(view, &monitor.cluster.suspects());
    let images = [
        ("lost", lost.len()),
        ("unavailable", unavailable.len()),
        ("under-replicated", under_replicated.len()),
    ];

    page.add(
        "skein_images_at_risk",
        "Images with too few copies. Reported by the leader",
        rows_by("state", images),
    );
}

fn add_backups(page: &mut Page, view: &View) {
    let Some(health) = agent_storage::backups::health(view) else { return };
    let results = [BackupResult::Complete, BackupResult::Partial, BackupResult::Failed];
    let results = results.map(|result| (result.as_str(), usize::from(health.last_result == Some(result))));
    page.add(
        "skein_backup_last_result",
        "How the last backup ended. Reported by the leader",
        rows_by("result", results),
    );

    page.gauge(
        "skein_backup_overdue",
        "Whether a backup is overdue. Reported by the leader",
        f64::from(health.overdue),
    );

    page.gauge(
        "skein_backup_last_success_timestamp_seconds",
        "When the last complete or partial backup started. Reported by the leader",
        health.last_success.map_or(0.0, |time| time.as_second() as f64),
    );

    page.gauge(
        "skein_backup_changed_volumes",
        "Volumes that changed while their last backup read them. Reported by the leader",
        agent_storage::backups::changed_claims(view).len() as f64,
    );

    let results = [CheckResult::Passed, CheckResult::Damaged, CheckResult::Failed];
    let results = results.map(|result| (result.as_str(), usize::from(health.check_result == Some(result))));
    page.add(
        "skein_backup_check_result",
        "What the checks of the repository have found. Reported by the leader",
        rows_by("result", results),
    );

    page.gauge(
        "skein_backup_check_last_success_timestamp_seconds",
        "When the repository last passed a check. Reported by the leader",
        health.last_passed_check.map_or(0.0, |time| time.as_second() as f64),
    );
}

/// The data directory and this node's volumes. A volume reports the file system that it is on.
async fn add_disks(page: &mut Page, cluster: &Cluster, view: &View) {
    let data = cluster.config.data.clone();
    let space = clock::blocking(move || Space::of(&data)).await.unwrap_or_default();
    add_space(page, "skein_disk", space.map(|space| (Vec::new(), space)).as_slice());

    let mut claims = BTreeMap::new();
    for volume in volumes::on_node(view, cluster.name()) {
        let Some(path) = measured_path(cluster, &volume) else { continue };
        let claim = PersistentVolume::of(&volume).spec().claim_ref();
        let claim = labels([("namespace", claim.namespace()), ("persistentvolumeclaim", claim.name())]);
        claims.insert(path, claim);
    }

    // The volumes on a disk that does not respond are left out.
    let groups = volumes::group_by_parent(claims.keys().cloned()).into_iter();
    let queries = groups.map(|(parent, volumes)| volumes::run_query_job(MeasureSpace { parent, volumes }));
    let spaces = join_all(queries).await.into_iter().flat_map(Result::unwrap_or_default);

    let rows: Vec<_> = spaces.filter_map(|(path, space)| Some((claims.remove(&path)?, space))).collect();
    add_space(page, "kubelet_volume_stats", &rows);
}

/// `None` unless skein has provisioned the volume, and its data is available here.
fn measured_path(cluster: &Cluster, volume: &Object) -> Option<PathBuf> {
    if api::replication::is_replicated(volume) {
        return volumes::replicated::data_path(cluster, volume).ok();
    }

    provisioned_path(volume).map(PathBuf::from)
}

fn add_space(page: &mut Page, prefix: &str, disks: &[(Labels, Space)]) {
    let mut add = |what: &str, value: fn(&Space) -> u64| {
        let rows = disks.iter().map(|(labels, space)| (labels.clone(), value(space) as f64));
        page.add(&format!("{prefix}_{what}"), "Space on the file system", rows);
    };

    add("capacity_bytes", |space| space.capacity);
    add("available_bytes", |space| space.available);
    add("used_bytes", |space| space.used);
    add("inodes", |space| space.inodes);
    add("inodes_free", |space| space.free_inodes);
    add("inodes_used", |space| space.inodes.saturating_sub(space.free_inodes));
}
