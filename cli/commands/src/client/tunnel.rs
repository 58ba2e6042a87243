//! Reaches an agent's socket through the standard streams of a program, such as `ssh NODE skein cluster dial-stdio`.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::Mutex;

use super::{Body, ClientError, connection_error, spawn};

/// The line that ends a program's preamble. A login script may print anything before it.
const READY: &str = "skein: ready";
/// How the lines of a preamble begin that are meant for this program.
pub const FACT_PREFIX: &str = "skein: ";
const MAX_PREAMBLE_BYTES: u64 = 1 << 20;
const MAX_ERROR_LINES: usize = 20;
/// Ends the wait for an agent that hangs. Joining and opening a backup repository may take minutes.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(10);
/// How long a connection may take to finish its previous response before it counts as busy.
const BUSY_TIMEOUT: Duration = Duration::from_millis(100);

/// A running program, which is killed on drop.
pub struct Program {
    child: Child,
    output: BufReader<ChildStdout>,
    /// A pipe would block the program once it is full.
    errors: File,
}

impl Program {
    pub fn start(name: &str, arguments: &[OsString]) -> io::Result<(Program, ChildStdin)> {
        let errors = tempfile::tempfile()?;
        let mut command = Command::new(name);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(errors.try_clone()?);

        let explain = |error| io::Error::other(format!("cannot run '{name}': {error}; install it"));
        let mut child = command.kill_on_drop(true).spawn().map_err(explain)?;
        let input = child.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let output = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;

        Ok((Program { child, output: BufReader::new(output), errors }, input))
    }

    /// The lines before `skein: ready`. If the program exits instead, the error is the end of its output.
    pub async fn preamble(&mut self) -> io::Result<Vec<String>> {
        self.preamble_showing(|_| false).await
    }

    /// Like [`Program::preamble`], without the lines for which `show` returns true as they arrive.
    pub async fn preamble_showing(&mut self, show: impl Fn(&str) -> bool) -> io::Result<Vec<String>> {
        let mut lines = Vec::new();
        let mut output = (&mut self.output).take(MAX_PREAMBLE_BYTES).split(b'\n');
        while let Some(line) = output.next_segment().await? {
            if line.ends_with(READY.as_bytes()) {
                return Ok(lines);
            }

            let line = String::from_utf8_lossy(&line);
            if !show(&line) {
                lines.push(line.into_owned());
            }
        }

        // Its last message may follow the end of its output.
        let _ = tokio::time::timeout(Duration::from_secs(5), self.child.wait()).await;
        Err(io::Error::other(self.last_messages(&lines)?))
    }

    /// A server that refuses a login may explain that on standard output.
    fn last_messages(&mut self, output: &[String]) -> io::Result<String> {
        let mut bytes = Vec::new();
        self.errors.rewind()?;
        self.errors.read_to_end(&mut bytes)?;

        let text = String::from_utf8_lossy(&bytes);
        let messages = output.iter().map(String::as_str).filter(|line| !line.starts_with(FACT_PREFIX));
        let lines: Vec<&str> =
            messages.chain(text.lines()).map(str::trim).filter(|line| !line.is_empty()).collect();
        if lines.is_empty() {
            return Ok("the connection was closed".into());
        }

        Ok(lines[lines.len().saturating_sub(MAX_ERROR_LINES)..].join("\n    "))
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Relay {
    Skein,
    /// `docker system dial-stdio`, which has no preamble. A build sends requests while its response lasts, so a busy
    /// connection is replaced.
    Docker,
}

/// Carries one request at a time, and starts its program again if the connection has ended.
#[derive(Debug)]
pub struct Tunnel {
    program: String,
    arguments: Vec<OsString>,
    relay: Relay,
    connection: Mutex<Option<SendRequest<Body>>>,
}

impl Tunnel {
    pub fn new(program: &str, arguments: Vec<OsString>) -> Tunnel {
        Tunnel { program: program.into(), arguments, relay: Relay::Skein, connection: Mutex::new(None) }
    }

    pub fn through_docker(program: &str, arguments: Vec<OsString>) -> Tunnel {
        Tunnel { relay: Relay::Docker, ..Tunnel::new(program, arguments) }
    }

    pub async fn send(&self, request: Request<Body>) -> Result<Response<Incoming>, ClientError> {
        let mut connection = self.connection.lock().await;
        let mut sender = if let Some(mut sender) = connection.take()
            && self.can_reuse(&mut sender).await
        {
            sender
        } else {
            self.connect().await?
        };

        let response = tokio::time::timeout(RESPONSE_TIMEOUT, sender.send_request(request)).await;
        let response = response.map_err(|_| ClientError::Broken("it does not respond".into()))?;
        *connection = Some(sender);

        response.map_err(connection_error)
    }

    async fn can_reuse(&self, sender: &mut SendRequest<Body>) -> bool {
        match self.relay {
            Relay::Skein => sender.ready().await.is_ok(),
            Relay::Docker => matches!(tokio::time::timeout(BUSY_TIMEOUT, sender.ready()).await, Ok(Ok(()))),
        }
    }

    async fn connect(&self) -> Result<SendRequest<Body>, ClientError> {
        let unreachable = |error: io::Error| ClientError::Unreachable(error.to_string());
        let (mut program, input) = Program::start(&self.program, &self.arguments).map_err(unreachable)?;
        if self.relay == Relay::Skein {
            program.preamble().await.map_err(unreachable)?;
        }

        let Program { child, output, .. } = program;
        let stream = TokioIo::new(tokio::io::join(output, input));
        let (sender, connection) = http1::handshake(stream).await.map_err(connection_error)?;
        spawn(async move {
            let _ = connection.await;
            drop(child);
        });

        Ok(sender)
    }
}

/// The other end: relays between this process's standard streams and a socket, until either closes.
pub async fn serve(socket: &Path) -> Result<(), ClientError> {
    let connection = UnixStream::connect(socket).await;
    let mut stream = connection.map_err(|cause| ClientError::NoAgent { path: socket.into(), cause })?;

    relay(&mut stream).await.map_err(|error| ClientError::Broken(error.to_string()))
}

async fn relay(stream: &mut UnixStream) -> io::Result<()> {
    let (mut responses, mut requests) = stream.split();
    let mut input = tokio::io::stdin();
    let mut output = tokio::io::stdout();

    output.write_all(format!("{READY}\n").as_bytes()).await?;
    output.flush().await?;

    tokio::select! {
        result = tokio::io::copy(&mut input, &mut requests) => result.map(drop),
        result = tokio::io::copy(&mut responses, &mut output) => result.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn refused_login_shows_the_servers_advice() {
        let script = "echo 'skein: nft'; echo 'Please login as the user debian'; echo denied >&2; exit 142";
        let (mut program, _input) = Program::start("sh", &["-c".into(), script.into()]).unwrap();

        let error = program.preamble().await.unwrap_err();
        assert_eq!(error.to_string(), "Please login as the user debian\n    denied");
    }
}
