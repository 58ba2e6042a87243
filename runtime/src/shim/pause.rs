//! PID 1 of a pod with `shareProcessNamespace`. It reaps orphans, outlives the containers, and exits with its
//! shim. It has access to nothing, so a container with CAP_SYS_PTRACE gains nothing by tracing it.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{ChildStdin, Command, Stdio};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::unistd::{Gid, Pid, Uid, chdir, pivot_root, setgroups, setresgid, setresuid};

use crate::sys;
use images::files;

/// The argument of `skein shim` that makes it this process.
pub(super) const ARGUMENT: &str = "--pause";

const NOBODY: u32 = 65534;

pub(super) struct Pause {
    pub pid: Pid,
    /// Closed with the shim, however that ends.
    _shim: ChildStdin,
}

impl Pause {
    /// Makes the namespace; `link` leads to it. Waits for as long as the process takes to shut itself in.
    pub fn begin(link: &Path) -> io::Result<Pause> {
        let own = File::open("/proc/self/ns/pid")?;
        unshare(CloneFlags::CLONE_NEWPID)?;
        let mut command = Command::new("/proc/self/exe");
        command.arg0("skein").args(["shim", ARGUMENT]).env_clear();
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        // All other children stay in the shim's own.
        setns(&own, CloneFlags::CLONE_NEWPID)?;
        let mut child = child?;
        let (Some(shim), Some(mut ready)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(io::Error::other("the pause process has no pipes"));
        };
        ready.read_exact(&mut [0]).map_err(|_| io::Error::other("the pod's pause process did not start"))?;
        files::remove_file(link)?;
        symlink(format!("/proc/{}/ns/pid", child.id()), link)?;
        let pid = Pid::from_raw(i32::try_from(child.id()).map_err(io::Error::other)?);
        Ok(Pause { pid, _shim: shim })
    }
}

/// What that process does until its shim ends.
pub(super) fn run() -> io::Result<()> {
    // Whoever does not want to know of its children's ends has them reaped by the kernel.
    sys::ignore_signal(Signal::SIGCHLD)?;
    prctl::set_name(c"pause")?;
    shut_in()?;
    sys::give_memory_back();
    io::stdout().write_all(b"\n")?;
    io::copy(&mut io::stdin(), &mut io::sink())?;
    Ok(())
}

/// An empty root, no network, no capabilities.
fn shut_in() -> io::Result<()> {
    let namespaces = [CloneFlags::CLONE_NEWNS, CloneFlags::CLONE_NEWNET, CloneFlags::CLONE_NEWIPC];
    unshare(namespaces.into_iter().collect())?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?;
    // Any directory will do; this one is everywhere.
    mount(Some("tmpfs"), "/proc", Some("tmpfs"), MsFlags::MS_RDONLY, None::<&str>)?;
    chdir("/proc")?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    chdir("/")?;
    let (uid, gid) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
    setgroups(&[])?;
    setresgid(gid, gid, gid)?;
    setresuid(uid, uid, uid)?;
    prctl::set_no_new_privs()?;
    Ok(())
}
