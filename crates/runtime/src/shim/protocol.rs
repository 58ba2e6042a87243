//! The protocol between agent and shim: one JSON document per SOCK_SEQPACKET message. An agent talks to shims
//! started by older agents, so fields may be added but must never change their meaning.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::socket::{
    AddressFamily, Backlog, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType, UnixAddr,
    accept4, bind, connect, listen as listen_on, recvmsg, sendmsg, socket,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::ids::ContainerName;
use crate::state::{Exit, Started};

/// The receive buffer size on both sides. Real messages are far smaller.
pub(crate) const MAX_MESSAGE_BYTES: usize = 32 << 10;
/// Standard input, output and error of an exec.
const MAX_DESCRIPTORS: usize = 3;

/// The session of processes that keep running when the agent disconnects. Shims before 0.2.0 kill them too.
pub(crate) const DETACHED_SESSION: u64 = u64::MAX;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    pub id: u64,
    pub call: Call,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    Create(Create),
    Start {
        name: ContainerName,
        limit_ms: u64,
    },
    /// Sent with three file descriptors: standard input, output and error.
    Exec {
        name: ContainerName,
        session: u64,
        process: PathBuf,
        limit_ms: u64,
        /// If set, the response carries the terminal's descriptor.
        #[serde(default)]
        tty: bool,
    },
    /// Copies a container's output to the two pipes sent with the request. The response carries the
    /// descriptor of its input, if there is one.
    Attach {
        name: ContainerName,
        stdin: bool,
    },
    /// An attached client's input has ended.
    CloseInput {
        name: ContainerName,
    },
    Signal {
        name: ContainerName,
        signal: i32,
    },
    SignalSession {
        session: u64,
        signal: i32,
    },
    Delete {
        name: ContainerName,
        limit_ms: u64,
    },
    Status,
    /// Makes the shim exit. Refused while a container is running.
    Quit,
}

