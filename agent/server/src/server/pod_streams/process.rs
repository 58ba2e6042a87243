//! Connects a session to the standard streams of a process on this node.
//!
//! When the client disconnects, the input that it has sent is delivered, followed by end of file. A command keeps
//! running, and its output is discarded. If it has a terminal, that is hung up, which sends it SIGHUP.

use std::pin::{Pin, pin};
use std::time::Duration;

use agent_cluster::mesh::wire::ExecFrame;
use futures_util::FutureExt;
use runtime::{Attached, ExecSession, Terminal};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::ending::{self, CHUNK_BYTES};

/// The limit on output that is read after the exit. It exceeds what the pipes and the shim can hold.
const MAX_REMAINDER_BYTES: u64 = 8 << 20;
/// How long a command has to act on its last input. A hangup discards what it has not read.
const HANGUP_DELAY: Duration = Duration::from_secs(1);
/// How long a terminal without a client may accept no input before the rest is dropped.
const TERMINAL_STALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// A command that was started for the session.
    Exec,
    /// A container's main process, whose streams belong to the shim.
    Attach,
}

impl Origin {
    /// How long after the exit the output may take to end.
    fn remainder_timeout(self) -> Duration {
        match self {
            // A background process may hold the pipe open forever.
            Origin::Exec => Duration::from_millis(500),
            // The shim closes the pipe as soon as it has written everything.
            Origin::Attach => Duration::from_secs(30),
        }
    }
}

pub(super) struct Process {
    origin: Origin,
    stdin: Option<Input>,
    stdout: pipe::Receiver,
    stderr: pipe::Receiver,
    terminal: Option<Terminal>,
    /// Yields the session's last frame. Dropping it earlier kills a command.
    exit: Pin<Box<dyn Future<Output = ExecFrame> + Send>>,
}

enum Input {
    OfExec(pipe::Sender),
    OfContainer(runtime::Input),
}

impl Input {
    fn pipe(&mut self) -> &mut pipe::Sender {
        match self {
            Input::OfExec(pipe) => pipe,
            Input::OfContainer(input) => &mut input.pipe,
        }
    }
}

impl From<ExecSession> for Process {
    fn from(session: ExecSession) -> Process {
        let ExecSession { stdin, stdout, stderr, terminal, mut end } = session;
        let exit = Box::pin(async move {
            end.wait().await.map_or_else(|error| ExecFrame::Failed(error.to_string()), ExecFrame::Exit)
        });
        Process { origin: Origin::Exec, stdin: stdin.map(Input::OfExec), stdout, stderr, terminal, exit }
    }
}

impl From<Attached> for Process {
    fn from(attached: Attached) -> Process {
        let Attached { stdin, stdout, stderr, terminal, end } = attached;
        let exit = Box::pin(async move {
            let container_gone = || ExecFrame::Failed("the container no longer exists".into());
            end.wait().await.map_or_else(container_gone, ExecFrame::Exit)
        });

        Process {
            origin: Origin::Attach,
            stdin: stdin.map(Input::OfContainer),
            stdout,
            stderr,
            terminal,
            exit,
        }
    }
}

impl Process {
    /// Runs until the process has exited and its output is sent, or until an attached client has left.
    pub async fn run(self, input: mpsc::Receiver<ExecFrame>, output: mpsc::Sender<ExecFrame>) {
        let Process { origin, stdin, stdout, stderr, terminal, exit } = self;
        let exit = exit.shared();
        let has_terminal = terminal.is_some();

        let sending = async {
            tokio::join!(
                forward_output(stdout, &output, ExecFrame::Stdout, origin, exit.clone()),
                forward_output(stderr, &output, ExecFrame::Stderr, origin, exit.clone()),
            );
            let _ = output.send(exit.clone().await).await;
        };

        let client_departure = async {
            forward_input(input, stdin, terminal.as_ref(), &output).await;
            output.closed().await;

            match origin {
                Origin::Attach => {}
                Origin::Exec if has_terminal => sleep(HANGUP_DELAY).await,
                // Closing its output would end the command with SIGPIPE.
                Origin::Exec => std::future::pending().await,
            }
        };

        tokio::select! {
            () = sending => return,
            () = client_departure => {}
        }

        if origin == Origin::Exec {
            // This is the terminal's last descriptor. The command may survive the hangup, as with `nohup`.
            drop(terminal);
            exit.await;
        }
    }
}

