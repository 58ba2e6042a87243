//! Sessions (exec, attach, logs and copies) between a container and a client on any node.
//!
//! Independent of the client's protocol: both directions use [`ExecFrame`]s.

use std::pin::Pin;
use std::time::Duration;

use api::errors::ApiError;
use quinn::{RecvStream, SendStream};
use raft_store::version;
use runtime::ids::{ContainerName, PodUid};
use runtime::spec::ExecSpec;
use runtime::{Attached, ExecError, ExecSession, Terminal};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::sync::{mpsc, watch};

use super::files::Transfer;
use super::logs::Lines;
use super::{Place, check, node_of};
use crate::clock::spawn;
use crate::mesh::Class;
use crate::mesh::wire::{self, ExecFrame, Response, SessionMode};
use crate::server::pod_streams::PodAccess;

/// Frames that wait for a slow reader.
const WAITING: usize = 16;
/// The maximum capacity of a pipe.
const PIPE_MAX: usize = 1 << 20;
/// Idle timeout of a pipe after its process has exited.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);

/// Both ends of a session. It is over after an `Exit` or `Failed`, and when its client drops it.
pub(crate) struct Session {
    pub input: mpsc::Sender<ExecFrame>,
    pub output: mpsc::Receiver<ExecFrame>,
}

/// The far ends of a client's session.
pub(super) struct Far {
    pub input: mpsc::Receiver<ExecFrame>,
    pub output: mpsc::Sender<ExecFrame>,
}

fn session() -> (Session, Far) {
    let (to_client, from_process) = mpsc::channel(WAITING);
    let (to_process, from_client) = mpsc::channel(WAITING);
    (Session { input: to_process, output: from_process }, Far { input: from_client, output: to_client })
}

/// Whether the pod's node can be asked for [`SessionMode::Log`] and [`SessionMode::Files`].
pub(super) fn has_container_modes(access: &PodAccess, place: &Place) -> bool {
    place.node == access.cluster.name() || access.cluster.store.view().version() >= version::CONTAINERS
}

/// Starts the requested session on the container's node.
pub(crate) async fn begin(access: &PodAccess, place: Place, mode: SessionMode) -> Result<Session, ApiError> {
    let cluster = &access.cluster;
    let (session, far) = session();
    if place.node == cluster.name() {
        let started =
            start(access, &place.uid, &place.container, mode).await.map_err(ApiError::BadRequest)?;
        spawn(started.run(far));
        return Ok(session);
    }
    let member = node_of(&cluster.roster, &place)?;
    let Place { uid, container, node } = place;
    let is_detached = matches!(mode, SessionMode::ExecDetached { .. });
    let needed = if is_detached { version::CONTAINERS } else { version::SESSIONS };
    let may_repeat = matches!(mode, SessionMode::Log(_) | SessionMode::Files { .. });
    let wanted = match mode {
        mode if cluster.store.view().version() >= needed => wire::Request::Session { uid, container, mode },
        SessionMode::Exec { args, stdin, tty: false } => wire::Request::Exec { uid, container, args, stdin },
        _ => {
            return Err(ApiError::Unavailable(format!(
                "the pod is on {node}, and not all nodes run this release of skein yet: connect to that node's agent, or upgrade the other nodes"
            )));
        }
    };
    let mut tries_left = u8::from(may_repeat);
    let (send, receive) = loop {
        let opened = cluster.mesh.open(member, Class::Bulk, &wanted).await;
        let (send, mut receive) = opened.map_err(|error| ApiError::Unavailable(error.to_string()))?;
        match check(&mut receive).await {
            // The connection may have led to an agent that has since restarted.
            Err(ApiError::Unavailable(_)) if tries_left > 0 => tries_left -= 1,
            checked => break checked.map(|()| (send, receive))?,
        }
    };
    spawn(relay(send, receive, far));
    Ok(session)
}

/// A started process, or the failure to start it, which is reported like an exit.
enum Started {
    Process(Process),
    Detached,
    Log(Lines),
    Files(Transfer),
    CannotRun { code: i32, message: String },
}

