//! `skein build --ssh`: responds to the requests that a build's steps send to the user's SSH agents.
//!
//! A step can list the keys and have data signed. It cannot add, remove or lock keys, or make the agent load a library.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Read};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use api::skein_v1::{Endpoint, MAX_SSH_MESSAGE_BYTES, SshRequest, SshResponse};
use hyper::Method;
use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::client::{self, Client, ClientError, ServerIndex};
use crate::commands::CommandError;
use crate::output;

/// Message types of the SSH agent protocol.
const FAILURE: u8 = 5;
const REQUEST_IDENTITIES: u8 = 11;
const SIGN_REQUEST: u8 = 13;
/// The user may have to confirm a signature.
const AGENT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct Agents {
    /// By their IDs.
    pub sockets: BTreeMap<String, PathBuf>,
    temporary: Vec<TemporaryAgent>,
}

impl Agents {
    /// Each flag is `ID`, `ID=SOCKET` or `ID=KEY[,KEY]`.
    pub fn open(flags: &[String]) -> Result<Agents, CommandError> {
        let mut agents = Agents::default();
        for flag in flags {
            agents.add(flag).map_err(|error| CommandError::Failed(format!("--ssh {flag}: {error}")))?;
        }

        Ok(agents)
    }

    fn add(&mut self, flag: &str) -> io::Result<()> {
        let is_socket = |path: &Path| path.metadata().is_ok_and(|file| file.file_type().is_socket());

        let (id, paths) = flag.split_once('=').unwrap_or((flag, ""));
        let socket = if paths.is_empty() {
            let socket = std::env::var_os("SSH_AUTH_SOCK").map(PathBuf::from).filter(|path| is_socket(path));
            socket.ok_or_else(|| {
                io::Error::other(format!(
                    "SSH_AUTH_SOCK names no SSH agent: start one, preserve the variable with 'sudo -E', or use --ssh {id}=KEY"
                ))
            })?
        } else if is_socket(Path::new(paths)) {
            paths.into()
        } else {
            let agent = TemporaryAgent::with_keys(paths)?;
            let socket = agent.socket.clone();
            self.temporary.push(agent);
            socket
        };

        match self.sockets.insert(id.into(), std::path::absolute(socket)?) {
            Some(_) => Err(io::Error::other("this ID is given twice: separate its keys with commas")),
            None => Ok(()),
        }
    }

    /// `server` is the node that builds.
    pub async fn respond(
        &self,
        client: &Client,
        namespace: &str,
        server: Option<ServerIndex>,
        request: SshRequest,
    ) -> Result<(), ClientError> {
        let message = self.response_to(&request).await;
        let body = json!(SshResponse { token: request.token, message }).to_string();

        let mut builder = client::request_builder(Method::POST, &Endpoint::RespondToSsh(namespace).path());
        if let Some(server) = server {
            builder = builder.extension(server);
        }

        let request =
            builder.body(client::full_body(body)).map_err(|error| ClientError::Broken(error.to_string()))?;
        client.send(request).await.map(drop)
    }

    async fn response_to(&self, request: &SshRequest) -> Vec<u8> {
        let Some(socket) = self.sockets.get(&request.ssh_agent) else { return vec![FAILURE] };
        if !matches!(request.message[..], [REQUEST_IDENTITIES | SIGN_REQUEST, ..]) {
            return vec![FAILURE];
        }

        let response = tokio::time::timeout(AGENT_TIMEOUT, exchange(socket, &request.message)).await;
        response.unwrap_or_else(|elapsed| Err(elapsed.into())).unwrap_or_else(|error| {
            output::warn(&format!("the SSH agent at {} failed: {error}", socket.display()));
            vec![FAILURE]
        })
    }
}

async fn exchange(socket: &Path, message: &[u8]) -> io::Result<Vec<u8>> {
    let mut agent = UnixStream::connect(socket).await?;
    agent.write_u32(u32::try_from(message.len()).map_err(io::Error::other)?).await?;
    agent.write_all(message).await?;

    let length = agent.read_u32().await? as usize;
    if length > MAX_SSH_MESSAGE_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let mut response = vec![0; length];
    agent.read_exact(&mut response).await?;
    Ok(response)
}

/// An `ssh-agent` for key files. It ends when its standard input closes, and so also if this process is killed.
struct TemporaryAgent {
    process: Child,
    socket: PathBuf,
    _directory: TempDir,
}

impl TemporaryAgent {
    fn with_keys(paths: &str) -> io::Result<TemporaryAgent> {
        let directory = tempfile::Builder::new().prefix("skein-ssh-").tempdir()?;
        let socket = directory.path().join("agent");

        let mut command = Command::new("ssh-agent");
        command.arg("-a").arg(&socket).args([
            "sh",
            "-c",
            "trap '' INT; echo; read -r line; kill $SSH_AGENT_PID",
        ]);
        let process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map_err(|error| {
            io::Error::other(format!(
                "a key file needs the program ssh-agent: install OpenSSH's client ({error})"
            ))
        })?;

        // The line arrives once the socket exists.
        let mut agent = TemporaryAgent { process, socket, _directory: directory };
        if let Some(output) = &mut agent.process.stdout {
            output.read_exact(&mut [0]).map_err(|_| io::Error::other("ssh-agent did not start"))?;
        }

        // On a terminal, it can prompt for a passphrase.
        let input = if io::stdin().is_terminal() { Stdio::inherit() } else { Stdio::null() };
        let mut command = Command::new("ssh-add");
        command.args(["-q", "--"]).args(paths.split(',')).env("SSH_AUTH_SOCK", &agent.socket).stdin(input);
        if !command.status()?.success() {
            return Err(io::Error::other(
                "ssh-add cannot load it: name an agent's socket or private key files",
            ));
        }

        Ok(agent)
    }
}

impl Drop for TemporaryAgent {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.process.wait();
    }
}
