//! Streams a request body to a backend, counting its bytes and enforcing the size limit.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::{HeaderMap, StatusCode};

use crate::mirror::Recorder;

type FrameResult = Result<Frame<Bytes>, &'static str>;

/// hyper's default flow control window.
const HTTP2_WINDOW_BYTES: u64 = 1 << 20;

/// The progress of a request body.
#[derive(Default)]
pub struct Progress {
    pub bytes: AtomicU64,
    /// The error status, if the body was malformed or too large.
    pub error_status: OnceLock<StatusCode>,
}

/// A request body. The default is empty.
#[derive(Default)]
pub struct Upload {
    source: Option<(Incoming, Arc<Progress>)>,
    pub limit: u64,
    is_http2: bool,
    drops_trailers: bool,
    /// Gets a copy of the data, for mirrors.
    pub recorder: Option<Box<Recorder>>,
    /// The body of a mirror's request, which has no source.
    recorded: Option<Bytes>,
}

/// Drains an unfinished HTTP/2 body for a while, because some clients lose an early response if the stream is
/// reset.
impl Drop for Upload {
    fn drop(&mut self) {
        if let Some((mut body, _)) =
            self.source.take().filter(|(body, _)| self.is_http2 && !body.is_end_stream())
        {
            let drain = async move {
                while let Some(Ok(_)) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {}
            };
            crate::clock::spawn(async { tokio::time::timeout(crate::framing::LINGER, drain).await });
        }
    }
}

impl Upload {
    pub fn new(body: Incoming, is_http2: bool) -> Upload {
        let source = (!body.is_end_stream()).then(|| (body, Arc::default()));
        Upload { source, limit: u64::MAX, is_http2, drops_trailers: false, recorder: None, recorded: None }
    }

    pub fn recorded(data: Bytes) -> Upload {
        let recorded = (!data.is_empty()).then_some(data);
        Upload {
            source: None,
            limit: u64::MAX,
            is_http2: false,
            drops_trailers: false,
            recorder: None,
            recorded,
        }
    }

    /// Some servers merge trailers into the headers, which would let a client add identity headers.
    pub fn drop_trailers(&mut self) {
        self.drops_trailers = true;
    }

    /// How much of the body the proxy may have to store while nothing reads it. With HTTP/1, it stays in the kernel.
    pub fn max_buffered_bytes(&self) -> u64 {
        match &self.source {
            Some((body, _)) if self.is_http2 => {
                body.size_hint().upper().unwrap_or(u64::MAX).min(HTTP2_WINDOW_BYTES)
            }
            _ => 0,
        }
    }

    /// `None` unless a client sends a body.
    pub fn progress(&self) -> Option<Arc<Progress>> {
        self.source.as_ref().map(|(_, progress)| progress.clone())
    }

    /// A body that fails or grows too large is not mirrored.
    fn record(&mut self, frame: Option<&FrameResult>) {
        let Some(mut recorder) = self.recorder.take() else { return };
        let data = match frame {
            Some(Ok(frame)) => frame.data_ref(),
            Some(Err(_)) => return,
            None => None,
        };

        if data.is_some_and(|data| !recorder.append(data)) {
            return;
        }

        if data.is_none() || self.is_end_stream() {
            recorder.finish();
        } else {
            self.recorder = Some(recorder);
        }
    }

    fn poll_source(&mut self, cx: &mut Context<'_>) -> Poll<Option<FrameResult>> {
        let Upload { source: Some((body, progress)), limit, drops_trailers, .. } = self else {
            return Poll::Ready(self.recorded.take().map(Frame::data).map(Ok));
        };

        let fail = |status| progress.error_status.get_or_init(|| status).canonical_reason().unwrap_or("");
        Poll::Ready(ready!(Pin::new(body).poll_frame(cx)).map(|frame| {
            let frame = frame.map_err(|_| fail(StatusCode::BAD_REQUEST))?;
            if *drops_trailers && frame.is_trailers() {
                return Ok(Frame::trailers(HeaderMap::new()));
            }

            let size = frame.data_ref().map_or(0, Bytes::len) as u64;
            let fits = progress.bytes.fetch_add(size, Relaxed) + size <= *limit;
            if fits { Ok(frame) } else { Err(fail(StatusCode::PAYLOAD_TOO_LARGE)) }
        }))
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = &'static str;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<FrameResult>> {
        let frame = ready!(self.poll_source(cx));
        self.record(frame.as_ref());
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.recorded.is_none() && self.source.as_ref().is_none_or(|(body, _)| body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Some((body, _)) => body.size_hint(),
            None => SizeHint::with_exact(self.recorded.as_ref().map_or(0, Bytes::len) as u64),
        }
    }
}
