//! Keeps the services that share local volumes on one node, and suggests one node for the other local volumes.
//!
//! Each pod of such a group lists all of the group's volumes, also those that it does not mount, and gets all of
//! the group's constraints. The first pod therefore binds every volume on a node that suits all.

use std::collections::BTreeSet;

use api::Object;
use api::containers::TENTATIVE_NODE;
use api::stacks::PREFERRED_NODE;
use serde_json::{Value, json};

use super::placement::{self, HOSTNAME_LABEL};
use super::resources::Resources;
use super::{Context, Service, find};
use crate::inspect;

#[derive(Default)]
struct Group {
    members: BTreeSet<usize>,
    claims: BTreeSet<String>,
}

pub(super) fn align(
    services: &mut [Service],
    resources: &Resources,
    context: &Context<'_>,
) -> Result<(), String> {
    // Merge the services into groups that share claims.
    let mut groups: Vec<Group> = Vec::new();
    for (index, service) in services.iter().enumerate() {
        let claims = inspect::claims(&service.workload.0).filter(|claim| !resources.is_on_every_node(claim));
        let mounted_claims: BTreeSet<String> = claims.map(String::from).collect();

        let mut group = Group { members: [index].into(), claims: mounted_claims.clone() };
        for other in groups.extract_if(.., |other| !other.claims.is_disjoint(&mounted_claims)) {
            group.members.extend(other.members);
            group.claims.extend(other.claims);
        }

        if !mounted_claims.is_empty() {
            groups.push(group);
        }
    }

    // Give each member the constraints and the volumes of its whole group.
    for group in groups {
        check_one_node(&group, services, context.existing)?;
        let mut rules: Vec<Value> = Vec::new();
        for rule in group.members.iter().flat_map(|index| placement::rules(&services[*index].workload)) {
            if !rules.contains(rule) {
                rules.push(rule.clone());
            }
        }

        for index in group.members {
            let workload = &mut services[index].workload;
            let mounted_claims: Vec<String> = inspect::claims(&workload.0).map(String::from).collect();
            let spec = &mut workload.0["spec"]["template"]["spec"];
            placement::require(spec, rules.clone());

            let extra_volumes =
                group.claims.iter().filter(|claim| !mounted_claims.contains(claim)).enumerate();
            let extra_volumes = extra_volumes.map(|(number, claim)| {
                json!({"name": format!("beside-{number}"), "persistentVolumeClaim": {"claimName": claim}})
            });
            if let Some(volumes) = spec["volumes"].as_array_mut() {
                volumes.extend(extra_volumes);
            }
        }
    }

    Ok(())
}

/// Asks for new local volumes on a node that the stack cannot do without anyway. If there is none, the scheduler keeps
/// them together.
pub(super) fn prefer_one_node(
    services: &[Service],
    resources: &Resources,
    context: &Context<'_>,
    shared_objects: &mut [Object],
) {
    let is_local = |claim: &str| resources.is_on_one_node(claim);

    let claims = services.iter().flat_map(|service| inspect::claims(&service.workload.0));
    let volume_node =
        claims.filter(|claim| is_local(claim)).find_map(|claim| location_of(claim, context.existing));
    let pinned_node = services.iter().find_map(|service| placement::required_node(&service.workload));
    let Some(node) = volume_node.as_ref().map(|(_, node)| node.as_str()).or(pinned_node) else { return };

    for object in shared_objects {
        if object.kind() == "PersistentVolumeClaim" && is_local(object.name()) {
            object.set_annotation(PREFERRED_NODE, node);
        }
    }
}

/// The name of a claim's volume and its node, if it is on exactly one.
fn location_of(claim_name: &str, existing: &[Object]) -> Option<(String, String)> {
    let claim = find(existing, "PersistentVolumeClaim", claim_name)?;
    let persistent_volume = find(existing, "PersistentVolume", claim.text("/spec/volumeName"))?;
    let volume = inspect::volume(&claim.0, &persistent_volume.0);

    let node = volume["Node"].as_str().filter(|node| !node.is_empty())?;
    Some((volume["Name"].as_str()?.into(), node.into()))
}

fn check_one_node(group: &Group, services: &[Service], existing: &[Object]) -> Result<(), String> {
    let pinned_services = group.members.iter().map(|index| &services[*index]).flat_map(|service| {
        let rules = placement::rules(&service.workload).iter();
        let nodes = rules.filter(|rule| rule["key"] == HOSTNAME_LABEL && rule["operator"] == "In");
        nodes.map(|rule| (format!("service {}", service.name), rule["values"][0].clone()))
    });

    let bound_volumes = group.claims.iter().filter_map(|name| {
        // An unused volume follows its first pod, unless it has files. Only its node knows that.
        if find(existing, "PersistentVolumeClaim", name)?.annotation(TENTATIVE_NODE).is_some() {
            return None;
        }

        let (volume, node) = location_of(name, existing)?;
        Some((format!("volume {volume}"), json!(node)))
    });

    let mut placements = pinned_services.chain(bound_volumes);
    let Some((first, node)) = placements.next() else { return Ok(()) };

    placements.find(|(_, other_node)| *other_node != node).map_or(Ok(()), |(second, other_node)| {
        Err(format!(
            "{first} is on node {node} and {second} on node {other_node}, but services that share volumes need one node: use 'skein volume move', or change a 'node.hostname' constraint"
        ))
    })
}
