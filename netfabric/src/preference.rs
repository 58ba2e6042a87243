//! Sends a Service's new connections to one endpoint, for as long as a program keeps asking for that.
//!
//! Rules outlive the agent, so the preference is a set element that expires. A datagram renews it, which costs no
//! transaction.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use crate::desired::Endpoint;

/// How often [`Preference::renew`] must be called.
pub const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a renewal lasts.
pub const LIFETIME: Duration = RENEWAL_INTERVAL.saturating_mul(3);

/// The preferred endpoint of a TCP port at a virtual address. It must be on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Preference {
    pub address: Ipv4Addr,
    pub port: u16,
    pub endpoint: Endpoint,
}

impl Preference {
    /// Puts the preference into effect for [`LIFETIME`]. The caller must be root, in the fabric's network namespace.
    pub fn renew(&self) -> io::Result<()> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;

        match socket.send_to(&[], (self.address, self.port)) {
            // The rule that records the datagram also drops it.
            Err(error) if error.kind() != io::ErrorKind::PermissionDenied => Err(error),
            _ => Ok(()),
        }
    }
}
