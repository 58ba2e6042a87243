//! Sessions (exec, attach, logs and copies) between a container and a client on any node.
//!
//! Independent of the client's protocol: both directions use [`ExecFrame`]s.

use agent_cluster::clock::spawn;
use agent_cluster::mesh::Class;
use agent_cluster::mesh::wire::{self, ExecFrame, Response, SessionMode};
use api::errors::ApiError;
use control::features;
use quinn::{RecvStream, SendStream};
use runtime::ExecError;
use runtime::ids::{ContainerName, PodUid};
use runtime::spec::ExecSpec;
use tokio::sync::mpsc;

use super::files::Transfer;
use super::logs::OpenLog;
use super::process::Process;
use super::{ContainerLocation, node_of, read_acceptance};
use crate::server::pod_streams::PodAccess;

/// Frames that wait for a slow reader.
const QUEUE_LENGTH: usize = 16;

/// The client's ends of a session, which is over after an `Exit` or `Failed`. They close independently: dropping
/// `output` reports that the client is gone, and frames in `input` are delivered even then.
pub(crate) struct Session {
    pub input: mpsc::Sender<ExecFrame>,
    pub output: mpsc::Receiver<ExecFrame>,
}

/// The ends of a session's channels on the side of the process.
pub(super) struct ProcessEnds {
    pub input: mpsc::Receiver<ExecFrame>,
    pub output: mpsc::Sender<ExecFrame>,
}

fn channels() -> (Session, ProcessEnds) {
    let (to_client, from_process) = mpsc::channel(QUEUE_LENGTH);
    let (to_process, from_client) = mpsc::channel(QUEUE_LENGTH);
    (
        Session { input: to_process, output: from_process },
        ProcessEnds { input: from_client, output: to_client },
    )
}

/// Whether the pod's node can be asked for [`SessionMode::Log`] and [`SessionMode::Files`].
pub(super) fn has_container_modes(access: &PodAccess, location: &ContainerLocation) -> bool {
    location.node == access.cluster.name() || access.cluster.store.view().version() >= features::CONTAINERS
}

/// Starts the requested session on the container's node.
pub(crate) async fn begin(
    access: &PodAccess,
    location: ContainerLocation,
    mode: SessionMode,
) -> Result<Session, ApiError> {
    let cluster = &access.cluster;
    let (session, process_ends) = channels();

    if location.node == cluster.name() {
        let local_session =
            start(access, &location.uid, &location.container, mode).await.map_err(ApiError::BadRequest)?;
        spawn(local_session.run(process_ends));
        return Ok(session);
    }

    let member = node_of(&cluster.roster, &location)?;
    let ContainerLocation { uid, container, node } = location;
    let is_detached = matches!(mode, SessionMode::ExecDetached { .. });
    let required_version = if is_detached { features::CONTAINERS } else { features::SESSIONS };
    let may_retry = matches!(mode, SessionMode::Log(_) | SessionMode::Files { .. });

    let request = match mode {
        mode if cluster.store.view().version() >= required_version => {
            wire::Request::Session { uid, container, mode }
        }
        SessionMode::Exec { args, stdin, tty: false } => wire::Request::Exec { uid, container, args, stdin },
        _ => {
            return Err(ApiError::Unavailable(format!(
                "the pod is on {node}, and not all nodes run this release of skein yet: connect to that node's agent, or upgrade the other nodes"
            )));
        }
    };

    let mut tries_left = u8::from(may_retry);
    let (send, receive) = loop {
        let open_result = cluster.mesh.open(member, Class::Bulk, &request).await;
        let (send, mut receive) = open_result.map_err(|error| ApiError::Unavailable(error.to_string()))?;
        match read_acceptance(&mut receive).await {
            // The connection may have led to an agent that has since restarted.
            Err(ApiError::Unavailable(_)) if tries_left > 0 => tries_left -= 1,
            acceptance => break acceptance.map(|()| (send, receive))?,
        }
    };

    spawn(relay(send, receive, process_ends.input, process_ends.output));
    Ok(session)
}

