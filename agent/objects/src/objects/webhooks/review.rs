//! Builds an `AdmissionReview`, and interprets a webhook's response to it.

use agent_cluster::clock;
use api::Object;
use api::errors::ApiError;
use api::kinds::Kind;
use api::patch::{self, PatchFormat};
use api::webhooks::{Operation, REVIEW_VERSIONS, Webhook};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::{Admission, Payload};

/// The most warnings and audit annotations that are taken from one response, and the characters of each.
const MAX_NOTES: usize = 16;
const MAX_NOTE_CHARS: usize = 256;
const MAX_MESSAGE_CHARS: usize = 16 << 10;

/// Why a webhook gave no verdict. Its `failurePolicy` applies.
pub enum Failure {
    Condition(String),
    Call(String),
}

impl Failure {
    pub fn error(&self, webhook: Webhook<'_>, kind: &Kind, name: &str) -> ApiError {
        match self {
            Failure::Call(why) => call_failed_error(webhook, why),
            Failure::Condition(why) => {
                let why = format!("a match condition of webhook {:?} failed: {why}", webhook.name());
                ApiError::Denied { resource: kind.resource(), name: name.into(), why }
            }
        }
    }
}

/// Installers retry when they see "failed calling webhook".
pub fn call_failed_error(webhook: Webhook<'_>, why: &str) -> ApiError {
    ApiError::Internal(format!("Internal error occurred: failed calling webhook {:?}: {why}", webhook.name()))
}

pub struct Review {
    kind: &'static Kind,
    body: Value,
    response: Value,
}

impl Review {
    /// `objects` are the new and the old one, in the version of `kind`.
    pub fn new(
        admission: &Admission<'_>,
        webhook: Webhook<'_>,
        kind: &'static Kind,
        name: &str,
        objects: [Value; 2],
    ) -> Review {
        let [object, old] = objects;
        let mut request = attributes(admission, kind, name, &object);
        request["uid"] = clock::uuid().into();
        request["object"] = object;
        request["oldObject"] = old;

        let version = webhook.admission_review_versions().find(|version| REVIEW_VERSIONS.contains(version));
        let mut body = json!({"apiVersion": format!("admission.k8s.io/{}", version.unwrap_or("v1")), "kind": "AdmissionReview"});
        body["request"] = request;

        Review { kind, body, response: Value::Null }
    }

    pub fn body(&self) -> &Value {
        &self.body
    }

    pub fn request(&self) -> &Value {
        &self.body["request"]
    }

    /// Fails unless the document answers this review.
    pub fn set_response(&mut self, mut review: Value, may_patch: bool) -> Result<(), String> {
        let is_strict = self.body["apiVersion"] == "admission.k8s.io/v1";
        if !review["response"].is_object() {
            return Err("the AdmissionReview has no response".into());
        }

        if is_strict && ["apiVersion", "kind"].iter().any(|field| review[field] != self.body[field]) {
            return Err(
                "the response must have apiVersion admission.k8s.io/v1 and kind AdmissionReview".into()
            );
        }

        let response = review["response"].take();
        if is_strict && response["uid"] != self.request()["uid"] {
            return Err("response.uid is not that of the request".into());
        }

        let has_patch = is_strict && response["patch"].as_str().is_some_and(|patch| !patch.is_empty());
        if has_patch && !may_patch {
            return Err("a validating webhook must not return a patch: register it as a mutating one".into());
        }
        if has_patch && response["patchType"] != "JSONPatch" {
            return Err("a response with a patch must have patchType JSONPatch".into());
        }

        self.response = response;
        Ok(())
    }

    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let entries = self.response["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str);
        entries.take(MAX_NOTES).map(sanitize_note)
    }

    pub fn annotations(&self) -> impl Iterator<Item = (String, String)> {
        let entries = self.response["auditAnnotations"].as_object().into_iter().flatten();
        entries
            .take(MAX_NOTES)
            .filter_map(|(key, value)| Some((sanitize_note(key), sanitize_note(value.as_str()?))))
    }

