//! The only module with unsafe code.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::Command;

use netlink_sys::Socket;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use tokio::io::unix::AsyncFd;

/// A netlink socket whose readiness the caller's runtime watches.
pub fn async_socket(socket: Socket) -> io::Result<AsyncFd<Socket>> {
    // SAFETY: a `Socket` owns one open descriptor, always returns that one, and closes it only when it is
    // dropped.
    Ok(unsafe { AsyncFd::register(socket) }?)
}

/// Like `async_socket`, for any descriptor.
pub fn async_descriptor(descriptor: std::os::fd::OwnedFd) -> io::Result<AsyncFd<std::os::fd::OwnedFd>> {
    // SAFETY: an `OwnedFd` refers to the same open file until it is dropped.
    Ok(unsafe { AsyncFd::register(descriptor) }?)
}

/// Makes the kernel kill the child when the thread that spawns it ends.
pub fn kill_with_thread(command: &mut Command) -> &mut Command {
    // SAFETY: the closure makes one system call and neither allocates nor locks, so it may run after a fork.
    unsafe { command.pre_exec(|| Ok(set_pdeathsig(Signal::SIGKILL)?)) }
}

/// The size in words of `struct ethtool_drvinfo`, the largest argument of an [`Ethtool`] command.
const ETHTOOL_WORDS: usize = 49;

/// The commands of `linux/ethtool.h` that we use.
#[derive(Clone, Copy)]
pub enum Ethtool {
    GetDriverInfo = 0x03,
    GetTxChecksum = 0x16,
    SetTxChecksum = 0x17,
}

/// Runs an ethtool command on an interface in the caller's network namespace. Returns the argument as the
/// kernel left it: the command, followed by the result.
pub fn ethtool(link: &str, command: Ethtool, value: u32) -> io::Result<[u32; ETHTOOL_WORDS]> {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None)?;
    let mut argument = [0; ETHTOOL_WORDS];
    argument[0] = command as u32;
    argument[1] = value;

    let mut ifr_name = [0; libc::IFNAMSIZ];
    for (to, byte) in ifr_name[..libc::IFNAMSIZ - 1].iter_mut().zip(link.bytes()) {
        *to = libc::c_char::from_ne_bytes([byte]);
    }

    // SAFETY: `ifreq` is plain data, for which all zeros is a valid value.
    let mut request = libc::ifreq { ifr_name, ..unsafe { std::mem::zeroed() } };
    request.ifr_ifru.ifru_data = argument.as_mut_ptr().cast();

    // SAFETY: the name is terminated, and `argument` outlives the call and is large enough for every command.
    nix::errno::Errno::result(unsafe {
        libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request)
    })?;

    Ok(argument)
}
