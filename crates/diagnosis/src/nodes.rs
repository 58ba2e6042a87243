//! Explains a node by its conditions.

use api::skein_v1::ClusterReason;
use api::typed::ConditionStatus::{False, True, Unknown};
use api::typed::Node;
use api::{Object, node_warnings};
use control::health::{Health, UNREACHABLE_PEERS};

use crate::finding::{Cause, Finding, link};
use crate::reader::{Reader, condition};
use crate::warnings;

/// A node repeats the event `ClientLimitReached` every 30 seconds while that lasts.
const CLIENT_LIMIT_SECONDS: i64 = 65;

const DISK_HANGS: &str = "StoreDiskHangs";
const DISK_HANGS_REMEDY: &str = "Check the disk and 'dmesg' on the node, or drain it";

const DISK_REMEDY: &str = "'skein system df' shows what is kept for whom. Remove old revisions with 'skein rollout prune -A', \
    then unused images with 'skein image prune -a'. Or remove other files, or enlarge the disk";
const MESH_PORT: &str = "its UDP port, by default 7443";

/// The conditions that report a problem when they are true, each with its remedy.
const PROBLEMS: [(&str, &str); 15] = [
    ("DiskPressure", DISK_REMEDY),
    (node_warnings::DISK_FILLING, DISK_REMEDY),
    (node_warnings::RESTIC_MISSING, "Until then, backups fail or lack this node's volumes"),
    (
        node_warnings::HANDOVER_FAILED,
        "Check the node's nft and kernel with 'skein doctor'. Until then, a drain resets connections",
    ),
    (
        node_warnings::LARGE_PACKETS_DROPPED,
        "Lower the MTU of the nodes' interfaces: 'skein doctor' measures that of the path",
    ),
    (
        node_warnings::CONNECTION_TABLE_FULL,
        "Raise net.netfilter.nf_conntrack_max on the node with sysctl, or find the source with 'conntrack -L'",
    ),
    (
        node_warnings::MEMORY_PRESSURE,
        "Give the pods memory requests and limits that fit their use, which 'skein top pods -A' shows, or add memory",
    ),
    ("StoreDiskLow", "Enlarge that disk, or remove old stores and other files from it"),
    (DISK_HANGS, DISK_HANGS_REMEDY),
    (ClusterReason::ClockSuspect.name(), "Set the node's clock, and turn on NTP"),
    (
        ClusterReason::NetworkBlocked.name(),
        "Run 'skein doctor', which prints the command that allows the traffic",
    ),
    (
        ClusterReason::PeersUnreachable.name(),
        "Repair the route or the firewall between the nodes: see 'skein doctor'",
    ),
    ("NetworkUnavailable", "See 'skein net check'"),
    ("RegistryLoginsInvalid", "Correct or remove the file. 'skein doctor' checks all logins"),
    (
        api::devices::FILES_INVALID,
        "Load the device's driver and generate the file again, or correct or remove the file",
    ),
];

pub fn examine(reader: &Reader<'_>, node: &Object) -> Finding {
    let name = node.name();
    let mut causes = Vec::from_iter(outage(reader, node));

    // The other conditions of a node that is down are outdated.
    if !Health::of(node).is_down() {
        causes.extend(start_failure(node));

        for (problem, remedy) in PROBLEMS {
            if let Some(entry) = condition(node, problem, True) {
                let message = format!("Node {name} reports {problem}: {}", entry.message());
                let cause = Cause::degraded(problem, &message).remedy(remedy);
                causes.push(if problem == ClusterReason::PeersUnreachable.name() {
                    blamed_on_peers(reader, node, cause)
                } else {
                    cause
                });
            }
        }

        if let Some(entry) = condition(node, api::ingress::READY, False)
            && entry.reason() == "PortTaken"
        {
            let message = format!("Node {name} serves no Ingresses: {}", entry.message());
            causes.push(
                Cause::degraded("IngressPortTaken", &message).remedy("Stop the program that has the port"),
            );
        }

        causes.extend(client_limit_cause(reader, node));
    }

    Finding::new(known_state(reader, node), causes)
}

fn client_limit_cause(reader: &Reader<'_>, node: &Object) -> Option<Cause> {
    let recent = warnings::recent(reader, "");
    let warning = recent.get(node.uid())?.iter().find(|warning| {
        warning.reason == "ClientLimitReached" && reader.is_within(CLIENT_LIMIT_SECONDS, Some(warning.last))
    })?;

    let cause = Cause::degraded(&warning.reason, &warning.message);
    Some(cause.remedy("Correct that client, or raise the limit with the agent's --max-user flags"))
}