/// One that was started for the session, or a container's first.
struct Process {
    stdin: Option<Input>,
    stdout: pipe::Receiver,
    stderr: pipe::Receiver,
    terminal: Option<Terminal>,
    end: Pin<Box<dyn Future<Output = ExecFrame> + Send>>,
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
        let end = Box::pin(async move {
            end.wait().await.map_or_else(|error| ExecFrame::Failed(error.to_string()), ExecFrame::Exit)
        });
        Process { stdin: stdin.map(Input::OfExec), stdout, stderr, terminal, end }
    }
}

impl From<Attached> for Process {
    fn from(attached: Attached) -> Process {
        let Attached { stdin, stdout, stderr, terminal, end } = attached;
        let end = Box::pin(async move {
            let gone = || ExecFrame::Failed("the container no longer exists".into());
            end.wait().await.map_or_else(gone, ExecFrame::Exit)
        });
        Process { stdin: stdin.map(Input::OfContainer), stdout, stderr, terminal, end }
    }
}

async fn start(access: &PodAccess, uid: &str, container: &str, mode: SessionMode) -> Result<Started, String> {
    let runtime = &access.runtime;
    let uid = PodUid::new(uid).map_err(|error| error.to_string())?;
    let container = ContainerName::new(container).map_err(|error| error.to_string())?;
    let started = match mode {
        SessionMode::Exec { args, stdin, tty } => {
            let spec = ExecSpec { args, stdin, tty, ..ExecSpec::default() };
            runtime.exec(&uid, &container, spec).await.map(Process::from)
        }
        SessionMode::ExecWith { args, stdin, tty, env, cwd, user } => {
            let spec = ExecSpec { args, env, cwd, user, stdin, tty };
            runtime.exec(&uid, &container, spec).await.map(Process::from)
        }
        SessionMode::ExecDetached { args, env, cwd, user } => {
            let spec = ExecSpec { args, env, cwd, user, ..ExecSpec::default() };
            match runtime.exec_detached(&uid, &container, spec).await {
                Ok(()) => return Ok(Started::Detached),
                Err(error) => Err(error),
            }
        }
        SessionMode::Log(request) => {
            return Lines::open(runtime, &uid, &container, request).map(Started::Log);
        }
        SessionMode::Files { path, action } => {
            return Transfer::open(access, &uid, &container, path, action).await.map(Started::Files);
        }
        SessionMode::Attach { stdin } => runtime.attach(&uid, &container, stdin).await.map(Process::from),
    };
    match started {
        Ok(process) => Ok(Started::Process(process)),
        Err(ExecError::CannotRun { code, message }) => Ok(Started::CannotRun { code, message }),
        Err(error) => Err(error.to_string()),
    }
}

impl Started {
    /// Runs until the process has exited and its output is sent.
    async fn run(self, far: Far) {
        let Far { input, output } = far;
        let process = match self {
            Started::Process(process) => process,
            Started::Log(lines) => return lines.send(output).await,
            Started::Files(transfer) => return transfer.run(Far { input, output }).await,
            Started::Detached => return drop(output.send(ExecFrame::Exit(0)).await),
            Started::CannotRun { code, message } => {
                let _ = output.send(ExecFrame::Stderr(format!("{message}\n").into())).await;
                let _ = output.send(ExecFrame::Exit(code)).await;
                return;
            }
        };
        let Process { stdin, stdout, stderr, terminal, end } = process;
        let feeding = spawn(feed(input, stdin, terminal));
        let (ended, until) = watch::channel(false);
        let pipes = [
            spawn(pump(stdout, output.clone(), ExecFrame::Stdout, until.clone())),
            spawn(pump(stderr, output.clone(), ExecFrame::Stderr, until)),
        ];
        let last = tokio::select! {
            last = end => last,
            // The client has disconnected, so a process that was started for it is killed.
            () = output.closed() => {
                feeding.abort();
                return pipes.iter().for_each(|pipe| pipe.abort());
            }
        };
        let _ = ended.send(true);
        for pipe in pipes {
            let _ = pipe.await;
        }
        feeding.abort();
        let _ = output.send(last).await;
    }
}

