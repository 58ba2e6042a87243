//! Reads of pods with `local=true`, which need no quorum: the last known objects, with the actual state of this
//! node's containers.

use agent_cluster::clock;
use agent_objects::objects::Freshness;
use agent_objects::objects::list::PageReader;
use agent_pods::pods::status::unreported;
use api::Object;
use api::typed::Pod;
use runtime::ids::PodUid;
use serde_json::json;

use super::http::{self, Reply};
use super::path::{Query, Resource};
use super::pod_streams::PodAccess;
use super::resources;

const LOCAL_PARAMETER: &str = "local";

/// A watch is authorized by another verb, so it is never answered here.
pub fn is_requested(resource: &Resource, query: Option<&str>) -> bool {
    if resource.kind != Pod::KIND {
        return false;
    }

    let query = Query::parse(query);
    query.is_true(LOCAL_PARAMETER) && !query.is_true("watch")
}

/// The state in which a request for a log looks up its pod.
pub fn freshness(query: &Query) -> Freshness {
    if query.is_true(LOCAL_PARAMETER) { Freshness::Any } else { Freshness::Linearizable }
}

pub async fn handle(access: &PodAccess, resource: &Resource, query: Query) -> Reply {
    let objects = &access.objects;
    if let Some(name) = &resource.name {
        let pod = objects.get(resources::target(resource, name), Freshness::Any).await?;
        return Ok(http::json(200, &with_local_status(access, pod).await.0));
    }

    let selection = resources::selection(objects, resource, &query).await?;
    let view = objects.view(Freshness::Any).await?;
    // A limit of 0 is none.
    let pods = PageReader::begin(view, selection, 0, None)?.read_remaining().await?;

    let mut items = Vec::new();
    for pod in pods {
        items.push(with_local_status(access, pod).await.0);
    }
    Ok(http::json(200, &json!({"apiVersion": "v1", "kind": "PodList", "metadata": {}, "items": items})))
}

async fn with_local_status(access: &PodAccess, pod: Object) -> Object {
    if Pod::of(&pod).spec().node_name() != access.cluster.name() {
        return pod;
    }
    let Ok(uid) = PodUid::new(pod.uid()) else { return pod };

    let records = access.runtime.pod(&uid).await.map(|state| state.containers).unwrap_or_default();
    unreported::corrected(&pod, &records, clock::wall())
}
