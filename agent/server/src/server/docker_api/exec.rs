//! Docker's `exec`: a client creates a command, starts it, and then asks for its exit code.
//!
//! The commands are kept in memory, so they do not survive the agent.

use std::collections::VecDeque;

use agent_cluster::clock;
use agent_cluster::mesh::wire::{ExecFrame, SessionMode};
use api::{Object, containers};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use docker_compat::detach_keys::DetachKeys;
use hyper::Request;
use hyper::body::Incoming;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use super::streams::{self, OnDisconnect, SessionEnd, Streams};
use super::{Call, Failure, NAMESPACE, Outcome, empty_response, invalid, json_ok, lifecycle, read_json};
use crate::server::http;
use crate::server::pod_streams::{locate_container, sessions};

/// The number of commands that are remembered while they do not run.
const MAX_FINISHED_EXECS: usize = 1024;
/// The exit code of a command whose terminal was hung up because its client disconnected.
const EXIT_HUNG_UP: i32 = 129;
/// The exit code of a command that was lost with its container.
const EXIT_KILLED: i32 = 137;
const EXIT_CANNOT_RUN: i32 = 126;

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Config {
    cmd: Option<Vec<String>>,
    env: Option<Vec<String>>,
    user: Option<String>,
    working_dir: Option<String>,
    detach_keys: Option<String>,
    attach_stdin: bool,
    attach_stdout: bool,
    attach_stderr: bool,
    tty: bool,
    privileged: bool,
    /// Height and width.
    console_size: Option<(u16, u16)>,
}

