//! API errors, with their code, reason and message, and their encoding as a Kubernetes `Status`.

use serde_json::{Value, json};

/// The cause by which clients distinguish a starting node from one that is not a member or has no leader.
pub const STARTING: &str = "AgentStarting";

/// The response header that carries a [`Reason`]. In a header, it leaves the `Status` as Kubernetes sends it.
pub const REASON_HEADER: &str = "skein-reason";

/// Why a request failed, where its status code is not specific enough for a client to act on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The user's roles do not allow the request.
    MissingPermission,
    /// The namespace's Pod Security level does not allow the request.
    PodSecurity,
    /// A server-side apply would change fields that other managers own.
    FieldManagerConflict,
    /// This release has no such route.
    UnknownRoute,
    /// The node has been removed from the cluster.
    NodeRemoved,
    /// The client's certificate has expired.
    CredentialExpired,
}

impl Reason {
    const ALL: [Reason; 6] = [
        Reason::MissingPermission,
        Reason::PodSecurity,
        Reason::FieldManagerConflict,
        Reason::UnknownRoute,
        Reason::NodeRemoved,
        Reason::CredentialExpired,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Reason::MissingPermission => "MissingPermission",
            Reason::PodSecurity => "PodSecurity",
            Reason::FieldManagerConflict => "FieldManagerConflict",
            Reason::UnknownRoute => "UnknownRoute",
            Reason::NodeRemoved => "NodeRemoved",
            Reason::CredentialExpired => "CredentialExpired",
        }
    }

    /// `None` for a reason that a newer release has added.
    pub fn from_name(name: &str) -> Option<Reason> {
        Reason::ALL.into_iter().find(|reason| reason.name() == name)
    }
}

/// One validation error and the field that it applies to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cause {
    /// `FieldValueInvalid`, `FieldValueRequired`, … as Kubernetes names them.
    pub reason: &'static str,
    pub message: String,
    /// A path such as `spec.containers[0].name`.
    pub field: String,
}

impl Cause {
    pub fn invalid(field: &str, value: &Value, why: &str) -> Cause {
        Cause {
            reason: "FieldValueInvalid",
            message: format!("Invalid value: {value}: {why}"),
            field: field.into(),
        }
    }

    pub fn required(field: &str, why: &str) -> Cause {
        let message = if why.is_empty() { "Required value".into() } else { format!("Required value: {why}") };
        Cause { reason: "FieldValueRequired", message, field: field.into() }
    }

    pub fn not_supported(field: &str, value: &str, supported: &[&str]) -> Cause {
        let list = supported.iter().map(|item| format!("\"{item}\"")).collect::<Vec<_>>().join(", ");
        let message = format!("Unsupported value: \"{value}\": supported values: {list}");
        Cause { reason: "FieldValueNotSupported", message, field: field.into() }
    }

    pub fn duplicate(field: &str, value: &str) -> Cause {
        Cause {
            reason: "FieldValueDuplicate",
            message: format!("Duplicate value: \"{value}\""),
            field: field.into(),
        }
    }

    pub fn forbidden(field: &str, why: &str) -> Cause {
        Cause { reason: "FieldValueForbidden", message: format!("Forbidden: {why}"), field: field.into() }
    }
}

