//! Blocking wrappers around the `rtnetlink` crate, one per request or dump, using interface indexes. That
//! crate is asynchronous, so each connection has a small runtime of its own.
//!
//! The agent's runtime would not do: a socket belongs to the network namespace of the thread that opened it.
//! Pitfalls:
//!
//! - A dump fails as a whole if its objects change meanwhile, or if one of them cannot be decoded. Ours is repeated in the
//!   first case, and skips that object in the second. Each request has a timeout, because ENOBUFS can drop its response.
//! - `netlink-packet-netfilter` drops the nested flag of attributes that it does not know, such as
//!   `CTA_FILTER`, so that request uses raw attributes.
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
use std::pin::pin;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use rtnetlink::proto::NetlinkProtoError;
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

    /// Sends a dump request, and collects all responses.
    fn collect<T, S: Stream<Item = Result<T, Error>>>(&self, dump: impl Fn() -> S) -> io::Result<Vec<T>> {
        self.execute(consistent_dump(dump))
    }
}

async fn consistent_dump<T, S: Stream<Item = Result<T, Error>>>(
    dump: impl Fn() -> S,
) -> Result<Vec<T>, Error> {
    loop {
        match decodable(dump()).await {
            Err(Error::IncompleteDump) => {}
            // The kernel is still sending the rest of the interrupted dump.
            Err(Error::NetlinkError(error)) if error.code == -libc::EBUSY => {}
            result => return result,
        }
    }
}

/// Skips the objects that cannot be decoded, which other programs or newer kernels may have.
async fn decodable<T>(responses: impl Stream<Item = Result<T, Error>>) -> Result<Vec<T>, Error> {
    let mut responses = pin!(responses);
    let mut objects = Vec::new();

    while let Some(response) = responses.next().await {
        match response {
            Ok(object) => objects.push(object),
            Err(Error::NetlinkProtoError(NetlinkProtoError::MalformedMessage { .. })) => {}
            Err(error) => return Err(error),
        }
    }

    Ok(objects)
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
    use futures_util::{FutureExt, stream};
    use netlink_packet_route::RouteNetlinkMessage;
    use netlink_packet_route::link::{LinkAttribute, LinkMessage};
    use rtnetlink::packet_core::{DefaultNla, Emitable, ErrorMessage, NetlinkMessage, NetlinkPayload};
    use rtnetlink::proto::{Decoded, NetlinkCodec, NetlinkMessageCodec};
    use rtnetlink::sys::SocketAddr;

    use super::*;

    const MTU: u16 = 4;
    const STATS64: u16 = 23;
    const UNKNOWN_ATTRIBUTE: u16 = 1000;

    /// An interface with one more attribute, of any kind and size.
    fn link(name: &str, kind: u16, size: usize) -> Vec<u8> {
        let mut message = LinkMessage::default();
        message.attributes.push(LinkAttribute::IfName(name.to_owned()));
        message.attributes.push(LinkAttribute::Other(DefaultNla::new(kind, vec![0; size])));

        let mut bytes = Vec::new();
        NetlinkMessage::from(RouteNetlinkMessage::NewLink(message)).emit(&mut bytes).unwrap();
        bytes
    }

    /// The names in a dump of these messages.
    fn decoded(messages: &[Vec<u8>]) -> Vec<String> {
        let response = |bytes: &Vec<u8>| match NetlinkCodec::decode(bytes).unwrap().unwrap().0 {
            Decoded::Message(NetlinkMessage {
                payload: NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewLink(link)),
                ..
            }) => Ok(links::read_link(&link).name),
            Decoded::Malformed { header, error } => {
                let source = SocketAddr::new(0, 0);
                Err(Error::NetlinkProtoError(NetlinkProtoError::MalformedMessage { header, source, error }))
            }
            other => panic!("{other:?}"),
        };

        consistent_dump(|| stream::iter(messages.iter().map(response))).now_or_never().unwrap().unwrap()
    }

    #[test]
    fn interrupted_dump_is_repeated() {
        let refusal = |code: i32| Error::NetlinkError(ErrorMessage::new(-code, Vec::new(), Vec::new()));
        let result_of = |dumps: Vec<Vec<Result<u8, Error>>>| {
            let dumps = std::cell::RefCell::new(dumps.into_iter());
            consistent_dump(|| stream::iter(dumps.borrow_mut().next().unwrap())).now_or_never().unwrap()
        };

        let dumps = vec![
            vec![Ok(1), Err(Error::IncompleteDump)],
            vec![Err(refusal(libc::EBUSY))],
            vec![Ok(2), Ok(3)],
        ];
        assert_eq!(result_of(dumps).unwrap(), [2, 3]);
        assert!(result_of(vec![vec![Err(refusal(libc::EPERM))]]).is_err());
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
