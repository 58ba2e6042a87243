//! API handlers for drills (`agent_operations::drills`). They add each drill's details to the audit log.

use std::sync::Arc;

use agent_objects::access::Caller;
use agent_operations::drills::Drills;
use api::skein_v1::{DrillRequest, DrillSettings};
use hyper::Request;
use hyper::body::Incoming;

use super::read_json;
use crate::server::http::{self, Reply};

fn annotate(caller: &Caller, detail: String) {
    caller.notes().annotations.insert("skein.dev/drill".into(), detail);
}

pub async fn start(drills: &Arc<Drills>, caller: &Caller, request: Request<Incoming>) -> Reply {
    let request: DrillRequest = read_json(request).await?;
    let DrillRequest { kind, node, seconds, force, dry_run } = &request;
    let force_flag = if *force { " --force" } else { "" };
    let dry_run_note = if *dry_run { " (dry run)" } else { "" };

    // No node has a longer name.
    annotate(caller, format!("{kind} {node:.253} --for {seconds}s{force_flag}{dry_run_note}"));

    let code = if *dry_run { 200 } else { 201 };
    http::reply(code, &drills.start(request, &caller.user.name).await?)
}

pub async fn stop(drills: &Drills, caller: &Caller, node: Option<&str>) -> Reply {
    let result = drills.stop(node).await?;
    let nodes: String = result.stopped.iter().map(|drill| format!(" {}", drill.node)).collect();
    annotate(caller, format!("stop{nodes}"));
    http::reply(200, &result)
}

pub async fn configure(drills: &Drills, caller: &Caller, request: Request<Incoming>) -> Reply {
    let settings: DrillSettings = read_json(request).await?;
    annotate(caller, if settings.enabled { "enable" } else { "disable" }.into());
    drills.set_enabled(settings.enabled, &caller.user.name).await?;
    http::reply(200, &settings)
}
