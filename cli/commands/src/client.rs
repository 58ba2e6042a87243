//! HTTP client for the agent's API, on its Unix socket, through a kubeconfig or over SSH.
//!
//! Turns failures into error messages. It does not depend on any command.

pub mod expiry_warning;
pub mod kubeconfig;
mod local_reads;
mod plugin;
mod reasons;
mod remote;
pub mod tunnel;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::errors::Reason;
use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{ACCEPT, CONNECTION, CONTENT_TYPE, UPGRADE};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::net::UnixStream;

pub use api::skein_v1::escape;
use local_reads::LocalReads;
use remote::Remote;
pub use remote::ServerIndex;
use tunnel::Tunnel;

/// The number of retries while the agent is starting, and their interval.
const STARTING_RETRIES: usize = 20;
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for an agent to return.
const RESTART_TIMEOUT: Duration = Duration::from_secs(20);

const PERMISSIONS_HINT: &str =
    "list your permissions with 'skein auth can-i --list', and ask an administrator for more";
pub const OLDER_AGENT: &str = "the agent is older than this command: upgrade its node with 'skein upgrade FILE', or use that node's own 'skein'";

/// A request failed or was refused.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("{}", no_agent_message(path, cause))]
    NoAgent { path: PathBuf, cause: std::io::Error },
    /// The kubeconfig is unusable, or none of its nodes can be reached. Nothing was sent.
    #[error("{0}")]
    Unreachable(String),
    #[error("lost the connection to the agent: {0}; the operation may have completed")]
    Broken(String),
    /// An error response. `object` is the name of the object that its `Status` is about.
    #[error("{message}")]
    Api { code: u16, message: String, reason: Option<Reason>, object: Option<String> },
    /// The agent is starting and did not process the request.
    #[error("{0}")]
    Starting(String),
    #[error("invalid response from the agent: {0}")]
    InvalidResponse(String),
}

fn no_agent_message(path: &Path, cause: &std::io::Error) -> String {
    let drill = path.parent().and_then(|run| crate::platform::current().running_drill(run));
    if let Some(drill) = drill.filter(|drill| drill.kind != api::skein_v1::DrillKind::Isolate) {
        return format!(
            "a drill has stopped the agent on this node for another {}s: use another node, or run 'skein chaos stop'",
            drill.remaining_seconds
        );
    }

    let path = path.display();
    match cause.kind() {
        ErrorKind::PermissionDenied => format!(
            "only root can connect to the agent at {path}: use 'sudo', or save the output of 'sudo skein kubeconfig' as ~/.kube/config"
        ),
        _ => format!(
            "cannot connect to the agent at {path}: {cause}\n  start it with 'systemctl start skein' or 'skein agent', or specify its socket with --socket. If it keeps exiting, check 'journalctl -u skein'\n  to use a cluster on other machines, specify --kubeconfig"
        ),
    }
}

impl ClientError {
    /// Whether no agent could be reached, so that further requests would fail too.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, ClientError::NoAgent { .. } | ClientError::Unreachable(_))
    }

    /// The HTTP status of an API error.
    pub fn code(&self) -> Option<u16> {
        match self {
            ClientError::Api { code, .. } => Some(*code),
            _ => None,
        }
    }

    /// The reason of an API error, if it has one.
    pub fn reason(&self) -> Option<Reason> {
        match self {
            ClientError::Api { reason, .. } => *reason,
            _ => None,
        }
    }

    /// Whether the agent lacks the endpoint. A user who lacks some permission gets 403 for that instead of 404.
    pub fn is_unknown_endpoint(&self) -> bool {
        self.reason() == Some(Reason::UnknownRoute)
    }
}

pub type Body = BoxBody<Bytes, std::io::Error>;

/// A client of one cluster.
#[derive(Debug, Clone)]
pub struct Client {
    transport: Transport,
    local_reads: Option<LocalReads>,
}

#[derive(Debug, Clone)]
enum Transport {
    Socket(PathBuf),
    /// The socket of Docker's Engine API, which also serves remote builds.
    Engine(PathBuf),
    Remote(Arc<Remote>),
    Tunnel(Arc<Tunnel>),
    /// Why the kubeconfig cannot be used.
    Unusable(String),
}

