//! Runs a kubeconfig's credential plugin (`exec`), by Kubernetes' protocol `client.authentication.k8s.io`.
//!
//! The plugin runs before the first request, and again once its credential has expired or was rejected. Its output is
//! secret, so no message includes it.

use std::io::{ErrorKind, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use hyper::header::HeaderValue;
use jiff::Timestamp;
use parking_lot::Mutex;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::process::Command;

const V1: &str = "client.authentication.k8s.io/v1";
const V1_BETA1: &str = "client.authentication.k8s.io/v1beta1";
const KIND: &str = "ExecCredential";
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

/// The field `exec` of a kubeconfig's user. kubectl writes null for what is unset.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Settings {
    api_version: String,
    command: PathBuf,
    args: Option<Vec<String>>,
    env: Option<Vec<Variable>>,
    install_hint: Option<String>,
    provide_cluster_info: Option<bool>,
    interactive_mode: Option<InteractiveMode>,
}

#[derive(Deserialize)]
struct Variable {
    name: String,
    value: String,
}

/// Whether the plugin gets the terminal as its standard input.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
enum InteractiveMode {
    Never,
    IfAvailable,
    Always,
}

/// What the plugin prints.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ExecCredential {
    api_version: String,
    kind: String,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    token: String,
    client_certificate_data: String,
    client_key_data: String,
    expiration_timestamp: Option<Timestamp>,
}

/// Why a plugin has provided no credential.
#[derive(Debug, thiserror::Error)]
enum RunError {
    #[error("was not found. {}", .0.as_deref().unwrap_or("Install it, or correct the kubeconfig"))]
    NotFound(Option<String>),
    #[error("cannot be run: {0}")]
    Io(#[from] std::io::Error),
    #[error("needs a terminal as standard input, because its interactiveMode is Always")]
    NoTerminal,
    #[error("failed with {0}")]
    Failed(std::process::ExitStatus),
    #[error("printed {0}")]
    Output(&'static str),
}

/// A token, a client certificate, or both. `Debug` shows neither the token nor the key.
#[derive(Debug)]
pub struct Credential {
    pub authorization: Option<HeaderValue>,
    certificate: Option<Arc<CertifiedKey>>,
    expires: Option<Timestamp>,
}

impl Credential {
    pub fn has_certificate(&self) -> bool {
        self.certificate.is_some()
    }

    fn from_output(output: &[u8], api_version: &str) -> Result<Credential, RunError> {
        let printed: ExecCredential = serde_json::from_slice(output)
            .map_err(|_| RunError::Output("something other than a valid ExecCredential in JSON"))?;
        if printed.kind != KIND || printed.api_version != api_version {
            return Err(RunError::Output("another kind or apiVersion than the kubeconfig's exec.apiVersion"));
        }

        let status = printed.status;
        let mut credential =
            Credential { authorization: None, certificate: None, expires: status.expiration_timestamp };

        if !status.token.is_empty() {
            let header = bearer(status.token.as_bytes()).map_err(|_| RunError::Output("an invalid token"))?;
            credential.authorization = Some(header);
        }
        if !status.client_certificate_data.is_empty() || !status.client_key_data.is_empty() {
            let key = certified_key(&status).ok_or(RunError::Output("no matching certificate and key"))?;
            credential.certificate = Some(Arc::new(key));
        }

        if credential.authorization.is_none() && credential.certificate.is_none() {
            return Err(RunError::Output("neither a token nor a client certificate"));
        }

        Ok(credential)
    }
}

/// The `Authorization` header for a token.
pub fn bearer(token: &[u8]) -> Result<HeaderValue, hyper::header::InvalidHeaderValue> {
    let mut value = HeaderValue::from_bytes(&[b"Bearer ", token.trim_ascii()].concat())?;
    value.set_sensitive(true);
    Ok(value)
}

fn certified_key(status: &Status) -> Option<CertifiedKey> {
    let chain = CertificateDer::pem_slice_iter(status.client_certificate_data.as_bytes());
    let chain = chain.collect::<Result<Vec<_>, _>>().ok()?;
    let key = PrivateKeyDer::from_pem_slice(status.client_key_data.as_bytes()).ok()?;

    CertifiedKey::from_der(chain, key, &portable::tls::provider()).ok()
}

/// A plugin and its latest credential.
pub struct Plugin {
    settings: Settings,
    /// The cluster, as the protocol describes it to a plugin.
    cluster: Value,
    current: Mutex<Option<Arc<Credential>>>,
    /// Held while the plugin runs, so that concurrent requests open one browser window.
    running: tokio::sync::Mutex<()>,
}

/// Omits the arguments and the environment, which may hold a client secret.
impl std::fmt::Debug for Plugin {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("Plugin").field(&self.settings.command).finish()
    }
}

impl Plugin {
    /// `directory` is that of the kubeconfig. Runs nothing yet.
    pub fn new(exec: &Value, directory: &Path, cluster: Value) -> Result<Plugin, String> {
        let mut settings = Settings::deserialize(exec).map_err(|error| format!("invalid exec: {error}"))?;
        match settings.api_version.as_str() {
            V1 if settings.interactive_mode.is_none() => {
                return Err("invalid exec: set interactiveMode to Never, IfAvailable or Always".into());
            }
            V1 | V1_BETA1 => {}
            _ => return Err(format!("invalid exec: set apiVersion to {V1} or {V1_BETA1}")),
        }

        // A bare name is searched in PATH.
        if settings.command.components().count() > 1 {
            settings.command = directory.join(&settings.command);
        }

        Ok(Plugin { settings, cluster, current: Mutex::default(), running: Default::default() })
    }