/// Continues the chain of a cause to a node, if that is not ready.
pub fn blamed_on(reader: &Reader<'_>, name: &str, cause: Cause) -> Cause {
    let node = reader.get(Node::KIND, "", name).ok();

    match node.and_then(|node| traced_outage(reader, &node)) {
        Some(outage) => cause.continued_by(&outage),
        None => cause,
    }
}

/// Continues the chain to a peer that a node cannot reach, if none of those is ready.
fn blamed_on_peers(reader: &Reader<'_>, node: &Object, cause: Cause) -> Cause {
    let peers: Vec<&str> = node.annotation(UNREACHABLE_PEERS).unwrap_or("").split(',').collect();

    match peers.first() {
        Some(first) if peers.iter().all(|peer| reader.is_node_unready(peer)) => {
            blamed_on(reader, first, cause)
        }
        _ => cause,
    }
}

/// For a shortage that the loss of any node would explain.
pub fn blamed_on_any(reader: &Reader<'_>, cause: Cause) -> Cause {
    match reader.unready_nodes().first() {
        Some(name) => blamed_on(reader, name, cause),
        None => cause,
    }
}

fn known_state(reader: &Reader<'_>, node: &Object) -> String {
    if reader.is_stale() { format!("last known as {}", state(node)) } else { state(node) }
}

fn state(node: &Object) -> String {
    let readiness = if condition(node, "Ready", True).is_some() { "Ready" } else { "NotReady" };
    let cordon = if Node::of(node).spec().unschedulable() { ", cordoned" } else { "" };

    format!("{readiness}{cordon}")
}

fn start_failure(node: &Object) -> Option<Cause> {
    let name = node.name();
    let message = format!("Node {name} cannot start pods: {}", api::fitness::start_failure(node)?);
    let remedy =
        format!("Repair that on {name}: see 'journalctl -u skein' there. It then accepts pods again");

    Some(Cause::failing(api::fitness::CANNOT_START_PODS, &message).remedy(&remedy))
}

/// Why a node cannot start pods, for the chain of a pod that waits on it.
pub fn traced_start_failure(node: &Object) -> Option<Cause> {
    let cause = start_failure(node).or_else(|| hanging_disk(node))?;
    Some(cause.via(link(Node::KIND, node, &state(node))))
}

fn hanging_disk(node: &Object) -> Option<Cause> {
    condition(node, DISK_HANGS, True)?;

    let message = format!("The disk of node {} hangs, so the node acts on changes late", node.name());
    Some(Cause::failing(DISK_HANGS, &message).remedy(DISK_HANGS_REMEDY))
}

/// Why a node is not ready.
fn outage(reader: &Reader<'_>, node: &Object) -> Option<Cause> {
    let name = node.name();
    if let Some(locations) = reader.duplicates(node) {
        let message =
            format!("Two machines have run as node {name}, so both agents have stopped: {locations}");
        return Some(
            Cause::failing("DuplicateIdentity", &message).remedy(&api::members::duplicate_remedy(name)),
        );
    }

    if condition(node, "Ready", True).is_some() {
        let cause = Cause::failing("NodeUnreachable", &format!("Node {name} does not respond to this node"))
            .remedy(&format!("Start the node and its agent. If they run, this node may be the one that is cut off: check its network, and {MESH_PORT}"));
        return reader.is_unreachable(node).then_some(cause);
    }

    let Some(ready) = condition(node, "Ready", False).or(condition(node, "Ready", Unknown)) else {
        return Some(Cause::progressing(
            "NodeStarting",
            &format!("Node {name} has not reported its state yet"),
        ));
    };

    let (reason, remedy) = match Health::of(node) {
        Health::Dead => (
            "NodeDown",
            format!(
                "Start the node, or repair its network. If it is gone for good, run 'skein node rm {name}'"
            ),
        ),
        Health::AgentDown => (
            "AgentDown",
            format!("Start the agent on {name}: 'systemctl start skein'. If it runs, open {MESH_PORT}"),
        ),
        _ if api::fitness::Cause::of(node).is_some() => {
            (ClusterReason::NodeUnfit.name(), format!("'skein doctor' checks {name} in detail"))
        }
        _ => ("NodeNotReady", format!("Check 'systemctl status skein' on {name}")),
    };

    Some(Cause::failing(reason, &format!("Node {name} is not ready: {}", ready.message())).remedy(&remedy))
}

/// Why a node is not ready, for the chain of an object that depends on it.
pub fn traced_outage(reader: &Reader<'_>, node: &Object) -> Option<Cause> {
    Some(outage(reader, node)?.via(link(Node::KIND, node, &known_state(reader, node))))
}