/// A response with its warnings.
pub struct ApiResponse {
    pub value: Value,
    pub warnings: Vec<String>,
}

/// Converts a response to its type in [`api::skein_v1`].
pub fn decode<T: DeserializeOwned>(response: Value) -> Result<T, ClientError> {
    serde_json::from_value(response).map_err(|error| ClientError::InvalidResponse(error.to_string()))
}

/// Reads a JSON response body.
pub async fn read_json(body: Incoming) -> Result<Value, ClientError> {
    let bytes = body.collect().await.map_err(|error| ClientError::Broken(error.to_string()))?.to_bytes();
    serde_json::from_slice(&bytes).map_err(|error| ClientError::InvalidResponse(error.to_string()))
}

pub fn full_body(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed()
}

async fn send_to_socket(path: &Path, request: Request<Body>) -> Result<Response<Incoming>, ClientError> {
    let stream =
        UnixStream::connect(path).await.map_err(|cause| ClientError::NoAgent { path: path.into(), cause })?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(connection_error)?;
    spawn(async move {
        let _ = connection.with_upgrades().await;
    });

    sender.send_request(request).await.map_err(connection_error)
}

/// The advice for the agent's own socket does not apply to Docker's.
fn engine_error(error: ClientError) -> ClientError {
    match error {
        ClientError::NoAgent { path, cause } => {
            ClientError::Unreachable(format!("cannot connect to {}: {cause}", path.display()))
        }
        other => other,
    }
}

fn connection_error(error: hyper::Error) -> ClientError {
    ClientError::Broken(error.to_string())
}

impl Client {
    pub fn local(socket: PathBuf) -> Client {
        Client { transport: Transport::Socket(socket), local_reads: None }
    }

    pub fn engine(socket: PathBuf) -> Client {
        Client { transport: Transport::Engine(socket), local_reads: None }
    }

    pub fn remote(context: Result<kubeconfig::Context, String>) -> Client {
        let transport = context
            .map_or_else(Transport::Unusable, |context| Transport::Remote(Arc::new(Remote::new(context))));
        Client { transport, local_reads: None }
    }

    pub fn tunnel(tunnel: Tunnel) -> Client {
        Client { transport: Transport::Tunnel(Arc::new(tunnel)), local_reads: None }
    }

    /// The agent's socket, unless the client uses a kubeconfig.
    pub fn socket(&self) -> Option<&Path> {
        match &self.transport {
            Transport::Socket(path) => Some(path),
            _ => None,
        }
    }

    /// Whether the client uses a kubeconfig, so that this machine is not known to be a node.
    pub fn is_remote(&self) -> bool {
        self.socket().is_none()
    }

    /// The kubeconfig's context, if the client uses one.
    pub fn context(&self) -> Option<&kubeconfig::Context> {
        match &self.transport {
            Transport::Remote(remote) => Some(&remote.context),
            _ => None,
        }
    }

    /// The namespace of the kubeconfig's context.
    pub fn namespace(&self) -> Option<&str> {
        self.context()?.namespace.as_deref()
    }

    /// Adds the remedy to an error of authentication or authorization, or to that of an older agent.
    fn with_remedy(&self, code: u16, reason: Option<Reason>, message: String) -> String {
        match (&self.transport, code) {
            (Transport::Remote(remote), 401) if remote.context.plugin.is_some() => format!(
                "{message}: the cluster does not accept the credential from the plugin of the {}; sign in again, or ask an administrator to find the reason with a TokenReview (see \"Signing in\" in the manual)",
                remote.context.title
            ),
            (Transport::Remote(remote), 401) if reason == Some(Reason::CredentialExpired) => format!(
                "{message}; ask an administrator for a new kubeconfig to replace the {}",
                remote.context.title
            ),
            (Transport::Remote(remote), 401) => format!(
                "{message}: the credential in the {} is invalid, expired or revoked; ask an administrator for a new kubeconfig",
                remote.context.title
            ),
            (Transport::Remote(_), 403) if reason == Some(Reason::MissingPermission) => {
                format!("{message}\n  {PERMISSIONS_HINT}")
            }
            (_, 403) if reason == Some(Reason::UnknownRoute) => {
                format!(
                    "{message}\n  the agent may be older than this command. Otherwise, {PERMISSIONS_HINT}"
                )
            }
            (_, 404) if reason == Some(Reason::UnknownRoute) => OLDER_AGENT.into(),
            _ => message,
        }
    }