    /// The current credential, or a new one if that has expired.
    pub async fn credential(&self) -> Result<Arc<Credential>, String> {
        let _running = self.running.lock().await;

        let current = self.current.lock().clone();
        if let Some(credential) = current
            && credential.expires.is_none_or(|expires| portable::clock::wall() < expires)
        {
            return Ok(credential);
        }

        let command = self.settings.command.display();
        let credential =
            self.run().await.map_err(|error| format!("the credential plugin {command} {error}"))?;
        Ok(self.current.lock().insert(Arc::new(credential)).clone())
    }

    /// Forgets a credential that the cluster has rejected, unless it has been replaced already.
    pub fn discard(&self, rejected: &Arc<Credential>) {
        self.current.lock().take_if(|current| Arc::ptr_eq(current, rejected));
    }

    async fn run(&self) -> Result<Credential, RunError> {
        let mut child = self.command()?.spawn().map_err(|error| match error.kind() {
            ErrorKind::NotFound => RunError::NotFound(self.settings.install_hint.clone()),
            _ => RunError::Io(error),
        })?;

        let mut output = Vec::new();
        if let Some(stdout) = child.stdout.take() {
            stdout.take(MAX_OUTPUT_BYTES + 1).read_to_end(&mut output).await?;
        }
        if output.len() as u64 > MAX_OUTPUT_BYTES {
            return Err(RunError::Output("more than 1 MiB"));
        }

        let status = child.wait().await?;
        if !status.success() {
            return Err(RunError::Failed(status));
        }

        Credential::from_output(&output, &self.settings.api_version)
    }

