//! A stream that can be closed from outside. An upgraded connection, such as that of an exec, belongs to a task that
//! its listener no longer controls.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use agent_cluster::clock::spawn;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::JoinHandle;

const READER: usize = 0;
const WRITER: usize = 1;

struct Shared<S> {
    stream: Option<S>,
    /// The two directions may belong to different tasks.
    wakers: [Option<Waker>; 2],
}

pub struct Closable<S> {
    shared: Arc<Mutex<Shared<S>>>,
    closer: JoinHandle<()>,
}

impl<S: Unpin + Send + 'static> Closable<S> {
    /// Closes `stream` once `end` completes, even if nothing is reading or writing it then.
    pub fn until(stream: S, end: impl Future<Output = ()> + Send + 'static) -> Closable<S> {
        let shared = Arc::new(Mutex::new(Shared { stream: Some(stream), wakers: [None, None] }));
        let weak = Arc::downgrade(&shared);
        let closer = spawn(async move {
            end.await;
            let Some(shared) = weak.upgrade() else { return };
            let mut shared = shared.lock();
            shared.stream = None;
            for waker in shared.wakers.iter_mut().filter_map(Option::take) {
                waker.wake();
            }
        });

        Closable { shared, closer }
    }
}

impl<S> Drop for Closable<S> {
    fn drop(&mut self) {
        self.closer.abort();
    }
}

impl<S: Unpin> Closable<S> {
    fn poll<T>(
        &self,
        side: usize,
        context: &mut Context<'_>,
        act: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let mut shared = self.shared.lock();
        let stream = shared.stream.as_mut().ok_or(io::ErrorKind::ConnectionAborted)?;
        let poll_result = act(Pin::new(stream), context);
        if poll_result.is_pending() {
            shared.wakers[side] = Some(context.waker().clone());
        }

        poll_result
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Closable<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll(READER, context, |stream, context| stream.poll_read(context, buffer))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Closable<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll(WRITER, context, |stream, context| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll(WRITER, context, |stream, context| stream.poll_write_vectored(context, slices))
    }

    fn is_write_vectored(&self) -> bool {
        let shared = self.shared.lock();
        shared.stream.as_ref().is_some_and(S::is_write_vectored)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(WRITER, context, S::poll_flush)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(WRITER, context, S::poll_shutdown)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn the_peer_and_both_blocked_directions_see_the_end() {
        let (mut peer, stream) = tokio::io::duplex(1);
        let (close_trigger, close_signal) = oneshot::channel::<()>();
        let (mut read_half, mut write_half) =
            tokio::io::split(Closable::until(stream, async { _ = close_signal.await }));
        let reader = spawn(async move { read_half.read_u8().await });
        let writer = spawn(async move { write_half.write_all(b"blocked").await });
        assert_eq!(peer.read_u8().await.unwrap(), b'b');

        drop(close_trigger);
        assert!(reader.await.unwrap().is_err() && writer.await.unwrap().is_err());
        assert!(peer.read_to_end(&mut Vec::new()).await.unwrap() <= 1);
    }
}
