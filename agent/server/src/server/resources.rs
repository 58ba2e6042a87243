//! The resource handlers, which are the same for every kind: map the method, query and body to
//! `agent_objects::objects`, and its results to responses.

use agent_cluster::clock;
use agent_objects::objects::delete::DeleteOptions;
use agent_objects::objects::list::{self, PageReader, Selection};
use agent_objects::objects::ownership::{Scaling, check_type};
use agent_objects::objects::verbatim::{self, Verbatim};
use agent_objects::objects::{Freshness, Objects, Part, Target, Written};
use api::document::Document;
use api::errors::ApiError;
use api::patch::PatchFormat;
use api::selector::{FieldSelector, LabelSelector};
use api::{decode, tables};
use hyper::body::Incoming;
use hyper::{Method, Request};
use serde_json::{Value, json};

use super::http::{self, Accept, HttpResponse, Reply};
use super::limits::SMALL_RESPONSE_BYTES;
use super::lists::{self, Form, partial_metadata};
use super::path::{Query, Resource};
use super::write_options::{self, WriteRequest};
use super::{parse_include_object, watch};

/// Handles a request on a collection, an object, its status or its scale.
pub async fn handle(
    objects: &Objects,
    resource: Resource,
    accept: Accept,
    request: Request<Incoming>,
) -> Reply {
    if accept.is_unacceptable {
        return http::refuse(request, ApiError::NotAcceptable).await;
    }

    let query = Query::parse(request.uri().query());
    let method = request.method().clone();
    match (&resource.name, method) {
        (None, Method::GET) if query.is_true("watch") => {
            let selection = selection(objects, &resource, &query).await?;
            let stale_warning = stale_warning(objects, &query).await?;
            let events = watch::handle(objects, selection, accept, &query).await?;
            Ok(http::with_warnings(events, stale_warning.as_slice()))
        }
        (None, Method::GET) => {
            let stale_warning = stale_warning(objects, &query).await?;
            let list = list_collection(objects, &resource, accept, &query).await?;
            Ok(http::with_warnings(list, stale_warning.as_slice()))
        }
        (None, Method::POST) => create(objects, &resource, request).await,
        (None, Method::DELETE) => delete_collection(objects, &resource, &query, request).await,
        // The permission for a subresource does not extend to watching or deleting its object.
        (Some(_), Method::GET) if query.is_true("watch") && resource.subresource.is_none() => {
            let mut selection = selection(objects, &resource, &query).await?;
            let name = resource.name.clone().unwrap_or_default();
            selection.fields = field_selector(&resource, &format!("metadata.name={name}"))?;
            let stale_warning = stale_warning(objects, &query).await?;
            let events = watch::handle(objects, selection, accept, &query).await?;
            Ok(http::with_warnings(events, stale_warning.as_slice()))
        }
        (Some(name), Method::GET) => {
            let stale_warning = stale_warning(objects, &query).await?;
            // A stale state may lack an object that exists.
            let object = get(objects, &resource, name, accept, &query).await;
            let response = object.unwrap_or_else(|error| http::status(&error));
            Ok(http::with_warnings(response, stale_warning.as_slice()))
        }
        (Some(name), Method::PUT) => update(objects, &resource, name, request).await,
        (Some(name), Method::PATCH) => patch(objects, &resource, name, request).await,
        (Some(name), Method::DELETE) if resource.subresource.is_none() => {
            delete(objects, &resource, name, &query, request).await
        }
        _ => http::refuse(request, ApiError::MethodNotAllowed).await,
    }
}

pub(super) fn target<'a>(resource: &'a Resource, name: &'a str) -> Target<'a> {
    Target { kind: resource.kind, namespace: resource.namespace.as_deref().unwrap_or(""), name }
}

/// The warning for a local read that may be older than what this node served before its restart. Call it
/// before reading the state, or an unconfirmed state could be served without the warning.
async fn stale_warning(objects: &Objects, query: &Query) -> Result<Option<String>, ApiError> {
    // A resumed watch shows no state, only later changes.
    let is_resumed = query.is_true("watch") && !query.is_true("sendInitialEvents");
    match freshness(query)? {
        Freshness::Linearizable => return Ok(None),
        Freshness::AtLeast(_) if is_resumed => return Ok(None),
        Freshness::AtLeast(_) | Freshness::Any => {}
    }

    // Right after a start, wait for the state: only then is it known whether a leader has confirmed it.
    objects.view(Freshness::Any).await?;
    Ok(objects.store.staleness_warning())
}