/// An error response of the API. `resource` is the plural with its group (`deployments.apps`).
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum ApiError {
    #[error("{resource} \"{name}\" not found")]
    NotFound { resource: String, name: String },
    #[error("the server could not find the requested resource")]
    NoSuchPath,
    #[error("{resource} \"{name}\" already exists")]
    AlreadyExists { resource: String, name: String },
    #[error("Operation cannot be fulfilled on {resource} \"{name}\": {why}")]
    Conflict { resource: String, name: String, why: String },
    #[error("{kind}{}{group} \"{name}\" is invalid: {}", if group.is_empty() { "" } else { "." }, list_causes(causes))]
    Invalid { kind: String, group: String, name: String, causes: Vec<Cause> },
    /// A server-side apply would change fields that other managers own.
    #[error("{message}")]
    FieldConflict { message: String, causes: Vec<Cause> },
    #[error("{0}")]
    BadRequest(String),
    #[error("Unauthorized")]
    Unauthorized,
    #[error("Unauthorized: the credential {id} expired at {time}")]
    CredentialExpired { id: String, time: jiff::Timestamp },
    #[error("{0}")]
    Forbidden(String),
    /// Authorization or admission rejected the request. `name` is empty for a collection, and `resource` for a URL.
    #[error("{}forbidden: {why}", subject(resource, name))]
    Denied { resource: String, name: String, why: String },
    /// The same `Status` as [`ApiError::Denied`], with a reason that clients act on.
    #[error("{}forbidden: {why}", subject(resource, name))]
    DeniedFor { reason: Reason, resource: String, name: String, why: String },
    #[error("the server does not allow this method on the requested resource")]
    MethodNotAllowed,
    #[error("the body of the request was in an unknown format - accepted media types include: {accepted}")]
    UnsupportedMediaType { accepted: String },
    #[error(
        "only the following media types are accepted: application/json, application/json;as=Table;v=v1;g=meta.k8s.io"
    )]
    NotAcceptable,
    #[error("Request entity too large: limit is {limit} bytes")]
    TooLarge { limit: usize },
    #[error("Request entity too large: the JSON patch has {count} operations, and the limit is {limit}")]
    TooManyOperations { limit: usize, count: usize },
    #[error("too old resource version: {asked} ({floor})")]
    Expired { asked: u64, floor: u64 },
    /// `token` continues after the same object, in the current state.
    #[error(
        "the continue token is too old for a consistent list: start again, or continue in the current state with the token in this error"
    )]
    ExpiredPage { token: String },
    #[error("Too large resource version: {asked}, current: {current}")]
    FutureRevision { asked: u64, current: u64 },
    /// The message includes the disruption budget's required and current counts.
    #[error("Cannot evict pod as it would violate the pod's disruption budget.")]
    Disruption(String),
    /// The user or the node has reached a limit. The request had no effect.
    #[error("{0}")]
    TooManyRequests(String),
    /// No leader or quorum was available in time. The request had no effect.
    #[error("{0}")]
    Unavailable(String),
    /// This node's agent is still starting. The request had no effect.
    #[error(
        "the agent on this node is starting: try again in a moment. If this persists, check its log: 'journalctl -u skein'"
    )]
    Starting,
    /// The write may or may not have happened.
    #[error("{0}")]
    OutcomeUnknown(String),
    #[error("{0}")]
    Internal(String),
    /// An admission webhook rejected the request, with a code, reason and details of its own choice.
    #[error("{message}")]
    Webhook { code: u16, reason: String, message: String, details: Option<Box<Value>> },
}

fn subject(resource: &str, name: &str) -> String {
    match (resource, name) {
        ("", _) => String::new(),
        (_, "") => format!("{resource} is "),
        _ => format!("{resource} {name:?} is "),
    }
}

fn list_causes(causes: &[Cause]) -> String {
    let texts: Vec<String> =
        causes.iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect();
    if texts.len() == 1 { texts.concat() } else { format!("[{}]", texts.join(", ")) }
}

impl ApiError {
    /// HTTP status code and the `reason` word of the `Status` document.
    pub fn code_and_reason(&self) -> (u16, &'static str) {
        match self {
            ApiError::NotFound { .. } | ApiError::NoSuchPath => (404, "NotFound"),
            ApiError::AlreadyExists { .. } => (409, "AlreadyExists"),
            ApiError::Conflict { .. } | ApiError::FieldConflict { .. } => (409, "Conflict"),
            ApiError::Invalid { .. } => (422, "Invalid"),
            ApiError::BadRequest(_) => (400, "BadRequest"),
            ApiError::Unauthorized | ApiError::CredentialExpired { .. } => (401, "Unauthorized"),
            ApiError::Forbidden(_) | ApiError::Denied { .. } | ApiError::DeniedFor { .. } => {
                (403, "Forbidden")
            }
            ApiError::MethodNotAllowed => (405, "MethodNotAllowed"),
            ApiError::UnsupportedMediaType { .. } => (415, "UnsupportedMediaType"),
            ApiError::NotAcceptable => (406, "NotAcceptable"),
            ApiError::TooLarge { .. } | ApiError::TooManyOperations { .. } => (413, "RequestEntityTooLarge"),
            ApiError::Expired { .. } | ApiError::ExpiredPage { .. } => (410, "Expired"),
            ApiError::Disruption(_) | ApiError::TooManyRequests(_) => (429, "TooManyRequests"),
            ApiError::FutureRevision { .. } => (504, "Timeout"),
            ApiError::Unavailable(_) | ApiError::Starting => (503, "ServiceUnavailable"),
            ApiError::OutcomeUnknown(_) => (504, "Timeout"),
            ApiError::Internal(_) => (500, "InternalError"),
            ApiError::Webhook { code, .. } => (*code, ""),
        }
    }

    /// The value of the response's [`REASON_HEADER`].
    pub fn reason(&self) -> Option<Reason> {
        match self {
            ApiError::DeniedFor { reason, .. } => Some(*reason),
            ApiError::FieldConflict { .. } => Some(Reason::FieldManagerConflict),
            ApiError::CredentialExpired { .. } => Some(Reason::CredentialExpired),
            ApiError::NoSuchPath => Some(Reason::UnknownRoute),
            _ => None,
        }
    }

