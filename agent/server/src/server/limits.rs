//! Applies [`agent_cluster::client_limits`] to HTTP requests and their responses, for every protocol.
//!
//! A response's bytes carry their claims, so they count until the HTTP library has written or dropped them.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use agent_cluster::client_limits::{Claim, Refusal, Resource, Share};
use api::errors::ApiError;
use api::skein_v1::Endpoint;
use bytes::Bytes;
use http_body_util::BodyExt;
use http_body_util::combinators::BoxBody;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::{Method, Request, StatusCode};
use tokio::sync::mpsc;

use super::client_connection::{ClientConnection, Protocol};
use super::http::{self, BodyClaim, HttpResponse};
use super::path::Route;

/// Responses up to this size are limited only by their number.
pub const SMALL_RESPONSE_BYTES: usize = 16 << 10;
/// Slows down a client that ignores `Retry-After`.
const REFUSAL_DELAY: Duration = Duration::from_secs(1);
/// A stream is paused once its client has accepted nothing for this long.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);

/// What a request that is neither a watch nor a stream counts as.
pub fn short_request(method: &Method) -> Resource {
    if method.is_safe() { Resource::Reads } else { Resource::Writes }
}

/// What a request to the API counts as. `verb` is that of RBAC.
pub fn api_request(method: &Method, verb: &str, route: Option<&Route>) -> Resource {
    match route {
        _ if verb == "watch" => Resource::Watches,
        Some(Route::Review(..)) => Resource::Reads,
        Some(Route::Resource(resource)) => match resource.subresource.as_deref() {
            Some("log" | "exec" | "attach" | "portforward" | "proxy") => Resource::Streams,
            _ => short_request(method),
        },
        Some(Route::Skein(rest)) => match Endpoint::parse(method, rest) {
            Some(Endpoint::AllContainerEvents | Endpoint::ContainerEvents(_)) => Resource::Watches,
            Some(
                Endpoint::Exec(..)
                | Endpoint::Attach(..)
                | Endpoint::CopyFiles(..)
                | Endpoint::Logs(..)
                | Endpoint::PortForward(..)
                | Endpoint::DeletedPodLog(..),
            ) => Resource::Streams,
            _ => short_request(method),
        },
        _ => short_request(method),
    }
}

/// The share of the user of a request that [`Ticket::run`] has passed on.
pub fn share_of<B>(request: &Request<B>) -> Share {
    request.extensions().get::<Share>().cloned().unwrap_or_default()
}

/// One request's place in its user's share, or its refusal. The default is exempt from all limits.
#[derive(Default)]
pub struct Ticket {
    share: Share,
    connection: Arc<ClientConnection>,
    claim: Option<Arc<Claim>>,
    body_claim: Option<BodyClaim>,
    refusal: Option<Refusal>,
}

impl Ticket {
    pub fn new<B>(protocol: Protocol, user: &str, resource: Resource, request: &Request<B>) -> Ticket {
        let connection = request.extensions().get::<Arc<ClientConnection>>().cloned().unwrap_or_default();
        let share = connection.share_of(protocol, user);
        if share.user().is_none() {
            return Ticket::default();
        }

        let claim = connection.count_for(&share).and_then(|()| share.claim(resource));
        let body_claim = Some(BodyClaim::new(&share));
        let mut ticket = Ticket { share, connection, claim: None, body_claim, refusal: None };
        match claim {
            Ok(claim) => ticket.claim = Some(Arc::new(claim)),
            Err(refusal) => ticket.refuse(refusal),
        }

        ticket
    }

    pub fn share(&self) -> &Share {
        &self.share
    }

    /// For a handler that does not read its body with [`http::body`].
    pub fn claim_body(&mut self, bytes: u64) {
        if self.refusal.is_none()
            && let Some(body_claim) = &self.body_claim
            && let Err(refusal) = body_claim.grow_to(bytes)
        {
            self.refuse(refusal);
        }
    }

    /// A refusal takes memory too, so a client that causes too many loses its connection.
    fn refuse(&mut self, refusal: Refusal) {
        self.refusal = Some(refusal);
        self.claim = self.share.claim(Resource::PendingRefusals).ok().map(Arc::new);

        if self.claim.is_none() {
            self.connection.close_soon();
        }
    }

