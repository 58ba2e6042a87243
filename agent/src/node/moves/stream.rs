//! Lets a blocking thread use a mesh stream, and lets its task interrupt it.

use std::io::{self, Read, Write};

use quinn::{RecvStream, SendStream};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::tree::Channel;

struct Blocking<S> {
    stream: S,
    runtime: Handle,
    stop: watch::Receiver<()>,
}

/// Every operation fails once the sender of `stop` has sent, or is dropped.
pub fn channel(send: SendStream, receive: RecvStream, stop: watch::Receiver<()>) -> Channel {
    let input = Blocking { stream: receive, runtime: Handle::current(), stop: stop.clone() };
    Channel::new(input, Blocking { stream: send, runtime: Handle::current(), stop })
}

fn wait<T, E: Into<io::Error>>(
    runtime: &Handle,
    stop: &watch::Receiver<()>,
    work: impl Future<Output = Result<T, E>>,
) -> io::Result<T> {
    // A copy, so that the signal is not consumed.
    let mut stop = stop.clone();
    runtime.block_on(async {
        tokio::select! {
            biased;
            _ = stop.changed() => Err(io::Error::other("the copy was interrupted")),
            done = work => done.map_err(Into::into),
        }
    })
}

impl Read for Blocking<RecvStream> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(wait(&self.runtime, &self.stop, self.stream.read(buffer))?.unwrap_or(0))
    }
}

impl Write for Blocking<SendStream> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        wait(&self.runtime, &self.stop, self.stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