    /// Sends a request; the response body is still to be read. An error status is returned as an error.
    pub async fn send(&self, request: Request<Body>) -> Result<Response<Incoming>, ClientError> {
        let is_endpoint = reasons::is_for_endpoint(&request);
        let response = match &self.transport {
            Transport::Socket(path) => send_to_socket(path, request).await?,
            Transport::Engine(path) => send_to_socket(path, request).await.map_err(engine_error)?,
            Transport::Remote(remote) => Box::pin(remote.send(request)).await?,
            Transport::Tunnel(tunnel) => Box::pin(tunnel.send(request)).await?,
            Transport::Unusable(reason) => return Err(ClientError::Unreachable(reason.clone())),
        };

        expiry_warning::print_once(response.headers());

        let code = response.status().as_u16();
        if code < 400 {
            return Ok(response);
        }

        let (head, body) = response.into_parts();
        let body = body.collect().await.map_err(connection_error)?.to_bytes();
        let status: Value = serde_json::from_slice(&body).unwrap_or(Value::Null);
        let message = status["message"]
            .as_str()
            .map(String::from)
            .unwrap_or_else(|| String::from_utf8_lossy(&body).trim().to_string());

        if status["details"]["causes"][0]["reason"] == api::errors::STARTING {
            return Err(ClientError::Starting(message));
        }

        let reason = reasons::of_response(&head, &message, is_endpoint);
        let message = self.with_remedy(code, reason, message);
        let object = status["details"]["name"].as_str().map(String::from);
        Err(ClientError::Api { code, message, reason, object })
    }

    /// Sends a request, and retries while the agent is starting.
    pub async fn send_with_retries(
        &self,
        make_request: impl Fn() -> Result<Request<Body>, hyper::http::Error>,
    ) -> Result<Response<Incoming>, ClientError> {
        let mut retries = 0;
        loop {
            let request = make_request().map_err(|error| ClientError::Broken(error.to_string()))?;
            match self.send(request).await {
                Err(ClientError::Starting(_)) if retries < STARTING_RETRIES => {}
                other => return other,
            }

            if retries == 0 {
                crate::output::warn("the agent on this node is starting: waiting for it");
            }

            retries += 1;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Waits for a restarting agent, for example during an upgrade.
    pub async fn wait_for_agent(&self) -> Result<(), ClientError> {
        retry_across_restart(|| self.get("/version")).await.map(drop)
    }

    /// Upgrades a connection to another protocol.
    pub async fn upgrade(&self, path: &str, protocol: &str) -> Result<TokioIo<Upgraded>, ClientError> {
        let make_request = || {
            let request = request_builder(Method::POST, path).header(CONNECTION, "upgrade");
            request.header(UPGRADE, protocol).body(full_body(Vec::new()))
        };
        let response = self.send_with_retries(make_request).await?;
        let upgraded = hyper::upgrade::on(response).await;

        Ok(TokioIo::new(upgraded.map_err(|error| ClientError::Broken(error.to_string()))?))
    }

    /// A request with a JSON response.
    pub async fn request_json(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: Vec<u8>,
    ) -> Result<ApiResponse, ClientError> {
        self.request_json_accepting(method, path, content_type, body, "application/json").await
    }

    pub async fn request_json_accepting(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        body: Vec<u8>,
        accept: &str,
    ) -> Result<ApiResponse, ClientError> {
        let body = Bytes::from(body);
        let make_request = || {
            let request = request_builder(method.clone(), path).header(CONTENT_TYPE, content_type);
            request.header(ACCEPT, accept).body(full_body(body.clone()))
        };
        let response = self.send_with_retries(make_request).await?;
        let warnings = response.headers().get_all("warning").iter().filter_map(|value| value.to_str().ok());
        let warnings = warnings.map(warning_text).filter(|text| !expiry_warning::matches(text)).collect();

        Ok(ApiResponse { value: read_json(response.into_body()).await?, warnings })
    }

    pub async fn get(&self, path: &str) -> Result<Value, ClientError> {
        match self.request_json(Method::GET, &self.read_path(path), "application/json", Vec::new()).await {
            Ok(response) => Ok(response.value),
            Err(error) => Box::pin(self.retry_locally(path, error)).await,
        }
    }

    /// A GET with a typed response.
    pub async fn fetch<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        decode(self.get(path).await?)
    }

    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, ClientError> {
        decode(self.send_json(Method::POST, path, json!(body)).await?)
    }

    pub async fn put<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, ClientError> {
        decode(self.send_json(Method::PUT, path, json!(body)).await?)
    }

    pub async fn delete<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        decode(self.request_json(Method::DELETE, path, "application/json", Vec::new()).await?.value)
    }

