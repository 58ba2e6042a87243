//! The audit log: who wrote, executed, read a Secret, pushed or failed to log in (docs/security/access-control.md).
//!
//! Entries are Kubernetes audit events at the level `Metadata`: they never contain a body or a header's credentials.

mod files;

use std::sync::Arc;

use agent_cluster::clock;
use agent_objects::access::{Attributes, Caller, User};
use api::skein_v1::Endpoint;
use hyper::Request;
use hyper::header::{AUTHORIZATION, USER_AGENT};
use serde_json::{Value, json};

use super::listen::Connection;
use super::path::Query;
pub use files::AuditLog;

/// The query parameters that are logged. Others, such as a command's arguments, may hold secrets.
const LOGGED_PARAMETERS: [&str; 10] =
    ["container", "digest", "dryRun", "force", "from", "labelSelector", "name", "names", "ports", "signal"];
/// Longest text that a client can put in one field.
const MAX_FIELD_BYTES: usize = 512;

fn truncate(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_FIELD_BYTES)]
}

/// Whether an allowed request is logged.
pub fn is_notable(attributes: &Attributes<'_>) -> bool {
    let Attributes { verb, group, resource, subresource, .. } = *attributes;
    match (group, resource) {
        ("", "secrets") => true,
        _ if subresource == "proxy" => resource != "nodes",
        // Reviews store nothing, and clients renew their leases every few seconds.
        ("authentication.k8s.io" | "authorization.k8s.io", _) => false,
        ("coordination.k8s.io", "leases") if matches!(verb, "update" | "patch") => false,
        _ => attributes.path.is_none() && !matches!(verb, "get" | "list" | "watch"),
    }
}

/// One request's entry. It is written when dropped, so a client cannot avoid it by disconnecting.
pub struct Entry {
    log: AuditLog,
    received_at: jiff::Timestamp,
    method: hyper::Method,
    uri: hyper::Uri,
    connection: Option<Connection>,
    user_agent: Option<hyper::header::HeaderValue>,
    has_credentials: bool,
    /// The verb and the object, once the request is known to be notable or denied.
    verb_and_object: Option<(String, Value)>,
    /// Who authenticated, or whose login failed.
    pub user: Option<User>,
    pub impersonated: Option<User>,
    pub caller: Option<Arc<Caller>>,
    /// `None` if the client disconnected before the response.
    pub code: Option<u16>,
}

impl Entry {
    pub fn begin<B>(log: &AuditLog, request: &Request<B>) -> Entry {
        let connection = request.extensions().get::<Connection>().cloned();
        let has_certificate = connection.as_ref().is_some_and(|connection| connection.has_certificate);
        let user = connection.as_ref().and_then(|connection| connection.rejected_subject.as_deref().cloned());
        Entry {
            log: log.clone(),
            received_at: clock::wall(),
            method: request.method().clone(),
            uri: request.uri().clone(),
            connection,
            user_agent: request.headers().get(USER_AGENT).cloned(),
            has_credentials: has_certificate
                || request.headers().contains_key(AUTHORIZATION)
                || super::tokens::is_in_subprotocol(request.headers()),
            verb_and_object: None,
            user,
            impersonated: None,
            caller: None,
            code: None,
        }
    }

    /// Whether the request only reads a status, although it needs every permission and so looks like a write.
    pub fn is_status_poll(&self) -> bool {
        self.method == hyper::Method::GET && self.uri.path() == Endpoint::GetRotation.path()
    }

    /// Marks the request for logging.
    pub fn describe(&mut self, attributes: &Attributes<'_>) {
        let Attributes { verb, group, resource, subresource, namespace, name, .. } = *attributes;
        let fields = [
            ("apiGroup", group),
            ("resource", resource),
            ("subresource", subresource),
            ("namespace", namespace),
            ("name", name),
        ];

        let fields = fields.into_iter().filter(|(_, value)| !value.is_empty());
        self.verb_and_object =
            Some((truncate(verb).into(), fields.map(|(key, value)| (key, truncate(value))).collect()));
    }

