//! Ends connections without losing data that is in flight.
//!
//! Two rules apply to every hop. A failed write ends only its own direction, because what the peer sent before it
//! left is still to be delivered. And a socket is read to its end before it is closed, because closing it with unread
//! data resets the connection, which discards what the kernel has not sent yet.

use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

pub use portable::splice::splice;
pub(crate) use portable::splice::{CHUNK_BYTES, DISCARD_PAUSE, FORWARD_LINGER, discard};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// How long a client may take to read the end of a finished session and close its connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Why nothing more is sent to a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OutputEnd {
    /// The session is over, so nothing needs further input.
    SessionOver,
    /// The client takes no more output, but its input may still be in flight.
    Closed,
}

/// Runs both directions until the client's input has been passed on to its end, or the session is over.
pub(super) async fn run_both_directions(
    input: impl Future<Output = ()>,
    output: impl Future<Output = OutputEnd>,
) {
    let mut input = pin!(input);
    let end = tokio::select! {
        () = &mut input => return,
        end = output => end,
    };

    if end == OutputEnd::Closed {
        input.await;
    }
}

/// Half-closes a client's connection, and waits for the client to close it.
pub(crate) async fn close(reader: impl AsyncRead + Unpin, mut writer: impl AsyncWrite + Unpin) {
    let closing = async { tokio::join!(writer.shutdown(), discard(reader)) };
    let _ = timeout(CLOSE_TIMEOUT, closing).await;
}

/// A writer that sets a flag instead of returning errors. The WebSocket library answers pings while it reads, and
/// would give up the unread messages if such a write failed.
pub(super) struct InfallibleWriter<'a, W> {
    pub writer: W,
    pub has_failed: &'a AtomicBool,
}

impl<W> InfallibleWriter<'_, W> {
    fn record<T>(&self, result: io::Result<T>, fallback: T) -> Poll<io::Result<T>> {
        if result.is_err() {
            self.has_failed.store(true, Ordering::Relaxed);
        }
        Poll::Ready(Ok(result.unwrap_or(fallback)))
    }
}

impl<W: AsyncWrite + Unpin> AsyncWrite for InfallibleWriter<'_, W> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.writer).poll_write(cx, bytes));
        self.record(result, bytes.len())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.writer).poll_flush(cx));
        self.record(result, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.writer).poll_shutdown(cx));
        self.record(result, ())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::UnixStream;

    use super::*;
    use agent_cluster::clock::spawn;

    #[tokio::test]
    async fn a_client_that_is_still_sending_gets_the_output_and_no_reset() {
        let (mut client, mut agent_end) = UnixStream::pair().unwrap();
        client.write_all(b"unread").await.unwrap();
        agent_end.write_all(b"output").await.unwrap();
        let (reader, writer) = agent_end.into_split();
        let closing = spawn(close(reader, writer));

        assert_eq!(client.read_to_end(&mut Vec::new()).await.unwrap(), 6);
        client.write_all(b"more").await.unwrap();

        drop(client);
        closing.await.unwrap();
    }
}
