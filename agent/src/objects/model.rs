//! The schema of a kind, built in or custom: decodes, defaults and validates its objects.

use api::document::Document;
use api::errors::ApiError;
use api::kinds::Kind;
use api::{Object, decode, defaults, validate};
use serde_json::json;

use super::{FieldValidation, Objects, Part};

/// A kind with its schema, as of one request.
#[derive(Clone)]
pub struct Model {
    pub kind: &'static Kind,
}

impl Objects {
    pub async fn model(&self, kind: &'static Kind) -> Result<Model, ApiError> {
        Ok(Model::builtin(kind))
    }
}

impl Model {
    pub fn builtin(kind: &'static Kind) -> Model {
        Model { kind }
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
        defaults::apply(self.kind.type_name, &mut object.0);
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
    document: Document,
    validation: FieldValidation,
) -> Result<(Object, Vec<String>), ApiError> {
    let Document { value: mut body, repeated } = document;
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
    let mut problems: Vec<String> =
        repeated.iter().map(|path| format!("duplicate field \"{path}\"")).collect();
    problems.extend(found.unknown_messages());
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
