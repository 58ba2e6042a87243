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

/// The argument of `skein shim` that starts the pause process.
pub(super) const ARGUMENT: &str = "--pause";

const NOBODY: u32 = 65534;

pub(super) struct Pause {
    pub pid: Pid,
    /// Closed when the shim exits for any reason, which ends the pause process.
    _shim: ChildStdin,
}

impl Pause {
    /// Creates the PID namespace and a symlink to it at `link`. Blocks until the pause process has isolated itself.
    pub fn spawn(link: &Path) -> io::Result<Pause> {
        let own_namespace = File::open("/proc/self/ns/pid")?;
        unshare(CloneFlags::CLONE_NEWPID)?;

        let mut command = Command::new("/proc/self/exe");
        command.arg0("skein").args(["shim", ARGUMENT]).env_clear();

        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        // Switch back, so that later children start in the shim's own PID namespace.
        setns(&own_namespace, CloneFlags::CLONE_NEWPID)?;

        let mut child = child?;
        let (Some(lifeline), Some(mut ready_pipe)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(io::Error::other("the pause process has no pipes"));
        };

        ready_pipe
            .read_exact(&mut [0])
            .map_err(|_| io::Error::other("the pod's pause process did not start"))?;
        files::remove_file(link)?;
        symlink(format!("/proc/{}/ns/pid", child.id()), link)?;

        let pid = Pid::from_raw(i32::try_from(child.id()).map_err(io::Error::other)?);
        Ok(Pause { pid, _shim: lifeline })
    }
}

/// The pause process's main function. It returns when the shim exits.
pub(super) fn run() -> io::Result<()> {
    // With SIGCHLD ignored, the kernel reaps children automatically.
    sys::ignore_signal(Signal::SIGCHLD)?;
    prctl::set_name(c"pause")?;
    isolate()?;
    sys::release_memory();

    // Tell the shim that this process is ready, then block until the shim closes the pipe.
    io::stdout().write_all(b"\n")?;
    io::copy(&mut io::stdin(), &mut io::sink())?;

    Ok(())
}

/// Isolates this process: an empty root, no network and no capabilities.
fn isolate() -> io::Result<()> {
    let namespaces = [CloneFlags::CLONE_NEWNS, CloneFlags::CLONE_NEWNET, CloneFlags::CLONE_NEWIPC];
    unshare(namespaces.into_iter().collect())?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)?;

    // Any mount point would do, and /proc always exists.
    mount(Some("tmpfs"), "/proc", Some("tmpfs"), MsFlags::MS_RDONLY, None::<&str>)?;
    chdir("/proc")?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    chdir("/")?;

    let uid = Uid::from_raw(NOBODY);
    let gid = Gid::from_raw(NOBODY);
    setgroups(&[])?;
    setresgid(gid, gid, gid)?;
    setresuid(uid, uid, uid)?;
    prctl::set_no_new_privs()?;

    Ok(())
}
