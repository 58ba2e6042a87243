//! Counts a connection's requests in flight, and resets HTTP/2 streams whose client has stopped reading.

use std::cell::Cell;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::body::{Body, Frame, SizeHint};
use hyper::{Response, StatusCode};
use tokio::time::{Instant, timeout};

use crate::clock;

/// How long a client may leave a response unread.
pub const UNREAD_TIMEOUT: Duration = Duration::from_secs(300);

tokio::task_local! {
    /// Since when this HTTP/2 stream's latest chunk has waited for the client. None while the response has no data.
    static UNREAD_SINCE: Cell<Option<Instant>>;
}

/// The requests of one connection.
#[derive(Clone, Default)]
pub struct Requests(Arc<Counts>);

#[derive(Default)]
struct Counts {
    in_flight: AtomicU64,
    finished: AtomicU64,
}

impl Requests {
    pub fn begin(&self) -> InFlight {
        self.0.in_flight.fetch_add(1, Relaxed);
        InFlight(self.0.clone())
    }

    /// Whether a request is in flight, or the connection has been upgraded.
    pub fn is_busy(&self) -> bool {
        self.0.in_flight.load(Relaxed) > 0
    }

    /// Whether a request has been in flight since the last call with the same `last_finished`, which starts at 0.
    pub fn was_busy(&self, last_finished: &mut u64) -> bool {
        let is_busy = self.is_busy();
        let finished = self.0.finished.load(Relaxed);
        std::mem::replace(last_finished, finished) != finished || is_busy
    }
}

/// Marks a request as in flight.
pub struct InFlight(Arc<Counts>);

impl InFlight {
    /// Keeps the request in flight until the response's body ends, or permanently after an upgrade.
    pub fn until_end_of<B>(self, response: Response<B>) -> Response<Tracked<B>> {
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            self.0.in_flight.fetch_add(1, Relaxed);
        }
        response.map(|body| Tracked { body, _request: self })
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.finished.fetch_add(1, Relaxed);
        self.0.in_flight.fetch_sub(1, Relaxed);
    }
}

/// The response body of a request in flight.
pub struct Tracked<B> {
    body: B,
    _request: InFlight,
}

impl<B: Body + Unpin> Body for Tracked<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        // hyper asks for the next chunk only once flow control has let this one through. HTTP/1 has no such task.
        let _ = UNREAD_SINCE.try_with(|since| since.set(frame.is_ready().then(clock::now)));
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Runs HTTP/2 streams, and resets one whose [`Tracked`] body stays unread for too long. TCP timeouts miss such a
/// client, because it still acknowledges every packet.
#[derive(Clone)]
pub struct StreamExecutor {
    pub unread_timeout: Option<Duration>,
}

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let Some(limit) = self.unread_timeout else { return clock::spawn(stream) };
        let is_stalled = move || UNREAD_SINCE.with(Cell::get).is_some_and(|at| clock::now() - at >= limit);
        clock::spawn(UNREAD_SINCE.scope(Cell::new(None), async move {
            let mut stream = pin!(stream);
            while timeout(limit / 5, &mut stream).await.is_err() && !is_stalled() {}
        }));
    }
}

#[cfg(test)]
mod tests {

    use bytes::Bytes;
    use http_body_util::{BodyExt, Empty};
    use hyper::Request;
    use hyper::body::Incoming;
    use hyper_util::rt::{TokioExecutor, TokioIo};

    use super::*;

    /// Sends this many chunks, and then stays open without data.
    struct Chunks(usize);

    impl Body for Chunks {
        type Data = Bytes;
        type Error = !;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
            let Some(remaining) = self.0.checked_sub(1) else { return Poll::Pending };
            self.0 = remaining;
            Poll::Ready(Some(Ok(Frame::data(vec![0; 1 << 14].into()))))
        }
    }

    #[tokio::test]
    async fn http2_resets_unread_streams_but_not_quiet_ones() {
        let limit = Duration::from_millis(100);
        let (client, server) = tokio::io::duplex(1 << 16);

        let requests = Requests::default();
        let server_requests = requests.clone();
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            let body = Chunks(request.uri().path()[1..].parse().unwrap());
            std::future::ready(Ok::<_, !>(server_requests.begin().until_end_of(Response::new(body))))
        });
        let builder =
            hyper::server::conn::http2::Builder::new(StreamExecutor { unread_timeout: Some(limit) });
        clock::spawn(builder.serve_connection(TokioIo::new(server), service));

        let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(client));
        let (mut sender, connection) = handshake.await.unwrap();
        clock::spawn(connection);

        let get = |chunks| Request::get(format!("http://x/{chunks}")).body(Empty::<Bytes>::new()).unwrap();
        let quiet_response = sender.send_request(get(1)).await.unwrap();
        let unread_response = sender.send_request(get(10_000)).await.unwrap();

        let reset = async {
            while requests.0.finished.load(Relaxed) == 0 {
                tokio::time::sleep(limit).await;
            }
            unread_response.into_body().collect().await
        };
        assert!(timeout(100 * limit, reset).await.unwrap().is_err());
        assert!(
            timeout(3 * limit, quiet_response.into_body().collect()).await.is_err(),
            "the quiet stream ended"
        );
    }
}
