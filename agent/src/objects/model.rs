//! The schema of a kind, built in or custom: decodes, defaults and validates its objects.

use api::document::Document;
use api::errors::ApiError;
use api::kinds::Kind;
use api::{Object, canonical, decode, defaults, validate};
use raft_store::version;
use serde_json::json;

use super::{FieldValidation, Objects, Part};

/// A kind with its schema, as of one request.
#[derive(Clone)]
pub struct Model {
    pub kind: &'static Kind,
    /// Whether nodes of an earlier release may remain, which expect objects in the form that it stored.
    pub is_legacy: bool,
}

impl Objects {
    pub async fn model(&self, kind: &'static Kind) -> Result<Model, ApiError> {
        Ok(Model { is_legacy: self.store.view().version() < version::EXTENSIONS, ..Model::builtin(kind) })
    }
}

impl Model {
    pub fn builtin(kind: &'static Kind) -> Model {
        Model { kind, is_legacy: false }
    }

    /// Returns the object without its unknown fields, and the warnings.
    pub fn decode(
        &self,
        document: Document,
        validation: FieldValidation,
    ) -> Result<(Object, Vec<String>), ApiError> {
        decoded(self.kind, document, validation)
    }

    pub fn topology(&self) -> api::managed::Topology {
        api::managed::Topology::of(self.kind)
    }

    pub fn default(&self, object: &mut Object) {
        match self.is_legacy {
            true => defaults::apply_legacy(self.kind.type_name, &mut object.0),
            false => canonical::apply(self.kind.type_name, &mut object.0),
        }
    }

    /// Like `default`, for an object that replaces `old`. A mere change of spelling is undone.
    pub fn default_update(&self, old: &Object, new: &mut Object) {
        match self.is_legacy {
            true => self.default(new),
            false => canonical::apply_to_update(self.kind.type_name, &old.0, &mut new.0),
        }
    }

    pub async fn validate(&self, old: Option<&Object>, new: &Object, _part: Part) -> Result<(), ApiError> {
        match old {
            None => validate::create(self.kind, new),
            Some(old) => validate::update(self.kind, old, new),
        }
    }
}

/// Decodes a body strictly, treating unknown and duplicate fields according to `validation`.
pub(crate) fn decoded(
    kind: &Kind,
    mut document: Document,
    validation: FieldValidation,
) -> Result<(Object, Vec<String>), ApiError> {
    let mut body = document.value.take();
    if !body.is_object() {
        return Err(ApiError::BadRequest("the body must be a JSON object".into()));
    }
    let (version, name) = (body["apiVersion"].as_str().unwrap_or(""), body["kind"].as_str().unwrap_or(""));
    if (!version.is_empty() && version != kind.api_version()) || (!name.is_empty() && name != kind.kind) {
        return Err(ApiError::BadRequest(format!(
            "{name} in version \"{version}\" cannot be handled as a {}: this path accepts {} {}",
            kind.kind,
            kind.api_version(),
            kind.kind
        )));
    }
    body["apiVersion"] = json!(kind.api_version());
    body["kind"] = json!(kind.kind);
    let found = decode::decode(kind.type_name, &mut body);
    let subject =
        || format!("{} in version \"{}\" cannot be handled as a {}", kind.kind, kind.version, kind.kind);
    if !found.mistyped.is_empty() {
        return Err(ApiError::BadRequest(format!("{}: {}", subject(), found.mistyped.join(", "))));
    }
    let problems = document.field_problems(&found.unknown);
    match validation {
        FieldValidation::Strict if !problems.is_empty() => Err(ApiError::BadRequest(format!(
            "{}: strict decoding error: {}",
            subject(),
            problems.join(", ")
        ))),
        FieldValidation::Warn => Ok((Object(body), problems)),
        _ => Ok((Object(body), Vec::new())),
    }
}
