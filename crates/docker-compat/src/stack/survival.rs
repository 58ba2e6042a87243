//! Says which services of a stack survive the loss of a node, and how to fix the others.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use api::Object;
use api::containers::process::Process;
use api::devices::Inventory;
use api::replication::{Capacity, DirectoryCapacity, Record};
use api::stacks::task;
use api::typed::{ConditionStatus, Node, PersistentVolume, PersistentVolumeClaim, TaintEffect, Workload};
use serde_json::Value;

use super::directories::{is_system_path, is_time_zone};
use super::{Condition, Service, Stack, find, placement};
use crate::{driver, inspect, size};

/// The smallest number of voters that keeps a quorum without one of them.
const FAULT_TOLERANT_VOTERS: usize = 3;

/// Something that only one node has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Tie {
    ReadOnlyBindMount {
        path: String,
        /// Why `--ship-files` has left it alone.
        refusal: Option<String>,
    },
    WritableBindMount(String),
    /// Also Docker's socket.
    Device(String),
    BindVolume(String),
    LocalVolume(String),
    /// Why a replicated volume has no second copy that the service could use.
    SingleCopy(String),
    PortAddress,
    LoopbackPort,
}

impl Tie {
    /// What the service has, if that is on the node with the project. A local volume can be created anywhere.
    pub(super) fn pin_reason(&self) -> Option<&'static str> {
        match self {
            Tie::ReadOnlyBindMount { .. } | Tie::WritableBindMount(_) | Tie::Device(_) => {
                Some("a bind mount or a device")
            }
            Tie::BindVolume(_) => Some("a bind volume"),
            Tie::PortAddress | Tie::LoopbackPort => Some("a port on one address"),
            Tie::LocalVolume(_) | Tie::SingleCopy(_) => None,
        }
    }

    pub(super) fn is_on_every_node(&self) -> bool {
        match self {
            Tie::ReadOnlyBindMount { path, .. } | Tie::WritableBindMount(path) => {
                is_time_zone(Path::new(path))
            }
            other => *other == Tie::LoopbackPort,
        }
    }

    fn advice(&self) -> String {
        match self {
            Tie::ReadOnlyBindMount { path, .. } | Tie::WritableBindMount(path) if self.is_on_every_node() => {
                format!(
                    "It mounts {path}: set the variable TZ instead, or deploy with --replicate-mounts SIZE"
                )
            }
            Tie::ReadOnlyBindMount { path, .. } | Tie::WritableBindMount(path)
                if is_system_path(Path::new(path)) =>
            {
                format!(
                    "It uses {path} of one node: remove that mount, or run it on every node with 'mode: global'"
                )
            }
            Tie::ReadOnlyBindMount { path, refusal: Some(why) } => {
                format!("It mounts {path}, which is not shipped: {why}")
            }
            Tie::ReadOnlyBindMount { path, refusal: None } => {
                format!("It mounts {path}: keep that in the project's folder and deploy with --ship-files")
            }
            Tie::WritableBindMount(path) if path.contains("{{") => {
                format!("It can write to {path}: use a replicated volume with that template in its name")
            }
            Tie::WritableBindMount(path) => format!(
                "It can write to {path}: deploy with --replicate-mounts SIZE, and with --replicate-path if that is outside the project's folder"
            ),
            Tie::Device(path) => {
                format!("It uses {path} of one node: run it on every node with 'mode: global'")
            }
            Tie::BindVolume(name) => {
                format!("Volume {name} is a directory of one node: use a replicated volume or NFS")
            }
            Tie::LocalVolume(name) => format!(
                "Volume {name} is on one node: run 'skein volume convert {name} --class replicated --size SIZE' (for a new stack, deploy with --replicate-volumes SIZE)"
            ),
            Tie::SingleCopy(why) => format!("Its data has no second copy, because {why}"),
            Tie::LoopbackPort => {
                "It publishes a port on loopback: deploy with --replicate-mounts SIZE".into()
            }
            Tie::PortAddress => "It publishes a port on one address: remove the address".into(),
        }
    }
}

/// The cluster, as far as the user may read it.
#[derive(Default)]
pub struct Cluster {
    pub voters: Option<usize>,
    pub nodes: Option<Vec<Object>>,
}

/// Why a node cannot hold new copies of replicated volumes with this size.
pub fn copy_obstacle(node: &Object, bytes: u64) -> Option<String> {
    if !is_ready(node) {
        return Some("it is not ready".into());
    }

    let Capacity { problem, directories } = Capacity::of(node).unwrap_or_default();
    problem.or_else(|| match directories.get("").or(directories.values().next()) {
        None => Some("it has not reported whether it has DRBD".into()),
        Some(DirectoryCapacity::Unusable(why)) => Some(why.clone()),
        Some(DirectoryCapacity::Available(free)) => {
            (*free < bytes).then(|| format!("it has less than {} free", size::quantity(bytes)))
        }
    })
}

