//! API handlers for reboots (`agent_operations::reboots`). They add each request's details to the audit log.

use agent_cluster::cluster::Cluster;
use agent_members::members::probe::Pings;
use agent_objects::access::Caller;
use agent_operations::reboots;
use api::skein_v1::{RebootRequest, RebootWindowSetting};
use control::features;
use hyper::Request;
use hyper::body::Incoming;
use serde_json::json;

use super::{read_json, view_supporting};
use crate::server::http::{self, Reply};

fn annotate(caller: &Caller, detail: &str) {
    caller.notes().annotations.insert("skein.dev/reboot".into(), format!("{detail:.500}"));
}

pub async fn start(cluster: &Cluster, pings: &Pings, caller: &Caller, request: Request<Incoming>) -> Reply {
    let request: RebootRequest = read_json(request).await?;
    annotate(caller, &json!(request).to_string());

    let view = view_supporting(cluster, features::REBOOTS, "reboots are").await?;
    let plan = reboots::start(cluster, pings, &view, &request, &caller.user.name).await?;
    http::reply(if plan.id.is_some() { 201 } else { 200 }, &plan)
}

pub async fn status(cluster: &Cluster) -> Reply {
    http::reply(200, &reboots::status(&cluster.store).await?)
}

pub async fn cancel(cluster: &Cluster, caller: &Caller) -> Reply {
    http::reply(200, &reboots::cancel(&cluster.store, &caller.user.name).await?)
}

pub async fn window(cluster: &Cluster) -> Reply {
    http::reply(200, &RebootWindowSetting { window: reboots::status(&cluster.store).await?.window })
}

pub async fn set_window(cluster: &Cluster, caller: &Caller, request: Request<Incoming>) -> Reply {
    let setting: RebootWindowSetting = read_json(request).await?;
    annotate(caller, &setting.to_string());

    view_supporting(cluster, features::REBOOTS, "reboots are").await?;
    reboots::set_window(&cluster.store, &setting).await?;
    http::reply(200, &setting)
}
