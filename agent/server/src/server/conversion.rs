//! Serves older API versions of a kind by converting requests and responses to and from the current version.

use agent_objects::objects::ownership::check_type;
use agent_objects::objects::{Objects, Written, decoded};
use api::document::Document;
use api::errors::ApiError;
use api::kinds::Kind;
use api::patch::{self, PatchFormat};
use api::{Object, conversion};
use hyper::body::Incoming;
use hyper::{Method, Request};

use super::http::{self, Accept, Reply};
use super::path::{Query, Resource};
use super::resources::{self, freshness, target};
use super::write_options::{self, WriteRequest};

pub async fn handle(
    objects: &Objects,
    resource: Resource,
    storage_kind: &'static Kind,
    accept: Accept,
    request: Request<Incoming>,
) -> Reply {
    let is_stream = resource.name.is_none() || Query::parse(request.uri().query()).is_true("watch");
    let deletes_all = resource.name.is_none() && request.method() == Method::DELETE;
    if (request.method() == Method::GET && is_stream)
        || (deletes_all && resource.kind.verbs.contains(&"deletecollection"))
    {
        // Lists and watches convert each object as they send it.
        return resources::handle(objects, resource, accept, request).await;
    }

    let requested_kind = resource.kind;
    let write = WriteRequest::from_request(objects, &resource, &request);

    let resource = Resource { kind: storage_kind, ..resource };
    let name = resource.name.as_deref();
    let method = request.method().clone();
    let (code, written) = match (name, method) {
        (None, Method::POST) => (201, create(write?, requested_kind, &resource, request).await?),
        (Some(name), Method::PATCH) if write.as_ref().is_ok_and(|write| write.options.is_apply) => {
            apply(write?, requested_kind, &resource, name, request).await?
        }
        (Some(name), Method::PUT | Method::PATCH) => {
            (200, update(write?, requested_kind, &resource, name, request).await?)
        }
        (Some(name), Method::GET) if !accept.table && !accept.metadata_only => {
            let query = Query::parse(request.uri().query());
            let object = objects.get(target(&resource, name), freshness(&query)?).await?;
            (200, Written { object, warnings: Vec::new() })
        }
        (_, Method::GET) | (Some(_), Method::DELETE) => {
            return resources::handle(objects, resource, accept, request).await;
        }
        _ => return http::refuse(request, ApiError::MethodNotAllowed).await,
    };

    Ok(http::with_warnings(
        http::json(code, &conversion::from_storage_version(written.object.0)),
        &written.warnings,
    ))
}

async fn create(
    WriteRequest { objects, options, .. }: WriteRequest,
    requested_kind: &'static Kind,
    resource: &Resource,
    request: Request<Incoming>,
) -> Result<Written, ApiError> {
    let media_type = http::content_type(&request);
    let mut body = Document::from_body(&media_type, &http::body(request).await?)?;
    body.value = conversion::to_storage_version(requested_kind, body.value, None)?;
    let namespace = resource.namespace.as_deref().unwrap_or_default();
    objects.create(resource.kind, namespace, body, options).await
}

async fn apply(
    WriteRequest { objects, options, force }: WriteRequest,
    requested_kind: &'static Kind,
    resource: &Resource,
    name: &str,
    request: Request<Incoming>,
) -> Result<(u16, Written), ApiError> {
    let mut config = write_options::read_apply_body(request).await?;
    check_type(&requested_kind.api_version(), requested_kind.kind, &config.value)?;
    config.value = conversion::to_storage_version(requested_kind, config.value, None)?;
    let (written, is_new) = objects.apply(target(resource, name), config, force, options).await?;
    Ok((if is_new { 201 } else { 200 }, written))
}

async fn update(
    WriteRequest { objects, options, .. }: WriteRequest,
    requested_kind: &'static Kind,
    resource: &Resource,
    name: &str,
    request: Request<Incoming>,
) -> Result<Written, ApiError> {
    let media_type = http::content_type(&request);
    let format =
        (request.method() == Method::PATCH).then(|| PatchFormat::from_media_type(&media_type)).transpose()?;

    let bytes = http::body(request).await?;
    let media_type = if format.is_some() { "application/json" } else { &media_type };
    let body = Document::from_body(media_type, &bytes)?;

    let mut warnings = Vec::new();
    let build_object = |current: &Object| {
        let mut value = body.value.clone();
        if let Some(format) = format {
            value = conversion::from_storage_version(current.0.clone());
            patch::apply(requested_kind, name, format, &body.value, &mut value)?;
        }

        let value = conversion::to_storage_version(requested_kind, value, Some(&current.0))?;
        let document = body.with_value(value);
        let (object, decode_warnings) = decoded(resource.kind, document, options.field_validation)?;
        warnings = decode_warnings;

        Ok(object)
    };

    let object = objects.change(target(resource, name), options, build_object).await?;
    Ok(Written { object, warnings })
}
