//! Serves the discovery and OpenAPI documents of the built-in and custom kinds, and resolves paths to kinds.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::identity::credential::Credential;
use agent_cluster::store::read_object;
use agent_objects::objects::catalog::{self, Definition};
use agent_objects::objects::{Freshness, Objects};
use api::discovery::Discovery;
use api::errors::ApiError;
use api::openapi::v2::{self, Encoding};
use api::{definitions, openapi};
use hyper::header::{CACHE_CONTROL, ETAG, HeaderValue, IF_NONE_MATCH, VARY};
use hyper::{HeaderMap, Method};
use raft_store::View;

use super::aggregation::{self, discovery as remote};
use super::http::{self, Accept, Reply};
use super::path::{self, Route};

/// How long discovery waits for the newest definitions before it answers from the local state.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// Parses a path with the definitions that this node knows.
pub fn route(objects: &Objects, path: &str) -> Result<Route, ApiError> {
    if let Some(remote) = aggregation::route(objects, path) {
        return Ok(Route::Aggregated(remote));
    }

    path::parse(path, &|group, version, plural| {
        objects.catalog.resolve(&objects.store.view(), group, version, plural)
    })
}

/// Whether a request may depend on a definition that was acknowledged elsewhere and has not reached this node.
pub fn needs_newest_definitions(method: &Method, path: &str, route: &Result<Route, ApiError>) -> bool {
    match route {
        // A read checks its own freshness.
        Ok(Route::Resource(resource)) => {
            method != Method::GET && definitions::may_define(resource.kind.group, resource.kind.plural)
        }
        Ok(_) => false,
        Err(_) => {
            // Any resource path whose group could be a custom one, which must contain a dot.
            matches!(path.split('/').collect::<Vec<_>>()[..], ["", "apis", group, _, _, ..] if group.contains('.'))
        }
    }
}

async fn newest_view(objects: &Objects) -> View {
    if objects.store.leader().is_some()
        && let Ok(Ok(view)) =
            tokio::time::timeout(LEADER_TIMEOUT, objects.view(Freshness::Linearizable)).await
    {
        return view;
    }

    objects.store.view()
}

pub async fn handle(objects: &Objects, credential: &Credential, route: Route, accept: Accept) -> Reply {
    let is_core =
        matches!(&route, Route::Core) || matches!(&route, Route::GroupVersion(group, _) if group.is_empty());
    let definitions =
        if is_core { Vec::new() } else { objects.catalog.definitions(&newest_view(objects).await) };
    let discovery =
        Discovery::with(definitions.iter().flat_map(|definition| definition.kinds.iter().copied()));

    let document = match route {
        Route::Core if accept.aggregated => return Ok(http::discovery(&discovery.aggregated(true))),
        Route::Groups if accept.aggregated => {
            return Ok(http::discovery(
                &remote::add_resources(objects, credential, discovery.aggregated(false)).await,
            ));
        }
        Route::Core => Some(api::discovery::versions()),
        Route::Groups => Some(remote::add_groups(objects, discovery.group_list())),
        Route::Group(name) => remote::group(&remote::add_groups(objects, discovery.group_list()), &name),
        Route::GroupVersion(group, version) => discovery.resource_list(&group, &version),
        Route::OpenApiIndex => {
            let revisions = definitions.iter().flat_map(|definition| {
                definition.kinds.iter().map(|kind| (*kind, definition.entry.mod_revision().0))
            });
            Some(openapi::v3::index(revisions))
        }
        Route::OpenApi(path) => return open_api(path, definitions).await,
        _ => None,
    };

    document.map(|document| http::json(200, &document)).ok_or(ApiError::NoSuchPath)
}

/// Documents with custom kinds are built for each request, because keeping them would double the memory of the definitions.
async fn open_api(path: String, definitions: Vec<Arc<Definition>>) -> Reply {
    let kind_in = |definition: &Definition| {
        definition.kinds.iter().copied().find(|kind| openapi::path_of(kind) == path)
    };
    let custom_kinds: Vec<_> = definitions
        .iter()
        .filter_map(|definition| Some((kind_in(definition)?, definition.entry.clone())))
        .collect();
    if custom_kinds.is_empty() {
        return openapi::v3::builtin_document(&path)
            .map(|document| http::json(200, document))
            .ok_or(ApiError::NoSuchPath);
    }

    catalog::run_cpu_bound(move || {
        let custom_definitions =
            custom_kinds.iter().filter_map(|(kind, entry)| Some((*kind, read_object(entry)?)));
        Ok(http::text(200, "application/json", openapi::v3::document(&path, custom_definitions)))
    })
    .await
}

/// `/openapi/v2`. kubectl requests it for every `apply`, so a client that has the current document is not sent it again.
pub async fn open_api_v2(objects: &Objects, headers: &HeaderMap, accept: Accept) -> Reply {
    let (encoding, media_type) = if accept.openapi_protobuf {
        // As in Kubernetes: with the '@' of the requested type, the media type would be invalid.
        (Encoding::Protobuf, "application/com.github.proto-openapi.spec.v2.v1.0+protobuf")
    } else {
        (Encoding::Json, "application/json")
    };

    let definitions = objects.catalog.definitions(&newest_view(objects).await);
    let revisions =
        definitions.iter().map(|definition| (definition.summary.uid(), definition.entry.mod_revision().0));
    let tag = format!("\"{:016X}\"", v2::fingerprint(encoding, revisions));
    let tag = HeaderValue::try_from(tag).map_err(|error| ApiError::Internal(error.to_string()))?;

    let mut response = if headers.get(IF_NONE_MATCH) == Some(&tag) {
        http::text(304, media_type, Vec::new())
    } else {
        let document = catalog::run_cpu_bound(move || Ok(build_v2(encoding, &definitions))).await?;
        http::text(200, media_type, document)
    };

    let headers = response.headers_mut();
    headers.insert(ETAG, tag);
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    headers.insert(VARY, HeaderValue::from_static("Accept"));
    Ok(response)
}

fn build_v2(encoding: Encoding, definitions: &[Arc<Definition>]) -> Vec<u8> {
    let custom_kinds: Vec<_> = definitions.iter().flat_map(|definition| &definition.kinds).copied().collect();

    let mut document = v2::Document::new(encoding, &custom_kinds);
    for definition in definitions {
        if let Some(object) = read_object(&definition.entry) {
            document.add_definition(&object, &definition.kinds);
        }
    }

    document.finish()
}
