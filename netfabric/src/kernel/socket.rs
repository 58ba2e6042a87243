//! Plain netlink sockets for netfilter requests and notifications, which need no async runtime. Callers parse
//! the messages.

use std::cell::Cell;
use std::io;

use netlink_packet_core::{
    ErrorBuffer, NLM_F_ACK, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer, NetlinkMessage,
    NetlinkSerializable,
};
use netlink_sys::{Socket, SocketAddr};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::unix::AsyncFd;

use crate::sys::async_socket;

const READ_BUFFER_BYTES: usize = 256 * 1024;
/// Bursts of notifications and dumps of large tables overflow the default size.
const KERNEL_BUFFER_BYTES: usize = 4 << 20;

/// An unparsed message.
pub type RawMessage<'a> = NetlinkBuffer<&'a [u8]>;

fn open(protocol: i32, groups: u32) -> io::Result<Socket> {
    let socket = Socket::new(protocol)?;
    let _ = setsockopt(&socket, sockopt::RcvBufForce, &KERNEL_BUFFER_BYTES);
    socket.bind(&SocketAddr::new(0, groups))?;
    Ok(socket)
}

/// A non-blocking listener on multicast groups.
#[derive(Debug)]
pub struct Listener {
    socket: AsyncFd<Socket>,
}

impl Listener {
    /// Subscribes to the groups in this bit mask, in the calling thread's network namespace and runtime.
    pub fn open(protocol: i32, groups: u32) -> io::Result<Self> {
        let socket = open(protocol, groups)?;
        socket.set_nonblocking(true)?;
        Ok(Self { socket: async_socket(socket)? })
    }

    /// Returns when something may have arrived since the last `drain`.
    pub async fn ready(&self) {
        match self.socket.readable().await {
            Ok(mut guard) => guard.clear_ready(),
            // The runtime is shutting down, and the thread will exit with it.
            Err(_) => std::future::pending().await,
        }
    }

    /// Reads all pending messages. An error means that some were lost.
    pub fn drain(&self, mut handle: impl FnMut(RawMessage<'_>)) -> io::Result<()> {
        let mut buffer = vec![0; READ_BUFFER_BYTES];
        let mut result = Ok(());
        loop {
            match self.socket.get_ref().recv(&mut buffer, 0) {
                Ok(length) => {
                    for message in messages(&buffer[..length]) {
                        handle(message);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return result,
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => result = Err(error),
                Err(error) => return Err(error),
            }
        }
    }
}

/// Sends requests and blocks until they are answered.
#[derive(Debug)]
pub struct Requester {
    socket: Socket,
    sequence: Cell<u32>,
}

impl Requester {
    /// Opens a socket in the network namespace of the calling thread.
    pub fn open(protocol: i32) -> io::Result<Self> {
        Ok(Self { socket: open(protocol, 0)?, sequence: Cell::new(1) })
    }

    /// Sends a request and waits for its acknowledgement.
    pub fn execute<T: NetlinkSerializable>(&self, request: NetlinkMessage<T>) -> io::Result<()> {
        self.exchange(request, NLM_F_ACK, |_| ())
    }

    /// Sends a request with these flags and passes each response to the callback.
    pub fn exchange<T: NetlinkSerializable>(
        &self,
        mut request: NetlinkMessage<T>,
        flags: u16,
        mut handle: impl FnMut(RawMessage<'_>),
    ) -> io::Result<()> {
        let sequence = self.sequence.get();
        self.sequence.set(sequence.wrapping_add(1));
        request.header.sequence_number = sequence;
        request.header.flags = NLM_F_REQUEST | flags;
        request.finalize();

        let mut bytes = vec![0; request.buffer_len()];
        request.serialize(&mut bytes);
        self.socket.send(&bytes, 0)?;

        let mut buffer = vec![0; READ_BUFFER_BYTES];
        loop {
            let length = self.socket.recv(&mut buffer, 0)?;

            for response in
                messages(&buffer[..length]).filter(|response| response.sequence_number() == sequence)
            {
                match response.message_type() {
                    NLMSG_ERROR => return ack_result(&response),
                    NLMSG_DONE => return Ok(()),
                    _ => handle(response),
                }
            }
        }
    }
}

fn ack_result(response: &RawMessage<'_>) -> io::Result<()> {
    match ErrorBuffer::new_checked(response.payload()) {
        Ok(error) => error.code().map_or(Ok(()), |code| Err(io::Error::from_raw_os_error(code.get().abs()))),
        Err(error) => Err(io::Error::new(io::ErrorKind::InvalidData, error.to_string())),
    }
}

/// The messages in a datagram. Iteration stops at a truncated message.
fn messages(bytes: &[u8]) -> impl Iterator<Item = RawMessage<'_>> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let message = NetlinkBuffer::new_checked(rest).ok()?;
        let length = message.length() as usize;
        let message = NetlinkBuffer::new_checked(rest.get(..length)?).ok()?;
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A message without a payload.
    fn empty_message(kind: u8) -> Vec<u8> {
        [16, 0, 0, 0, kind, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0].to_vec()
    }

    #[test]
    fn datagram_is_split_into_messages() {
        let datagram = [empty_message(3), empty_message(16)].concat();
        let kinds: Vec<u16> = messages(&datagram).map(|message| message.message_type()).collect();
        assert_eq!(kinds, [3, 16]);
    }

    #[test]
    fn truncated_message_ends_the_datagram() {
        let datagram = [empty_message(16), empty_message(16)].concat();
        for length in 17..32 {
            assert_eq!(messages(&datagram[..length]).count(), 1, "{length} bytes");
        }

        let mut zero_length_message = empty_message(16);
        zero_length_message[0] = 0;
        assert_eq!(messages(&zero_length_message).count(), 0, "a length of zero");
    }
}