    async fn send_json(&self, method: Method, path: &str, body: Value) -> Result<Value, ClientError> {
        Ok(self.request_json(method, path, "application/json", body.to_string().into_bytes()).await?.value)
    }

    /// One attempt, for callers that expect the agent to restart and retry by themselves: it does not wait or warn.
    pub async fn poll(&self, path: &str) -> Result<Value, ClientError> {
        let request =
            request_builder(Method::GET, path).header(ACCEPT, "application/json").body(full_body(Vec::new()));
        let response = self.send(request.map_err(|error| ClientError::Broken(error.to_string()))?).await?;
        read_json(response.into_body()).await
    }

    /// A table of a collection or an object.
    pub async fn get_table(&self, path: &str) -> Result<Value, ClientError> {
        let accept = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
        Ok(self
            .request_json_accepting(Method::GET, path, "application/json", Vec::new(), accept)
            .await?
            .value)
    }

    /// The whole body of a response that is not JSON.
    pub async fn get_bytes(&self, path: &str) -> Result<Bytes, ClientError> {
        let body = self.stream(path, "*/*").await?.collect().await;
        Ok(body.map_err(|error| ClientError::Broken(error.to_string()))?.to_bytes())
    }

    /// A streamed response body.
    pub async fn stream(&self, path: &str, accept: &str) -> Result<Incoming, ClientError> {
        let make_request =
            || request_builder(Method::GET, path).header(ACCEPT, accept).body(full_body(Vec::new()));
        Ok(self.send_with_retries(make_request).await?.into_body())
    }
}

/// Repeats a read until a restarting agent answers it. An agent that is stopping may answer one request and drop
/// the next, so waiting for it beforehand is not enough.
pub async fn retry_across_restart<T, F: Future<Output = Result<T, ClientError>>>(
    read: impl Fn() -> F,
) -> Result<T, ClientError> {
    let started_at = portable::clock::monotonic();
    loop {
        match read().await {
            Err(error)
                if (error.is_unreachable()
                    || matches!(error, ClientError::Broken(_) | ClientError::Starting(_)))
                    && portable::clock::monotonic().duration_since(started_at) < RESTART_TIMEOUT =>
            {
                tokio::time::sleep(RETRY_INTERVAL).await
            }
            result => return result,
        }
    }
}

/// Extracts the text from a `Warning` header, `299 - "TEXT"`, in which quotes are escaped.
fn warning_text(header: &str) -> String {
    let quoted_text = header.strip_prefix("299 - ").unwrap_or(header);
    let escaped_text =
        quoted_text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(quoted_text);
    escaped_text.replace("\\\"", "\"").replace("\\\\", "\\")
}

pub fn request_builder(method: Method, path: &str) -> hyper::http::request::Builder {
    Request::builder()
        .method(method)
        .uri(path)
        .header("host", "skein")
        .header("user-agent", concat!("skein/", env!("CARGO_PKG_VERSION")))
}

/// Starts a connection's task.
#[expect(clippy::disallowed_methods, reason = "the connection of one request; ends with it")]
pub fn spawn(future: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(future);
}

/// Reads newline-delimited JSON from a stream.
pub struct Lines {
    body: Incoming,
    buffer: Vec<u8>,
}

impl Lines {
    pub fn new(body: Incoming) -> Lines {
        Lines { body, buffer: Vec::new() }
    }

    pub async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(newline) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=newline).collect();
                return serde_json::from_slice(&line).ok();
            }

            let frame = self.body.frame().await?.ok()?;
            if let Some(bytes) = frame.data_ref() {
                self.buffer.extend_from_slice(bytes);
            }
        }
    }
}