pub(super) fn freshness(query: &Query) -> Result<Freshness, ApiError> {
    Ok(match query.number("resourceVersion")? {
        None => Freshness::Linearizable,
        Some(0) => Freshness::Any,
        Some(revision) => Freshness::AtLeast(revision),
    })
}

/// The exact revision that is requested, if any.
fn exact_revision(query: &Query) -> Result<Option<u64>, ApiError> {
    match (query.get("resourceVersionMatch"), query.number("resourceVersion")?) {
        (None, Some(1..)) if query.get("continue").is_some() => Err(ApiError::BadRequest(
            "a continue token has its own resourceVersion: omit the parameter".into(),
        )),
        (Some("Exact"), None | Some(0)) => {
            let cause =
                api::Cause::forbidden("resourceVersionMatch", "Exact needs a resourceVersion above 0");
            write_options::check_causes("ListOptions", vec![cause]).map(|()| None)
        }
        (Some("Exact"), revision) => Ok(revision),
        _ => Ok(None),
    }
}

fn field_selector(resource: &Resource, text: &str) -> Result<FieldSelector, ApiError> {
    FieldSelector::parse(resource.kind, text).map_err(|error| ApiError::BadRequest(error.to_string()))
}

pub(super) async fn selection(
    objects: &Objects,
    resource: &Resource,
    query: &Query,
) -> Result<Selection, ApiError> {
    let labels = LabelSelector::parse(query.get("labelSelector").unwrap_or(""))
        .map_err(|error| ApiError::BadRequest(error.to_string()))?;
    let fields = field_selector(resource, query.get("fieldSelector").unwrap_or(""))?;
    let model = objects.model(resource.kind).await?;
    let opener = objects.cipher(resource.kind).await?;
    Ok(Selection { model, namespace: resource.namespace.clone(), labels, fields, cipher: opener })
}

async fn list_collection(objects: &Objects, resource: &Resource, accept: Accept, query: &Query) -> Reply {
    let mut view = objects.view(freshness(query)?).await?;
    // The first page may have come from an agent that was ahead of this one.
    // A continue token names a revision.
    if let Some(revision) = query
        .get("continue")
        .and_then(list::revision_of)
        .filter(|token_revision| *token_revision > view.revision())
    {
        let caught_up_view = objects.store.view_at_least(revision).await;
        view = caught_up_view
            .ok_or_else(|| ApiError::Unavailable("this node has not caught up yet; try again".into()))?;
    }

    let limit = query.number("limit")?.unwrap_or(0) as usize;
    let selection = selection(objects, resource, query).await?;
    let reader = match (exact_revision(query)?, query.get("continue").filter(|token| !token.is_empty())) {
        (Some(revision), None) => PageReader::begin_at(view, selection, limit, revision, None)?,
        (_, token) => PageReader::begin(view, selection, limit, token)?,
    };

    let form = if accept.table {
        Form::Table { now: clock::agreed(), include: parse_include_object(query.get("includeObject")) }
    } else if accept.metadata_only && accept.prefers_protobuf {
        Form::UntypedMetadata
    } else if accept.metadata_only {
        Form::Metadata
    } else {
        Form::Whole
    };

    lists::respond(objects, form, reader).await
}

