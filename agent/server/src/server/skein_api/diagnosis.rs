//! Serves the results of the `diagnosis` core, from this node's state and with the caller's rights.
//!
//! The core does no I/O. A first pass therefore notes the pods whose listening ports it wants, and if there are any, a
//! second pass runs once their nodes have answered.

pub(crate) mod listeners;
mod source;

use std::sync::Arc;

use agent_cluster::clock;
use agent_objects::access::Caller;
use agent_objects::objects::no_leader;
use api::Kind;
use api::errors::ApiError;
use api::skein_v1::{Diagnosis, Problems, diagnosed_kind};
use api::typed::{Node, Pod};
use diagnosis::{Destination, Source};
use jiff::Timestamp;
use raft_store::View;
use tokio::sync::Semaphore;

use crate::server::http::{self, Reply};
use crate::server::path::Query;
use crate::server::pod_streams::PodAccess;
use listeners::Listeners;
use source::StoreSource;

/// Limits the cores that diagnoses can take from the API and the controllers.
static PASS_SLOTS: Semaphore = Semaphore::const_new(2);

pub async fn problems(access: &PodAccess, caller: &Arc<Caller>, namespace: Option<&str>) -> Reply {
    let namespace = namespace.map(String::from);
    let core = move |source: &dyn Source, now| diagnosis::problems(source, now, namespace.as_deref());

    // Consoles poll this list, so they share recent answers of the nodes.
    let (problems, is_stale) = run(access, caller, listeners::recent(), core).await?;
    http::reply(200, &Problems { is_stale, ..problems })
}

pub async fn object(
    access: &PodAccess,
    caller: &Arc<Caller>,
    namespace: &str,
    resource: &str,
    name: &str,
) -> Reply {
    let kind = diagnosed_kind(resource)
        .ok_or_else(|| ApiError::BadRequest(format!("the resource \"{resource}\" cannot be diagnosed")))?;
    of_object(access, caller, kind, namespace, name).await
}

pub async fn node(access: &PodAccess, caller: &Arc<Caller>, name: &str) -> Reply {
    of_object(access, caller, Node::KIND, "", name).await
}

async fn of_object(
    access: &PodAccess,
    caller: &Arc<Caller>,
    kind: &'static Kind,
    namespace: &str,
    name: &str,
) -> Reply {
    let namespace = namespace.to_string();
    let object_name = name.to_string();
    let core =
        move |source: &dyn Source, now| diagnosis::of_object(source, now, kind, &namespace, &object_name);

    respond(run(access, caller, Listeners::new(), core).await?, kind, name)
}

pub async fn connection(
    access: &PodAccess,
    caller: &Arc<Caller>,
    namespace: &str,
    pod: &str,
    query: &Query,
) -> Reply {
    let parameter = |name| query.get(name).filter(|value| !value.is_empty() && !value.contains('/'));
    let (Some(service), Some(port)) = (parameter("service"), parameter("port")) else {
        return Err(ApiError::BadRequest("name the destination with the parameters service and port".into()));
    };

    let destination = Destination {
        namespace: query.get("namespace").unwrap_or(namespace).into(),
        service: service.into(),
        port: port.into(),
    };
    let namespace = namespace.to_string();
    let pod_name = pod.to_string();
    let core = move |source: &dyn Source, now| {
        diagnosis::of_connection(source, now, &namespace, &pod_name, &destination)
    };

    respond(run(access, caller, Listeners::new(), core).await?, Pod::KIND, pod)
}

fn respond((result, is_stale): (Option<Diagnosis>, bool), kind: &Kind, name: &str) -> Reply {
    let result = result.ok_or_else(|| ApiError::NotFound { resource: kind.resource(), name: name.into() })?;
    http::reply(200, &Diagnosis { is_stale, ..result })
}

/// Runs the core. Also returns whether the state may be outdated.
async fn run<T: Send + 'static>(
    access: &PodAccess,
    caller: &Arc<Caller>,
    mut known: Listeners,
    core: impl Fn(&dyn Source, Timestamp) -> T + Clone + Send + 'static,
) -> Result<(T, bool), ApiError> {
    let store = &access.cluster.store;
    let current = if store.leader().is_some() { store.linearizable_view().await } else { None };
    let is_stale = current.is_none();
    let view = current.or_else(|| store.try_local_view()).ok_or_else(no_leader)?;

    let (result, wanted) = pass(&view, caller, known.clone(), core.clone()).await?;
    if wanted.is_empty() {
        return Ok((result, is_stale));
    }

    known.extend(listeners::fetch(access, &view, wanted).await);
    let (result, _) = pass(&view, caller, known, core).await?;
    Ok((result, is_stale))
}

async fn pass<T: Send + 'static>(
    view: &View,
    caller: &Arc<Caller>,
    known: Listeners,
    core: impl FnOnce(&dyn Source, Timestamp) -> T + Send + 'static,
) -> Result<(T, listeners::Wanted), ApiError> {
    let permit = PASS_SLOTS.acquire().await;
    let view = view.clone();
    let caller = caller.clone();

    let work = clock::blocking(move || {
        let _permit = permit;
        let source = StoreSource::new(&view, &caller, known);
        let result = core(&source, clock::agreed());

        (result, source.into_wanted())
    });
    work.await.map_err(|error| ApiError::Internal(format!("the diagnosis failed: {error}")))
}
