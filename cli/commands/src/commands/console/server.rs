//! The console's HTTP server: static files, sign-in, forwarding to the API, and the commands that it runs.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderValue, UPGRADE, WARNING};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::spawn_local;

use super::drains::Drains;
use super::guard::{self, Sessions};
use super::manifests;
use super::routes::{self, Operation, Transport};
use super::{assets, stacks, stream};
use crate::client::{self, Body, Client, ClientError, full_body};
use crate::commands::docker::stack::upload::UploadError;

const JSON: &str = "application/json";
/// The API's own limit.
const MAX_BODY_BYTES: usize = 3 << 20;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Sent with every response.
const SECURITY_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
         trusted-types 'none'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    // With `no-referrer`, browsers send `Origin: null`.
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

pub struct Server {
    client: Client,
    address: SocketAddr,
    namespace: Option<String>,
    sessions: Mutex<Sessions>,
    drains: Mutex<Drains>,
}

impl Server {
    pub fn new(client: Client, address: SocketAddr, namespace: Option<String>) -> Server {
        let sessions = Mutex::new(Sessions::new(random_token()));
        Server { client, address, namespace, sessions, drains: Mutex::default() }
    }

    /// The address with the unused login token. Browsers do not send the fragment in requests.
    pub fn link(&self) -> String {
        format!("http://{}/#login={}", self.address, self.sessions().login_token())
    }

    /// Never returns. It needs a `LocalSet`, because the futures of commands are not `Send`.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) {
        loop {
            let Ok((connection, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };

            let _ = connection.set_nodelay(true);
            let server = Arc::clone(&self);
            let service = service_fn(move |request| {
                let server = Arc::clone(&server);
                async move {
                    let mut response = server.respond(request).await;
                    for (name, value) in SECURITY_HEADERS {
                        response.headers_mut().insert(name, HeaderValue::from_static(value));
                    }
                    Ok::<_, !>(response)
                }
            });

            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .serve_connection(TokioIo::new(connection), service);
            spawn_local(async move {
                let _ = connection.with_upgrades().await;
            });
        }
    }