async fn get(objects: &Objects, resource: &Resource, name: &str, accept: Accept, query: &Query) -> Reply {
    let entry = objects.entry(target(resource, name), freshness(query)?).await?;
    if entry.value().len() > SMALL_RESPONSE_BYTES {
        objects.share().wait_for_memory().await?;
    }

    let is_whole = resource.subresource.is_none() && !accept.table && !accept.metadata_only;
    if is_whole
        && verbatim::is_stored_form(resource.kind)
        && let Some(stored_text) = Verbatim::split(entry.value())
    {
        let mut text = Vec::with_capacity(entry.value().len() + 64);
        stored_text.write(entry.mod_revision().0, false, &mut text);
        text.push(b'\n');
        return Ok(http::text(200, "application/json", text));
    }

    let object = objects.present(resource.kind, &entry).await?;
    let model = objects.model(resource.kind).await?;

    if resource.subresource.as_deref() == Some("scale") {
        return Ok(http::json(200, &model.scale_of(&object)));
    }

    if accept.table {
        let row = model.row(&object, clock::agreed(), parse_include_object(query.get("includeObject")));
        let metadata = json!({"resourceVersion": object.resource_version()});
        return Ok(http::json(200, &tables::table(model.columns(), vec![row], metadata)));
    }

    Ok(http::json(200, &if accept.metadata_only { partial_metadata(&object) } else { object.0 }))
}

async fn create(objects: &Objects, resource: &Resource, request: Request<Incoming>) -> Reply {
    let kind = resource.kind;
    let write = WriteRequest::from_request(objects, resource, &request);
    let media_type = http::content_type(&request);
    let body = Document::from_body(&media_type, &http::body(request).await?)?;
    let WriteRequest { objects, options, .. } = write?;

    let namespace = match (&resource.namespace, kind.namespaced) {
        (Some(namespace), true) => namespace.clone(),
        (None, true) => {
            return Err(ApiError::BadRequest(
                "this kind is namespaced: use /namespaces/NAME/ in the path".into(),
            ));
        }
        _ => String::new(),
    };

    let written = objects.create(kind, &namespace, body, options).await?;
    Ok(written_response(201, written))
}

fn written_response(code: u16, written: Written) -> HttpResponse {
    http::with_warnings(http::json(code, &written.object.0), &written.warnings)
}

async fn update(objects: &Objects, resource: &Resource, name: &str, request: Request<Incoming>) -> Reply {
    let media_type = http::content_type(&request);
    let write = WriteRequest::from_request(objects, resource, &request);
    let body = Document::from_body(&media_type, &http::body(request).await?)?;
    let write = write?;
    if write.options.part == Part::Scale {
        return scale(&write, resource, name, |_| Ok(body.value.clone())).await;
    }

    Ok(written_response(200, write.objects.update(target(resource, name), body, write.options).await?))
}

async fn patch(objects: &Objects, resource: &Resource, name: &str, request: Request<Incoming>) -> Reply {
    let write = match WriteRequest::from_request(objects, resource, &request) {
        Ok(write) if write.options.is_apply => return apply(&write, resource, name, request).await,
        Ok(write) => write,
        Err(error) => return http::refuse(request, error).await,
    };

    let format = PatchFormat::from_media_type(&http::content_type(&request))?;
    let patch = Document::from_json(&http::body(request).await?)
        .map_err(|error| ApiError::BadRequest(format!("the patch is not valid JSON: {error}")))?;

    if write.options.part == Part::Scale {
        let kind = resource.kind;
        return scale(&write, resource, name, |current| {
            let mut document = current.clone();
            api::patch::apply(kind, name, format, &patch.value, &mut document)?;
            Ok(document)
        })
        .await;
    }

    Ok(written_response(
        200,
        write.objects.patch(target(resource, name), format, &patch, write.options).await?,
    ))
}

async fn apply(write: &WriteRequest, resource: &Resource, name: &str, request: Request<Incoming>) -> Reply {
    let config = write_options::read_apply_body(request).await?;
    if write.options.part == Part::Scale {
        check_type("autoscaling/v1", "Scale", &config.value)?;
        return scale(write, resource, name, |_| Ok(config.value.clone())).await;
    }

    check_type(&resource.kind.api_version(), resource.kind.kind, &config.value)?;
    let (written, is_new) =
        write.objects.apply(target(resource, name), config, write.force, write.options).await?;

    Ok(written_response(if is_new { 201 } else { 200 }, written))
}