impl Call {
    /// The timeout of the OCI runtime call that this request makes.
    pub fn timeout(&self) -> Duration {
        Duration::from_millis(match self {
            Self::Create(create) => create.limit_ms,
            Self::Start { limit_ms, .. } | Self::Exec { limit_ms, .. } | Self::Delete { limit_ms, .. } => {
                *limit_ms
            }
            _ => 0,
        })
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Create {
    pub name: ContainerName,
    pub attempt: u32,
    pub bundle: PathBuf,
    pub log: PathBuf,
    pub log_max_bytes: u64,
    pub log_max_files: u32,
    pub exit_file: PathBuf,
    pub oom_file: Option<PathBuf>,
    pub limit_ms: u64,
    /// The bundle joins the pod's shared PID namespace, which the shim creates and keeps alive.
    #[serde(default)]
    pub shared_pid: bool,
    #[serde(default)]
    pub message_from_log: bool,
    /// Hold the output until the first client attaches, so that it gets all of it.
    #[serde(default)]
    pub awaits_viewer: bool,
    #[serde(default)]
    pub stdin: bool,
    /// Close standard input when the first attached client's input ends.
    #[serde(default)]
    pub stdin_once: bool,
    #[serde(default)]
    pub tty: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    Reply { id: u64, answer: Result<Answer, Refusal> },
    Exited { name: ContainerName, attempt: u32, exit: Exit },
    SessionExited { session: u64, code: i32 },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    Done,
    Pid(i32),
    Started(Started),
    Containers(Vec<ContainerReport>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ContainerReport {
    pub name: ContainerName,
    pub attempt: u32,
    pub started: Option<Started>,
    pub exit: Option<Exit>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("no such container in this pod's shim")]
    UnknownContainer,
    #[error("the container already exists; remove it first")]
    Exists,
    #[error("the container is not running")]
    NotRunning,
    #[error("a container is still running")]
    StillRunning,
    #[error("the OCI runtime did not finish {operation} within {limit_ms} ms and was killed")]
    TimedOut { operation: String, limit_ms: u64 },
    #[error("{message}")]
    Runtime { code: i32, message: String },
    #[error("shim: {0}")]
    Io(String),
}

/// Binds through a directory descriptor, which avoids the 108-byte limit on socket paths.
pub(crate) fn bind_in(dir: &Path, name: &str) -> io::Result<OwnedFd> {
    let directory = File::open(dir)?;
    images::files::remove_file(&dir.join(name))?;
    let socket = seqpacket_socket(SockFlag::SOCK_NONBLOCK)?;
    bind(socket.as_raw_fd(), &address_in(&directory, name)?)?;
    Ok(socket)
}

pub(crate) fn listen(socket: &OwnedFd) -> io::Result<()> {
    Ok(listen_on(socket, Backlog::new(16)?)?)
}

pub(crate) fn dial(dir: &Path, name: &str) -> io::Result<OwnedFd> {
    let directory = File::open(dir)?;
    let socket = seqpacket_socket(SockFlag::SOCK_NONBLOCK)?;
    connect(socket.as_raw_fd(), &address_in(&directory, name)?)?;
    Ok(socket)
}

/// Creates the socket on which an OCI runtime passes the terminal that it creates (`--console-socket`).
pub(crate) fn listen_console(dir: &Path, name: &str) -> io::Result<OwnedFd> {
    let directory = File::open(dir)?;
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
    bind(socket.as_raw_fd(), &address_in(&directory, name)?)?;
    listen(&socket)?;
    Ok(socket)
}

/// Receives the terminal. It is already queued on the socket once the OCI runtime has exited successfully.
pub(crate) fn receive_terminal(console: &OwnedFd) -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let connection = accept4(console, flags)?;
    let mut name = [0; 64];
    let (_, fds) = receive_bytes(&connection, &mut name)?;
    let terminal =
        fds.into_iter().next().ok_or_else(|| io::Error::other("the OCI runtime sent no terminal"))?;
    fcntl(&terminal, FcntlArg::F_SETFL(OFlag::O_NONBLOCK | OFlag::O_RDWR))?;

    Ok(terminal)
}

fn seqpacket_socket(flags: SockFlag) -> io::Result<OwnedFd> {
    Ok(socket(AddressFamily::Unix, SockType::SeqPacket, SockFlag::SOCK_CLOEXEC | flags, None)?)
}

fn address_in(directory: &File, name: &str) -> io::Result<UnixAddr> {
    Ok(UnixAddr::new(format!("/proc/self/fd/{}/{name}", directory.as_raw_fd()).as_str())?)
}

pub(crate) fn send(socket: impl AsFd, message: &impl Serialize, fds: &[BorrowedFd]) -> io::Result<()> {
    let bytes = serde_json::to_vec(message)?;
    if bytes.len() > MAX_MESSAGE_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "message too long for a shim"));
    }

    let raw_fds: Vec<RawFd> = fds.iter().map(AsRawFd::as_raw_fd).collect();
    let rights = [ControlMessage::ScmRights(&raw_fds)];
    let control = if raw_fds.is_empty() { &[][..] } else { &rights[..] };
    let flags = MsgFlags::MSG_NOSIGNAL;
    sendmsg::<()>(socket.as_fd().as_raw_fd(), &[IoSlice::new(&bytes)], control, flags, None)?;

    Ok(())
}

/// Returns `None` if the peer has closed the connection.
pub(crate) fn receive<T: DeserializeOwned>(
    socket: impl AsFd,
    buffer: &mut [u8],
) -> io::Result<Option<(T, Vec<OwnedFd>)>> {
    let (count, fds) = receive_bytes(socket, buffer)?;
    if count == 0 {
        return Ok(None);
    }
    Ok(Some((serde_json::from_slice(&buffer[..count])?, fds)))
}

fn receive_bytes(socket: impl AsFd, buffer: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut control = nix::cmsg_space!([RawFd; MAX_DESCRIPTORS]);
    let mut slices = [IoSliceMut::new(buffer)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let received = recvmsg::<()>(socket.as_fd().as_raw_fd(), &mut slices, Some(&mut control), flags)?;

    let mut fds = Vec::new();
    for message in received.cmsgs()? {
        if let ControlMessageOwned::ScmRights(raw_fds) = message {
            fds.extend(raw_fds.into_iter().map(crate::sys::adopt_fd));
        }
    }

    Ok((received.bytes, fds))
}
