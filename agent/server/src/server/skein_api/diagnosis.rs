//! Serves the list of problems and the diagnoses of `agent_operations::problems`, with the caller's rights.

use std::sync::Arc;
use std::time::Duration;

use agent_objects::access::{Attributes, Caller};
use agent_operations::problems::{Audience, Reuse};
use api::Kind;
use api::errors::ApiError;
use api::kinds::Registry;
use api::skein_v1::{
    CLUSTER_RESOURCE, ClusterPart, Diagnosis, LogExcerpt, RootCause, split_diagnosed_resource,
};
use api::typed::Pod;
use diagnosis::{Destination, Source};
use futures_util::future::join_all;
use jiff::Timestamp;

use crate::server::ApiServer;
use crate::server::http::{self, Reply};
use crate::server::path::Query;
use crate::server::pod_streams::logs;

const LOG_LINES: u64 = 10;
const MAX_LINE_CHARACTERS: usize = 300;
/// The node of a failing pod may be down.
const LOG_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn problems(server: &ApiServer, caller: &Arc<Caller>, namespace: Option<&str>) -> Reply {
    http::reply(200, &server.inspector.problems(Audience::Caller(caller.clone()), namespace).await?)
}

/// `namespace` is empty for a cluster-wide kind.
pub async fn object(
    server: &ApiServer,
    caller: &Arc<Caller>,
    namespace: &str,
    resource: &str,
    name: &str,
    query: &Query,
) -> Reply {
    if (namespace, resource) == ("", CLUSTER_RESOURCE) {
        return cluster_part(server, caller, name).await;
    }

    let kind = resolve(server, resource).filter(|kind| kind.namespaced != namespace.is_empty());
    let kind =
        kind.ok_or_else(|| ApiError::BadRequest(format!("the resource \"{resource}\" cannot be diagnosed")))?;

    let namespace = namespace.to_string();
    let object_name = name.to_string();
    let core =
        move |source: &dyn Source, now| diagnosis::of_object(source, now, kind, &namespace, &object_name);

    let result = run(server, caller, query, core).await?;
    http::reply(200, &result.ok_or_else(|| not_found(&kind.resource(), name))?)
}

async fn cluster_part(server: &ApiServer, caller: &Arc<Caller>, name: &str) -> Reply {
    let Some(part) = ClusterPart::from_name(name) else {
        let names = ClusterPart::ALL.map(ClusterPart::name).join(", ");
        return Err(ApiError::BadRequest(format!(
            "the cluster has no part \"{name}\": choose one of {names}"
        )));
    };

    let core = move |source: &dyn Source, now| diagnosis::of_cluster(source, now, part);
    let result = run(server, caller, &Query::parse(None), core).await?;
    http::reply(200, &result.ok_or_else(|| not_found(CLUSTER_RESOURCE, name))?)
}

pub async fn connection(
    server: &ApiServer,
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

    let result = run(server, caller, query, core).await?;
    http::reply(200, &result.ok_or_else(|| not_found(&Pod::KIND.resource(), pod))?)
}

fn not_found(resource: &str, name: &str) -> ApiError {
    ApiError::NotFound { resource: resource.into(), name: name.into() }
}

fn resolve(server: &ApiServer, resource: &str) -> Option<&'static Kind> {
    let (group, plural) = split_diagnosed_resource(resource);
    let custom_kind = || {
        let definition = server.objects.catalog.get(&server.cluster.store.view(), group, plural)?;
        definition.kinds.first().copied()
    };

    api::skein_v1::diagnosed_kind(resource)
        .or_else(|| Registry::builtin().by_plural(group, plural))
        .or_else(custom_kind)
}

async fn run(
    server: &ApiServer,
    caller: &Arc<Caller>,
    query: &Query,
    core: impl Fn(&dyn Source, Timestamp) -> Option<Diagnosis> + Clone + Send + 'static,
) -> Result<Option<Diagnosis>, ApiError> {
    let inspection = server.inspector.run(Audience::Caller(caller.clone()), Reuse::Nothing, core).await?;
    let Some(mut result) = inspection.result else { return Ok(None) };
    result.is_stale = inspection.is_stale;

    let wants_logs = query.is_true("logs") && !result.is_stale;
    let add_log = async |cause: &mut RootCause| {
        if let Some(excerpt) = cause.log.take()
            && wants_logs
        {
            cause.log = with_lines(server, caller, excerpt).await;
        }
    };
    join_all(result.causes.iter_mut().map(add_log)).await;

    Ok(Some(result))
}

/// `None` if the log is empty or cannot be read, or if the caller may not read it.
async fn with_lines(server: &ApiServer, caller: &Caller, excerpt: LogExcerpt) -> Option<LogExcerpt> {
    let permission = Attributes::resource("get", "", "pods/log").named(&excerpt.namespace, &excerpt.pod);
    if !caller.may(&permission) {
        return None;
    }

    let reading = logs::last_lines(&server.access, caller.share.clone(), &excerpt, LOG_LINES);
    let text = tokio::time::timeout(LOG_TIMEOUT, reading).await.ok()??;
    let lines: Vec<String> =
        text.lines().map(|line| line.chars().take(MAX_LINE_CHARACTERS).collect()).collect();

    (!lines.is_empty()).then_some(LogExcerpt { lines, ..excerpt })
}