    fn sessions(&self) -> MutexGuard<'_, Sessions> {
        self.sessions.lock()
    }

    async fn respond(&self, request: Request<Incoming>) -> Response<Body> {
        let path = request.uri().path();
        let is_get = request.method() == Method::GET;
        if let Err(reason) = guard::check_origin(request.headers(), is_get) {
            return failure(StatusCode::FORBIDDEN, reason);
        }
        if is_get && let Some((media, content)) = assets::find(path) {
            return response(StatusCode::OK, media, content);
        }
        if path == "/session" && request.method() == Method::POST {
            return self.sign_in(&request);
        }

        if !self.sessions().is_signed_in(request.headers()) {
            return failure(StatusCode::UNAUTHORIZED, "open the link that 'skein console' printed last");
        }

        let uri = request.uri().clone();
        if let Some(operation) = routes::operation(request.method().as_str(), uri.path()) {
            return self.perform(operation, uri.query().unwrap_or(""), request.into_body()).await;
        }

        let is_upgrade = is_get && request.headers().contains_key(UPGRADE);
        let target = request.uri().path_and_query().map(ToString::to_string).unwrap_or_default();
        match routes::find(if is_upgrade { "WEBSOCKET" } else { request.method().as_str() }, path) {
            None => failure(StatusCode::NOT_FOUND, "the console does not forward this request"),
            Some(Transport::Request) => self
                .forward(&target, request)
                .await
                .unwrap_or_else(|error| failure(stream::status_of(&error), &error.to_string())),
            Some(transport) => stream::accept(self.client.clone(), transport, target, request)
                .unwrap_or_else(|| failure(StatusCode::BAD_REQUEST, "invalid WebSocket handshake")),
        }
    }

    fn sign_in(&self, request: &Request<Incoming>) -> Response<Body> {
        let session = random_token();
        if !self.sessions().sign_in(request.headers(), &session, random_token()) {
            return failure(StatusCode::UNAUTHORIZED, "the link is invalid or has already been used");
        }

        println!("A browser signed in. For another one, use {}", self.link());
        let body = json!({"token": session, "namespace": self.namespace});
        response(StatusCode::OK, JSON, body.to_string())
    }

    async fn perform(&self, operation: Operation<'_>, query: &str, body: Incoming) -> Response<Body> {
        match operation {
            Operation::Manifests(mode, namespace) => return self.apply(mode, namespace.into(), body).await,
            Operation::DeployStack(namespace) => return self.deploy_stack(namespace.into(), body).await,
            Operation::RemoveStack { namespace, name } => {
                return self.remove_stack(namespace.into(), name.into()).await;
            }
            Operation::ListDrains => {}
            Operation::StartDrain(node) => {
                if let Err(reason) = self.drains.lock().start(self.client.clone(), node, query) {
                    return failure(StatusCode::BAD_REQUEST, &reason);
                }
            }
            Operation::StopDrain(node) => self.drains.lock().stop(node),
        }

        response(StatusCode::OK, JSON, self.drains.lock().status().to_string())
    }

    async fn apply(&self, mode: manifests::Mode, namespace: String, body: Incoming) -> Response<Body> {
        let Ok(body) = Limited::new(body, MAX_BODY_BYTES).collect().await else {
            return failure(
                StatusCode::PAYLOAD_TOO_LARGE,
                "the text is larger than 3 MiB: use 'skein apply'",
            );
        };

        // In a task of its own, so that closing the page does not leave half of the objects applied.
        let client = self.client.clone();
        let task =
            spawn_local(async move { manifests::apply(&client, namespace, &body.to_bytes(), mode).await });

        match task.await {
            Ok(entries) => response(StatusCode::OK, JSON, json!(entries).to_string()),
            Err(error) => failure(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
        }
    }

    async fn deploy_stack(&self, namespace: String, body: Incoming) -> Response<Body> {
        let Ok(body) = Limited::new(body, MAX_BODY_BYTES).collect().await else {
            return failure(StatusCode::PAYLOAD_TOO_LARGE, &UploadError::TooLarge.to_string());
        };
        let request = match serde_json::from_slice(&body.to_bytes()) {
            Ok(request) => request,
            Err(error) => return failure(StatusCode::BAD_REQUEST, &format!("invalid request: {error}")),
        };

        // In a task of its own, so that closing the page does not leave half of the stack.
        let client = self.client.clone();
        let task = spawn_local(async move { stacks::deploy(&client, &namespace, &request).await });

        match task.await {
            Ok(report) => response(StatusCode::OK, JSON, json!(report).to_string()),
            Err(error) => failure(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
        }
    }

    async fn remove_stack(&self, namespace: String, name: String) -> Response<Body> {
        // In a task of its own, so that closing the page does not leave half of the stack.
        let client = self.client.clone();
        let task = spawn_local(async move { stacks::remove(&client, &namespace, &name).await });

        match task.await {
            Ok(Ok(lines)) => response(StatusCode::OK, JSON, json!(lines).to_string()),
            Ok(Err(reason)) => failure(StatusCode::BAD_REQUEST, &reason),
            Err(error) => failure(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
        }
    }

    /// Passes on no header but the content type and warnings: the browser cannot impersonate a user, and never
    /// renders a response.
    async fn forward(&self, target: &str, request: Request<Incoming>) -> Result<Response<Body>, ClientError> {
        let (head, body) = request.into_parts();
        let Ok(body) = Limited::new(body, MAX_BODY_BYTES).collect().await else {
            return Ok(failure(StatusCode::PAYLOAD_TOO_LARGE, "the request is larger than 3 MiB"));
        };

        let media = head.headers.get(CONTENT_TYPE).cloned().unwrap_or(HeaderValue::from_static(JSON));
        let request = client::request_builder(head.method, target).header(ACCEPT, routes::accept(target));
        let request = request.header(CONTENT_TYPE, media);

        let request = request.body(full_body(body.to_bytes()));
        let request = request.map_err(|error| ClientError::Broken(error.to_string()))?;
        let (head, body) = self.client.send(request).await?.into_parts();
        let mut response =
            response(head.status, JSON, "").map(|_| body.map_err(std::io::Error::other).boxed());

        for warning in head.headers.get_all(WARNING) {
            response.headers_mut().append(WARNING, warning.clone());
        }

        Ok(response)
    }
}

fn random_token() -> String {
    let mut bytes = [0; 18];
    portable::clock::fill_random(&mut bytes);
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

fn response(status: StatusCode, media: &'static str, content: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(full_body(content));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media));
    response
}

fn failure(status: StatusCode, message: &str) -> Response<Body> {
    response(status, JSON, json!({"message": message}).to_string())
}
