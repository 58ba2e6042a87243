//! Wrappers for tokio calls whose safety the caller must guarantee.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::OwnedFd;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Registers a descriptor with the current runtime until the result is dropped.
pub fn watch(descriptor: OwnedFd, interest: Interest) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` is open, is closed by nothing else, and refers to the same file until it is
    // dropped. The `AsyncFd` owns it, and nothing in this crate replaces the file behind it (dup2).
    unsafe { AsyncFd::register_with_interest(descriptor, interest) }.map_err(io::Error::from)
}
