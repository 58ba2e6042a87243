//! Child processes that cannot outlive the testbed, even if it is killed.

use std::io;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::{clock, sys};

/// A child that is killed when this is dropped, or when this process dies.
pub struct OwnedChild {
    child: Child,
    /// The parent-death signal follows the thread that forked, which waits until this is dropped.
    _parent: mpsc::Sender<()>,
}

impl OwnedChild {
    /// A command for [`OwnedChild::spawn`].
    pub fn command(program: &str) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", program]);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        sys::fork_and_new_session(&mut command);
        command
    }

    pub fn spawn(mut command: Command) -> io::Result<OwnedChild> {
        let (parent, drop_signal) = mpsc::channel();
        let (result_sender, result_receiver) = mpsc::channel();

        clock::thread("testbed-parent", move || {
            let _ = result_sender.send(command.spawn());
            let _ = drop_signal.recv();
        })?;

        let child = result_receiver.recv().map_err(io::Error::other)??;
        Ok(OwnedChild { child, _parent: parent })
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        let pid = Pid::from_raw(self.child.id().cast_signed());
        Ok(kill(pid, signal)?)
    }
}

impl Drop for OwnedChild {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
