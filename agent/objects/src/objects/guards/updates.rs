//! Warns about the consequences of a change to a workload's template.

use agent_cluster::clock;
use agent_cluster::identity::stored_network;
use api::stacks::{IRREPLACEABLE_WARNING, STACK};
use api::typed::{DaemonSet, Deployment, PersistentVolumeClaim};
use control::Now;
use control::forecast::Forecaster;

use super::{WriteAttempt, pod_security};
use crate::access::Caller;
use crate::objects::revisions;

pub(super) async fn warn(caller: &Caller, write: WriteAttempt<'_>, is_dry_run: bool) {
    let Some(old) = write.old else { return };
    pod_security::warn(caller, revisions::warnings(write.view, write.kind, old, write.new));

    // The forecast takes time proportional to the size of the cluster. A deploy asks for it with a dry run.
    if is_dry_run
        && is_stack_update(write)
        && let Some(reason) = obstacle(write).await
    {
        pod_security::warn(caller, [format!("{IRREPLACEABLE_WARNING}: {reason}")]);
    }
}

fn is_stack_update(write: WriteAttempt<'_>) -> bool {
    let Some((Some(old), new)) = write.templates() else { return false };

    // A deploy creates its new volumes after the dry run.
    let mut claims = docker_compat::inspect::claims(&write.new.0);
    [Deployment::KIND, DaemonSet::KIND].contains(&write.kind)
        && write.new.label(STACK).is_some()
        && old.json() != new.json()
        && claims.all(|name| write.sibling(PersistentVolumeClaim::KIND, name).is_some())
}

async fn obstacle(write: WriteAttempt<'_>) -> Option<String> {
    let view = write.view.clone();
    let kind = write.kind;
    let updated = write.new.clone().without_resource_version();
    let now = Now { millis: clock::millis(), wall: clock::agreed() };

    let forecast = clock::blocking(move || {
        let network = stored_network(&view);
        Forecaster::new(view, now, network, false).update_obstacle(kind, updated)
    });
    forecast.await.ok()?
}
