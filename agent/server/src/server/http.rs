//! HTTP helpers: bodies, headers and content negotiation.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use agent_cluster::client_limits::{Claim, Refusal, Resource, Share};
use agent_cluster::clock::spawn;
use api::errors::{ApiError, REASON_HEADER, Reason};
use bytes::Bytes;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Frame, Incoming};
use hyper::header::{ACCEPT, CONTENT_TYPE, EXPECT, HeaderName, HeaderValue};
use hyper::{Request, Response};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::mpsc;

/// The type of every response.
pub type HttpResponse = Response<BoxBody<Bytes, io::Error>>;
/// A response, or an error that becomes a `Status` document.
pub type Reply = Result<HttpResponse, ApiError>;

/// Longest body of a write. Kubernetes' own limit is 3 MiB.
pub const MAX_BODY_BYTES: usize = 3 << 20;
/// Idle timeout of a request body.
const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a rejected body is drained, so that its sender receives the response.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the response waits for the drain, and the drain's idle timeout after that.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

const OPENAPI_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2@v1.0+protobuf";

/// The response format that the client accepts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Accept {
    pub table: bool,
    pub aggregated: bool,
    pub metadata_only: bool,
    /// The client would rather have had a list of metadata in protobuf, as Go's would.
    pub prefers_protobuf: bool,
    /// What kubectl wants of `/openapi/v2`.
    pub openapi_protobuf: bool,
    /// None of the accepted formats can be served.
    pub is_unacceptable: bool,
}

impl Accept {
    pub fn from_request<B>(request: &Request<B>) -> Accept {
        let text = request.headers().get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or("*/*");
        Accept::parse(text)
    }

    /// The first entry that can be served wins.
    fn parse(text: &str) -> Accept {
        let mut accept = Accept::default();
        for entry in text.split(',').map(str::trim) {
            let mut parts = entry.split(';').map(str::trim);
            let media_type = parts.next().unwrap_or("");
            let form = parts.find_map(|part| part.strip_prefix("as="));
            match (media_type, form) {
                ("application/json", Some("Table")) => accept.table = true,
                ("application/json", Some("APIGroupDiscoveryList"))
                    if entry.contains("v=v2;") || entry.ends_with("v=v2") =>
                {
                    accept.aggregated = true
                }
                ("application/json", Some("PartialObjectMetadata" | "PartialObjectMetadataList")) => {
                    accept.metadata_only = true
                }
                (OPENAPI_PROTOBUF, None) => accept.openapi_protobuf = true,
                ("application/json" | "application/*" | "*/*", None) => {}
                (api::protobuf::MEDIA_TYPE, Some("PartialObjectMetadataList")) => {
                    accept.prefers_protobuf = true;
                    continue;
                }
                _ => continue,
            }

            return accept;
        }

        accept.is_unacceptable = !text.contains("text/plain");
        accept
    }
}

pub fn full_body(bytes: impl Into<Bytes>) -> BoxBody<Bytes, io::Error> {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed()
}

