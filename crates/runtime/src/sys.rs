//! Thin wrappers for system calls that std and nix do not wrap safely. This is the only module with unsafe
//! code, and each block explains why it is sound.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use nix::NixPath;
use nix::errno::Errno;
use nix::mount::MsFlags;
use nix::unistd::{ForkResult, Pid};
use tokio::io::unix::AsyncFd;

/// Opens a pidfd for the process that currently has this PID. It becomes readable when the process exits.
pub fn pidfd_open(pid: Pid) -> io::Result<OwnedFd> {
    // SAFETY: the call takes two integers and touches no memory of ours.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid.as_raw(), 0) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }

    let fd = i32::try_from(fd).map_err(io::Error::other)?;
    // SAFETY: the kernel has just returned this descriptor, so nobody else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Forks this process. Fails unless it is *single-threaded*.
pub fn fork_single_threaded() -> io::Result<Option<Pid>> {
    if std::fs::read_dir("/proc/self/task")?.count() != 1 {
        return Err(io::Error::other("refusing to fork a process with threads"));
    }

    // SAFETY: with one thread no lock can be held by a thread that the child lacks, so the child may do
    // anything the parent could.
    match unsafe { nix::unistd::fork() }? {
        ForkResult::Parent { child } => Ok(Some(child)),
        ForkResult::Child => Ok(None),
    }
}

/// Brings `lo` up in the network namespace of the calling thread.
pub fn loopback_up() -> io::Result<()> {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

    let socket = socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    // SAFETY: ifreq is plain data for which all zeroes is a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(b"lo\0") {
        *to = libc::c_char::from_ne_bytes([*from]);
    }

    let up = i16::try_from(libc::IFF_UP | libc::IFF_RUNNING).map_err(io::Error::other)?;
    request.ifr_ifru.ifru_flags = up;

    // SAFETY: SIOCSIFFLAGS reads one ifreq, which outlives the call, and keeps no pointer to it.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Restricts glibc's lookups to /etc files and DNS, which are built in. Any other source in nsswitch.conf is a shared library
/// for the host's glibc, which crashes a static binary. Must be called before any thread exists.
pub fn use_builtin_name_services() {
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const libc::c_char, sources: *const libc::c_char)
        -> libc::c_int;
    }

    let files =
        [c"passwd", c"group", c"initgroups", c"services", c"protocols"].map(|database| (database, c"files"));
    for (database, sources) in files.into_iter().chain([(c"hosts", c"files dns")]) {
        // SAFETY: the declaration is that of <nss.h>, and both strings are terminated and static.
        unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
    }
}

/// Whether this process may execute `path`, by its effective ids.
pub fn may_execute(path: &CStr) -> bool {
    // SAFETY: the string is terminated and outlives the call, which only reads it.
    unsafe { libc::faccessat(libc::AT_FDCWD, path.as_ptr(), libc::X_OK, libc::AT_EACCESS) == 0 }
}

pub fn ignore_signal(target_signal: nix::sys::signal::Signal) -> io::Result<()> {
    use nix::sys::signal::{SigHandler, signal};
    // SAFETY: ignoring installs no handler, so no code of ours can run in a signal's context.
    unsafe { signal(target_signal, SigHandler::SigIgn) }?;
    Ok(())
}

/// Resets all signals to their default disposition and unblocks them.
pub fn reset_signals() -> io::Result<()> {
    use nix::sys::signal::{SigHandler, SigSet, Signal, signal};

    for target_signal in
        Signal::iterator().filter(|target_signal| !matches!(target_signal, Signal::SIGKILL | Signal::SIGSTOP))
    {
        // SAFETY: the default installs no handler, so no code of ours can run in a signal's context.
        unsafe { signal(target_signal, SigHandler::SigDfl) }?;
    }
    Ok(SigSet::empty().thread_set_mask()?)
}

