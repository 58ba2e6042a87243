//! API handlers for backups to a repository (`agent_storage::backups`).

use agent_cluster::config::Config;
use agent_objects::access::Caller;
use agent_storage::backups::{Backups, disaster};
use api::skein_v1::VolumeRestore;
use hyper::Request;
use hyper::body::Incoming;
use serde_json::json;

use super::read_json;
use crate::server::ApiServer;
use crate::server::http::{self, Reply};

pub async fn configure(backups: &Backups, request: Request<Incoming>) -> Reply {
    http::reply(200, &backups.configure(read_json(request).await?).await?)
}

pub async fn create(backups: &Backups) -> Reply {
    http::reply(202, &json!({"id": backups.request().await?}))
}

pub async fn back_up_volumes(backups: &Backups, request: Request<Incoming>) -> Reply {
    http::reply(202, &backups.request_volumes(read_json(request).await?).await?)
}

pub async fn check(backups: &Backups, request: Request<Incoming>) -> Reply {
    http::reply(202, &backups.request_check(read_json(request).await?).await?)
}

pub async fn remove(backups: &Backups, id: &str) -> Reply {
    backups.remove(id).await?;
    http::reply(200, &json!({"id": id}))
}

pub async fn search(config: &Config, request: Request<Incoming>) -> Reply {
    http::reply(200, &disaster::search(config, &read_json(request).await?).await?)
}

pub async fn restore_volumes(server: &ApiServer, caller: &Caller, request: Request<Incoming>) -> Reply {
    let request: VolumeRestore = read_json(request).await?;
    let dry_run = if request.dry_run { " (dry run)" } else { "" };
    let detail = format!("{:.63}: {:.1000}{dry_run}", request.namespace, request.claims.join(", "));
    caller.notes().annotations.insert("skein.dev/restore".into(), detail);
    http::reply(200, &server.backups.restore(&server.mover, request).await?)
}