    pub fn verdict(&self, webhook: Webhook<'_>) -> Result<(), ApiError> {
        if self.response["allowed"] == true {
            return Ok(());
        }

        let status = &self.response["status"];
        let text = |field: &str| -> String {
            status[field].as_str().unwrap_or("").chars().take(MAX_MESSAGE_CHARS).collect()
        };
        let why = [text("message"), text("reason")].into_iter().find(|text| !text.is_empty());
        let why = why.map_or_else(|| " without explanation".into(), |why| format!(": {why}"));
        let code = status["code"].as_u64().and_then(|code| u16::try_from(code).ok());

        Err(ApiError::Webhook {
            code: code.filter(|code| (400..600).contains(code)).unwrap_or(400),
            reason: text("reason"),
            message: format!("admission webhook {:?} denied the request{why}", webhook.name()),
            details: status["details"].is_object().then(|| Box::new(status["details"].clone())),
        })
    }

    /// The object after the response's patch; `None` if there is nothing to change.
    pub fn patched_object(&self, webhook: Webhook<'_>) -> Result<Option<Object>, ApiError> {
        let invalid =
            |error: &dyn std::fmt::Display| call_failed_error(webhook, &format!("invalid patch: {error}"));
        let bytes = STANDARD
            .decode(self.response["patch"].as_str().unwrap_or(""))
            .map_err(|error| invalid(&error))?;
        let operations: Value = if bytes.is_empty() {
            Value::Null
        } else {
            serde_json::from_slice(&bytes).map_err(|error| invalid(&error))?
        };

        if operations.is_null() || operations.as_array().is_some_and(Vec::is_empty) {
            return Ok(None);
        }

        let mut object = self.request()["object"].clone();
        patch::apply(
            self.kind,
            self.request()["name"].as_str().unwrap_or(""),
            PatchFormat::Json,
            &operations,
            &mut object,
        )
        .map_err(|error| invalid(&error))?;

        Ok((object != self.request()["object"]).then_some(Object(object)))
    }
}

/// The `request` of a review in the version of `kind`, without its UID and objects.
pub fn attributes(admission: &Admission<'_>, kind: &'static Kind, name: &str, object: &Value) -> Value {
    let kind_of = |kind: &Kind| match admission.payload {
        Payload::Object => json!({"group": kind.group, "version": kind.version, "kind": kind.kind}),
        Payload::Scale | Payload::Options => {
            let version = object["apiVersion"].as_str().unwrap_or("");
            let (group, version) = version.split_once('/').unwrap_or(("", version));
            json!({"group": group, "version": version, "kind": object["kind"]})
        }
    };

    let resource_of =
        |kind: &Kind| json!({"group": kind.group, "version": kind.version, "resource": kind.plural});
    let mut request = json!({
        "operation": admission.operation.as_str(), "dryRun": admission.dry_run,
        "kind": kind_of(kind), "resource": resource_of(kind),
        "requestKind": kind_of(admission.requested_kind), "requestResource": resource_of(admission.requested_kind),
        "userInfo": admission.user.map(|user| user.info()), "options": options(admission),
    });

    let subresource = admission.subresource.as_str();
    // A Namespace counts as being in itself.
    let namespace = if kind == api::typed::Namespace::KIND { name } else { admission.namespace };
    for (field, value) in [
        ("name", name),
        ("namespace", namespace),
        ("subResource", subresource),
        ("requestSubResource", subresource),
    ] {
        if !value.is_empty() {
            request[field] = value.into();
        }
    }

    request
}

fn options(admission: &Admission<'_>) -> Value {
    let kind = match admission.operation {
        Operation::Create => "CreateOptions",
        Operation::Update => "UpdateOptions",
        Operation::Delete => "DeleteOptions",
        Operation::Connect => return Value::Null,
    };

    let mut options = json!({"apiVersion": "meta.k8s.io/v1", "kind": kind});
    if admission.dry_run {
        options["dryRun"] = json!(["All"]);
    }

    options
}

fn sanitize_note(text: &str) -> String {
    text.chars().filter(|letter| !letter.is_control()).take(MAX_NOTE_CHARS).collect()
}
