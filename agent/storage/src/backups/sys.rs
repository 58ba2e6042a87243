//! Prepares restic's process between fork and exec.
#![allow(unsafe_code)]

use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;

/// Also lowers the I/O priority.
const NICENESS: i32 = 10;

/// Makes the process die with the agent, run at a low priority and see `host_name` as the machine's name.
pub fn prepare(command: &mut tokio::process::Command, host_name: String) {
    let setup = move || -> std::io::Result<()> {
        set_pdeathsig(Signal::SIGKILL)?;
        let _ = rustix::process::setpriority_process(None, NICENESS);
        unshare(CloneFlags::CLONE_NEWUTS)?;
        nix::unistd::sethostname(&host_name)?;
        Ok(())
    };

    // SAFETY: the closure only makes system calls with buffers that were allocated before the fork. It takes no
    // lock and allocates nothing.
    unsafe { command.pre_exec(setup) };
}