impl Config {
    fn detach_keys(&self) -> Outcome<DetachKeys> {
        DetachKeys::parse(self.detach_keys.as_deref().unwrap_or("")).map_err(invalid)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Created,
    Running,
    /// Nothing observes a detached command.
    Detached,
    Exited(i32),
}

#[derive(Clone)]
struct Exec {
    id: String,
    container: String,
    config: Config,
    state: State,
}

#[derive(Default)]
pub(super) struct Execs(Mutex<VecDeque<Exec>>);

impl Execs {
    /// Returns the command as it was before.
    fn update_state(&self, id: &str, change: impl FnOnce(State) -> State) -> Outcome<Exec> {
        let mut execs = self.0.lock();
        let exec = execs
            .iter_mut()
            .find(|exec| exec.id == id)
            .ok_or_else(|| Failure(404, format!("No such exec instance: {id}")))?;
        let previous_exec = exec.clone();
        exec.state = change(exec.state);

        Ok(previous_exec)
    }
}

fn check_running(pod: &Object) -> Outcome<()> {
    let problem = if !lifecycle::is_running_or_restarting(pod) {
        "is not running"
    } else if containers::lifecycle::is_paused(pod) {
        "is paused: unpause it first"
    } else {
        return Ok(());
    };
    Err(Failure(409, format!("container {} {problem}", containers::id(&pod.0))))
}

pub(super) async fn create(call: &Call, pod: &Object, request: Value) -> Outcome {
    let config: Config =
        serde_json::from_value(request).map_err(|error| invalid(format!("invalid exec request: {error}")))?;
    if config.cmd.as_ref().is_none_or(Vec::is_empty) {
        return Err(invalid("the request names no command"));
    }

    if config.privileged && pod.0["spec"]["containers"][0]["securityContext"]["privileged"] != true {
        return Err(invalid(
            "exec --privileged is not supported: a command has the privileges of its container",
        ));
    }

    config.detach_keys()?;
    check_running(pod)?;

    let requested_streams = Streams {
        stdin: config.attach_stdin,
        stdout: config.attach_stdout,
        stderr: config.attach_stderr,
        tty: config.tty,
    };
    streams::admit(call, pod, config.cmd.as_deref(), requested_streams).await?;

    let id = containers::anonymous_name(clock::random_u64);
    let mut execs = call.sessions.execs.0.lock();
    if execs.len() >= MAX_FINISHED_EXECS
        && let Some(oldest_index) = execs.iter().position(|exec| exec.state != State::Running)
    {
        execs.remove(oldest_index);
    }

    execs.push_back(Exec {
        id: id.clone(),
        container: containers::id(&pod.0),
        config,
        state: State::Created,
    });
    Ok(http::json(201, &json!({"Id": id})))
}

pub(super) async fn start(call: &Call, id: &str, mut request: Request<Incoming>) -> Outcome {
    let upgrade = streams::upgrade(&mut request);
    let execs = &call.sessions.execs;
    let access = &call.server.access;
    let options = read_json(request).await?;

    // An unchanged state makes this a lookup.
    let pod = call.container(&execs.update_state(id, |state| state)?.container).await?;
    check_running(&pod)?;

    // Only the request that finds the command in the state `Created` may start it.
    let location = locate_container(&access.objects, NAMESPACE, pod.name(), None).await?;
    let Exec { config, state, .. } =
        execs.update_state(id, |state| if state == State::Created { State::Running } else { state })?;
    if state != State::Created {
        return Err(Failure(409, format!("exec {id} has already been started")));
    }

    // Describe the session.
    let detach_keys = config.detach_keys()?;
    let args = config.cmd.unwrap_or_default();
    let stdin = config.attach_stdin && upgrade.is_some();
    let tty = config.tty;

    let pairs = config.env.iter().flatten().filter_map(|line| line.split_once('='));
    let env = pairs.map(|(name, value)| (name.into(), value.into())).collect();
    let cwd = config.working_dir.filter(|directory| !directory.is_empty());
    let user = config.user.filter(|user| !user.is_empty());
    let is_detached = options["Detach"] == true;
    let mode = if is_detached {
        SessionMode::ExecDetached { args, env, cwd, user }
    } else {
        SessionMode::ExecWith { args, stdin, tty, env, cwd, user }
    };

    if is_detached {
        let why = match sessions::begin(access, location, mode).await {
            Ok(mut session) => match session.output.recv().await {
                Some(ExecFrame::Stderr(why)) => String::from_utf8_lossy(&why).trim_end().to_string(),
                _ => return execs.update_state(id, |_| State::Detached).and(empty_response(200)),
            },
            Err(error) => error.to_string(),
        };

        execs.update_state(id, |_| State::Exited(EXIT_CANNOT_RUN))?;
        return Err(invalid(why));
    }

    let terminal = call.sessions.terminals.open(id);
    terminal.send_replace(config.console_size.map(|(height, width)| (width, height)));

    let streams = Streams {
        stdin,
        stdout: config.attach_stdout,
        stderr: config.attach_stderr,
        tty: options["Tty"].as_bool().unwrap_or(tty),
    };

    let on_disconnect = if tty { OnDisconnect::Close } else { OnDisconnect::AwaitExit };
    let (response, mut client) = streams::connect(upgrade, streams);

    let call = call.clone();
    let id = id.to_string();
    clock::spawn(async move {
        // As in Docker, the headers come first. Python's SDK loses output that arrives together with them.
        let code = match sessions::begin(&call.server.access, location, mode).await {
            Ok(session) => match client.relay(session, &terminal, detach_keys, on_disconnect).await {
                SessionEnd::Exited(code) => code,
                SessionEnd::Disconnected => EXIT_HUNG_UP,
                SessionEnd::Failed => EXIT_KILLED,
                SessionEnd::Detached(session) => {
                    // The connection ends, and the command keeps its terminal.
                    drop(client);
                    streams::await_exit(session).await.unwrap_or(EXIT_KILLED)
                }
            },
            Err(error) => {
                client.fail(error.to_string()).await;
                EXIT_CANNOT_RUN
            }
        };

        // Before the connection ends, because the client then asks for the code.
        let _ = call.sessions.execs.update_state(&id, |_| State::Exited(code));
    });

    Ok(response)
}

pub(super) fn inspect(call: &Call, id: &str) -> Outcome {
    let Exec { container, config, state, .. } = call.sessions.execs.update_state(id, |state| state)?;
    // Docker shows the bytes of the keys, and nothing for the default.
    let has_own_keys = config.detach_keys.as_ref().is_some_and(|keys| !keys.is_empty());
    let detach_keys = if has_own_keys { config.detach_keys()?.keys().to_vec() } else { Vec::new() };

    let command = config.cmd.unwrap_or_default();
    json_ok(&json!({
        "ID": id, "ContainerID": container, "Running": state == State::Running, "Pid": 0,
        "ExitCode": if let State::Exited(code) = state { Some(code) } else { None },
        "OpenStdin": config.attach_stdin, "OpenStdout": config.attach_stdout, "OpenStderr": config.attach_stderr,
        "ProcessConfig": {"tty": config.tty, "entrypoint": command.first(), "arguments": command.get(1..), "user": config.user, "privileged": config.privileged},
        "CanRemove": false, "DetachKeys": STANDARD.encode(detach_keys),
    }))
}
