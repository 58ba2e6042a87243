//! `skein exec` and `skein attach`: connect the terminal to a process in a container.

use std::io::{ErrorKind, IsTerminal};
use std::process::ExitCode;

use api::skein_v1::Endpoint;
use clap::Args;
use portable::frames::{ExecFrame, read_frame, write_frame};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot};

use super::{CommandError, Scope, pods};
use crate::client::{Client, ClientError, escape, spawn};
use crate::output;
use crate::terminal::RawMode;

/// Ctrl-P Ctrl-Q
const DETACH_KEYS: [u8; 2] = [0x10, 0x11];

#[derive(Debug, Args)]
pub struct Exec {
    /// Pod or container name, or a workload as KIND/NAME.
    pod: String,
    #[command(flatten)]
    options: StreamOptions,
    /// Run the command in the background, without input or output.
    #[arg(short, long)]
    detach: bool,
    /// Set an environment variable: NAME=VALUE, or NAME to take the value from your environment.
    #[arg(short, long, value_name = "VARIABLE")]
    env: Vec<String>,
    /// Working directory inside the container.
    #[arg(short, long, value_name = "PATH")]
    workdir: Option<String>,
    #[arg(help = "User to run as: USER[:GROUP], by name or ID", short, long)]
    user: Option<String>,
    /// Command to run, and its arguments.
    #[arg(trailing_var_arg = true, required = true)]
    command: Vec<String>,
}

#[derive(Debug, Args)]
pub struct Attach {
    /// Pod or container name, or a workload as KIND/NAME.
    pod: String,
    #[command(flatten)]
    options: StreamOptions,
}

/// What connects a client to a container's first process.
#[derive(Debug, Clone, Copy)]
pub struct Streams {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    /// Signals to the client are forwarded to the container.
    pub signals: bool,
}

impl Streams {
    pub fn all(stdin: bool) -> Streams {
        Streams { stdin, stdout: true, stderr: true, signals: true }
    }
}

#[derive(Debug, Args)]
struct StreamOptions {
    #[command(flatten)]
    scope: Scope,
    /// Container name, if the pod has several containers.
    #[arg(short = 'c', long)]
    container: Option<String>,
    /// Pass standard input to the container.
    #[arg(short = 'i', long, alias = "interactive")]
    stdin: bool,
    /// Allocate a pseudo-terminal.
    #[arg(short = 't', long)]
    tty: bool,
    #[arg(skip = true)]
    stdout: bool,
    #[arg(skip = true)]
    stderr: bool,
}

impl Exec {
    pub async fn run(mut self, client: &Client) -> Result<ExitCode, CommandError> {
        if self.detach && (self.options.stdin || self.options.tty) {
            output::warn("--stdin (-i) and --tty (-t) have no effect with --detach");
            self.options.stdin = false;
            self.options.tty = false;
        }

        let mut query = String::new();
        let mut add = |name: &str, value: &str| query.push_str(&format!("&{name}={}", escape(value)));
        for word in &self.command {
            add("command", word);
        }
        for variable in &self.env {
            if variable.contains('=') {
                add("env", variable);
            } else if let Ok(value) = std::env::var(variable) {
                add("env", &format!("{variable}={value}"));
            }
        }
        if let Some(workdir) = &self.workdir {
            add("workdir", workdir);
        }
        if let Some(user) = &self.user {
            add("user", user);
        }
        if self.detach {
            add("detach", "true");
        }

        self.options.run(client, Mode::Exec, &self.pod, &query).await
    }
}

impl Attach {
    pub async fn run(mut self, client: &Client) -> Result<ExitCode, CommandError> {
        // As in Docker, attaching uses the stdin and TTY settings that the container was created with.
        if let Ok(pod) = pods::find_pod(client, &self.options.scope.namespace, &self.pod).await
            && pods::is_container(&pod)
        {
            let container = &pod["spec"]["containers"][0];
            self.options.stdin |= container["stdin"] == true;
            self.options.tty |= container["tty"] == true && std::io::stdin().is_terminal();
        }

        self.options.run(client, Mode::Attach, &self.pod, "").await
    }
}

/// Attaches to a pod's only container. Returns no exit code if the user detaches.
pub async fn attach_to(
    client: &Client,
    pod: &Value,
    streams: Streams,
) -> Result<Option<ExitCode>, CommandError> {
    let text = |pointer| pod.pointer(pointer).and_then(Value::as_str).unwrap_or("");
    let scope = Scope { namespace: text("/metadata/namespace").into() };
    let tty = pod["spec"]["containers"][0]["tty"] == true && std::io::stdin().is_terminal();
    let Streams { stdin, stdout, stderr, .. } = streams;
    let options = StreamOptions { scope, container: None, stdin, tty, stdout, stderr };
    options.relay(client, Mode::Attach, [text("/metadata/name"), text("/spec/containers/0/name")], "").await
}

/// Input to a container's TTY requires a local terminal.
pub fn check_terminal(is_needed: bool) -> Result<(), CommandError> {
    if is_needed && !std::io::stdin().is_terminal() {
        Err(CommandError::Failed("standard input is not a terminal: omit --tty (-t)".into()))
    } else {
        Ok(())
    }
}

/// Whether a session starts a new process or joins the container's first one.
#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Exec,
    Attach,
}

