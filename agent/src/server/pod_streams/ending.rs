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

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

pub(super) const CHUNK_BYTES: usize = 32 << 10;
/// The pause after each discarded chunk, so that an endless writer cannot keep the agent busy.
pub(crate) const DISCARD_PAUSE: Duration = Duration::from_millis(5);
/// How long a client may take to read the end of a finished session and close its connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How long one end of a forwarded connection stays open after the other has gone and its data has been passed on.
pub(super) const FORWARD_LINGER: Duration = Duration::from_secs(30);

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

/// Reads to the end at a limited rate, and drops the data.
pub(super) async fn discard(mut reader: impl AsyncRead + Unpin) {
    let mut buffer = vec![0; CHUNK_BYTES];
    while let Ok(1..) = reader.read(&mut buffer).await {
        sleep(DISCARD_PAUSE).await;
    }
}

/// Half-closes a client's connection, and waits for the client to close it.
pub(crate) async fn close(reader: impl AsyncRead + Unpin, mut writer: impl AsyncWrite + Unpin) {
    let closing = async { tokio::join!(writer.shutdown(), discard(reader)) };
    let _ = timeout(CLOSE_TIMEOUT, closing).await;
}

/// The state of one end of a spliced connection.
#[derive(Default)]
struct Peer {
    /// Everything that it sent has been read.
    is_drained: bool,
    is_gone: bool,
}

/// Waits until a peer has been gone for [`FORWARD_LINGER`] with nothing left to deliver.
async fn linger(peer: &watch::Sender<Peer>) {
    let _ = peer.subscribe().wait_for(|peer| peer.is_drained && peer.is_gone).await;
    sleep(FORWARD_LINGER).await;
}

/// Copies in both directions, including half-closes. `client_gone` may report a disconnect that no read or write shows.
pub async fn splice(
    client: impl AsyncRead + AsyncWrite,
    server: impl AsyncRead + AsyncWrite,
    client_gone: impl Future,
) {
    let (from_client, to_client) = tokio::io::split(client);
    let (from_server, to_server) = tokio::io::split(server);
    let client = watch::Sender::new(Peer::default());
    let server = watch::Sender::new(Peer::default());

    let upload = copy(from_client, to_server, &client, &server);
    let download = copy(from_server, to_client, &server, &client);
    let watching = async {
        client_gone.await;
        client.send_modify(|peer| peer.is_gone = true);
        std::future::pending().await
    };

    tokio::select! {
        _ = async { tokio::join!(upload, download) } => {}
        () = watching => {}
        () = linger(&client) => {}
        () = linger(&server) => {}
    }
}

async fn copy(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    source: &watch::Sender<Peer>,
    destination: &watch::Sender<Peer>,
) {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let Ok(count) = reader.read(&mut buffer).await else {
            source.send_modify(|peer| peer.is_gone = true);
            break;
        };
        if count == 0 {
            break;
        }

        if writer.write_all(&buffer[..count]).await.is_err() || writer.flush().await.is_err() {
            destination.send_modify(|peer| peer.is_gone = true);
            discard(reader).await;
            break;
        }
    }

    let _ = writer.shutdown().await;
    source.send_modify(|peer| peer.is_drained = true);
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
    use tokio::io::duplex;
    use tokio::net::UnixStream;

    use super::*;
    use crate::clock::spawn;

    #[tokio::test]
    async fn a_server_that_writes_to_a_departed_client_still_gets_its_data() {
        let (mut client, client_side) = duplex(1 << 20);
        let (server_side, mut server) = duplex(1 << 10);
        client.write_all(&[7; 100_000]).await.unwrap();
        drop(client);
        let splicing = spawn(splice(client_side, server_side, std::future::pending::<()>()));

        server.write_all(&[1; 5_000]).await.unwrap();
        assert_eq!(server.read_to_end(&mut Vec::new()).await.unwrap(), 100_000);

        drop(server);
        splicing.await.unwrap();
    }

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
