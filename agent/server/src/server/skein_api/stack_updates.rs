//! API handlers for the protected updates of stacks (`agent_operations::stack_updates`).

use std::sync::Arc;

use agent_objects::access::Caller;
use agent_operations::stack_updates::{StackId, Updater};
use api::errors::ApiError;
use api::skein_v1::{Endpoint, ImageCheckRequest, UpdateGoal, UpdatePolicySetting, UpdateRequest};
use control::stack_updates::hide_backup_errors;
use hyper::Request;
use hyper::body::Incoming;
use serde_json::json;

use super::read_json;
use crate::server::http::{self, Reply};
use crate::server::path::Query;
use crate::server::permissions;

/// Adds a request's details to the audit log.
fn annotate(caller: &Caller, stack: StackId<'_>, detail: &str) {
    let detail = format!("{:.63}/{:.63}: {detail:.300}", stack.namespace, stack.name);
    caller.notes().annotations.insert("skein.dev/stack-update".into(), detail);
}

pub async fn handle(
    updater: &Updater,
    caller: &Arc<Caller>,
    endpoint: Endpoint<'_>,
    stack: StackId<'_>,
    request: Request<Incoming>,
) -> Reply {
    match endpoint {
        Endpoint::GetStackUpdate(..) => status(updater, caller, stack).await,
        Endpoint::StartStackUpdate(..) => start(updater, caller, stack, read_json(request).await?).await,
        Endpoint::CancelStackUpdate(..) => {
            let abandons = Query::parse(request.uri().query()).is_true("abandon");
            annotate(caller, stack, if abandons { "abandon" } else { "cancel" });

            http::reply(200, &updater.cancel(stack, &caller.user.name, abandons).await?)
        }
        Endpoint::SetUpdatePolicy(..) => {
            let setting: UpdatePolicySetting = read_json(request).await?;
            annotate(caller, stack, &json!(setting).to_string());

            updater.set_policy(stack, setting.policy.as_ref()).await?;
            http::reply(200, &setting)
        }
        Endpoint::CheckStackImages(..) => {
            let ImageCheckRequest { logins } = read_json(request).await?;
            http::reply(200, &updater.check(stack, &logins).await?)
        }
        _ => Err(ApiError::NoSuchPath),
    }
}

async fn status(updater: &Updater, caller: &Caller, stack: StackId<'_>) -> Reply {
    let mut status = updater.status(stack).await?;
    if let Some(update) = &mut status.update
        && !caller.may(&permissions::backup_status())
    {
        hide_backup_errors(update);
    }

    http::reply(200, &status)
}

async fn start(updater: &Updater, caller: &Arc<Caller>, stack: StackId<'_>, request: UpdateRequest) -> Reply {
    let goal = match request.goal {
        UpdateGoal::Images { .. } => "update the images",
        UpdateGoal::Deploy { .. } => "deploy",
        UpdateGoal::Undo { with_data: true } => "undo with data",
        UpdateGoal::Undo { with_data: false } => "undo without data",
    };
    let is_dry_run = request.dry_run;
    annotate(caller, stack, &format!("{goal}{}", if is_dry_run { " (dry run)" } else { "" }));

    let planned = updater.start(stack, request, caller).await?;
    http::reply(if planned.update.is_some() && !is_dry_run { 201 } else { 200 }, &planned)
}
