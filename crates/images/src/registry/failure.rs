//! Explains a registry's unsuccessful response.

use http_client::Redirected;
use hyper::body::Incoming;
use hyper::{Response, StatusCode};

use super::http;
use super::{MAX_RESPONSE_BYTES, Registry, RegistryError, Server, retry_after};

/// Messages that add nothing to the status.
const GENERIC_MESSAGES: [&str; 4] =
    ["authentication required", "unauthorized", "denied", "requested access to the resource is denied"];

impl Registry {
    /// `what` is the request's path after the image's.
    pub(super) async fn error_from_response(
        &self,
        server: &Server,
        response: Response<Incoming>,
        what: &str,
    ) -> RegistryError {
        let (head, body) = response.into_parts();
        let body = http::read_to_end(body, &self.name, MAX_RESPONSE_BYTES).await.unwrap_or_default();
        let json: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        let message =
            ["/errors/0/message", "/details"].iter().find_map(|pointer| json.pointer(pointer)?.as_str());

        let text = message.map_or_else(|| String::from_utf8_lossy(&body).into_owned(), String::from);
        let text = server.credentials.iter().fold(text, |text, credential| credential.redact(text));
        let explanation = one_line(&text);

        match (head.status, head.extensions.get::<Redirected>()) {
            // A CDN takes no login, and a registry responds in JSON.
            (StatusCode::FORBIDDEN, Some(Redirected(origin))) => {
                RegistryError::Blocked { server: origin.clone(), message: explanation }
            }
            (StatusCode::FORBIDDEN, None) if json.is_null() && !body.is_empty() => RegistryError::Blocked {
                server: format!("registry {}", server.host.authority()),
                message: explanation,
            },
            (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => match message {
                Some(message) if !GENERIC_MESSAGES.contains(&message.to_lowercase().as_str()) => {
                    RegistryError::Explained {
                        denial: self.denial_error(server).into(),
                        message: explanation,
                    }
                }
                _ => self.denial_error(server),
            },
            (StatusCode::NOT_FOUND, _) => {
                let separator = if self.digest.is_some() { '@' } else { ':' };
                let image = format!("{}{separator}{}", self.path, self.tag_or_digest);
                let what = match what.split('/').next() {
                    Some("blobs") => format!("{what} of {image}"),
                    Some("tags") => format!("repository {}", self.path),
                    _ => image,
                };
                RegistryError::NotFound { registry: self.name.clone(), what }
            }
            (status, _) => RegistryError::Status {
                server: self.name.clone(),
                status,
                message: explanation,
                retry_after: retry_after::from_headers(&head.headers),
            },
        }
    }

    pub(super) fn denial_error(&self, server: &Server) -> RegistryError {
        let registry = if server.host.is_mirror { server.host.authority() } else { &self.name };
        let registry = registry.to_string();
        let path = self.path.clone();
        match (self.is_for_push, server.credentials.is_empty()) {
            (false, true) => RegistryError::Anonymous { registry, path },
            (false, false) => RegistryError::Unauthorized { registry, path },
            (true, true) => RegistryError::AnonymousPush { registry, path },
            (true, false) => RegistryError::PushDenied { registry, path },
        }
    }
}

fn one_line(text: &str) -> String {
    let text: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(200).collect();
    if text.trim().is_empty() { "no reason given".into() } else { text.trim().into() }
}
