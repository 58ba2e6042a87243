//! Reads and validates the options of a write, and its field manager.

use agent_objects::objects::{FieldValidation, Objects, Part, WriteOptions};
use api::document::Document;
use api::errors::{ApiError, Cause};
use api::managed::{self, MAX_MANAGER_BYTES};
use hyper::body::Incoming;
use hyper::header::USER_AGENT;
use hyper::{Method, Request};
use serde_json::json;

use super::http;
use super::path::{Query, Resource};

/// What a POST, PUT or PATCH asks for besides its body.
pub struct WriteRequest {
    /// On behalf of the field manager.
    pub objects: Objects,
    pub options: WriteOptions,
    /// Whether an apply takes over conflicting fields.
    pub force: bool,
}

impl WriteRequest {
    /// `resource` is in the version of the request.
    pub fn from_request<B>(
        objects: &Objects,
        resource: &Resource,
        request: &Request<B>,
    ) -> Result<WriteRequest, ApiError> {
        let query = Query::parse(request.uri().query());
        let is_patch = request.method() == Method::PATCH;
        let is_apply = is_patch && http::content_type(request) == managed::MEDIA_TYPE;

        let mut causes = Vec::new();
        let force = query.all("force").next();
        if is_patch && !is_apply && force.is_some() {
            causes.push(Cause::forbidden("force", "may not be specified for non-apply patch"));
        }

        let named_manager = query.get("fieldManager");
        causes.extend(check_manager(named_manager, is_apply));

        let dry_run = is_dry_run(query.all("dryRun").filter(|value| !value.is_empty()), &mut causes);
        let field_validation = match query.get("fieldValidation").unwrap_or("Warn") {
            "Warn" => FieldValidation::Warn,
            "Strict" => FieldValidation::Strict,
            "Ignore" => FieldValidation::Ignore,
            unknown_value => {
                causes.push(Cause::not_supported(
                    "fieldValidation",
                    unknown_value,
                    &["", "Ignore", "Strict", "Warn"],
                ));
                FieldValidation::Strict
            }
        };

        let kind = match *request.method() {
            Method::POST => "CreateOptions",
            Method::PUT => "UpdateOptions",
            _ => "PatchOptions",
        };
        check_causes(kind, causes)?;

        let part = match resource.subresource.as_deref() {
            Some("status") => Part::Status,
            Some("approval") => Part::Approval,
            Some("scale") => Part::Scale,
            Some("ephemeralcontainers") => Part::EphemeralContainers,
            Some("resize") => Part::Resize,
            _ => Part::Main,
        };

        let user_agent = request.headers().get(USER_AGENT).map_or(&[][..], |value| value.as_bytes());
        let manager =
            named_manager.map_or_else(|| manager_of(&String::from_utf8_lossy(user_agent)), String::from);
        Ok(WriteRequest {
            objects: objects.managed_by(&manager, resource.kind),
            options: WriteOptions { dry_run, field_validation, part, is_apply },
            force: force.is_some_and(|value| value != "0" && !value.eq_ignore_ascii_case("false")),
        })
    }
}

/// The body of an apply, which is JSON or YAML.
pub async fn read_apply_body(request: Request<Incoming>) -> Result<Document, ApiError> {
    let bytes = http::body(request).await?;
    let document =
        Document::from_json(&bytes).or_else(|_| Document::from_body("application/yaml", &bytes))?;

    Ok(Document { is_apply: true, ..document })
}

/// Whether a deletion or eviction is a dry run, by its query and its `DeleteOptions`.
pub fn is_dry_deletion(query: &Query, options: &serde_json::Value) -> Result<bool, ApiError> {
    let body_values =
        options["dryRun"].as_array().into_iter().flatten().map(|value| value.as_str().unwrap_or(""));
    let mut causes = Vec::new();
    let dry_run =
        is_dry_run(query.all("dryRun").filter(|value| !value.is_empty()).chain(body_values), &mut causes);
    check_causes("DeleteOptions", causes).map(|()| dry_run)
}

fn is_dry_run<'a>(values: impl Iterator<Item = &'a str>, causes: &mut Vec<Cause>) -> bool {
    let values: Vec<&str> = values.collect();
    if values.iter().any(|value| *value != "All") {
        let message = format!("Unsupported value: {}: supported values: \"All\"", json!(values));
        causes.push(Cause { reason: "FieldValueNotSupported", message, field: "dryRun".into() });
    }
    !values.is_empty()
}

fn check_manager(name: Option<&str>, is_apply: bool) -> Option<Cause> {
    match name {
        None => is_apply.then(|| Cause::required("fieldManager", "is required for apply patch")),
        Some(name) if name.len() > MAX_MANAGER_BYTES => Some(Cause {
            reason: "FieldValueTooLong",
            message: format!("Too long: may not be more than {MAX_MANAGER_BYTES} bytes"),
            field: "fieldManager".into(),
        }),
        Some(name) if name.contains(char::is_control) => {
            Some(Cause::invalid("fieldManager", &json!(name), "must contain only printable characters"))
        }
        Some(_) => None,
    }
}

/// The product name of a User-Agent.
fn manager_of(agent: &str) -> String {
    let mut name = String::new();
    for letter in agent.chars().take_while(|letter| *letter != '/').filter(|letter| !letter.is_control()) {
        if name.len() + letter.len_utf8() > MAX_MANAGER_BYTES {
            break;
        }
        name.push(letter);
    }

    if name.is_empty() { "unknown".into() } else { name }
}

pub fn check_causes(kind: &str, causes: Vec<Cause>) -> Result<(), ApiError> {
    if causes.is_empty() {
        return Ok(());
    }
    Err(ApiError::Invalid { kind: kind.into(), group: "meta.k8s.io".into(), name: String::new(), causes })
}