/// Passes on the client's input to its end, and then closes the standard input.
async fn forward_input(
    mut input: mpsc::Receiver<ExecFrame>,
    mut stdin: Option<Input>,
    terminal: Option<&Terminal>,
    output: &mpsc::Sender<ExecFrame>,
) {
    while let Some(frame) = input.recv().await {
        match (frame, &mut stdin, terminal) {
            (ExecFrame::Stdin(bytes), Some(open_stdin), _) => {
                let is_written = match terminal {
                    Some(_) => write_to_terminal(open_stdin.pipe(), &bytes, output).await,
                    None => open_stdin.pipe().write_all(&bytes).await.is_ok(),
                };
                if !is_written {
                    stdin = None;
                }
            }
            (ExecFrame::StdinEnd, ..) => stdin = None,
            (ExecFrame::Resize { width, height }, _, Some(terminal)) => {
                // A terminal that has gone needs no size.
                let _ = terminal.resize(width, height);
            }
            _ => {}
        }
    }
}

/// Returns whether everything was written. Input that is never read must not prevent the hangup.
async fn write_to_terminal(
    pipe: &mut pipe::Sender,
    mut bytes: &[u8],
    output: &mpsc::Sender<ExecFrame>,
) -> bool {
    while !bytes.is_empty() {
        let stall_timeout = async {
            output.closed().await;
            sleep(TERMINAL_STALL_TIMEOUT).await;
        };
        let write_result = tokio::select! {
            write_result = pipe.write(bytes) => write_result,
            () = stall_timeout => return false,
        };

        let Ok(count @ 1..) = write_result else { return false };
        bytes = &bytes[count..];
    }

    true
}

/// Sends one output stream to the client, however slowly that reads.
async fn forward_output(
    mut pipe: impl AsyncRead + Unpin,
    output: &mpsc::Sender<ExecFrame>,
    frame: fn(Vec<u8>) -> ExecFrame,
    origin: Origin,
    exit: impl Future<Output = ExecFrame>,
) {
    let mut exit = pin!(exit);
    let mut unsent = Vec::new();
    tokio::select! {
        () = send_live(&mut pipe, &mut unsent, output, frame) => {}
        _ = &mut exit => {
            // Read without waiting for the client: the shim drops what it holds when the container is removed.
            let mut remainder = pipe.take(MAX_REMAINDER_BYTES);
            let _ = timeout(origin.remainder_timeout(), remainder.read_to_end(&mut unsent)).await;

            for chunk in unsent.chunks(CHUNK_BYTES) {
                let _ = output.send(frame(chunk.to_vec())).await;
            }
            return;
        }
    }

    if origin == Origin::Exec {
        tokio::select! {
            () = ending::discard(pipe) => {}
            _ = exit => {}
        }
    }
}

/// Copies until the pipe ends or the client is gone. If it is cancelled, `unsent` holds the chunk in flight.
async fn send_live(
    pipe: &mut (impl AsyncRead + Unpin),
    unsent: &mut Vec<u8>,
    output: &mpsc::Sender<ExecFrame>,
    frame: fn(Vec<u8>) -> ExecFrame,
) {
    let mut buffer = vec![0; CHUNK_BYTES];
    while let Ok(count @ 1..) = pipe.read(&mut buffer).await {
        *unsent = buffer[..count].to_vec();

        let Ok(slot) = output.reserve().await else { return };
        slot.send(frame(std::mem::take(unsent)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn pump_after_exit(pipe: impl AsyncRead + Unpin, output: mpsc::Sender<ExecFrame>, origin: Origin) {
        forward_output(pipe, &output, ExecFrame::Stdout, origin, async { ExecFrame::Exit(0) }).await;
    }

    async fn count_bytes(mut frames: mpsc::Receiver<ExecFrame>) -> usize {
        let mut length = 0;
        while let Some(ExecFrame::Stdout(bytes)) = frames.recv().await {
            length += bytes.len();
        }
        length
    }

    #[tokio::test]
    async fn output_is_sent_although_the_pipe_stays_open() {
        let (mut open_writer, pipe) = tokio::io::duplex(64 << 10);
        open_writer.write_all(&[7; 50 << 10]).await.unwrap();
        let (output, frames) = mpsc::channel(1);

        let ((), length) = tokio::join!(pump_after_exit(pipe, output, Origin::Exec), count_bytes(frames));
        assert_eq!(length, 50 << 10);
    }

    #[tokio::test]
    async fn shim_is_drained_before_the_client_reads() {
        let (mut shim, pipe) = tokio::io::duplex(64 << 10);
        let (output, frames) = mpsc::channel(1);
        let late_client = async {
            shim.write_all(&vec![7; 2 << 20]).await.unwrap();
            drop(shim);
            count_bytes(frames).await
        };

        let ((), length) = tokio::join!(pump_after_exit(pipe, output, Origin::Attach), late_client);
        assert_eq!(length, 2 << 20);
    }
}
