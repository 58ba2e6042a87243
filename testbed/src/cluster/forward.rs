//! Listeners that relay connections in user space, so that reaching a cluster needs no route or rule.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{Shutdown, getsockopt, setsockopt, shutdown, sockopt};

use crate::clock;
use crate::outside::Outside;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A listener with a thread for each connection. Dropping it stops accepting.
pub struct Forward {
    listener: OwnedFd,
    path: Option<PathBuf>,
}

impl Forward {
    pub fn tcp(
        listener: TcpListener,
        serve: impl Fn(TcpStream) + Send + Sync + 'static,
    ) -> io::Result<Forward> {
        let forward = Forward { listener: listener.try_clone()?.into(), path: None };
        accept_all(
            move || listener.accept(),
            move |(stream, _)| {
                let _ = stream.set_nodelay(true);
                serve(stream);
            },
        )?;

        Ok(forward)
    }

    /// Only root can connect.
    pub fn unix(path: &Path, serve: impl Fn(UnixStream) + Send + Sync + 'static) -> io::Result<Forward> {
        let listener = with_short_path(path, UnixListener::bind)?;
        let forward = Forward { listener: listener.try_clone()?.into(), path: Some(path.to_owned()) };
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;

        accept_all(
            move || listener.accept(),
            move |(stream, _)| {
                if getsockopt(&stream, sockopt::PeerCredentials).is_ok_and(|peer| peer.uid() == 0) {
                    serve(stream);
                }
            },
        )?;

        Ok(forward)
    }
}

impl Drop for Forward {
    fn drop(&mut self) {
        let _ = shutdown(self.listener.as_raw_fd(), Shutdown::Both);
        if let Some(path) = &self.path {
            let _ = fs::remove_file(path);
        }
    }
}

fn accept_all<S: Send + 'static>(
    accept: impl Fn() -> io::Result<S> + Send + 'static,
    serve: impl Fn(S) + Send + Sync + 'static,
) -> io::Result<()> {
    let serve = Arc::new(serve);
    let accept_loop = move || {
        loop {
            match accept() {
                Ok(stream) => {
                    let serve = Arc::clone(&serve);
                    let _ = clock::thread("testbed-relay", move || serve(stream));
                }
                // The listener was shut down.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
                Err(_) => std::thread::sleep(Duration::from_millis(50)),
            }
        }
    };

    clock::thread("testbed-listener", accept_loop).map(drop)
}

/// A connection from the outside namespace that fails within seconds once its peer loses power.
pub fn connect(outside: &Outside, to: SocketAddr) -> io::Result<TcpStream> {
    let stream = outside.connect(to, CONNECT_TIMEOUT)?;
    stream.set_nodelay(true)?;
    setsockopt(&stream, sockopt::KeepAlive, &true)?;
    setsockopt(&stream, sockopt::TcpKeepIdle, &2)?;
    setsockopt(&stream, sockopt::TcpKeepInterval, &1)?;
    setsockopt(&stream, sockopt::TcpUserTimeout, &10_000)?;

    Ok(stream)
}

pub fn connect_unix(path: &Path) -> io::Result<UnixStream> {
    with_short_path(path, UnixStream::connect)
}

/// A socket address holds only 107 bytes, so the directory is named by a descriptor.
fn with_short_path<T>(path: &Path, action: impl FnOnce(PathBuf) -> io::Result<T>) -> io::Result<T> {
    let (directory, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    let directory = File::open(directory)?;
    action(Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name))
}

/// Copies between two sockets in both directions until both have ended or one fails.
pub fn relay(a: OwnedFd, b: OwnedFd) {
    let a = File::from(a);
    let b = File::from(b);
    clock::threads(|scope| {
        scope.spawn(|| copy(&a, &b));
        copy(&b, &a);
    });
}

fn copy(mut from: &File, mut to: &File) {
    let mut buffer = vec![0; 1 << 16];
    loop {
        match from.read(&mut buffer) {
            Ok(0) => {
                let _ = shutdown(to.as_raw_fd(), Shutdown::Write);
                return;
            }
            Ok(length) if to.write_all(&buffer[..length]).is_ok() => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            _ => break,
        }
    }

    for socket in [from, to] {
        let _ = shutdown(socket.as_raw_fd(), Shutdown::Both);
    }
}