/// Why a service that is stopped on a node would not start there again, with the remedy.
pub fn restart_obstacle(node: &Object) -> Option<String> {
    let name = node.name();
    let spec = Node::of(node).spec();

    if spec.unschedulable() {
        return Some(format!("it is cordoned; run 'skein uncordon {name}'"));
    }
    if !is_ready(node) {
        return Some(format!("it is not ready; see 'skein why node/{name}'"));
    }

    let taint = spec.taints().find(|taint| taint.effect() != TaintEffect::PreferNoSchedule)?;
    Some(format!("it has the taint {}; see 'skein describe node {name}'", taint.key()))
}

fn is_ready(node: &Object) -> bool {
    let mut conditions = Node::of(node).status().conditions();
    conditions.any(|condition| condition.type_() == "Ready" && condition.status() == ConditionStatus::True)
}

/// Why a new replicated volume of this size cannot have two copies on these nodes.
pub fn replication_obstacle(nodes: &[&Object], bytes: u64) -> Option<String> {
    let refusal = |node: &&Object| Some(format!(" ({}: {})", node.name(), copy_obstacle(node, bytes)?));
    let refusals: Vec<String> = nodes.iter().filter_map(refusal).collect();

    let subject = match nodes.len() - refusals.len() {
        0 => "no node",
        1 => "only one node",
        _ => return None,
    };
    Some(format!("{subject} can hold a replicated volume{}", refusals.first().map_or("", String::as_str)))
}

/// Notes the services whose replicated volumes could not follow them. `storage` has the stored claims and volumes.
pub fn check_copies(stack: &mut Stack, nodes: &[Object], storage: &[Object]) {
    for service in &mut stack.services {
        let rules = placement::rules(&service.workload);
        let suitable_nodes: Vec<&Object> =
            nodes.iter().filter(|node| rules.iter().all(|rule| meets(node, rule))).collect();
        // The summary names that obstacle.
        if suitable_nodes.len() < 2 {
            continue;
        }

        let mut claims =
            inspect::claims(&service.workload.0).filter(|name| stack.replicated_claims.contains(*name));
        let obstacle = claims.find_map(|name| {
            let kind = PersistentVolumeClaim::KIND.kind;
            let claim = find(storage, kind, name).or(find(&stack.shared, kind, name))?;
            second_copy_obstacle(claim, &suitable_nodes, storage)
        });
        service.ties.extend(obstacle.map(Tie::SingleCopy));
    }
}

fn second_copy_obstacle(claim: &Object, nodes: &[&Object], storage: &[Object]) -> Option<String> {
    let volume_name = PersistentVolumeClaim::of(claim).spec().volume_name();
    if volume_name.is_empty() {
        return replication_obstacle(nodes, driver::requested_bytes(&claim.0));
    }

    let record = find(storage, PersistentVolume::KIND.kind, volume_name).and_then(Record::of);
    let Some(record) = record.filter(Record::is_formatted) else { return replication_obstacle(nodes, 0) };

    let name = api::containers::names::display_name(&claim.0);
    let is_usable = |holder: &str| nodes.iter().any(|node| node.name() == holder && is_ready(node));
    match record.replicas().into_iter().find(|replica| !is_usable(&replica.node)) {
        Some(replica) => {
            Some(format!("it cannot run on node {}, which has a copy of volume {name}", replica.node))
        }
        None => {
            (!record.is_redundant()).then(|| format!("volume {name} is not in sync: see 'skein volume ls'"))
        }
    }
}