    /// Runs the handler in the user's turns. The outer error is that of a limit.
    pub async fn run<E, F>(
        &self,
        mut request: Request<Incoming>,
        handler: impl FnOnce(Request<Incoming>) -> F,
    ) -> Result<Result<HttpResponse, E>, ApiError>
    where
        F: Future<Output = Result<HttpResponse, E>>,
    {
        if let Some(refusal) = self.refusal {
            // An unread body would use up the flow-control window of the connection's other requests.
            http::drain(request.into_body()).await;
            if self.claim.is_some() {
                tokio::time::sleep(REFUSAL_DELAY).await;
            }
            return Err(refusal.into());
        }

        let is_read = request.method().is_safe();
        if let Some(body_claim) = &self.body_claim {
            request.extensions_mut().insert(body_claim.clone());
            request.extensions_mut().insert(self.share.clone());
        }

        let work = Box::pin(handler(request));
        let outcome = self.share.run(work).await;
        if let Ok(response) = &outcome {
            self.check_size(response, is_read)?;
        }

        Ok(outcome)
    }

    fn check_size(&self, response: &HttpResponse, is_read: bool) -> Result<(), ApiError> {
        if response.body().size_hint().lower() <= SMALL_RESPONSE_BYTES as u64 {
            return Ok(());
        }

        match self.share.check_overdraft() {
            Ok(()) => Ok(()),
            Err(refusal) if is_read => Err(refusal.into()),
            // 429 would tell the client to repeat a write that has been applied.
            Err(refusal) => Err(ApiError::OutcomeUnknown(format!(
                "the request was handled, but its response was discarded, because {refusal}"
            ))),
        }
    }

    /// Keeps the request counted until its response has been sent, and counts the response's bytes.
    pub fn attach(self, response: HttpResponse) -> HttpResponse {
        let Some(request_claim) = self.claim else { return response };
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            self.connection.keep_after_upgrade(request_claim);
            return response;
        }

        let production = if response.extensions().get::<ChargedByProducer>().is_some() {
            Production::Charged
        } else if response.body().size_hint().exact().is_some() {
            Production::Complete
        } else {
            Production::Streamed
        };

        response.map(|body| MeteredBody { body, production, request_claim, memory_wait: None }.boxed())
    }
}

#[derive(Clone, Copy)]
struct ChargedByProducer;

/// A JSON response whose producer waits for memory, and passes each chunk through [`charge`].
pub fn charged_stream(body: http::Chunks) -> HttpResponse {
    let mut response = http::stream("application/json", body.boxed());
    response.extensions_mut().insert(ChargedByProducer);
    response
}

/// Counts a chunk against the user's memory for as long as it exists.
pub fn charge(share: &Share, mut chunk: Vec<u8>) -> Bytes {
    chunk.shrink_to_fit();
    let _memory = share.charge(chunk.len());
    Bytes::from_owner(ChargedChunk { bytes: chunk.into(), _memory, _request: None })
}

struct ChargedChunk {
    bytes: Bytes,
    _memory: Claim,
    /// A complete body is dropped before its bytes are sent.
    _request: Option<Arc<Claim>>,
}

impl AsRef<[u8]> for ChargedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Production {
    /// Waiting would save no memory.
    Complete,
    Streamed,
    Charged,
}

struct MeteredBody {
    body: BoxBody<Bytes, io::Error>,
    production: Production,
    request_claim: Arc<Claim>,
    memory_wait: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl MeteredBody {
    fn poll_memory(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.memory_wait.is_none() {
            let share = self.request_claim.share().clone();
            self.memory_wait = Some(Box::pin(async move { share.until_memory_is_free().await }));
        }
        if let Some(wait) = &mut self.memory_wait {
            ready!(wait.as_mut().poll(context));
        }

        self.memory_wait = None;
        Poll::Ready(())
    }

    fn charge(&self, bytes: Bytes) -> Bytes {
        if self.production == Production::Charged {
            return bytes;
        }

        let _memory = self.request_claim.share().charge(bytes.len());
        Bytes::from_owner(ChargedChunk { bytes, _memory, _request: Some(self.request_claim.clone()) })
    }
}

impl Body for MeteredBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        if self.production == Production::Streamed {
            ready!(self.poll_memory(context));
        }

