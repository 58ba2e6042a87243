//! `skein upgrade`: a binary through the cluster, machine by machine.
//!
//! Decides the order, and when the next machine has its turn. The binary travels as an image, and a pod exchanges it (`upgrade/step.sh`):
//! agents of every release can do both, and a pod outlives an agent that does not come up.

use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::PathBuf;
use std::time::Duration;

use agent::clock;
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{CommandError, cluster, pods, state};
use crate::client::{Client, escape};

const PODS: &str = "/api/v1/namespaces/kube-system/pods";
/// One name for all steps: two upgrades cannot take two machines at once.
const POD: &str = "skein-upgrade";
/// From this cluster version on, a machine whose agent is away does not count as dead.
const KNOWS_AWAY: u64 = 4;
/// Seconds for the image's way to a machine, and for the way back.
const BESIDES_S: u64 = 180;
const LOOK: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub struct Upgrade {
    /// The new binary.
    file: PathBuf,
    /// Seconds that each agent has to come up, before its machine goes back.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    timeout: u64,
    /// Where the cluster's state is saved first.
    #[arg(long, value_name = "DIRECTORY", default_value = "/var/lib/skein/backups")]
    backups: PathBuf,
}

impl Upgrade {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let binary = self.binary()?;
        let status =
            whole(client).await.map_err(|why| CommandError::Usage(format!("nothing was upgraded: {why}")))?;
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.backups)?;
        state::backup(client, &self.backups.join(format!("before-upgrade-{}", clock::wall().as_second())))
            .await?;
        let (id, archive) = image(&binary)?;
        let image = format!("localhost/{POD}:{id:.12}");
        let path = format!("/skein/v1/images?name={}", escape(&image));
        client.ask(Method::POST, &path, "application/x-tar", archive).await?;
        let rolled = self.roll(client, &status, &image).await;
        let _ = client.ask(Method::DELETE, &path, "application/json", Vec::new()).await;
        rolled
    }

    fn binary(&self) -> Result<Vec<u8>, CommandError> {
        let file = self
            .file
            .canonicalize()
            .map_err(|cause| CommandError::File { path: self.file.clone(), cause })?;
        let said = std::process::Command::new(&file).arg("version").output();
        if !said.is_ok_and(|said| said.status.success() && said.stdout.starts_with(b"skein ")) {
            let mode = if file.metadata()?.permissions().mode() & 0o111 == 0 {
                ", and 'chmod +x' lets it run"
            } else {
                ""
            };
            return Err(CommandError::Usage(format!(
                "{} is no skein binary that runs here: a release's tarball has one{mode}",
                self.file.display()
            )));
        }
        Ok(std::fs::read(file)?)
    }

    async fn roll(&self, client: &Client, status: &Value, image: &str) -> Result<(), CommandError> {
        // The leader last, for one election. An old leader would take the others for dead, and goes first.
        let is_last = status["version"]["cluster"].as_u64() >= Some(KNOWS_AWAY);
        let mut names: Vec<&str> = members(status).filter_map(|member| member["name"].as_str()).collect();
        names.sort_by_key(|name| (status["leader"] == *name) == is_last);
        for (done, name) in names.iter().enumerate() {
            let stopped = |why| {
                CommandError::Usage(format!(
                    "{name}: {why}\nStopped after {done} of {} machines. The same command goes on from here",
                    names.len()
                ))
            };
            println!("{name}: {}", self.step(client, name, image).await.map_err(stopped)?);
            within(self.timeout.max(30), async || whole(client).await).await.map_err(stopped)?;
        }
        Ok(())
    }

    /// What the machine's pod has said.
    async fn step(&self, client: &Client, machine: &str, image: &str) -> Result<String, String> {
        let path = &format!("{PODS}/{POD}");
        let has_ended = |pod: &Value| matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
        let remove = async || {
            drop(
                client
                    .ask(
                        Method::DELETE,
                        &format!("{path}?gracePeriodSeconds=0"),
                        "application/json",
                        Vec::new(),
                    )
                    .await,
            )
        };
        match client.get(path).await {
            Ok(pod) if has_ended(&pod) => remove().await,
            Ok(_) => {
                return Err(format!(
                    "an upgrade is under way; if not, 'skein delete pod -n kube-system {POD}'"
                ));
            }
            Err(_) => {}
        }
        cluster::post(client, PODS, &self.pod(client, machine, image))
            .await
            .map_err(|error| error.to_string())?;
        let ended =
            within(2 * self.timeout + BESIDES_S, async || match client.get(path).await {
                Ok(pod) if has_ended(&pod) => Ok(Some(pod)),
                Ok(pod) => Err(pods::trouble(&pod)
                    .unwrap_or("it has not reported back: 'journalctl -u skein' there".into())),
                Err(error) if error.code() == Some(404) => Ok(None),
                Err(error) => Err(error.to_string()),
            });
        let pod = ended.await?.ok_or(
            "it was away for so long that it counted as dead: 'skein node ls' shows whether it is back",
        )?;
        let said = within(10, async || {
            client.bytes(&format!("{path}/log")).await.map_err(|error| error.to_string())
        })
        .await;
        let said = said.map_or_else(|why| why, |said| String::from_utf8_lossy(&said).trim().into());
        remove().await;
        match pod["status"]["containerStatuses"][0]["state"]["terminated"]["message"].as_str() {
            _ if pod["status"]["phase"] == "Succeeded" => Ok(said),
            message => Err(said + message.unwrap_or("")),
        }
    }

    /// It has the machine's programs, and no others.
    fn pod(&self, client: &Client, machine: &str, image: &str) -> Value {
        let names = ["usr", "bin", "lib", "lib64", "machine"];
        let volumes = names.map(
            |name| json!({"name": name, "hostPath": {"path": format!("/{}", name.replace("machine", ""))}}),
        );
        let mounts = names.map(|name| json!({"name": name, "mountPath": format!("/{name}")}));
        let line = r#"exec chroot /machine sh -c "`cat /step.sh`" step "$0" "$1" </skein 2>&1"#;
        let container = json!({
            "name": "step", "image": image, "imagePullPolicy": "Never", "securityContext": {"privileged": true}, "volumeMounts": mounts,
            "command": ["/bin/sh", "-c", line, client.socket.to_string_lossy(), self.timeout.to_string()],
        });
        let spec = json!({
            "nodeName": machine, "restartPolicy": "Never", "hostNetwork": true, "hostPID": true, "tolerations": [{"operator": "Exists"}],
            "containers": [container], "volumes": volumes,
        });
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": POD}, "spec": spec})
    }
}

