//! Blocking wrappers around the `rtnetlink` crate, one per request or dump, using interface indexes. That
//! crate is asynchronous, so each connection has a small runtime of its own.
//!
//! The agent's runtime would not do: a socket belongs to the network namespace of the thread that opened it.
//! Pitfalls:
//!
//! - The crate's request for one interface asks for no acknowledgement, and hangs if the response cannot be
//!   decoded. Ours asks for one, with a timeout, because ENOBUFS can drop it.
//! - `netlink-packet-netfilter` drops the nested flag of attributes that it does not know, such as
//!   `CTA_FILTER`, so that request uses raw attributes.
//! - The destination of a VXLAN forwarding entry is decoded as bytes, because its family is `AF_BRIDGE`.
//! - Creating a veth pair with the peer already up fails with ENOTCONN.
//! - Setting a MAC address, even to the same value, flushes permanent neighbors too.
//! - The notification for a deleted permanent neighbor lacks the permanent flag.

pub(crate) mod addresses;
pub(crate) mod links;
pub(crate) mod neighbours;
pub(crate) mod routes;
pub(crate) mod rules;

use std::future::Future;
use std::io;
use std::time::Duration;

use futures_util::{Stream, TryStreamExt};
use rtnetlink::{Error, Handle};
use tokio::runtime::{Builder, Runtime};

/// The timeout for the kernel's response, which normally takes microseconds. Without it, a response lost to a
/// full socket buffer would block forever.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A routing netlink connection. It is permanently bound to the network namespace of the thread that opened
/// it.
#[derive(Debug)]
pub struct Routing {
    runtime: Runtime,
    handle: Handle,
}

impl Routing {
    /// Connects, in the caller's network namespace.
    #[expect(clippy::disallowed_methods, reason = "driver: the task ends with the runtime")]
    pub fn open() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_io().enable_time().build()?;
        let (connection, handle, _) = {
            let _entered = runtime.enter();
            rtnetlink::new_connection()?
        };

        // The task ends when the runtime is dropped.
        runtime.spawn(connection);
        Ok(Self { runtime, handle })
    }

    /// Runs any other future on this connection's runtime.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    /// Sends a request and waits for its acknowledgement.
    fn execute<T>(&self, request: impl Future<Output = Result<T, Error>>) -> io::Result<T> {
        let response = self.runtime.block_on(async { tokio::time::timeout(TIMEOUT, request).await });
        response.map_err(|_| timed_out())?.map_err(into_io)
    }

    /// Sends a dump request and collects all responses.
    fn collect<T>(&self, responses: impl Stream<Item = Result<T, Error>>) -> io::Result<Vec<T>> {
        self.execute(responses.try_collect())
    }
}

fn timed_out() -> io::Error {
    io::Error::new(
        io::ErrorKind::TimedOut,
        format!("the kernel did not respond within {} s", TIMEOUT.as_secs()),
    )
}

/// Callers branch on the kernel's error numbers.
fn into_io(error: Error) -> io::Error {
    match error {
        Error::NetlinkError(message) => message.to_io(),
        other => io::Error::other(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use netlink_packet_core::{DefaultNla, NetlinkMessage, NetlinkPayload};
    use netlink_packet_route::RouteNetlinkMessage;
    use netlink_packet_route::link::{LinkAttribute, LinkMessage};
    use rtnetlink::proto::{NetlinkCodec, NetlinkMessageCodec};

    use super::*;

    const MTU: u16 = 4;
    const STATS64: u16 = 23;
    const UNKNOWN_ATTRIBUTE: u16 = 1000;

    /// An interface with one more attribute, of any kind and size.
    fn link(name: &str, kind: u16, size: usize) -> Vec<u8> {
        let mut message = LinkMessage::default();
        message.attributes.push(LinkAttribute::IfName(name.to_owned()));
        message.attributes.push(LinkAttribute::Other(DefaultNla::new(kind, vec![0; size])));

        let mut message = NetlinkMessage::from(RouteNetlinkMessage::NewLink(message));
        message.finalize();

        let mut bytes = vec![0; message.buffer_len()];
        message.serialize(&mut bytes);
        bytes
    }

    /// The names in a datagram as the connection decodes it.
    fn decoded(datagram: &[Vec<u8>]) -> Vec<String> {
        let mut bytes = BytesMut::from(datagram.concat().as_slice());
        let next = || NetlinkCodec::decode::<RouteNetlinkMessage>(&mut bytes).unwrap();
        let names = std::iter::from_fn(next).map(|message| match message.payload {
            NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewLink(link)) => links::read_link(&link).name,
            other => panic!("{other:?}"),
        });

        names.collect()
    }

    #[test]
    fn unknown_or_resized_attributes_are_tolerated() {
        let datagram = [
            link("new", UNKNOWN_ATTRIBUTE, 12),
            link("grown", STATS64, 400),
            link("old", STATS64, 8 * 20),
            link("plain", MTU, 4),
        ];
        assert_eq!(decoded(&datagram), ["new", "grown", "old", "plain"]);
    }

    #[test]
    fn undecodable_message_is_skipped() {
        assert_eq!(decoded(&[link("odd", MTU, 7), link("next", MTU, 4)]), ["next"]);
    }
}
