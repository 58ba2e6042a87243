//! Opens connections inside a pod's network namespace.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;

use super::{Runtime, blocking, namespaces};
use crate::ids::PodUid;

/// The connect timeout. A listener on loopback accepts immediately.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

impl Runtime {
    /// Connects to a port of the pod's loopback.
    pub async fn dial(&self, uid: &PodUid, port: u16) -> io::Result<TcpStream> {
        let pod = self.inner.find_pod(uid).ok_or_else(|| io::Error::other("no such pod on this node"))?;
        let inner = Arc::clone(&self.inner);
        let spec = pod.spec();
        let stream = blocking(move || namespaces::in_network(&inner.paths, &spec, || connect(port))).await?;
        stream.set_nonblocking(true)?;
        stream.set_nodelay(true)?;

        TcpStream::from_std(stream)
    }
}

/// Tries IPv4 and then IPv6, because some programs listen on only one of them.
fn connect(port: u16) -> io::Result<std::net::TcpStream> {
    let v4 = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let v6 = SocketAddr::from((Ipv6Addr::LOCALHOST, port));

    let v4_error = match std::net::TcpStream::connect_timeout(&v4, CONNECT_TIMEOUT) {
        Ok(stream) => return Ok(stream),
        Err(error) => error,
    };

    std::net::TcpStream::connect_timeout(&v6, CONNECT_TIMEOUT).map_err(|_| v4_error)
}
