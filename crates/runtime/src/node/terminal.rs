//! The agent's end of a container process's terminal.

use std::io;
use std::os::fd::OwnedFd;

use tokio::net::unix::pipe;

use crate::sys;

/// The master side of a pseudoterminal. The terminal is hung up when all its descriptors are closed.
pub struct Terminal(pub(super) OwnedFd);

impl Terminal {
    /// Sets the size in characters.
    pub fn resize(&self, width: u16, height: u16) -> io::Result<()> {
        sys::set_terminal_size(&self.0, (width, height))
    }

    /// The shim has made the descriptor non-blocking, so tokio can treat it as a pipe that ends with an error.
    pub(super) fn input(&self) -> io::Result<pipe::Sender> {
        pipe::Sender::from_file_unchecked(self.0.try_clone()?.into())
    }

    pub(super) fn output(&self) -> io::Result<pipe::Receiver> {
        pipe::Receiver::from_file_unchecked(self.0.try_clone()?.into())
    }
}