    /// Converts a decoding error in a patched object to a validation error on the patch.
    pub fn of_patched(self, kind: &crate::Kind, name: &str) -> ApiError {
        let ApiError::BadRequest(message) = self else { return self };
        let causes = vec![Cause { reason: "FieldValueInvalid", message, field: "patch".into() }];
        ApiError::Invalid { kind: kind.kind.into(), group: kind.group.into(), name: name.into(), causes }
    }

    /// The `Status` document of this error.
    pub fn to_status(&self) -> Value {
        let (code, reason) = self.code_and_reason();
        let mut status = json!({
            "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
            "message": self.to_string(), "reason": reason, "code": code,
        });

        match self {
            ApiError::Webhook { reason, .. } if reason.is_empty() => {
                status.as_object_mut().map(|status| status.remove("reason"));
            }
            ApiError::Webhook { reason, .. } => status["reason"] = json!(reason),
            _ => {}
        }

        if let ApiError::ExpiredPage { token } = self {
            status["metadata"]["continue"] = json!(token);
        }
        if let Some(details) = self.details() {
            status["details"] = details;
        }

        status
    }

    fn details(&self) -> Option<Value> {
        match self {
            ApiError::NotFound { resource, name }
            | ApiError::AlreadyExists { resource, name }
            | ApiError::Conflict { resource, name, .. }
            | ApiError::Denied { resource, name, .. }
            | ApiError::DeniedFor { resource, name, .. } => {
                let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
                let fields = [("name", name.as_str()), ("kind", plural), ("group", group)];
                Some(fields.into_iter().filter(|(_, value)| !value.is_empty()).collect())
            }
            ApiError::Invalid { kind, group, name, causes } => {
                let causes: Vec<Value> = causes
                    .iter()
                    .map(|cause| json!({"reason": cause.reason, "message": cause.message, "field": cause.field}))
                    .collect();
                let fields = [("name", name), ("group", group), ("kind", kind)];
                let mut details: Value = fields
                    .into_iter()
                    .filter(|(_, value)| !value.is_empty())
                    .map(|(key, value)| (key, value.as_str()))
                    .collect();

                details["causes"] = causes.into();
                Some(details)
            }
            ApiError::FieldConflict { causes, .. } => {
                let to_json = |cause: &Cause| json!({"reason": cause.reason, "message": cause.message, "field": cause.field});
                Some(json!({"causes": causes.iter().map(to_json).collect::<Value>()}))
            }
            ApiError::TooManyRequests(_) => Some(json!({"retryAfterSeconds": 1})),
            ApiError::Disruption(why) => {
                Some(json!({"causes": [{"reason": "DisruptionBudget", "message": why}]}))
            }
            ApiError::FutureRevision { .. } => Some(json!({
                "causes": [{"reason": "ResourceVersionTooLarge", "message": "Too large resource version"}],
                "retryAfterSeconds": 1,
            })),
            ApiError::Webhook { details, .. } => details.as_deref().cloned(),
            ApiError::NotAcceptable
            | ApiError::NoSuchPath
            | ApiError::MethodNotAllowed
            | ApiError::UnsupportedMediaType { .. } => Some(json!({})),
            ApiError::Unavailable(_) => Some(json!({"retryAfterSeconds": 1})),
            ApiError::Starting => Some(json!({
                "causes": [{"reason": STARTING, "message": self.to_string()}],
                "retryAfterSeconds": 1,
            })),
            _ => None,
        }
    }
}

/// The `Status` response for a completed deletion.
pub fn deleted_status(plural: &str, group: &str, name: &str, uid: &str) -> Value {
    let mut details = json!({"name": name, "kind": plural, "uid": uid});
    if !group.is_empty() {
        details["group"] = json!(group);
    }
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn not_found_matches_the_kubernetes_message() {
        let status =
            ApiError::NotFound { resource: "deployments.apps".into(), name: "web".into() }.to_status();
        assert_eq!(status["message"], "deployments.apps \"web\" not found");
        assert_eq!(status["details"], json!({"name": "web", "kind": "deployments", "group": "apps"}));
        assert_eq!(status["code"], 404);
    }

    #[test]
    fn a_reason_does_not_change_the_status() {
        let plain = ApiError::Denied { resource: "pods".into(), name: "web".into(), why: "no".into() };
        for reason in Reason::ALL {
            let error =
                ApiError::DeniedFor { reason, resource: "pods".into(), name: "web".into(), why: "no".into() };
            assert_eq!(error.to_status(), plain.to_status());
            assert_eq!(error.reason(), Reason::from_name(reason.name()));
        }
    }

    #[test]
    fn several_causes_are_listed_in_brackets() {
        let causes = vec![Cause::required("spec.a", ""), Cause::duplicate("spec.b", "x")];
        let error = ApiError::Invalid { kind: "Pod".into(), group: String::new(), name: "p".into(), causes };
        assert_eq!(
            error.to_string(),
            "Pod \"p\" is invalid: [spec.a: Required value, spec.b: Duplicate value: \"x\"]"
        );
    }
}
