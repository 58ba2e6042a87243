//! The proxy's threads. Each has its own runtime, and a connection stays on one of them.
//!
//! A request passes between the tasks of a client's and a backend's connection. A work-stealing runtime often has these
//! on different threads, and then pays for wake-ups and cache misses.
//!
//! One task accepts a port's connections and hands them to the threads in turn, because with `SO_REUSEPORT`
//! another program of root could silently share the port. The trade-off: one HTTP/2 client uses at most one
//! core, and a busy thread gets no help from an idle one.

#![expect(
    clippy::disallowed_methods,
    reason = "driver: the threads and their tasks end when the workers are dropped"
)]

use std::io;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const THREAD_NAME: &str = "ingress";

pub struct Workers {
    workers: Vec<Worker>,
    next_index: AtomicUsize,
}

impl Workers {
    pub fn start(count: NonZeroUsize) -> io::Result<Workers> {
        let mut workers = Vec::new();
        for _ in 0..count.get() {
            workers.push(Worker::start()?);
        }

        Ok(Workers { workers, next_index: AtomicUsize::new(0) })
    }

    /// Returns each worker in turn.
    pub fn choose(&self) -> &Worker {
        &self.workers[self.next_index.fetch_add(1, Relaxed) % self.workers.len()]
    }
}

pub struct Worker {
    runtime: Handle,
    /// Dropping it ends the thread.
    _stop: oneshot::Sender<()>,
}

impl Worker {
    fn start() -> io::Result<Worker> {
        let (_stop, stopped) = oneshot::channel();
        let (handle_sender, handle_receiver) = std::sync::mpsc::channel();

        // The thread builds the runtime, because an asynchronous caller could not drop it after an error.
        std::thread::Builder::new().name(THREAD_NAME.into()).spawn(
            move || match Builder::new_current_thread().thread_name(THREAD_NAME).enable_all().build() {
                Ok(runtime) => {
                    let _ = handle_sender.send(Ok(runtime.handle().clone()));
                    let _ = runtime.block_on(stopped);
                }
                Err(error) => {
                    let _ = handle_sender.send(Err(error));
                }
            },
        )?;

        let runtime = handle_receiver.recv().map_err(io::Error::other)??;
        Ok(Worker { runtime, _stop })
    }

    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.runtime.spawn(task)
    }

    /// Makes this worker's thread the one that polls the socket.
    pub(crate) fn adopt(&self, stream: TcpStream) -> io::Result<TcpStream> {
        let _runtime = self.runtime.enter();
        TcpStream::from_std(stream.into_std()?)
    }
}