/// The lines of the summary.
pub fn summary(stack: &Stack, cluster: &Cluster) -> Vec<String> {
    let services: Vec<&Service> =
        stack.services.iter().filter(|service| !is_awaited(stack, service)).collect();
    let is_single_node = cluster.nodes.as_ref().is_some_and(|nodes| nodes.len() == 1);
    let lacks_voters = cluster.voters.is_some_and(|voters| voters < FAULT_TOLERANT_VOTERS);

    let mut lines = Vec::new();
    if is_single_node || lacks_voters {
        lines.push("The cluster itself does not survive the loss of a node: that takes three nodes.".into());
    }
    if is_single_node {
        return lines;
    }

    // The services are in the order of their dependencies.
    let mut affected: BTreeSet<&str> = BTreeSet::new();
    let mut survivors = Vec::new();
    let mut details = Vec::new();
    let mut held_services: BTreeMap<Duration, Vec<&str>> = BTreeMap::new();
    for service in services {
        let name = service.name.as_str();
        if count_suitable_nodes(service, cluster) == Some(0) {
            affected.insert(name);
            details.push(format!("Service {name} cannot run: no node meets its placement constraints."));
            continue;
        }

        if count_nodes_with_devices(service, cluster) == Some(0) {
            affected.insert(name);
            details.push(format!("Service {name} cannot run: no suitable node has its devices."));
            continue;
        }

        let obstacles = obstacles(service, cluster);
        if !obstacles.is_empty() {
            affected.insert(name);
            details.push(format!("Service {name} stops if its node is lost."));
            details.extend(obstacles.iter().map(|advice| format!("  {advice}.")));
            continue;
        }

        survivors.extend(task::services(&service.workload));
        if let Some(limit) = service.hold {
            if service.has_held_path() {
                held_services.entry(limit).or_default().push(name);
            }

            let paths = service.unheld_paths();
            if !paths.is_empty() {
                details.push(format!("Clients that reach {name} {} do not wait for it.", paths.join(" or ")));
            }
        }

        for path in &service.temporary_paths {
            details.push(format!(
                "Service {name} loses the data in {path} when it moves: mount a named volume there."
            ));
        }

        let dependencies = service.dependencies.iter().map(|dependency| dependency.service.as_str());
        let affected_dependencies: Vec<&str> =
            dependencies.filter(|other| affected.contains(other)).collect();
        if !affected_dependencies.is_empty() {
            affected.insert(name);
            details.push(format!(
                "Service {name} survives, but depends on {}.",
                affected_dependencies.join(", ")
            ));
        }
    }

    let survivors = if survivors.is_empty() { "none".into() } else { survivors.join(", ") };
    let condition = if lacks_voters { " once it has three" } else { "" };
    lines.push(format!("Services that survive the loss of a node{condition}: {survivors}."));
    if cluster.nodes.is_none() && !stack.replicated_claims.is_empty() {
        lines.push("This assumes that two nodes can hold replicated volumes: only a user who may list nodes can check that.".into());
    }

    for (limit, names) in &held_services {
        let limit = api::hold::format(*limit);
        lines.push(format!("New connections wait up to {limit} for a replacement of: {}.", names.join(", ")));
    }
    if !held_services.is_empty() {
        lines.push("Open connections to or through a lost node still break.".into());
    }

    lines.extend(details);
    lines
}

/// Such a service has ended when the stack runs.
fn is_awaited(stack: &Stack, service: &Service) -> bool {
    let mut dependencies = stack.services.iter().flat_map(|other| &other.dependencies);
    dependencies
        .any(|dependency| dependency.service == service.name && dependency.condition == Condition::Completed)
}

/// Why a service cannot run without one particular node, each with its remedy.
fn obstacles(service: &Service, cluster: &Cluster) -> Vec<String> {
    let is_global = service.workload.kind() == "DaemonSet";
    if !is_global && !service.ties.is_empty() {
        return service.ties.iter().map(Tie::advice).collect();
    }

    let advice = match placement::required_node(&service.workload) {
        Some(node) if service.names_its_node => {
            format!(
                "It must run on node {node}: replace the constraint with one on a label that several nodes have"
            )
        }
        Some(node) => {
            format!("It shares a volume with a service that must run on node {node}: fix that service")
        }
        None if count_suitable_nodes(service, cluster) == Some(1) => {
            "No second node meets its placement constraints: label another node, or relax them".into()
        }
        None if count_nodes_with_devices(service, cluster) == Some(1) => {
            "No second node has its devices: add one that does".into()
        }
        None => return Vec::new(),
    };

    vec![advice]
}

/// `None` if the nodes are unknown.
fn count_suitable_nodes(service: &Service, cluster: &Cluster) -> Option<usize> {
    let rules = placement::rules(&service.workload);
    let nodes = cluster.nodes.as_ref()?.iter();
    Some(nodes.filter(|node| rules.iter().all(|rule| meets(node, rule))).count())
}

/// Like [`count_suitable_nodes`], for those that also have the service's CDI devices, free or not.
fn count_nodes_with_devices(service: &Service, cluster: &Cluster) -> Option<usize> {
    let rules = placement::rules(&service.workload);
    let template = Workload::of(&service.workload).spec().template();
    let selection = Process::of_template(template).cdi_devices;

    let has_devices = |node: &Object| {
        let inventory = Inventory::of(node);
        selection.iter().all(|(kind, names)| {
            let count = api::resources::limit(template.spec(), kind).units();
            inventory.has_all(kind, names)
                && (!names.is_empty() || inventory.devices(kind).len() as i64 >= count)
        })
    };

    let nodes = cluster.nodes.as_ref()?.iter();
    Some(nodes.filter(|node| has_devices(node) && rules.iter().all(|rule| meets(node, rule))).count())
}

fn meets(node: &Object, rule: &Value) -> bool {
    let label = rule["key"].as_str().and_then(|key| node.label(key));
    let is_equal = label.is_some_and(|value| rule["values"][0] == value);
    is_equal == (rule["operator"] == "In")
}