    /// Standard error stays with the user, for prompts and errors.
    fn command(&self) -> Result<Command, RunError> {
        let settings = &self.settings;
        let is_interactive =
            settings.interactive_mode != Some(InteractiveMode::Never) && std::io::stdin().is_terminal();
        if settings.interactive_mode == Some(InteractiveMode::Always) && !is_interactive {
            return Err(RunError::NoTerminal);
        }

        let mut info = json!({"apiVersion": settings.api_version, "kind": KIND, "spec": {"interactive": is_interactive}});
        if settings.provide_cluster_info == Some(true) {
            info["spec"]["cluster"] = self.cluster.clone();
        }

        let mut command = Command::new(&settings.command);
        command
            .args(settings.args.iter().flatten())
            .envs(settings.env.iter().flatten().map(|variable| (&variable.name, &variable.value)))
            .env("KUBERNETES_EXEC_INFO", info.to_string())
            .stdin(if is_interactive { Stdio::inherit() } else { Stdio::null() })
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        Ok(command)
    }
}

/// Each new connection presents the latest certificate.
impl ResolvesClientCert for Plugin {
    fn resolve(&self, _root_hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.current.lock().as_ref()?.certificate.clone()
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A plugin that runs a shell script. `print STATUS` prints a credential.
    fn plugin(script: &str, directory: &Path) -> Plugin {
        let print =
            format!(r#"print() {{ echo '{{"apiVersion": "{V1}", "kind": "{KIND}", "status": '"$1}}"; }}"#);
        let exec = json!({
            "apiVersion": V1, "command": "sh", "args": ["-c", format!("{print}; {script}")],
            "env": [{"name": "DIRECTORY", "value": directory}], "interactiveMode": "Never", "provideClusterInfo": true,
        });
        Plugin::new(&exec, directory, json!({"server": "https://one.example"})).unwrap()
    }

    #[tokio::test]
    async fn plugin_runs_again_only_after_expiry_or_rejection() {
        let directory = tempfile::tempdir().unwrap();
        let runs = || std::fs::read_to_string(directory.path().join("runs")).unwrap();
        let expiring_in = |year: u32| {
            let status = format!(r#"{{"token": "t", "expirationTimestamp": "{year}-01-01T00:00:00Z"}}"#);
            plugin(
                &format!(r#"echo "$KUBERNETES_EXEC_INFO" >>"$DIRECTORY/runs"; print '{status}'"#),
                directory.path(),
            )
        };

        let lasting = expiring_in(9000);
        let (first, second) = tokio::join!(lasting.credential(), lasting.credential());
        let first = first.unwrap();
        assert_eq!(second.unwrap().authorization.clone().unwrap(), "Bearer t");

        let spec = json!({"interactive": false, "cluster": {"server": "https://one.example"}});
        let only_run: Value = serde_json::from_str(&runs()).unwrap();
        assert_eq!(only_run, json!({"apiVersion": V1, "kind": KIND, "spec": spec}));

        for _ in 0..2 {
            lasting.discard(&first);
            lasting.credential().await.unwrap();
        }
        assert_eq!(runs().lines().count(), 2, "a late rejection keeps the newer credential");

        let expired = expiring_in(2000);
        for _ in 0..2 {
            expired.credential().await.unwrap();
        }
        assert_eq!(runs().lines().count(), 4);
    }

    #[tokio::test]
    async fn failures_are_explained_without_the_output() {
        for (script, expected) in [
            ("echo secret; exit 3", "failed with exit status: 3"),
            ("echo secret", "other than a valid ExecCredential"),
            ("yes secret", "more than 1 MiB"),
            ("print '{}'", "neither a token nor"),
            (r#"print '{"clientKeyData": "secret"}'"#, "no matching certificate"),
            (r#"print '{"token": "secret"}' | sed s/v1/v1beta1/"#, "another kind or apiVersion"),
        ] {
            let error = plugin(script, Path::new("/")).credential().await.err().unwrap();
            assert!(error.contains(expected) && !error.contains("secret"), "{script}: {error}");
        }
    }

    #[tokio::test]
    async fn relative_command_is_beside_the_kubeconfig() {
        let directory = tempfile::tempdir().unwrap();
        let exec =
            json!({"apiVersion": V1_BETA1, "command": "./login", "env": null, "installHint": "Ask IT."});

        let error =
            Plugin::new(&exec, directory.path(), Value::Null).unwrap().credential().await.err().unwrap();
        assert!(
            error.ends_with(&format!("{}/./login was not found. Ask IT.", directory.path().display())),
            "{error}"
        );
    }
}
