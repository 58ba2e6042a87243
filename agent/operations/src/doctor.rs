//! `skein doctor`: checks that the nodes meet the requirements and can reach each other.
//!
//! Checks test actual behaviour instead of reading settings, and leave nothing behind.

mod apparmor;
mod encryption;
mod layout;
mod machine;
mod managers;
mod node_address;
mod notifications;
mod overlay;
mod peer;
mod privacy;
mod problems;
mod ranges;
mod replicated;
mod saved_rules;
mod selinux;
mod tenants;
mod test_pods;
mod traffic;

use std::path::Path;
use std::time::Duration;

use agent_cluster::clock::blocking;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::Member;
use agent_cluster::mesh::wire::{Request, Response};
use agent_disks::images::Images;
use agent_disks::images::copies::report;
use agent_members::members::lifecycle::Lifecycle;
use agent_members::members::{removal, timeout_factor};
use agent_network::network::{FabricHandle, draining};
use agent_storage::backups::readiness;
use futures_util::future::join_all;
use netfabric::Condition;

pub use api::skein_v1::doctor::Finding;
use layout::Layout;
pub use peer::{Overlay, Peer};
pub use problems::notes as problem_notes;
pub use replicated::ListCopies;
pub use test_pods::serve as serve_test_pods;

/// How long to wait for a member's findings.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait for the disk of the backups, which may have to spin up.
const REPOSITORY_TIMEOUT: Duration = Duration::from_secs(15);

/// How long to wait for all members to add a new node to their overlay.
const OVERLAY_TIMEOUT: Duration = Duration::from_secs(15);

/// The findings of a machine that is not a running member, including the given status of its agent.
pub async fn check_unjoined(
    config: &agent_cluster::config::Config,
    agent: Result<String, String>,
) -> Vec<(String, Vec<Finding>)> {
    let vxlan_port = Layout::default().vxlan_port;
    let mut findings = machine::examine(config, &[vxlan_port]).await;
    findings.push(encryption::support().await);
    findings.extend([machine::check_ports(config, vxlan_port), Finding::of("agent", agent)]);
    vec![("this machine".into(), findings)]
}

/// The findings of every member. If this node has just joined, only the paths to and from it are checked.
pub async fn check_cluster(
    cluster: &Cluster,
    images: &Images,
    fabric: &FabricHandle,
    lifecycle: &Lifecycle,
    has_joined: bool,
) -> Vec<(String, Vec<Finding>)> {
    if lifecycle.is_removed() {
        return vec![(cluster.name().into(), vec![Finding::of("agent", Err(removal::ADVICE.into()))])];
    }
    if has_joined {
        let _ = tokio::time::timeout(OVERLAY_TIMEOUT, wait_for_overlay(cluster, fabric)).await;
    }

    // Zero means that no quorum was reached.
    let revision = cluster.store.linearizable_view().await.map_or(0, |view| view.revision().0);
    let newcomer = has_joined.then_some(cluster.me().0);
    let requests = members(cluster, newcomer).into_iter().map(async |member| {
        if member.node_id() == cluster.me() {
            return (member.name, check_node(cluster, images, fabric, revision, newcomer).await);
        }

        let findings = match cluster.mesh
            .request_with_timeout(member.node_id(), Request::Examine { revision, newcomer }, RESPONSE_TIMEOUT)
            .await
        {
            Ok(Response::Findings(findings)) => serde_json::from_slice(&findings).unwrap_or_default(),
            _ if has_joined => Vec::new(),
            // If such a node is down, the checks of the paths to it say so.
            _ if member.version_range().newest < control::features::KERNEL_PROBES => {
                vec![Finding::note("agent", "not checked: it runs an older version of skein".into())]
            }
            _ => vec![Finding::of(
                "agent",
                Err("no response: the node is down or partitioned, or its agent is stopped ('systemctl start skein') or too old. Run 'skein doctor' on that node".into()),
            )],
        };

        (member.name, findings)
    });

    let mut reports = join_all(requests).await;
    if let Some((_, local_findings)) =
        reports.iter_mut().find(|(name, _)| name == cluster.name() && !has_joined)
    {
        if revision == 0 {
            let why = "this node reaches no majority of the voters, so nothing can be changed through it: start the nodes that do not respond. If they are up, this node is cut off: check its network and firewall";
            let why = cluster.store.disk_read_error().unwrap_or_else(|| why.into());
            local_findings.insert(0, Finding::of("quorum", Err(why)));
        }

        local_findings.extend(check_images(cluster));
        local_findings.extend(replicated::examine_volumes(&cluster.store.view()));
        local_findings.extend(tenants::examine(&cluster.store.view()));
        local_findings.extend(notifications::examine(&cluster.store.view()));
    }

    reports
}