/// Takes ownership of a descriptor that `recvmsg` has just returned.
pub fn adopt_fd(fd: std::os::fd::RawFd) -> OwnedFd {
    // SAFETY: called once for each descriptor from an SCM_RIGHTS message, which nothing else owns.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

/// Sends a signal to a single process. Real-time signals are supported.
pub fn send_signal(pid: Pid, signal: i32) -> io::Result<()> {
    if pid.as_raw() <= 1 {
        return Err(io::Error::other("refusing to signal a group or init"));
    }

    // SAFETY: the call takes two integers and touches no memory of ours.
    let result = unsafe { libc::kill(pid.as_raw(), signal) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Registers a descriptor with the tokio runtime of the caller.
pub fn register_async_fd(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an OwnedFd names the same open file for as long as the AsyncFd owns it, whatever is done
    // through shared references.
    Ok(unsafe { AsyncFd::register(fd) }?)
}

pub fn set_terminal_size(terminal: impl AsFd, (width, height): (u16, u16)) -> io::Result<()> {
    let size = libc::winsize { ws_row: height, ws_col: width, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: TIOCSWINSZ reads one winsize, which outlives the call, and keeps no pointer to it.
    let result = unsafe { libc::ioctl(terminal.as_fd().as_raw_fd(), libc::TIOCSWINSZ, &raw const size) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// A copy of the mount at `path` that is not attached anywhere, with or without its submounts.
pub fn clone_mount(path: &Path, recursive: bool) -> io::Result<OwnedFd> {
    let recursive = if recursive { libc::AT_RECURSIVE.cast_unsigned() } else { 0 };
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | recursive;

    // SAFETY: the string is terminated and outlives the call, which only reads it.
    let fd = path.with_nix_path(|path| unsafe {
        Errno::result(libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags))
    })??;
    let fd = i32::try_from(fd).map_err(io::Error::other)?;

    // SAFETY: the kernel has just returned this descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Sets `MOUNT_ATTR_*` flags on a cloned mount, and its propagation unless that is empty.
pub fn set_mount_attributes(
    tree: &OwnedFd,
    recursive: bool,
    set: u64,
    propagation: MsFlags,
) -> io::Result<()> {
    let attributes =
        libc::mount_attr { attr_set: set, attr_clr: 0, propagation: propagation.bits(), userns_fd: 0 };
    let flags = libc::AT_EMPTY_PATH | if recursive { libc::AT_RECURSIVE } else { 0 };
    let fd = tree.as_raw_fd();
    let size = size_of_val(&attributes);

    // SAFETY: the string and the structure of that size outlive the call, which only reads them.
    let result = unsafe {
        libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), flags, &raw const attributes, size)
    };

    Ok(Errno::result(result).map(drop)?)
}

/// Attaches a cloned mount in the calling thread's mount namespace, following symlinks.
pub fn attach_mount(tree: &OwnedFd, target: &Path) -> io::Result<()> {
    let fd = tree.as_raw_fd();
    let flags = libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_SYMLINKS;

    // SAFETY: both strings are terminated and outlive the call, which only reads them.
    target.with_nix_path(|target| unsafe {
        Errno::result(libc::syscall(
            libc::SYS_move_mount,
            fd,
            c"".as_ptr(),
            libc::AT_FDCWD,
            target.as_ptr(),
            flags,
        ))
    })??;

    Ok(())
}

/// Loads eBPF instructions as a program of type `BPF_PROG_TYPE_CGROUP_DEVICE`.
pub fn load_device_program(instructions: &[[u8; 8]]) -> io::Result<OwnedFd> {
    const BPF_PROG_LOAD: libc::c_int = 5;

    /// The leading fields of `union bpf_attr` for this command. The kernel takes the others as zero.
    #[repr(C)]
    struct Load {
        kind: u32,
        count: u32,
        instructions: *const [u8; 8],
        license: *const libc::c_char,
    }

    let count = u32::try_from(instructions.len()).map_err(io::Error::other)?;
    // 15 is BPF_PROG_TYPE_CGROUP_DEVICE.
    let load = Load { kind: 15, count, instructions: instructions.as_ptr(), license: c"".as_ptr() };

    // SAFETY: the structure, that many instructions and the string outlive the call, which only reads them.
    let fd = unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_LOAD, &raw const load, size_of_val(&load)) };
    let fd = i32::try_from(Errno::result(fd)?).map_err(io::Error::other)?;

    // SAFETY: the kernel has just returned this descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Attaches a device program to a cgroup until that is removed. Programs of nested cgroups cannot override it.
pub fn attach_device_program(program: &OwnedFd, cgroup: impl AsFd) -> io::Result<()> {
    const BPF_PROG_ATTACH: libc::c_int = 8;
    const BPF_CGROUP_DEVICE: i32 = 6;
    const BPF_F_ALLOW_MULTI: i32 = 2;

    let attach = [cgroup.as_fd().as_raw_fd(), program.as_raw_fd(), BPF_CGROUP_DEVICE, BPF_F_ALLOW_MULTI];
    // SAFETY: the four integers outlive the call, which only reads them.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_ATTACH, attach.as_ptr(), size_of_val(&attach)) };

    Ok(Errno::result(result).map(drop)?)
}

/// Returns the free pages of the heap to the kernel. On its own, glibc returns only those at the heap's end.
pub fn trim_heap() {
    // SAFETY: this is glibc's own allocator call, and it releases only unallocated memory.
    unsafe { libc::malloc_trim(0) };
}

/// Returns unused heap to the kernel, and drops the read-only pages of the program and its libraries. They
/// are reloaded from the file on their next use.
pub fn release_memory() {
    trim_heap();
    // SAFETY: the callback has the required signature, and retains none of its arguments.
    unsafe { libc::dl_iterate_phdr(Some(drop_read_only_pages), std::ptr::null_mut()) };
}

unsafe extern "C" fn drop_read_only_pages(
    object: *mut libc::dl_phdr_info,
    _size: libc::size_t,
    _data: *mut libc::c_void,
) -> libc::c_int {
    // SAFETY: `dl_iterate_phdr` passes an object with `dlpi_phnum` headers, valid for the duration of this call.
    let (base, headers) = unsafe {
        let object = &*object;
        (object.dlpi_addr, std::slice::from_raw_parts(object.dlpi_phdr, usize::from(object.dlpi_phnum)))
    };
    let page_size = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE)
        .ok()
        .flatten()
        .map_or(4096, i64::unsigned_abs);

    for header in
        headers.iter().filter(|header| header.p_type == libc::PT_LOAD && header.p_flags & libc::PF_W == 0)
    {
        // The base is negative for an object that is loaded below its linked address, such as User Mode Linux's vDSO.
        let address = base.wrapping_add(header.p_vaddr);
        let start = address / page_size * page_size;
        let end = (address + header.p_memsz).div_ceil(page_size) * page_size;
        let (Ok(start), Ok(length)) = (usize::try_from(start), usize::try_from(end - start)) else {
            continue;
        };

        // SAFETY: the segment is a private, never writable file mapping, so no page can differ from the file
        // (relocated pages are in writable segments). Dropped pages are reloaded unchanged on access.
        unsafe { libc::madvise(std::ptr::with_exposed_provenance_mut(start), length, libc::MADV_DONTNEED) };
    }

    0
}
