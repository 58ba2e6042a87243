//! Clients attached to a container's output. No output is dropped: a slow client applies backpressure to the
//! container, as a pipe would.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use nix::poll::PollFlags;

/// The limit on held output per stream, which is the maximum capacity of a pipe.
const MAX_HELD_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Viewers {
    viewers: Vec<Viewer>,
    /// The stdout and stderr of a container that exited before the first client attached.
    held_output: Option<[Vec<u8>; 2]>,
}

struct Viewer {
    /// 0 for stdout, 1 for stderr.
    stream: usize,
    pipe: File,
    pending: Vec<u8>,
    /// Whether the stream has ended, so that the pipe is closed once `pending` is written.
    has_ended: bool,
}

impl Viewers {
    /// `pipe` must be non-blocking.
    pub fn add(&mut self, stream: usize, pipe: OwnedFd) {
        self.viewers.push(Viewer { stream, pipe: pipe.into(), pending: Vec::new(), has_ended: false });
    }

    /// Buffers all further output until a client attaches.
    pub fn hold_output(&mut self) {
        self.held_output = Some(Default::default());
    }

    pub fn holds_output(&self) -> bool {
        self.held_output.is_some()
    }

    /// Writes the held output to these pipes, and then closes them.
    pub fn hand_over(&mut self, pipes: [OwnedFd; 2]) {
        let held = self.held_output.take().unwrap_or_default();
        for (stream, (pipe, pending)) in pipes.into_iter().zip(held).enumerate() {
            self.viewers.push(Viewer { stream, pipe: pipe.into(), pending, has_ended: true });
        }
        self.flush();
    }

    pub fn is_behind(&self) -> bool {
        self.viewers.iter().any(|viewer| !viewer.pending.is_empty())
    }

    /// The events to poll for: `POLLOUT` if a client has pending output. `poll` always reports a disconnect.
    pub fn poll_fds(&self) -> impl Iterator<Item = (PollFlags, BorrowedFd<'_>)> {
        self.viewers.iter().map(|viewer| {
            let flags = if viewer.pending.is_empty() { PollFlags::empty() } else { PollFlags::POLLOUT };
            (flags, viewer.pipe.as_fd())
        })
    }

    pub fn broadcast(&mut self, stream: usize, bytes: &[u8]) {
        if let Some(held) = self.held_output.as_mut().filter(|held| held[stream].len() < MAX_HELD_BYTES) {
            held[stream].extend_from_slice(bytes);
        }

        for viewer in self.viewers.iter_mut().filter(|viewer| viewer.stream == stream) {
            viewer.pending.extend_from_slice(bytes);
        }

        self.flush();
    }

    /// Ends a stream. Its clients see EOF after the pending output.
    pub fn end(&mut self, stream: usize) {
        for viewer in self.viewers.iter_mut().filter(|viewer| viewer.stream == stream) {
            viewer.has_ended = true;
        }
        self.flush();
    }

    pub fn hang_up(&mut self, pipe: RawFd) {
        self.viewers.retain(|viewer| viewer.pipe.as_raw_fd() != pipe);
    }

    pub fn flush(&mut self) {
        self.viewers
            .retain_mut(|viewer| viewer.write().is_ok() && !(viewer.has_ended && viewer.pending.is_empty()));
    }
}

impl Viewer {
    fn write(&mut self) -> io::Result<()> {
        while !self.pending.is_empty() {
            match self.pipe.write(&self.pending) {
                Ok(count) => {
                    self.pending.drain(..count);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }

        self.pending = Vec::new();
        Ok(())
    }
}