async fn scale(
    WriteRequest { objects, options, force }: &WriteRequest,
    resource: &Resource,
    name: &str,
    mut build_scale: impl FnMut(&Value) -> Result<Value, ApiError>,
) -> Reply {
    let model = objects.model(resource.kind).await?;
    let write = objects.change(target(resource, name), *options, |current| {
        let mut desired_scale = build_scale(&model.scale_of(current))?;
        let findings = decode::decode("autoscaling.v1.Scale", &mut desired_scale);
        if !findings.report_mistyped.is_empty() {
            return Err(ApiError::BadRequest(format!(
                "invalid Scale object: {}",
                findings.report_mistyped.join(", ")
            )));
        }

        let replicas = desired_scale.pointer("/spec/replicas").and_then(Value::as_i64);
        if replicas.is_some_and(|count| count < 0) && !resource.kind.is_custom() {
            let cause =
                api::Cause::invalid("spec.replicas", &json!(replicas), "must be greater than or equal to 0");
            let kind = "Scale".into();
            let group = "autoscaling".into();
            return Err(ApiError::Invalid { kind, group, name: name.into(), causes: vec![cause] });
        }

        let scaling = if options.is_apply {
            Scaling::Apply { replicas, force: *force }
        } else {
            Scaling::Update(replicas)
        };

        let mut new = objects.scaled(&model, current, scaling)?;
        match desired_scale.pointer("/metadata/resourceVersion").and_then(Value::as_str) {
            Some(revision) if !revision.is_empty() => {
                new.set(&["metadata", "resourceVersion"], json!(revision))
            }
            _ => {
                new.metadata_mut().remove("resourceVersion");
            }
        }

        Ok(new)
    });

    Ok(http::json(200, &model.scale_of(&write.await?)))
}

async fn delete_options(query: &Query, request: Request<Incoming>) -> Result<DeleteOptions, ApiError> {
    let media_type = http::content_type(&request);
    let bytes = http::body(request).await?;
    let body = if bytes.is_empty() { Value::Null } else { Document::from_body(&media_type, &bytes)?.value };

    let mut options = DeleteOptions::from_body(&body);
    if let Some(seconds) = query.number("gracePeriodSeconds")? {
        options.grace_period_seconds = Some(seconds as i64);
    }
    if let Some(policy) = query.get("propagationPolicy") {
        options.propagation = Some(policy.into());
    }

    options.dry_run = write_options::is_dry_deletion(query, &body)?;
    match options.propagation.as_deref() {
        None | Some("Background" | "Foreground" | "Orphan") => Ok(options),
        Some(unknown_policy) => Err(ApiError::BadRequest(format!(
            "propagationPolicy: \"{unknown_policy}\" is not Background, Foreground or Orphan"
        ))),
    }
}

async fn delete(
    objects: &Objects,
    resource: &Resource,
    name: &str,
    query: &Query,
    request: Request<Incoming>,
) -> Reply {
    let options = delete_options(query, request).await?;
    Ok(http::json(200, &objects.delete(target(resource, name), &options).await?))
}

async fn delete_collection(
    objects: &Objects,
    resource: &Resource,
    query: &Query,
    request: Request<Incoming>,
) -> Reply {
    let selection = selection(objects, resource, query).await?;
    let options = delete_options(query, request).await?;

    // Earlier releases served this verb for namespaces, where it could succeed only with a selector.
    let has_selector = ["labelSelector", "fieldSelector"]
        .iter()
        .any(|name| query.get(name).is_some_and(|text| !text.is_empty()));
    if !(has_selector || resource.kind.verbs.contains(&"deletecollection")) {
        return Err(ApiError::MethodNotAllowed);
    }

    let view = objects.view(Freshness::Linearizable).await?;
    let mut reader = PageReader::begin(view, selection, 0, None)?;

    let selected_objects = reader.read_remaining().await?;
    for object in &selected_objects {
        let target = Target { kind: resource.kind, namespace: object.namespace(), name: object.name() };
        match objects.delete(target, &options).await {
            Ok(_) | Err(ApiError::NotFound { .. }) => {}
            Err(error) => return Err(error),
        }
    }

    let model = reader.model();
    let item = |object| list::item(model.kind, api::conversion::in_version_of(model.kind, object));
    let items: Vec<Value> = selected_objects.into_iter().map(item).collect();

    Ok(http::json(
        200,
        &json!({"kind": model.list_kind(), "apiVersion": model.kind.api_version(), "metadata": reader.metadata()?, "items": items}),
    ))
}
