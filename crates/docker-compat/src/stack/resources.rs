//! Translates a project's networks and volumes. They have the names that Compose gives them.

use std::collections::{BTreeMap, BTreeSet};

use api::containers::{self, NAME, NAMED, names};
use api::{Object, nfs};
use bollard_stubs::models::{Ipam, IpamConfig, NetworkCreateRequest};
use serde_json::json;

use super::keys::Keys;
use super::{Context, STACK, find};
use crate::labels;

/// By their keys in the project.
#[derive(Default)]
pub(super) struct Resources {
    pub networks: BTreeMap<String, Network>,
    pub volumes: BTreeMap<String, String>,
    /// The names of the claims that every node can mount.
    pub nfs_claims: BTreeSet<String>,
}

pub(super) struct Network {
    pub name: String,
    pub is_internal: bool,
}

pub(super) fn translate(
    project: &mut Keys,
    context: &Context<'_>,
    objects: &mut Vec<Object>,
) -> Result<Resources, String> {
    let mut resources = Resources::default();
    for (key, mut keys) in project.take_entries("networks") {
        let name = keys.take_text("name").unwrap_or_else(|| format!("{}_{key}", context.name));
        let existing = find(context.existing, "Network", &name);
        let declared = match keys.take("external") == true {
            true if existing.is_none() && name != api::network::DEFAULT => {
                return Err(format!(
                    "external network {name} not found: create it with 'skein network create {name}'"
                ));
            }
            true => None,
            false => Some(network(&name, &mut keys).map_err(|why| format!("network {key}: {why}"))?),
        };

        let is_internal = |network: &Object| network.0["spec"]["internal"] == true;
        if let Some((declared, existing)) = declared.as_ref().zip(existing) {
            let differs = |field| ![existing.text(field), ""].contains(&declared.text(field));
            if is_internal(declared) != is_internal(existing)
                || differs("/spec/cidr")
                || differs("/spec/gateway")
            {
                return Err(format!(
                    "network {name} exists with other settings, and a network cannot be changed: give it another name, or remove the stack first"
                ));
            }
        }

        let is_internal = existing.or(declared.as_ref()).is_some_and(is_internal);
        objects.extend(declared);
        resources.networks.insert(key, Network { name, is_internal });
    }

    for (key, mut keys) in project.take_entries("volumes") {
        let name = keys.take_text("name").unwrap_or_else(|| format!("{}_{key}", context.name));
        let claim = claim(&name, &mut keys).map_err(|why| format!("volume {key}: {why}"))?;

        let existing = find(context.existing, claim.kind(), claim.name());
        if let Some((existing, options)) = existing.zip(nfs::options_of(&claim.0)) {
            nfs::check_existing(&name, &existing.0, &options)?;
        }

        resources
            .nfs_claims
            .extend(nfs::options_of(&existing.unwrap_or(&claim).0).map(|_| claim.name().into()));

        match keys.take("external") == true {
            true if existing.is_none() => {
                return Err(format!(
                    "external volume {name} not found: create it with 'skein volume create {name}'"
                ));
            }
            true => {}
            false => objects.push(claim),
        }

        resources.volumes.insert(key, name);
    }

    for object in objects.iter_mut() {
        object.set_label(STACK, context.name);
    }

    Ok(resources)
}

fn network(name: &str, keys: &mut Keys) -> Result<Object, String> {
    // Containers can join every network.
    keys.take("attachable");

    let mut ipam = keys.take_section("ipam");
    ipam.take_if_one_of("driver", &["default"]);

    let ranges = ipam.take_items("config").into_iter().map(|mut range| IpamConfig {
        subnet: range.take_text("subnet"),
        gateway: range.take_text("gateway"),
        ..IpamConfig::default()
    });

    // The options are only checked for restrictions. They stay in `keys`, which warns that they have no effect.
    let options = keys.peek("driver_opts").as_object().into_iter().flatten();
    let options =
        options.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect();

    let request = NetworkCreateRequest {
        name: name.into(),
        driver: keys.take_text("driver"),
        internal: keys.take_value("internal")?,
        labels: keys.take_value("labels")?,
        ipam: Some(Ipam { config: Some(ranges.collect()), ..Ipam::default() }),
        options: Some(options),
        ..NetworkCreateRequest::default()
    };

    crate::network::create(json!(request)).map(|(network, _)| network)
}

fn claim(name: &str, keys: &mut Keys) -> Result<Object, String> {
    // The data would be stored elsewhere than the file says.
    if keys.take_text("driver").is_some_and(|driver| driver != "local") {
        return Err("volume drivers are not supported: use the driver local, which can mount NFS".into());
    }

    let mut claim = containers::claim(&names::of_object(name)?, NAMED);
    nfs::request(&mut claim, &keys.take_pairs("driver_opts").into_iter().collect())?;
    labels::store(&mut claim, keys.take_pairs("labels"));

    if claim.name() != name {
        claim.set_annotation(NAME, name);
    }

    Ok(claim)
}