impl StreamOptions {
    async fn run(
        mut self,
        client: &Client,
        mode: Mode,
        pod: &str,
        extra_query: &str,
    ) -> Result<ExitCode, CommandError> {
        check_terminal(self.tty && self.stdin)?;
        let pod = pods::resolve_name(client, &self.scope.namespace, pod).await?;
        let container =
            pods::container(client, &self.scope.namespace, &pod, self.container.as_deref()).await?;

        if mode == Mode::Attach && self.tty {
            self.tty = pods::has_terminal(client, &self.scope.namespace, &pod, &container).await?;
            if !self.tty {
                eprintln!("Container {container} has no terminal: press Ctrl-C to detach");
            }
        }

        Ok(self.relay(client, mode, [&pod, &container], extra_query).await?.unwrap_or(ExitCode::SUCCESS))
    }

    /// Relays I/O until the process exits or the user detaches.
    async fn relay(
        &self,
        client: &Client,
        mode: Mode,
        [pod, container]: [&str; 2],
        extra_query: &str,
    ) -> Result<Option<ExitCode>, CommandError> {
        let endpoint = match mode {
            Mode::Exec => Endpoint::Exec(&self.scope.namespace, pod),
            Mode::Attach => Endpoint::Attach(&self.scope.namespace, pod),
        };
        let query =
            format!("container={}&stdin={}&tty={}{extra_query}", escape(container), self.stdin, self.tty);
        let path = endpoint.with_query(&query);

        let stream = client.upgrade(&path, "skein-exec").await?;
        let (reader, mut writer) = tokio::io::split(stream);
        let (frames, mut outgoing) = mpsc::channel(4);

        let (detach, detach_signal) = oneshot::channel();
        spawn(async move {
            while let Some(next) = outgoing.recv().await {
                let Outgoing::Frame(frame) = next else {
                    let _ = detach.send(());
                    break;
                };
                if write_frame(&mut writer, &frame).await.is_err() {
                    break;
                }
            }

            // The connection stays open for the output.
            std::future::pending::<()>().await;
        });

        // The terminal mode is restored on drop.
        let _raw = (self.tty && self.stdin).then(RawMode::enable).transpose()?;

        if self.tty {
            spawn(forward_resizes(frames.clone()));
        }
        if self.stdin {
            spawn(forward_input(frames, self.tty && mode == Mode::Attach));
        }

        tokio::select! {
            code = show_output(reader, self) => code.map(Some),
            Ok(()) = detach_signal => Ok(None),
        }
    }
}

async fn show_output(
    mut reader: impl AsyncRead + Unpin,
    options: &StreamOptions,
) -> Result<ExitCode, CommandError> {
    let mut out = tokio::io::stdout();
    let mut err = tokio::io::stderr();
    while let Some(frame) = read_frame(&mut reader).await {
        match frame {
            ExecFrame::Stdout(_) if !options.stdout => {}
            ExecFrame::Stderr(_) if !options.stderr => {}
            ExecFrame::Stdout(bytes) => match write(&mut out, &bytes).await {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(ExitCode::SUCCESS),
                result => result?,
            },
            // Standard output may still be read after standard error is closed.
            ExecFrame::Stderr(bytes) => {
                let _ = write(&mut err, &bytes).await;
            }
            ExecFrame::Exit(code) => return Ok(ExitCode::from(u8::try_from(code).unwrap_or(255))),
            ExecFrame::Failed(reason) => return Err(CommandError::Failed(reason)),
            ExecFrame::Stdin(_) | ExecFrame::StdinEnd | ExecFrame::Resize { .. } | ExecFrame::Stat(_) => {}
        }
    }

    Err(ClientError::Broken("the agent or the container's node stopped or is unreachable".into()).into())
}

enum Outgoing {
    Frame(ExecFrame),
    /// Queued behind the input, so that everything typed before it is sent.
    Detach,
}

/// Forwards standard input, up to Ctrl-P Ctrl-Q if `may_detach` is set.
async fn forward_input(frames: mpsc::Sender<Outgoing>, may_detach: bool) {
    let mut keys = Vec::new();
    let mut input = tokio::io::stdin();
    let mut buffer = vec![0u8; 16 << 10];
    while let Ok(count) = input.read(&mut buffer).await
        && count > 0
    {
        keys.extend_from_slice(&buffer[..count]);
        if may_detach && let Some(typed) = keys.strip_suffix(&DETACH_KEYS) {
            let _ = frames.send(Outgoing::Frame(ExecFrame::Stdin(typed.to_vec()))).await;
            let _ = frames.send(Outgoing::Detach).await;
            return;
        }

        if may_detach && keys == DETACH_KEYS[..1] {
            continue;
        }
        if frames.send(Outgoing::Frame(ExecFrame::Stdin(std::mem::take(&mut keys)))).await.is_err() {
            return;
        }
    }

    let _ = frames.send(Outgoing::Frame(ExecFrame::StdinEnd)).await;
}

async fn forward_resizes(frames: mpsc::Sender<Outgoing>) {
    let Ok(mut changes) = signal(SignalKind::window_change()) else { return };
    while let Ok((width, height)) = portable::terminal_size(std::io::stdin()) {
        if frames.send(Outgoing::Frame(ExecFrame::Resize { width, height })).await.is_err() {
            return;
        }
        changes.recv().await;
    }
}

async fn write(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> std::io::Result<()> {
    to.write_all(bytes).await?;
    to.flush().await
}