    fn request_uri(&self, is_proxy: bool) -> String {
        let path = self.uri.path();
        if is_proxy {
            // The rest belongs to the proxied server.
            return super::proxy::split_path(path).0.into();
        }

        let query = Query::parse(self.uri.query());
        let logged_parameters = LOGGED_PARAMETERS
            .iter()
            .chain(&["command"])
            .filter_map(|name| Some(format!("{name}={}", query.get(name)?)));

        // Of a command, only the program.
        let logged_parameters =
            logged_parameters.map(|pair| pair.split(' ').next().unwrap_or("").to_string());
        format!("{path}?{}", logged_parameters.collect::<Vec<_>>().join("&")).trim_end_matches('?').into()
    }

    fn build_event(&mut self) -> Value {
        let (verb, mut object) = self
            .verb_and_object
            .take()
            .unwrap_or_else(|| (truncate(self.method.as_str()).to_lowercase(), json!({})));

        let is_proxy = object["subresource"] == "proxy" || self.uri.path().contains("/proxy/");
        let mut event = json!({
            "kind": "Event", "apiVersion": "audit.k8s.io/v1", "level": "Metadata", "auditID": clock::uuid(),
            "stage": if self.code.is_some() { "ResponseComplete" } else { "RequestReceived" },
            "requestURI": truncate(&self.request_uri(is_proxy)), "verb": verb,
            "user": self.user.as_ref().map_or(json!({}), User::info),
            "requestReceivedTimestamp": format!("{:.6}", self.received_at), "stageTimestamp": format!("{:.6}", clock::wall()),
        });

        let mut annotations = None;
        if let Some(notes) = self.caller.as_ref().map(|caller| caller.notes()) {
            if let Some(name) = &notes.created_name {
                object["name"] = json!(name);
            }
            annotations = (!notes.annotations.is_empty()).then(|| json!(notes.annotations));
        }

        let agent_value = self
            .user_agent
            .as_ref()
            .map(|agent_value| json!(truncate(&String::from_utf8_lossy(agent_value.as_bytes()))));
        for (field, value) in [
            ("objectRef", (!object["resource"].is_null()).then_some(object)),
            ("impersonatedUser", self.impersonated.as_ref().map(User::info)),
            (
                "sourceIPs",
                self.connection.as_ref().and_then(|connection| connection.peer).map(|peer| json!([peer])),
            ),
            ("userAgent", agent_value),
            ("responseStatus", self.code.map(|code| json!({"metadata": {}, "code": code}))),
            ("annotations", annotations),
        ] {
            if let Some(value) = value {
                event[field] = value;
            }
        }

        event
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        // A client without credentials has not tried to log in: registry clients always start that way.
        let is_failed_login = self.code == Some(401) && self.has_credentials;
        let is_denied = is_failed_login || (self.code == Some(403) && self.caller.is_none());
        if is_denied || (self.verb_and_object.is_some() && self.code != Some(401)) {
            let event = self.build_event();
            self.log.write(is_denied, event);
        }

        let deletions = self.caller.as_ref().map(|caller| std::mem::take(&mut caller.notes().deletions));
        for deletion in deletions.unwrap_or_default() {
            self.describe(
                &Attributes::kind("delete", deletion.kind).named(&deletion.namespace, &deletion.name),
            );
            self.code = deletion.code;

            let event = self.build_event();
            self.log.write(deletion.is_denied, event);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_has_no_arguments_credentials_or_proxied_paths() {
        let directory = tempfile::tempdir().unwrap();
        let log = AuditLog::open(directory.path());
        for (uri, expected) in [
            (
                "/pods/p/exec?command=mysql&command=-phunter2&container=c",
                "/pods/p/exec?container=c&command=mysql",
            ),
            ("/pods/p/exec?command=mysql+-phunter2", "/pods/p/exec?command=mysql"),
            ("/api/v1/namespaces/a/pods/p/proxy/hunter2?name=hunter2", "/api/v1/namespaces/a/pods/p/proxy"),
        ] {
            let request = Request::get(uri).header(AUTHORIZATION, "Bearer hunter2").body(()).unwrap();
            let event = Entry::begin(&log, &request).build_event();
            assert_eq!(
                (&event["requestURI"], &event["stage"]),
                (&json!(expected), &json!("RequestReceived"))
            );
            assert!(!event.to_string().contains("hunter2"), "{event}");
        }
    }
}