/// A started process, or the failure to start it, which is reported like an exit.
enum LocalSession {
    Process(Process),
    Detached,
    Log(OpenLog),
    Files(Transfer),
    CannotRun { code: i32, message: String },
}

async fn start(
    access: &PodAccess,
    uid: &str,
    container: &str,
    mode: SessionMode,
) -> Result<LocalSession, String> {
    let runtime = &access.runtime;
    let uid = PodUid::new(uid).map_err(|error| error.to_string())?;
    let container = ContainerName::new(container).map_err(|error| error.to_string())?;
    let start_result = match mode {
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
                Ok(()) => return Ok(LocalSession::Detached),
                Err(error) => Err(error),
            }
        }
        SessionMode::Log(request) => {
            return OpenLog::open(runtime, &uid, &container, request).map(LocalSession::Log);
        }
        SessionMode::Files { path, action } => {
            return Transfer::open(access, &uid, &container, path, action).await.map(LocalSession::Files);
        }
        SessionMode::Attach { stdin } => runtime.attach(&uid, &container, stdin).await.map(Process::from),
    };

    match start_result {
        Ok(process) => Ok(LocalSession::Process(process)),
        Err(ExecError::CannotRun { code, message }) => Ok(LocalSession::CannotRun { code, message }),
        Err(error) => Err(error.to_string()),
    }
}

impl LocalSession {
    /// Runs until the process has exited and its output is sent.
    async fn run(self, process_ends: ProcessEnds) {
        let ProcessEnds { input, output } = process_ends;
        match self {
            LocalSession::Process(process) => process.run(input, output).await,
            LocalSession::Log(lines) => lines.send(output).await,
            LocalSession::Files(transfer) => transfer.run(ProcessEnds { input, output }).await,
            LocalSession::Detached => {
                let _ = output.send(ExecFrame::Exit(0)).await;
            }
            LocalSession::CannotRun { code, message } => {
                let _ = output.send(ExecFrame::Stderr(format!("{message}\n").into())).await;
                let _ = output.send(ExecFrame::Exit(code)).await;
            }
        }
    }
}

/// Extends a session's channels over the mesh. Closing either end of a channel closes only that direction.
async fn relay(
    send: SendStream,
    receive: RecvStream,
    outgoing: mpsc::Receiver<ExecFrame>,
    incoming: mpsc::Sender<ExecFrame>,
) {
    tokio::join!(send_frames(outgoing, send), receive_frames(receive, incoming));
}

/// Runs until the peer has acknowledged all frames, or has stopped reading.
async fn send_frames(mut frames: mpsc::Receiver<ExecFrame>, mut send: SendStream) {
    // Writing does not detect a peer that leaves while there is nothing to send.
    let peer_stopped = send.stopped();
    let sending = async {
        while let Some(frame) = frames.recv().await {
            if wire::write_frame(&mut send, &frame).await.is_err() {
                return;
            }
        }

        let _ = send.finish();
        let _ = send.stopped().await;
    };

    tokio::select! {
        () = sending => {}
        _ = peer_stopped => {}
    }
}

async fn receive_frames(mut receive: RecvStream, frames: mpsc::Sender<ExecFrame>) {
    let receiving = async {
        while let Ok(frame) = wire::read_frame::<ExecFrame>(&mut receive).await {
            if frames.send(frame).await.is_err() {
                return;
            }
        }
    };

    tokio::select! {
        () = receiving => {}
        () = frames.closed() => {}
    }
}

/// Serves a session for another agent.
pub(crate) async fn serve(
    access: &PodAccess,
    uid: &str,
    container: &str,
    mode: SessionMode,
    mut send: SendStream,
    receive: RecvStream,
) {
    let local_session = match start(access, uid, container, mode).await {
        Ok(local_session) => local_session,
        Err(why) => {
            let _ = wire::write_frame(&mut send, &Response::Refused(why)).await;
            let _ = send.finish();
            return;
        }
    };
    if wire::write_frame(&mut send, &Response::Done).await.is_err() {
        return;
    }

    let (Session { input, output }, process_ends) = channels();
    spawn(local_session.run(process_ends));
    relay(send, receive, output, input).await;
}
