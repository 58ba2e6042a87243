//! A testbed's external network: a namespace outside the cluster, where clients run and egress traffic
//! arrives.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use crate::namespace;
use crate::process::{self, Output};
use crate::{slowdown, sys};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// A handle to the external network. Clones refer to the same namespace.
#[derive(Debug, Clone)]
pub struct Outside {
    namespace: Arc<OwnedFd>,
}

impl Outside {
    pub(crate) fn new(namespace: Arc<OwnedFd>) -> Outside {
        Outside { namespace }
    }

    /// A path by which other processes can open the namespace, valid while this process runs.
    pub fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.namespace.as_raw_fd())
    }

    /// Runs a command of this machine in the external network, and kills it after a minute.
    pub fn run<S: AsRef<str>>(&self, argv: impl IntoIterator<Item = S>) -> io::Result<Output> {
        let argv: Vec<String> = argv.into_iter().map(|a| a.as_ref().to_owned()).collect();
        let (program, args) = argv.split_first().ok_or_else(|| io::Error::other("an empty command"))?;
        let mut command = Command::new(program);
        command.args(args);
        self.enter(&mut command)?;
        process::run(command, argv.join(" "), &[], slowdown::stretch(COMMAND_TIMEOUT))
    }

    /// Makes a command start in the external network.
    pub fn enter(&self, command: &mut Command) -> io::Result<()> {
        sys::join_network(command, self.namespace.try_clone()?);
        Ok(())
    }

    /// Runs a closure on its own thread in the external network. Sockets that it creates stay in that namespace.
    pub fn within<T: Send>(&self, action: impl FnOnce() -> T + Send) -> io::Result<T> {
        namespace::within(self.namespace.as_fd(), action)
    }

    /// Opens a TCP connection from the external network.
    pub fn connect(&self, to: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
        self.within(|| TcpStream::connect_timeout(&to, timeout))?
    }
}
