//! The only module with unsafe code.
#![allow(unsafe_code)]

use std::io;

use netlink_sys::Socket;
use tokio::io::unix::AsyncFd;

/// A netlink socket whose readiness the caller's runtime watches.
pub fn watched(socket: Socket) -> io::Result<AsyncFd<Socket>> {
    // SAFETY: a `Socket` owns one open descriptor, names no other, and closes it only when it is dropped.
    Ok(unsafe { AsyncFd::register(socket) }?)
}

/// The same of any descriptor.
pub fn watched_descriptor(descriptor: std::os::fd::OwnedFd) -> io::Result<AsyncFd<std::os::fd::OwnedFd>> {
    // SAFETY: an `OwnedFd` names the same open file until it is dropped.
    Ok(unsafe { AsyncFd::register(descriptor) }?)
}
