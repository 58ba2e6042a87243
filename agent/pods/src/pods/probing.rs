//! Runs one probe or lifecycle hook: HTTP, gRPC or TCP from the node, or a command in the container.
//!
//! Success is defined as in Kubernetes. [`super::probes`] acts on the result.

mod grpc;
mod http;

use std::time::Duration;

use agent_cluster::clock;
use agent_cores::pods::fields::non_empty;
use api::typed::{Container, IntOrString, LifecycleHandler, Probe};
use runtime::Runtime;
use runtime::ids::{ContainerName, PodUid};
use runtime::spec::ExecSpec;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::TcpStream;

use super::probes::Success;

/// How much of a command's output goes into a message.
const MAX_OUTPUT_BYTES: usize = 1 << 10;

/// Everything one probe needs.
pub struct Target {
    pub uid: PodUid,
    pub container: Value,
    /// A probe, or the handler of a hook.
    pub probe: Value,
    /// The pod's address.
    pub address: String,
    pub follows_redirects: bool,
}

/// Each has the message of an event.
pub enum ProbeError {
    Failed(String),
    TimedOut(String),
}

/// Runs a probe with its timeout.
pub async fn run_probe(runtime: &Runtime, target: &Target) -> Result<Success, ProbeError> {
    let seconds = Probe::new(&target.probe).timeout_seconds().max(1).unsigned_abs();

    match tokio::time::timeout(Duration::from_secs(seconds), run_action(runtime, target)).await {
        Ok(result) => result.map_err(ProbeError::Failed),
        Err(_) => Err(ProbeError::TimedOut(format!("no response within {seconds} s"))),
    }
}

/// Runs the action of a probe or hook, without a timeout.
pub async fn run_action(runtime: &Runtime, target: &Target) -> Result<Success, String> {
    let probe = Probe::new(&target.probe);
    let sleep = LifecycleHandler::new(&target.probe).sleep();

    if probe.exec().exists() {
        exec(runtime, target).await?;
    } else if probe.http_get().exists() {
        return http::check(target).await;
    } else if probe.grpc().exists() {
        let port = Value::from(probe.grpc().port());
        grpc::check(connect(target, "", IntOrString::new(&port)).await?, target).await?;
    } else if let Some(Ok(seconds)) = sleep.seconds().map(u64::try_from) {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
    } else {
        connect(target, probe.tcp_socket().host(), probe.tcp_socket().port()).await?;
    }

    Ok(Success::Plain)
}

async fn connect(target: &Target, host: &str, port_spec: IntOrString<'_>) -> Result<TcpStream, String> {
    let host = non_empty(host).unwrap_or(&target.address);
    let port = resolve_port(Container::new(&target.container), port_spec);
    let port = port.ok_or_else(|| format!("port {} not found", port_spec.json()))?;
    TcpStream::connect((host, port)).await.map_err(|error| format!("{host}:{port}: {error}"))
}

/// A number, or the name of one of the container's ports.
fn resolve_port(container: Container<'_>, port: IntOrString<'_>) -> Option<u16> {
    let Some(text) = port.as_str() else { return u16::try_from(port.as_int()?).ok() };
    let named_port = container.ports().find(|port| non_empty(port.name()) == Some(text));
    named_port.and_then(|port| u16::try_from(port.container_port()).ok()).or_else(|| text.parse().ok())
}

async fn exec(runtime: &Runtime, target: &Target) -> Result<(), String> {
    let args = Probe::new(&target.probe).exec().command().map(String::from).collect();
    let name = ContainerName::new(Container::new(&target.container).name()).map_err(|e| e.to_string())?;
    let (code, output) = run_command(runtime, &target.uid, &name, args).await?;
    if code == 0 {
        return Ok(());
    }

    let [stdout, stderr] = output.await;
    let output = format!("{} {}", stdout.trim(), stderr.trim());
    match output.trim() {
        "" => Err(format!("the command exited with code {code}")),
        output => Err(format!("the command exited with code {code}: {output}")),
    }
}

/// Runs a command in a container. Returns its exit code, and then the beginnings of both outputs.
pub async fn run_command(
    runtime: &Runtime,
    uid: &PodUid,
    name: &ContainerName,
    args: Vec<String>,
) -> Result<(i32, impl Future<Output = [String; 2]> + use<>), String> {
    let session = runtime.exec(uid, name, ExecSpec { args, ..ExecSpec::default() }).await;
    let mut session = session.map_err(|error| error.to_string())?;
    let stdout = OutputReader::of(session.stdout);
    let stderr = OutputReader::of(session.stderr);
    let code = session.end.wait().await.map_err(|error| error.to_string())?;

    Ok((code, async {
        // Later output of a background process is not awaited.
        let output = async { [stdout.into_bytes().await, stderr.into_bytes().await] };
        let output = tokio::time::timeout(Duration::from_millis(200), output).await.unwrap_or_default();
        output.map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    }))
}

/// Reads one output of a command. Dropping it closes the pipe, even if a process still writes to it.
struct OutputReader(tokio::task::JoinHandle<Vec<u8>>);

impl OutputReader {
    fn of(pipe: impl AsyncRead + Unpin + Send + 'static) -> OutputReader {
        OutputReader(clock::spawn_in_span(read_head(pipe)))
    }

    async fn into_bytes(mut self) -> Vec<u8> {
        (&mut self.0).await.unwrap_or_default()
    }
}

impl Drop for OutputReader {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Reads everything, so that the command never blocks, and keeps the beginning.
async fn read_head(mut pipe: impl AsyncRead + Unpin) -> Vec<u8> {
    let mut head = Vec::new();
    let mut buffer = vec![0; MAX_OUTPUT_BYTES];
    while let Ok(count) = pipe.read(&mut buffer).await {
        if count == 0 {
            break;
        }

        let remaining = MAX_OUTPUT_BYTES - head.len();
        head.extend_from_slice(&buffer[..count.min(remaining)]);
    }

    head
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ports_are_numbers_or_names() {
        let container = json!({"ports": [{"name": "web", "containerPort": 8080}]});
        let port = |wanted: Value| resolve_port(Container::new(&container), IntOrString::new(&wanted));
        assert_eq!(port(json!(80)), Some(80));
        assert_eq!(port(json!("web")), Some(8080));
        assert_eq!(port(json!("81")), Some(81));
        assert_eq!(port(json!("other")), None);
        assert_eq!(port(json!(70_000)), None);
    }
}
