//! Responses to the client: streamed from a backend, or a short message from the proxy itself.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use tokio::time::Sleep;

use crate::log::Entry;
use crate::upstream::Lease;

pub enum Source {
    Local(Bytes),
    Backend {
        body: Incoming,
        _lease: Lease,
        idle_timeout: Option<Duration>,
        /// The idle timer, which runs while waiting for data from the backend.
        timer: Option<Pin<Box<Sleep>>>,
        /// When the whole response must have arrived.
        deadline: Option<Pin<Box<Sleep>>>,
    },
}

pub struct Download {
    pub source: Source,
    pub entry: Box<Entry>,
}

pub fn local_response(status: StatusCode, header: Option<(HeaderName, HeaderValue)>) -> Response<Source> {
    let explanation = match status.as_u16() {
        404 => "no route matches this host and path",
        421 => "this connection was opened for another listener",
        500 => "the route or its backend is invalid",
        502 => "the service refused or closed the connection, or TLS to it failed",
        503 => "the service has no ready endpoint, or the route is invalid",
        504 => "the service did not respond, or a NetworkPolicy blocks the proxy",
        _ => "",
    };

    let mut response = explained_response(status, explanation);
    response.headers_mut().extend(header);
    response
}

pub fn explained_response(status: StatusCode, explanation: &str) -> Response<Source> {
    let separator = if explanation.is_empty() { "" } else { ": " };

    let mut response = Response::new(Source::Local(format!("{status}{separator}{explanation}\n").into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));

    response
}

impl Body for Download {
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let frame = match &mut self.source {
            Source::Local(text) => {
                Some(std::mem::take(text)).filter(|text| !text.is_empty()).map(Frame::data)
            }
            Source::Backend { body, idle_timeout, timer, deadline, .. } => {
                if deadline.as_mut().is_some_and(|deadline| deadline.as_mut().poll(cx).is_ready()) {
                    return Poll::Ready(Some(Err("the backend timed out".into())));
                }

                match (Pin::new(body).poll_frame(cx)?, *idle_timeout) {
                    (Poll::Ready(frame), _) => {
                        *timer = None;
                        frame
                    }
                    (Poll::Pending, None) => return Poll::Pending,
                    (Poll::Pending, Some(limit)) => {
                        let timer = timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(limit)));
                        ready!(timer.as_mut().poll(cx));
                        return Poll::Ready(Some(Err("the backend timed out".into())));
                    }
                }
            }
        };

        self.entry.bytes += frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Local(text) => text.is_empty(),
            Source::Backend { body, .. } => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Local(text) => SizeHint::with_exact(text.len() as u64),
            Source::Backend { body, .. } => body.size_hint(),
        }
    }
}
