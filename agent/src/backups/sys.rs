//! Prepares restic's process between fork and exec.
#![allow(unsafe_code)]

use std::ffi::CString;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;

/// Also lowers the I/O priority.
const NICENESS: i32 = 10;

/// Makes the process die with the agent, run at a low priority and see `host_name` as the machine's name.
///
/// Below `confined`, it follows no symlink, opens no device and sees no other file system. Otherwise a container
/// could replace a directory with a link while restic reads it, and get the node's files into its backup. Kernels
/// before 5.10 ignore the flag for symlinks.
pub fn prepare(command: &mut tokio::process::Command, host_name: String, confined: Option<CString>) {
    let none = None::<&str>;
    let setup = move || -> std::io::Result<()> {
        set_pdeathsig(Signal::SIGKILL)?;
        let _ = rustix::process::setpriority_process(None, NICENESS);
        unshare(CloneFlags::CLONE_NEWUTS)?;
        nix::unistd::sethostname(&host_name)?;
        if let Some(path) = confined.as_deref() {
            unshare(CloneFlags::CLONE_NEWNS)?;
            mount(none, c"/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
            mount(Some(path), path, none, MsFlags::MS_BIND, none)?;
            let no_links = MsFlags::from_bits_retain(nix::libc::MS_NOSYMFOLLOW);
            let flags = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_NODEV | no_links;
            mount(none, path, none, flags, none)?;
        }
        Ok(())
    };
    // SAFETY: the closure only makes system calls with buffers that were allocated before the fork. It takes no
    // lock and allocates nothing.
    unsafe { command.pre_exec(setup) };
}
