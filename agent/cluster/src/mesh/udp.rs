//! The mesh's UDP socket for quinn. It polls for writability only while the send buffer is full.
//!
//! quinn's own tokio socket always polls for it, and the kernel signals it after every packet
//! (`sock_def_write_space`), which costs one wake-up per packet sent.

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use nix::sys::socket::{setsockopt, sockopt};
use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;

use super::packets::PACKET_MARKER;
use super::sys;

/// The socket, polled for incoming packets.
#[derive(Debug)]
pub struct MeshSocket {
    socket: UdpSocket,
    /// A duplicate of the socket's descriptor, polled for readability.
    readable: AsyncFd<OwnedFd>,
    state: UdpSocketState,
    /// The last send found the buffer full.
    is_full: AtomicBool,
    /// Receives the packets that are not QUIC.
    diverted: mpsc::Sender<Vec<u8>>,
}

impl MeshSocket {
    /// Registers a non-blocking socket with the current runtime.
    pub fn new(socket: UdpSocket, diverted: mpsc::Sender<Vec<u8>>) -> io::Result<MeshSocket> {
        let state = UdpSocketState::new((&socket).into())?;
        // With UDP_GRO, packets for the two halves could be coalesced and delivered to the half that the first is for.
        setsockopt(&socket, sockopt::UdpGroSegment, &false)?;
        let readable = sys::watch(socket.as_fd().try_clone_to_owned()?, Interest::READABLE)?;
        Ok(MeshSocket { socket, readable, state, is_full: AtomicBool::new(false), diverted })
    }
}

impl AsyncUdpSocket for MeshSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritablePoller { owner: self, watch: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let sent = self.state.send((&self.socket).into(), transmit);
        if sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.is_full.store(true, Ordering::Relaxed);
        }
        sent
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut ready = ready!(self.readable.poll_read_ready(context))?;
            if let Ok(received) = ready.try_io(|_| self.state.recv((&self.socket).into(), buffers, meta)) {
                if received.as_ref().is_ok_and(|count| *count < buffers.len().min(BATCH_SIZE)) {
                    // The socket is drained. New packets trigger a new event (epoll(7), EPOLLET), so another
                    // read is unnecessary.
                    ready.clear_ready();
                }

                // Diverts the packets that are not QUIC. A length of zero hides them from quinn.
                let count = *received.as_ref().unwrap_or(&0);
                for (buffer, meta) in buffers.iter().zip(meta.iter_mut()).take(count) {
                    if let Some(packet) =
                        buffer.get(..meta.len).filter(|packet| packet.starts_with(&PACKET_MARKER))
                    {
                        let _ = self.diverted.try_send(packet.to_vec());
                        meta.len = 0;
                    }
                }

                return Poll::Ready(received);
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        1
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// Waits until a full socket is writable again.
struct WritablePoller {
    owner: Arc<MeshSocket>,
    /// A third descriptor of the socket, polled for writability.
    watch: Option<AsyncFd<OwnedFd>>,
}

impl fmt::Debug for WritablePoller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WritablePoller").field("waits", &self.watch.is_some()).finish()
    }
}

impl UdpPoller for WritablePoller {
    fn poll_writable(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.watch.is_none() {
            if !this.owner.is_full.load(Ordering::Relaxed) {
                return Poll::Ready(Ok(()));
            }

            let duplicate = this.owner.socket.as_fd().try_clone_to_owned()?;
            this.watch = Some(sys::watch(duplicate, Interest::WRITABLE)?);
        }

        if let Some(watch) = &this.watch {
            let _ = ready!(watch.poll_write_ready(context))?;
        }

        this.watch = None;
        this.owner.is_full.store(false, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair() -> (Arc<MeshSocket>, UdpSocket) {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        (
            Arc::new(MeshSocket::new(socket, mpsc::channel(1).0).unwrap()),
            UdpSocket::bind("127.0.0.1:0").unwrap(),
        )
    }

    fn packet(to: &UdpSocket) -> Transmit<'static> {
        let destination = to.local_addr().unwrap();
        Transmit { destination, ecn: None, contents: b"packet", segment_size: None, src_ip: None }
    }

    #[tokio::test]
    async fn packets_go_out_and_come_in() {
        let (ours, peer) = pair();
        ours.try_send(&packet(&peer)).unwrap();

        let mut bytes = [0; 64];
        let (count, from) = peer.recv_from(&mut bytes).unwrap();
        assert_eq!((&bytes[..count], from), (&b"packet"[..], ours.local_addr().unwrap()));

        peer.send_to(b"answer", from).unwrap();

        let mut meta = [RecvMeta::default()];
        let mut storage = vec![0; 2048];
        let received = std::future::poll_fn(|context| {
            let mut buffers = [IoSliceMut::new(&mut storage)];
            ours.poll_recv(context, &mut buffers, &mut meta)
        });
        assert_eq!(received.await.unwrap(), 1);
        assert_eq!(&storage[..meta[0].len], b"answer");
    }

    #[tokio::test]
    async fn writability_is_polled_only_after_the_buffer_was_full() {
        let (ours, _peer) = pair();
        let mut poller = ours.clone().create_io_poller();
        let mut poll = async || {
            std::future::poll_fn(|context| Poll::Ready(poller.as_mut().poll_writable(context))).await
        };
        assert!(poll().await.is_ready());

        ours.is_full.store(true, Ordering::Relaxed);

        // Once registered, it is writable on the next iteration of the event loop.
        while poll().await.is_pending() {
            tokio::task::yield_now().await;
        }

        assert!(!ours.is_full.load(Ordering::Relaxed));
    }
}
