//! Reports changes of the host's IPv4 addresses.

use std::io;

use libc::NETLINK_ROUTE;

use super::socket::Listener;

const RTMGRP_IPV4_IFADDR: u32 = 1 << 4;

/// A subscription in the caller's network namespace and runtime.
#[derive(Debug)]
pub struct AddressChanges(Listener);

impl AddressChanges {
    pub fn open() -> io::Result<AddressChanges> {
        Listener::open(NETLINK_ROUTE, RTMGRP_IPV4_IFADDR).map(AddressChanges)
    }

    /// Returns when an address may have been added or removed since the last call.
    pub async fn next(&self) {
        self.0.ready().await;
        // A lost notification also counts as a change, so the error is ignored.
        let _ = self.0.drain(|_| {});
    }
}