/// The images of the whole cluster that have too few copies. One copy is enough to use an image, so that is only a note.
fn check_images(cluster: &Cluster) -> Vec<Finding> {
    let notes = report::image_health(&cluster.store.view(), &cluster.suspects()).notes();
    let finding = |(text, is_fault): (String, bool)| Finding {
        topic: "images".into(),
        is_fault,
        is_note: !is_fault,
        text,
    };

    notes.into_iter().map(finding).collect()
}

/// Waits until the members to check have configured the overlay. An incomplete overlay looks like a closed port.
async fn wait_for_overlay(cluster: &Cluster, fabric: &FabricHandle) {
    encryption::wait_for_key(cluster).await;
    let view = loop {
        match cluster.store.linearizable_view().await {
            Some(view) => break view,
            None => tokio::time::sleep(agent_cores::timing::RETRY_PAUSE).await,
        }
    };

    if view.version() >= control::features::KERNEL_PROBES {
        let wait_for_member =
            |member: Member| draining::wait_for_revision(cluster, fabric, member.node_id(), view.revision());
        join_all(members(cluster, Some(cluster.me().0)).into_iter().map(wait_for_member)).await;
    }
}

/// This member's findings, once its network has caught up with `revision`.
pub async fn check_node(
    cluster: &Cluster,
    images: &Images,
    fabric: &FabricHandle,
    revision: u64,
    newcomer: Option<u64>,
) -> Vec<Finding> {
    draining::respond_when_applied(fabric, revision).await;
    let me = cluster.me().0;
    let peers: Vec<Member> = members(cluster, newcomer)
        .into_iter()
        .filter(|member| {
            member.id != me && newcomer.is_none_or(|newcomer_id| [me, member.id].contains(&newcomer_id))
        })
        .collect();
    let has_ingress = newcomer.is_none() && has_ingress(&cluster.store.view());
    let layout = Layout::of(cluster);

    let ports = encryption::ports(cluster);
    let path_findings = join_all(peers.iter().map(|member| {
        let name = member.name.clone();
        let overlay = layout.overlay_address(member).map(|address| Overlay { address, port: ports[0] });
        let peer = Peer { name, mesh: member.address, api_port: member.api_port, overlay, has_ingress };
        peer.examine_member(overlay::is_ready(cluster, fabric, member))
    }));

    let mut findings = match newcomer {
        None => machine::examine(&cluster.config, &ports).await,
        Some(newcomer_id) if newcomer_id == me => vec![machine::firewall(&cluster.config, &ports).await],
        Some(_) => Vec::new(),
    };

    if let Some(fault) = cluster.store.own_disk_fault() {
        findings.push(Finding::of("store", Err(fault.to_string())));
    }

    if newcomer.is_none_or(|newcomer_id| newcomer_id == me) {
        findings.extend(check_backups(cluster).await);
    }

    // With a wrong address, the checks of the paths would blame ports that are open.
    if let Some(fault) = node_address::fault(cluster).await {
        findings.push(fault);
        return findings;
    }

    findings.extend(check_latency(&peers).await);
    if newcomer.is_some() {
        let mut path_findings = path_findings.await;
        let mismatch = node_address::explain_paths(cluster, &peers, &mut path_findings);
        // The new node has reported its own view in the response to the join.
        if newcomer != Some(me) {
            findings.extend(mismatch);
        }

        findings.extend(path_findings.into_iter().flatten());
        return findings;
    }

    let (mut path_findings, traffic) =
        tokio::join!(path_findings, traffic::measure(cluster, fabric, &layout, &peers));
    let has_fault =
        |findings: &Vec<Finding>| findings.iter().any(|finding| finding.is_fault && finding.topic != "clock");
    let known_faults = traffic::KnownFaults {
        firewall: findings.iter().any(|finding| finding.is_fault && finding.topic == "firewall"),
        paths: path_findings.iter().map(has_fault).collect(),
    };

    findings.extend(node_address::fallback(cluster));
    findings.extend(node_address::explain_paths(cluster, &peers, &mut path_findings));
    findings.extend(path_findings.into_iter().flatten());
    findings.extend(encryption::examine(cluster));
    findings.extend(network_faults(fabric));
    findings.extend(images.collection_health.lock().problem().map(|text| Finding::of("images", Err(text))));
    findings.extend(images.logins.examine().await);
    findings.extend(start_failure(cluster));
    findings.extend(memory_protection(cluster));
    findings.extend(blocking(apparmor::examine).await.unwrap_or_default());
    findings.extend(machine::overlay_tracking(layout.vxlan_port).await);
    findings.extend(machine::nfs_client(&cluster.store.view()).await);
    findings.extend(privacy::examine(cluster).await);
    findings.extend(replicated::examine_node(cluster).await);

    if let Ok(Ok(host)) = blocking(netfabric::overlap::HostNetwork::read).await {
        findings.extend(ranges::examine(&host, cluster.network()));
    }

    findings.extend(blocking(move || managers::examine(Path::new("/run"))).await.unwrap_or_default());
    let diagnose = move || traffic::diagnose(traffic, &known_faults, &layout, netfabric::suspected_firewall);
    let check_failure = |error| vec![Finding::of("traffic", Err(format!("the check failed: {error}")))];
    findings.extend(blocking(diagnose).await.unwrap_or_else(check_failure));

    findings
}