fn members(status: &Value) -> impl Iterator<Item = &Value> {
    status["members"].as_array().into_iter().flatten()
}

/// The cluster's status, if it can spare an agent.
async fn whole(client: &Client) -> Result<Value, String> {
    client.get("/api/v1/namespaces/default").await.map_err(|error| error.to_string())?;
    let status = client.get("/skein/v1/cluster").await.map_err(|error| error.to_string())?;
    let unwell = members(&status).find(|member| member["state"] != "alive" || member["diskFull"] == true);
    match unwell.and_then(|member| member["name"].as_str()) {
        Some(name) => {
            Err(format!("{name} is not well ('skein node ls'): mend it first, or 'skein node rm {name}'"))
        }
        None if status["voters"].as_array().map(|voters| voters.len() as u64)
            < status["votersWanted"].as_u64() =>
        {
            Err("the cluster lacks a voter ('skein cluster status')".into())
        }
        None => Ok(status),
    }
}

/// The first success, else the last failure.
async fn within<T>(seconds: u64, look: impl AsyncFn() -> Result<T, String>) -> Result<T, String> {
    let end = clock::millis() + seconds * 1000;
    loop {
        match look().await {
            Err(_) if clock::millis() < end => tokio::time::sleep(LOOK).await,
            found => return found,
        }
    }
}

/// The digest of an image with the binary and the script, and its OCI archive.
fn image(binary: &[u8]) -> std::io::Result<(String, Vec<u8>)> {
    let mut files = vec![("oci-layout".to_string(), br#"{"imageLayoutVersion":"1.0.0"}"#.to_vec())];
    let mut id = String::new();
    let mut blob = |kind: &str, bytes: Vec<u8>| {
        id = format!("{:x}", Sha256::digest(&bytes));
        let descriptor = json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": format!("sha256:{id}"), "size": bytes.len()});
        files.push((format!("blobs/sha256/{id}"), bytes));
        descriptor
    };
    let layer =
        blob("layer.v1.tar", tar(&[("skein", binary), ("step.sh", include_bytes!("upgrade/step.sh"))])?);
    let config = json!({"architecture": "amd64", "os": "linux", "config": {}, "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}});
    let config = blob("config.v1+json", config.to_string().into());
    let manifest = blob(
        "manifest.v1+json",
        json!({"schemaVersion": 2, "config": config, "layers": [layer]}).to_string().into(),
    );
    files
        .push(("index.json".into(), json!({"schemaVersion": 2, "manifests": [manifest]}).to_string().into()));
    Ok((id, tar(&files)?))
}

fn tar(files: &[(impl AsRef<std::path::Path>, impl AsRef<[u8]>)]) -> std::io::Result<Vec<u8>> {
    let (mut archive, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_gnu());
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    for (path, bytes) in files {
        header.set_size(bytes.as_ref().len() as u64);
        archive.append_data(&mut header, path, bytes.as_ref())?;
    }
    archive.into_inner()
}
