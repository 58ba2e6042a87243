//! Says which services of a stack survive the loss of a node, and how to fix the others.

use std::collections::BTreeSet;

use api::Object;
use api::containers::process::Process;
use api::devices::Inventory;
use api::typed::Workload;
use serde_json::Value;

use super::{Condition, Service, Stack, placement};

/// The smallest number of voters that keeps a quorum without one of them.
const FAULT_TOLERANT_VOTERS: usize = 3;
const TIME_ZONE_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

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
    PortAddress,
}

impl Tie {
    /// What the service has, if that is on the node with the project. A local volume can be created anywhere.
    pub(super) fn pin_reason(&self) -> Option<&'static str> {
        match self {
            Tie::ReadOnlyBindMount { .. } | Tie::WritableBindMount(_) | Tie::Device(_) => {
                Some("a bind mount or a device")
            }
            Tie::BindVolume(_) => Some("a bind volume"),
            Tie::PortAddress => Some("a port on one address"),
            Tie::LocalVolume(_) => None,
        }
    }

    fn advice(&self) -> String {
        match self {
            Tie::ReadOnlyBindMount { path, .. } if TIME_ZONE_FILES.contains(&path.as_str()) => {
                format!("It mounts {path}: set the variable TZ instead")
            }
            Tie::ReadOnlyBindMount { path, refusal: Some(why) } => {
                format!("It mounts {path}, which is not shipped: {why}")
            }
            Tie::ReadOnlyBindMount { path, refusal: None } => {
                format!("It mounts {path}: keep that in the project's folder and deploy with --ship-files")
            }
            Tie::WritableBindMount(path) => format!(
                "It can write to {path}: use a named volume, or make the mount read-only and deploy with --ship-files"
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

        survivors.push(name);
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