fn memory_protection(cluster: &Cluster) -> Option<Finding> {
    let is_off = agent_cluster::memory::setting(&cluster.store.view()) == Some(false);
    let text =
        "no memory is reserved, so one pod can make this node fail: run 'skein cluster memory-protection on'";

    is_off.then(|| Finding::note("memory", text.to_string()))
}

async fn check_backups(cluster: &Cluster) -> Vec<Finding> {
    let restic = readiness::ResticCheck::default().problem(cluster).await;
    let repository = tokio::time::timeout(REPOSITORY_TIMEOUT, readiness::repository_problem(cluster)).await;
    let repository = repository
        .unwrap_or_else(|_| Some("the repository's directory does not respond: check its disk".into()));

    restic.into_iter().chain(repository).map(|problem| Finding::of("backups", Err(problem))).collect()
}

/// A note if the longest round trip to the other nodes needs a larger timeout factor, or else if one is set.
async fn check_latency(peers: &[Member]) -> Option<Finding> {
    let measure = async |member: &Member| {
        Some((peer::round_trip((member.address.ip(), member.api_port).into()).await?, member.name.clone()))
    };
    let (longest_round_trip, name) = join_all(peers.iter().map(measure)).await.into_iter().flatten().max()?;
    let factor = agent_cores::timing::factor();
    let recommended = timeout_factor::recommended(longest_round_trip);
    let measurement =
        format!("the longest round trip takes {} ms, to {name}", longest_round_trip.as_millis());

    if recommended > factor {
        let remedy = format!("run 'skein cluster timeout-factor {recommended}'");
        return Some(Finding::note("latency", format!("{measurement}: to avoid false failures, {remedy}")));
    }

    let text = format!("{measurement}: it needs timeout factor {recommended}, and the cluster has {factor}");
    (factor > 1).then(|| Finding::of("latency", Ok(text)))
}

/// The parts of this node's network that could not be configured.
fn network_faults(fabric: &FabricHandle) -> Vec<Finding> {
    let conditions = fabric.conditions.borrow();
    let failures =
        conditions.iter().filter(|condition| matches!(condition, Condition::NetworkUnavailable(_)));
    let fault = |text| Finding::of("network", Err(format!("the network is not fully configured: {text}")));
    failures.map(Condition::message).map(fault).collect()
}

/// A fault while this node's test pod fails.
fn start_failure(cluster: &Cluster) -> Option<Finding> {
    let node = agent_cluster::store::get(&cluster.store.view(), api::typed::Node::KIND, "", cluster.name())?;
    let failure = api::fitness::start_failure(&node)?;
    let text = format!("this node cannot start pods: {failure}. It accepts pods again once that is repaired");

    Some(Finding::of("pods", Err(text)))
}

fn has_ingress(view: &raft_store::View) -> bool {
    let kinds = [api::typed::Ingress::KIND, api::gateway::Resource::Gateway.kind()];
    let prefixes = kinds.map(|kind| api::keys::prefix(kind, None));
    prefixes.iter().any(|prefix| view.prefix(prefix.as_bytes(), None).next().is_some())
}

/// The members to check. A new node need not report those that are known to be down.
fn members(cluster: &Cluster, newcomer: Option<u64>) -> Vec<Member> {
    let mut members = cluster.roster.all();
    let Some(newcomer) = newcomer else { return members };

    let unhealthy = control::health::nodes_with_health(&cluster.store.view(), |health| {
        health != control::health::Health::Healthy
    });
    members.retain(|member| !unhealthy.contains(&member.name));

    let sample = sample_for(newcomer, members.iter().map(|member| member.id).collect());
    members.retain(|member| sample.contains(&member.id));
    members
}

/// The new node and some others, so that a join does not occupy a whole large cluster. IDs are hashes, so the choice is random.
fn sample_for(newcomer: u64, mut ids: Vec<u64>) -> Vec<u64> {
    ids.sort_unstable_by_key(|id| id ^ newcomer);
    ids.truncate(raft_store::limits::SMALL_CLUSTER_NODES);
    ids
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_node_checks_a_small_cluster_whole_and_a_large_one_in_part() {
        assert_eq!(sample_for(20, (1..=20).collect()).len(), 20);

        for newcomer in [1, 77, 250] {
            let sample = sample_for(newcomer, (1..=250).collect());
            assert_eq!(sample.len(), 20);
            assert!(sample.contains(&newcomer));
        }
    }
}
