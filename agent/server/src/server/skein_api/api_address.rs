//! API handlers for the stable API address and the extra certificate names. The leader's [`control::api_service`]
//! and each node's `agent_members::members::renewal` act on the setting.

use std::net::Ipv4Addr;

use agent_cluster::cluster::Cluster;
use agent_cluster::store::{TransactionBuilder, shared_object};
use agent_cores::timing;
use agent_objects::objects::guards::list_shared;
use agent_objects::objects::{no_leader, write_error};
use api::api_address::{KEY, MAX_NAMES, SERVICE, Setting, parse_name};
use api::errors::ApiError;
use api::skein_v1::{ApiAddress, ApiAddressChange};
use api::typed::{AddressPool, Service};
use api::{balancer, keys};
use control::api_service::setting;
use control::features;
use hyper::Request;
use hyper::body::Incoming;
use raft_store::View;

use crate::server::http::{self, Reply};

fn service_key() -> String {
    // The pair is the Service's namespace and name.
    keys::object(Service::KIND, SERVICE.0, SERVICE.1)
}

pub fn status(view: &View) -> ApiAddress {
    let Setting { address, names } = setting(view);
    let service = view.get(service_key().as_bytes()).and_then(shared_object);
    let assignment = service
        .as_deref()
        .filter(|service| balancer::pending_address(service).is_none())
        .and_then(balancer::assigned_address)
        .filter(|(assignment, _)| Some(*assignment) == address);
    ApiAddress { address, holder: assignment.map(|(_, holder)| holder.into()), names }
}

pub async fn get(cluster: &Cluster) -> Reply {
    http::reply(200, &status(&cluster.store.linearizable_view().await.ok_or_else(no_leader)?))
}

/// Changes the setting, and waits briefly until the address has a holder.
pub async fn change(cluster: &Cluster, request: Request<Incoming>) -> Reply {
    let change: ApiAddressChange = super::read_json(request).await?;
    let view = super::view_supporting(
        cluster,
        features::API_ADDRESS,
        "an API address and extra certificate names are",
    )
    .await?;

    let new_setting = apply_change(cluster, &view, change).map_err(ApiError::BadRequest)?;
    let write = TransactionBuilder::new()
        .expect_unchanged(KEY, view.get(KEY.as_bytes()))
        .put(KEY, serde_json::to_vec(&new_setting).unwrap_or_default());
    cluster.store.transact(write.build(), None).await.map_err(write_error)?;

    let mut changes = cluster.store.subscribe().key(KEY).key(service_key());
    let is_done = |view: &View| {
        setting(view) == new_setting && status(view).holder.is_some() == new_setting.address.is_some()
    };
    let _ = tokio::time::timeout(timing::REQUEST_DEADLINE.get(), changes.wait_for(is_done)).await;

    http::reply(200, &status(&cluster.store.view()))
}

fn apply_change(cluster: &Cluster, view: &View, change: ApiAddressChange) -> Result<Setting, String> {
    let mut new_setting = setting(view);
    match change.address.as_deref() {
        None => {}
        Some("off") => new_setting.address = None,
        Some(text) => {
            let address = text.parse().map_err(|_| {
                format!("{text:?} is not an IPv4 address or \"off\": add DNS names with 'skein cluster tls-san add'")
            })?;
            check_address_free(cluster, view, address)?;
            new_setting.address = Some(address);
        }
    }

    for text in &change.remove_names {
        let name = parse_name(text)?;
        let Some(index) = new_setting.names.iter().position(|existing_name| *existing_name == name) else {
            return Err(format!("{name} is not an extra name: see 'skein cluster tls-san ls'"));
        };
        new_setting.names.remove(index);
    }

    for text in &change.add_names {
        new_setting.names.push(parse_name(text)?);
    }

    new_setting.names.sort();
    new_setting.names.dedup();

    if new_setting.names.len() > MAX_NAMES {
        return Err(format!(
            "a cluster can have at most {MAX_NAMES} extra names: remove some, or use a wildcard"
        ));
    }

    Ok(new_setting)
}

fn check_address_free(cluster: &Cluster, view: &View, address: Ipv4Addr) -> Result<(), String> {
    let pools = list_shared(view, AddressPool::KIND, None);
    if !pools.iter().flat_map(|pool| balancer::ranges(pool)).any(|range| range.contains(&address)) {
        return Err(format!(
            "{address} is not in any address pool: if no machine has this address, add it with 'skein address-pool add {address}'"
        ));
    }

    let api_service_ip = cluster.network().stable_api_address().to_string();
    for entry in view.prefix(keys::prefix(Service::KIND, None).as_bytes(), None) {
        let service =
            shared_object(entry).filter(|service| Service::of(service).spec().cluster_ip() != api_service_ip);
        let Some(service) = service else { continue };
        let title = || format!("Service {}/{}", service.namespace(), service.name());

        if api::api_address::is_service(&service) {
            return Err(format!("the API address needs the name of {}: delete or rename it", title()));
        }

        if balancer::assigned_address(&service).is_some_and(|(assigned, _)| assigned == address) {
            return Err(format!(
                "{address} belongs to {}: choose one that 'skein address-pool ls' does not show in use",
                title()
            ));
        }
    }

    Ok(())
}