        match ready!(Pin::new(&mut self.body).poll_frame(context)) {
            Some(Ok(frame)) => Poll::Ready(Some(Ok(frame.map_data(|bytes| self.charge(bytes))))),
            end => Poll::Ready(end),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The client has left, or has paused more streams than it may.
pub struct StreamEnded;

/// Sends a chunk of a log or a download. The buffers behind a paused one are full, so only a few may pause.
pub async fn send_chunk(
    share: &Share,
    sender: &mpsc::Sender<Bytes>,
    chunk: Bytes,
) -> Result<(), StreamEnded> {
    let mut sending = pin!(sender.send(chunk));
    if let Ok(result) = tokio::time::timeout(PAUSE_TIMEOUT, &mut sending).await {
        return result.map_err(|_| StreamEnded);
    }

    let _paused = share.claim(Resource::PausedStreams).map_err(|_| StreamEnded)?;
    sending.await.map_err(|_| StreamEnded)
}

#[cfg(test)]
mod tests {
    use agent_cluster::client_limits::Limiter;
    use agent_cluster::config::UserLimits;
    use futures_util::FutureExt;

    use super::*;

    fn new_limiter() -> &'static Limiter {
        Box::leak(Box::new(Limiter::new(UserLimits { memory_bytes: 4, ..UserLimits::default() })))
    }

    fn ticket(limiter: &'static Limiter) -> Ticket {
        let share = limiter.share("user".into(), Arc::default());
        let claim = Some(Arc::new(share.claim(Resource::Reads).unwrap()));
        Ticket { share, claim, ..Ticket::default() }
    }

    #[test]
    fn object_that_decodes_to_more_than_the_limit_is_served_alone() {
        let limiter = new_limiter();
        let claim = |user: &str| {
            let claim = BodyClaim::new(&limiter.share(user.into(), Arc::default()));
            claim.claim_decoded(b"[{}, {}]").map(|()| claim)
        };

        let first = claim("user").unwrap();
        assert_eq!(claim("user").err().map(|refusal| refusal.resource), Some(Resource::DecodedBytes));
        assert!(claim("other").is_ok());

        drop(first);
        assert!(claim("user").is_ok());
    }

    #[tokio::test]
    async fn response_counts_until_its_bytes_are_dropped() {
        let limiter = new_limiter();
        let mut body = ticket(limiter).attach(http::plain(200, "12345")).into_body();
        assert_eq!(body.size_hint().exact(), Some(5));

        let frame = body.frame().await;
        drop(body);
        assert_eq!(limiter.in_use(Resource::ResponseBytes), 5);
        assert_eq!(limiter.in_use(Resource::Reads), 1);

        drop(frame);
        assert!(limiter.users().is_empty());
    }

    #[tokio::test]
    async fn stream_waits_until_earlier_chunks_are_sent() {
        let (sender, chunks) = http::chunks(2);
        sender.send("first".into()).await.unwrap();
        sender.send("second".into()).await.unwrap();

        let mut body = ticket(new_limiter()).attach(http::stream("text/plain", chunks.boxed())).into_body();
        let first = body.frame().await;
        assert!(body.frame().now_or_never().is_none());

        drop(first);
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "second");
    }

    #[test]
    fn discarded_response_to_a_write_does_not_invite_a_retry() {
        let ticket = ticket(new_limiter());
        let large = http::text(200, "text/plain", vec![0; SMALL_RESPONSE_BYTES + 1]);
        assert_eq!(ticket.check_size(&large, false), Ok(()));

        let _unread = ticket.share.charge(8);
        assert!(matches!(ticket.check_size(&large, true), Err(ApiError::TooManyRequests(_))));
        assert!(matches!(ticket.check_size(&large, false), Err(ApiError::OutcomeUnknown(_))));
        assert_eq!(ticket.check_size(&http::plain(200, "small"), false), Ok(()));
    }
}
