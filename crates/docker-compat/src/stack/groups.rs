//! Keeps the services that share local volumes on one node.
//!
//! Each pod of such a group lists all of the group's volumes, also those that it does not mount, and gets all of
//! the group's constraints. The first pod therefore binds every volume on a node that suits all.

use std::collections::BTreeSet;

use api::Object;
use serde_json::{Value, json};

use super::placement::{self, HOSTNAME_LABEL};
use super::{Context, Service, find};
use crate::inspect;

#[derive(Default)]
struct Group {
    members: BTreeSet<usize>,
    claims: BTreeSet<String>,
}

pub(super) fn align(
    services: &mut [Service],
    nfs_claims: &BTreeSet<String>,
    context: &Context<'_>,
) -> Result<(), String> {
    // Merge the services into groups that share claims.
    let mut groups: Vec<Group> = Vec::new();
    for (index, service) in services.iter().enumerate() {
        let claims = inspect::claims(&service.workload.0).filter(|claim| !nfs_claims.contains(*claim));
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

fn check_one_node(group: &Group, services: &[Service], existing: &[Object]) -> Result<(), String> {
    let pinned_services = group.members.iter().map(|index| &services[*index]).flat_map(|service| {
        let rules = placement::rules(&service.workload).iter();
        let nodes = rules.filter(|rule| rule["key"] == HOSTNAME_LABEL && rule["operator"] == "In");
        nodes.map(|rule| (format!("service {}", service.name), rule["values"][0].clone()))
    });

    let bound_volumes = group.claims.iter().filter_map(|name| {
        let claim = find(existing, "PersistentVolumeClaim", name)?;
        let volume =
            inspect::volume(&claim.0, &find(existing, "PersistentVolume", claim.text("/spec/volumeName"))?.0);
        Some((format!("volume {}", volume["Name"].as_str()?), volume["Node"].clone()))
            .filter(|(_, node)| node != "")
    });

    let mut placements = pinned_services.chain(bound_volumes);
    let Some((first, node)) = placements.next() else { return Ok(()) };

    placements.find(|(_, other_node)| *other_node != node).map_or(Ok(()), |(second, other_node)| {
        Err(format!(
            "{first} is on node {node} and {second} on node {other_node}, but services that share volumes need one node: use 'skein volume move', or change a 'node.hostname' constraint"
        ))
    })
}