async fn feed(mut input: mpsc::Receiver<ExecFrame>, mut stdin: Option<Input>, terminal: Option<Terminal>) {
    while let Some(frame) = input.recv().await {
        let goes_on = match (frame, &mut stdin, &terminal) {
            (ExecFrame::Stdin(bytes), Some(input), _) => input.pipe().write_all(&bytes).await.is_ok(),
            (ExecFrame::StdinEnd, ..) => false,
            (ExecFrame::Resize { width, height }, _, Some(terminal)) => {
                // A terminal that has gone needs no size.
                let _ = terminal.resize(width, height);
                true
            }
            _ => true,
        };
        if !goes_on {
            stdin = None;
        }
    }
}

/// Copies until the pipe ends. A background process may hold it open forever, so after the exit only the
/// buffered data is sent, however slowly the client reads.
async fn pump<R: AsyncRead + Unpin>(
    mut pipe: R,
    output: mpsc::Sender<ExecFrame>,
    frame: fn(Vec<u8>) -> ExecFrame,
    ended: watch::Receiver<bool>,
) {
    let mut until = ended.clone();
    let silent = async {
        let _ = until.wait_for(|ended| *ended).await;
        tokio::time::sleep(IDLE_TIMEOUT).await;
    };
    tokio::pin!(silent);
    let mut buffer = vec![0u8; 16 << 10];
    let mut left = PIPE_MAX;
    while left > 0 {
        let read = tokio::select! {
            biased;
            read = pipe.read(&mut buffer) => read,
            () = &mut silent => return,
        };
        let Ok(count @ 1..) = read else { return };
        if output.send(frame(buffer[..count].to_vec())).await.is_err() {
            return;
        }
        if *ended.borrow() {
            left = left.saturating_sub(count);
        }
    }
}

/// Between a stream of the mesh and a client.
async fn relay(mut send: SendStream, mut receive: RecvStream, far: Far) {
    let Far { mut input, output } = far;
    let feeding = spawn(async move {
        while let Some(frame) = input.recv().await {
            if wire::write_frame(&mut send, &frame).await.is_err() {
                return;
            }
        }
    });
    let receiving = async {
        while let Ok(frame) = wire::read_frame::<ExecFrame>(&mut receive).await {
            if output.send(frame).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = receiving => {}
        () = output.closed() => {}
    }
    feeding.abort();
}

/// Serves a session for another agent.
pub(crate) async fn serve(
    access: &PodAccess,
    uid: &str,
    container: &str,
    mode: SessionMode,
    mut send: SendStream,
    mut receive: RecvStream,
) {
    let started = match start(access, uid, container, mode).await {
        Ok(started) => started,
        Err(why) => {
            let _ = wire::write_frame(&mut send, &Response::Refused(why)).await;
            let _ = send.finish();
            return;
        }
    };
    if wire::write_frame(&mut send, &Response::Done).await.is_err() {
        return;
    }
    let (Session { input, mut output }, far) = session();
    spawn(started.run(far));
    let feeding = spawn(async move {
        while let Ok(frame) = wire::read_frame::<ExecFrame>(&mut receive).await {
            if input.send(frame).await.is_err() {
                return;
            }
        }
    });
    // Writing does not detect a client that disconnects while the process is silent.
    let gone = send.stopped();
    let sending = async {
        while let Some(frame) = output.recv().await {
            if wire::write_frame(&mut send, &frame).await.is_err() {
                return;
            }
        }
        let _ = send.finish();
        let _ = send.stopped().await;
    };
    tokio::select! {
        () = sending => {}
        _ = gone => {}
    }
    feeding.abort();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn output_of_an_exited_process_is_sent_although_another_holds_its_pipe() {
        let (mut held, pipe) = tokio::io::duplex(64 << 10);
        held.write_all(&[7; 50 << 10]).await.unwrap();
        let (output, mut taken) = mpsc::channel(1);
        let (_ended, until) = watch::channel(true);
        let pumping = spawn(pump(pipe, output, ExecFrame::Stdout, until));
        let mut length = 0;
        while let Some(ExecFrame::Stdout(bytes)) = taken.recv().await {
            length += bytes.len();
        }
        pumping.await.unwrap();
        assert_eq!(length, 50 << 10);
    }
}
