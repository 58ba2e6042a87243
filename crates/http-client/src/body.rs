//! Reads a response's body, so that neither a slow nor an endless server can hold up its reader.

use std::pin::Pin;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::{Bytes, Incoming};
use tokio::time::{Sleep, sleep, timeout};

use crate::error::{HttpError, root_cause};

/// The timeout for a server that sends nothing.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The minimum number of bytes per window until the body ends.
pub const MIN_WINDOW_BYTES: u64 = 64 << 10;
/// The usual window.
pub const RATE_WINDOW: Duration = Duration::from_secs(60);

/// A response body with a minimum transfer rate.
pub struct RateCheckedBody<'a> {
    body: Incoming,
    server: &'a str,
    window: Duration,
    /// The deadline of the current window. `window_bytes` counts the bytes received in it.
    window_end: Pin<Box<Sleep>>,
    window_bytes: u64,
}

impl<'a> RateCheckedBody<'a> {
    /// `server` names the server in errors.
    pub fn new(body: Incoming, server: &'a str, window: Duration) -> RateCheckedBody<'a> {
        RateCheckedBody { body, server, window, window_end: Box::pin(sleep(window)), window_bytes: 0 }
    }

    /// The next chunk, or `None` at the end.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, HttpError> {
        let interrupted =
            |reason: String| HttpError::Unreachable { server: self.server.into(), reason, mismatch: None };
        loop {
            let frame = tokio::select! {
                biased;
                frame = timeout(IDLE_TIMEOUT, self.body.frame()) => frame.map_err(|_| interrupted("timed out reading the response".into()))?,
                () = &mut self.window_end => {
                    return Err(interrupted(format!("received less than {MIN_WINDOW_BYTES} bytes in {} s", self.window.as_secs())));
                }
            };

            let frame = frame.transpose().map_err(|error| interrupted(root_cause(&error)))?;
            let Some(frame) = frame else { return Ok(None) };
            let Ok(bytes) = frame.into_data() else { continue };

            self.window_bytes += bytes.len() as u64;
            if self.window_bytes >= MIN_WINDOW_BYTES {
                self.window_bytes = 0;
                self.window_end = Box::pin(sleep(self.window));
            }

            return Ok(Some(bytes));
        }
    }

    /// Reads the whole body. Fails if it is larger than `limit` bytes.
    pub async fn read_to_end(mut self, limit: u64) -> Result<Vec<u8>, HttpError> {
        let mut bytes = Vec::new();
        while let Some(chunk) = self.next_chunk().await? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() as u64 > limit {
                let reason = format!("the response is larger than {limit} bytes");
                return Err(HttpError::InvalidResponse { server: self.server.into(), reason });
            }
        }

        Ok(bytes)
    }
}