fn with_content_type(code: u16, content_type: &'static str, body: BoxBody<Bytes, io::Error>) -> HttpResponse {
    let mut response = Response::new(body);
    *response.status_mut() =
        hyper::StatusCode::from_u16(code).unwrap_or(hyper::StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// A JSON document.
pub fn json(code: u16, value: &Value) -> HttpResponse {
    let mut text = Vec::with_capacity(1024);
    // A `Value` has string keys only, so serialising it cannot fail.
    let _ = serde_json::to_writer(&mut text, value);
    text.push(b'\n');
    with_content_type(code, "application/json", full_body(text))
}

/// A struct as a JSON document. Its keys are sorted, as in every other response.
pub fn reply(code: u16, body: &impl serde::Serialize) -> Reply {
    let value = serde_json::to_value(body).map_err(|error| ApiError::Internal(error.to_string()))?;
    Ok(json(code, &value))
}

/// An aggregated discovery document, whose content type says so.
pub fn discovery(value: &Value) -> HttpResponse {
    with_content_type(
        200,
        "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
        full_body(value.to_string()),
    )
}

/// Plain text.
pub fn plain(code: u16, text: &str) -> HttpResponse {
    with_content_type(code, "text/plain; charset=utf-8", full_body(text.to_string()))
}

/// The `Status` document of an error.
pub fn status(error: &ApiError) -> HttpResponse {
    let mut response = json(error.code_and_reason().0, &error.to_status());
    if let ApiError::Unavailable(_) | ApiError::Starting | ApiError::TooManyRequests(_) = error {
        set_retry_after(&mut response);
    }
    if let Some(reason) = error.reason() {
        set_reason(&mut response, reason);
    }

    response
}

pub fn set_retry_after(response: &mut HttpResponse) {
    response.headers_mut().insert("retry-after", HeaderValue::from_static("1"));
}

/// Tells the client why its request failed, so that it need not read the message.
pub fn set_reason(response: &mut HttpResponse, reason: Reason) {
    response.headers_mut().insert(REASON_HEADER, HeaderValue::from_static(reason.name()));
}

/// A response with a complete body.
pub fn text(code: u16, content_type: &'static str, text: Vec<u8>) -> HttpResponse {
    with_content_type(code, content_type, full_body(text))
}

/// A response with a streamed body.
pub fn stream(content_type: &'static str, body: BoxBody<Bytes, io::Error>) -> HttpResponse {
    with_content_type(200, content_type, body)
}

/// A body that is produced as the client reads it.
pub struct Chunks {
    queue: mpsc::Receiver<Bytes>,
    is_aborted: Arc<AtomicBool>,
}

impl Chunks {
    /// Returns a function that makes the response end with an error, so that no client takes it for complete.
    pub fn abort_handle(&self) -> impl Fn() + use<> {
        let is_aborted = self.is_aborted.clone();
        move || is_aborted.store(true, Ordering::Relaxed)
    }
}

/// A body with a bounded queue of chunks. Its sender notices a disconnect at once, even while it is idle.
pub fn chunks(capacity: usize) -> (mpsc::Sender<Bytes>, Chunks) {
    let (sender, queue) = mpsc::channel(capacity);
    (sender, Chunks { queue, is_aborted: Arc::default() })
}

impl Body for Chunks {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        self.queue.poll_recv(context).map(|chunk| match chunk {
            None if self.is_aborted.load(Ordering::Relaxed) => Some(Err(io::ErrorKind::UnexpectedEof.into())),
            chunk => chunk.map(|chunk| Ok(Frame::data(chunk))),
        })
    }
}

/// Adds a `Warning` header for each text (RFC 9111 form that kubectl prints).
pub fn with_warnings(mut response: HttpResponse, warnings: &[String]) -> HttpResponse {
    for text in warnings {
        let escaped_text = text.replace('\\', "\\\\").replace('"', "\\\"");
        if let Ok(value) = HeaderValue::from_str(&format!("299 - \"{escaped_text}\"")) {
            response.headers_mut().append(HeaderName::from_static("warning"), value);
        }
    }

    response
}

/// The memory that a request's body takes of its user's share. It is among the request's extensions.
#[derive(Clone)]
pub(super) struct BodyClaim(Arc<Mutex<BodyClaims>>);

struct BodyClaims {
    encoded: Claim,
    decoded: Claim,
}

impl BodyClaim {
    pub fn new(share: &Share) -> BodyClaim {
        let encoded = share.empty_claim(Resource::RequestBytes);
        let decoded = share.empty_claim(Resource::DecodedBytes);

        BodyClaim(Arc::new(Mutex::new(BodyClaims { encoded, decoded })))
    }

    pub fn grow_to(&self, bytes: u64) -> Result<(), Refusal> {
        self.0.lock().encoded.grow_to(bytes)
    }

    pub fn claim_decoded(&self, body: &[u8]) -> Result<(), Refusal> {
        self.0.lock().decoded.grow_within_limit(super::decoded_size::estimate(body))
    }
}

/// Reads the whole body. Fails if it exceeds a limit or stalls.
pub async fn body(request: Request<Incoming>) -> Result<Bytes, ApiError> {
    body_with_idle_timeout(BODY_IDLE_TIMEOUT, request).await
}

pub(super) async fn body_with_idle_timeout(
    idle_timeout: Duration,
    request: Request<Incoming>,
) -> Result<Bytes, ApiError> {
    let expects_continue = request.headers().contains_key(EXPECT);
    let claim = request.extensions().get::<BodyClaim>().cloned();
    let mut body = request.into_body();
    let mut bytes = Vec::new();
    let error = loop {
        let known_size = bytes.len() as u64 + body.size_hint().lower();
        if known_size > MAX_BODY_BYTES as u64 {
            break ApiError::TooLarge { limit: MAX_BODY_BYTES };
        }

        // Waiting for memory could deadlock: HTTP/2 bodies share a window, which a waiting one would fill.
        if let Some(claim) = &claim
            && let Err(refusal) = claim.grow_to(known_size)
        {
            break refusal.into();
        }

        match tokio::time::timeout(idle_timeout, body.frame()).await {
            Ok(None) => {
                if let Some(claim) = &claim {
                    claim.claim_decoded(&bytes)?;
                }
                return Ok(bytes.into());
            }
            Ok(Some(Ok(frame))) => {
                if let Some(data) = frame.data_ref() {
                    bytes.extend_from_slice(data);
                }
            }
            Ok(Some(Err(error))) => {
                return Err(ApiError::BadRequest(format!("cannot read the request body: {error}")));
            }
            Err(_) => {
                drain_in_background(body);
                let received_bytes = bytes.len();
                return Err(ApiError::BadRequest(format!(
                    "the request body is incomplete: after {received_bytes} bytes, no data arrived for {idle_timeout:?}"
                )));
            }
        }
    };

    // A client that waits for 100 Continue will not send a body now.
    if !(expects_continue && bytes.is_empty()) {
        drain(body).await;
    }

    Err(error)
}

/// Rejects a request without using its body.
pub async fn refuse(request: Request<Incoming>, error: ApiError) -> Reply {
    drain(request.into_body()).await;
    Err(error)
}

/// Discards the rest of a body. A short one is drained before the response, which keeps the connection usable.
pub async fn drain(mut body: Incoming) {
    let discard_rest = async { while let Some(Ok(_)) = body.frame().await {} };
    if tokio::time::timeout(DRAIN_IDLE_TIMEOUT, discard_rest).await.is_err() {
        drain_in_background(body);
    }
}

/// Drains while the response is sent. Closing instead would lose the response, and over HTTP/2 dropping the
/// body early resets the stream.
fn drain_in_background(mut body: Incoming) {
    spawn(async move {
        let discard_rest = async {
            while let Ok(Some(Ok(_))) = tokio::time::timeout(DRAIN_IDLE_TIMEOUT, body.frame()).await {}
        };
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, discard_rest).await;
    });
}

/// The media type of the request's body, without parameters.
pub fn content_type<B>(request: &Request<B>) -> String {
    let text = request
        .headers()
        .get(CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .unwrap_or("application/json");
    text.split(';').next().unwrap_or("").trim().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_form_that_can_be_served_wins() {
        let kubectl = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json";
        assert!(Accept::parse(kubectl).table);

        let describe = "application/vnd.kubernetes.protobuf,application/json";
        assert_eq!(Accept::parse(describe), Accept::default());
        assert!(Accept::parse("application/vnd.kubernetes.protobuf").is_unacceptable);

        let metadata = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
        let go_client =
            Accept::parse(&format!("{},{metadata}", metadata.replace("json", "vnd.kubernetes.protobuf")));
        assert!(go_client.metadata_only && go_client.prefers_protobuf);
        assert!(!Accept::parse(metadata).prefers_protobuf);

        let discovery = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json";
        assert!(Accept::parse(discovery).aggregated);
    }
}
