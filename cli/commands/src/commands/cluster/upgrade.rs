//! `skein upgrade`: installs a binary on every node, one node at a time.
//!
//! Decides the order, and when to continue with the next node. The binary is distributed as an image and installed by a pod
//! (`upgrade/step.sh`): agents of every release support both, and a pod outlives an agent that fails to start.

mod image;
mod preflight;

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::time::Duration;

use api::fitness::Cause;
use api::members::UNTIL_ANNOTATION;
use api::skein_v1::obstacles::Operation;
use api::skein_v1::{Endpoint, MemberState};
use clap::Args;
use hyper::Method;
use portable::clock;
use serde_json::{Value, json};

use super::obstacles::Check;
use super::{ClusterStatus, recovery};
use crate::client::{Client, decode, escape};
use crate::commands::{CommandError, durations, pods};

const PODS_PATH: &str = "/api/v1/namespaces/kube-system/pods";
/// All steps use the same pod name, so two upgrades cannot work on two nodes at once.
const POD_NAME: &str = "skein-upgrade";
/// From this cluster version on, a node whose agent is down does not count as dead. Older clusters need a stand-in.
const AGENT_AWAY_VERSION: u32 = 4;
/// Seconds allowed for pulling the image and for a rollback.
const EXTRA_SECONDS: u64 = 180;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub struct Upgrade {
    /// The new binary, or a .deb, .rpm or .tar.gz that contains it. A mixed cluster needs one file for each architecture.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    #[command(flatten)]
    pace: Pace,
    /// Directory for the snapshot that is taken before the upgrade.
    #[arg(long, value_name = "DIRECTORY", default_value = "/var/lib/skein/backups")]
    backups: PathBuf,
}

// When an upgrade may restart the agent of the next node.
#[derive(Debug, Clone, Copy, Args)]
pub struct Pace {
    /// How long to wait for each new agent before its node is rolled back, and for replicated volumes to become healthy.
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = node_timeout)]
    pub timeout: u64,
    /// Do not wait until a node's replicated volumes are healthy.
    #[arg(long)]
    pub allow_degraded: bool,
}

pub(super) fn node_timeout(text: &str) -> Result<u64, String> {
    let seconds = durations::seconds(text)?;
    if (1..=86_400).contains(&seconds) {
        Ok(seconds)
    } else {
        Err("the timeout must be from 1s to 1d".into())
    }
}

impl Upgrade {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let refusal = |reason: String| CommandError::Failed(format!("nothing was upgraded: {reason}"));
        if let Some(obstacle) = preflight::find_obstacle(client.socket()).await {
            return Err(refusal(obstacle.to_string()));
        }

        let binaries =
            self.files.iter().map(|file| image::read_binary(file)).collect::<Result<Vec<_>, _>>()?;
        remove_finished_pod(client).await.map_err(refusal)?;
        let own_status: ClusterStatus = client.fetch(&Endpoint::ClusterStatus.path()).await?;
        let check = Check::new(client, &own_status.node, Operation::Upgrade);
        check.refuse(&check.ask().await?.obstacles).map_err(|error| refusal(error.to_string()))?;

        let status = retry_for(10, async || healthy_status(client).await).await.map_err(refusal)?;
        let architectures = architectures(client, &status).await?;

        let mut archives = BTreeMap::new();
        for (architecture, binary) in self.assign_binaries(&architectures, &binaries).map_err(refusal)? {
            // The stand-in is this command's own binary, which is known to work.
            let stand_in = needs_stand_in(&status).then(|| std::fs::read("/proc/self/exe")).transpose()?;
            let stand_in = stand_in
                .filter(|stand_in| stand_in != binary && image::matches_architecture(stand_in, architecture))
                .map(|stand_in| ("own", stand_in));
            let mut programs =
                vec![("skein", binary.to_vec()), ("step.sh", include_bytes!("upgrade/step.sh").into())];
            programs.extend(stand_in);
            archives.insert(architecture, image::build(architecture, &programs)?);
        }

        self.take_snapshot(client, archives.values().next().map_or("", |(id, _)| id)).await?;

        let local_node = &status.node;
        let mut images = BTreeMap::new();
        for (architecture, (id, archive)) in archives {
            let image = format!("localhost/{POD_NAME}:{id:.12}");
            self.pace.mark_upgrading(client, local_node).await.map_err(refusal)?;
            let load_result = client
                .request_json(
                    Method::POST,
                    &image_path(Endpoint::LoadImages, &image),
                    "application/x-tar",
                    archive,
                )
                .await;
            unmark_upgrading(client, local_node).await;
            load_result?;
            images.insert(architecture, image);
        }

        let pod = |node: &str| {
            let architecture = architectures[node].as_str();
            self.pod(client, (node, architecture), &images[architecture], needs_stand_in(&status))
        };
        let result = tokio::select! {
            result = self.upgrade_nodes(client, &status, pod) => result,
            Ok(()) = tokio::signal::ctrl_c() => {
                let reason = "interrupted: the current node finishes its upgrade by itself. Run the same command again to resume";
                return Err(CommandError::Failed(reason.into()));
            }
        };

        // Otherwise another upgrade is running and needs its image.
        if remove_finished_pod(client).await.is_ok() {
            remove_images(client).await;
        }

        result
    }

    /// The binary for each architecture of these nodes.
    fn assign_binaries<'a>(
        &self,
        nodes: &'a BTreeMap<String, String>,
        binaries: &'a [Vec<u8>],
    ) -> Result<BTreeMap<&'a str, &'a [u8]>, String> {
        let mut assignments = BTreeMap::new();
        for (node, architecture) in nodes {
            let candidates: Vec<_> =
                binaries.iter().filter(|binary| image::matches_architecture(binary, architecture)).collect();
            match candidates[..] {
                [binary] => assignments.insert(architecture.as_str(), binary.as_slice()),
                [] => {
                    return Err(format!(
                        "{node} needs a binary for {architecture}: build it with 'make package ARCH={architecture}', and pass one file for each architecture"
                    ));
                }
                _ => return Err(format!("several files are for {architecture}: pass only one of them")),
            };
        }

        for (file, binary) in self.files.iter().zip(binaries) {
            if !assignments.values().any(|assigned_binary| assigned_binary == binary) {
                crate::output::warn(&format!("{} is not used: no node has its architecture", file.display()));
            }
        }

        Ok(assignments)
    }

    async fn take_snapshot(&self, client: &Client, id: &str) -> Result<(), CommandError> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.backups)?;
        let suffix = format!("-{id:.12}");
        let existing_files = self.backups.read_dir()?.flatten().map(|entry| entry.path());
        let first_snapshot = existing_files.filter(|path| path.to_string_lossy().ends_with(&suffix)).min();
        let name = format!("before-upgrade-{}{suffix}", clock::wall().strftime("%Y%m%d-%H%M%S"));
        recovery::save_snapshot(client, &self.backups.join(name)).await?;

        if let Some(first_snapshot) = first_snapshot {
            println!(
                "The snapshot from before the first attempt with this binary is {}.",
                first_snapshot.display()
            );
        }

        Ok(())
    }

    async fn upgrade_nodes(
        &self,
        client: &Client,
        status: &ClusterStatus,
        pod: impl Fn(&str) -> Value,
    ) -> Result<(), CommandError> {
        // The leader is last, so that there is only one election.
        let mut names: Vec<&str> = status.members.iter().map(|member| member.name.as_str()).collect();
        names.sort_by_key(|name| (status.leader.as_deref() == Some(*name), *name));

        for (upgraded_count, name) in names.iter().enumerate() {
            let rollback_hint =
                if upgraded_count > 0 { ", or run it with the old file to roll back" } else { "" };
            let stop_error = |reason| {
                CommandError::Failed(format!(
                    "{name}: {reason}\nStopped after {upgraded_count} of {} nodes. Run the same command again to resume{rollback_hint}",
                    names.len()
                ))
            };

            eprintln!("Node {} of {}, {name}…", upgraded_count + 1, names.len());

            let pod = pod(name);
            let step = async || {
                println!("{name}: {}", self.run_step(client, &pod).await?);
                Ok(())
            };
            self.pace.restart_agent(client, name, step).await.map_err(stop_error)?;
        }

        if names.len() > 1 {
            println!("All {} nodes run the new binary.", names.len());
        }

        Ok(())
    }

    /// Runs a node's upgrade pod and returns its output.
    async fn run_step(&self, client: &Client, pod: &Value) -> Result<String, String> {
        let path = &format!("{PODS_PATH}/{POD_NAME}");
        remove_finished_pod(client).await?;

        let created_pod: Value = match client.post(PODS_PATH, pod).await {
            Ok(created_pod) => created_pod,
            Err(error) => {
                return remove_finished_pod(client).await.and(Err(explain_refusal(error.to_string())));
            }
        };
        let ended_pod = retry_for(self.pace.step_timeout(), async || match client.poll(path).await {
            Ok(pod) if pod["metadata"]["uid"] != created_pod["metadata"]["uid"] => Ok(None),
            Ok(pod) if has_ended(&pod) => Ok(Some(pod)),
            Ok(pod) => Err(pods::startup_problem(&pod)
                .unwrap_or("timed out waiting for the node: check 'journalctl -u skein' on it".into())),
            Err(error) if error.code() == Some(404) => Ok(None),
            Err(error) => Err(error.to_string()),
        });

        let pod = ended_pod.await?.ok_or(
            "the upgrade pod was deleted, manually or by another upgrade: check the node with 'skein node ls'",
        )?;
        let log = retry_for(10, async || {
            client.get_bytes(&format!("{path}/log")).await.map_err(|error| error.to_string())
        })
        .await;
        let log = log.map_or_else(|reason| reason, |log| String::from_utf8_lossy(&log).trim().into());
        let _ = remove_finished_pod(client).await;

        match pod["status"]["containerStatuses"][0]["state"]["terminated"]["message"].as_str() {
            _ if pod["status"]["phase"] == "Succeeded" => Ok(log),
            message => Err(log + message.unwrap_or("")),
        }
    }

    /// The upgrade pod. It uses the node's own programs, because the image has none.
    fn pod(
        &self,
        client: &Client,
        (node, architecture): (&str, &str),
        image: &str,
        has_stand_in: bool,
    ) -> Value {
        // Only amd64 has its dynamic loader in /lib64.
        let names = ["usr", "bin", "lib", "lib64", "machine"].into_iter();
        let names = names.filter(|name| *name != "lib64" || architecture == "amd64");
        let volume = |name: &str| json!({"name": name, "hostPath": {"path": format!("/{}", name.replace("machine", ""))}});
        let volumes: Value = names.clone().map(volume).collect();

        let mounts: Value =
            names.map(|name| json!({"name": name, "mountPath": format!("/{name}")})).collect();
        let line = r#"own=/own; [ -e $own ] || own=/skein; exec chroot /machine sh -c "`cat /step.sh`" step "$0" "$@" </skein 3<$own 2>&1"#;
        let container = json!({
            "name": "step", "image": image, "imagePullPolicy": "Never", "securityContext": {"privileged": true}, "volumeMounts": mounts,
            "command": ["/bin/sh", "-c", line, client.socket().map(|path| path.to_string_lossy()), self.pace.timeout.to_string(), has_stand_in.to_string()],
        });
        let spec = json!({
            "nodeName": node, "restartPolicy": "Never", "hostNetwork": true, "hostPID": true, "tolerations": [{"operator": "Exists"}],
            "containers": [container], "volumes": volumes,
        });

        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": POD_NAME}, "spec": spec})
    }
}

impl Pace {
    /// Waits until the node may go, runs a step that restarts its agent, and waits until the cluster is healthy again.
    pub(super) async fn restart_agent(
        self,
        client: &Client,
        node: &str,
        step: impl AsyncFnOnce() -> Result<(), String>,
    ) -> Result<(), String> {
        let check = Check::new(client, node, Operation::Upgrade).allowing_degraded(self.allow_degraded);
        let timeout = Duration::from_secs(self.recovery_timeout());
        let pass = async || check.pass(timeout).await.map_err(|error| error.to_string());

        pass().await?;
        self.mark_upgrading(client, node).await?;

        let restart = async {
            // Other operations see the mark from now on, but one may have begun just before.
            check.warn(&pass().await?);

            step().await?;
            retry_for(self.recovery_timeout(), async || healthy_status(client).await).await
        };
        let result = restart.await;

        unmark_upgrading(client, node).await;
        result.map(drop)
    }

    /// Seconds to wait for a node's upgrade pod.
    fn step_timeout(self) -> u64 {
        2 * self.timeout + EXTRA_SECONDS
    }

    /// Seconds to wait for a healthy cluster after that.
    fn recovery_timeout(self) -> u64 {
        self.timeout.max(30)
    }

    /// Gives a node more time before it counts as dead. The mark outlasts the longest step, which continues if this command is
    /// interrupted, and then expires.
    async fn mark_upgrading(self, client: &Client, node: &str) -> Result<(), String> {
        let until = clock::wall() + Duration::from_secs(self.step_timeout() + self.recovery_timeout());
        let result = annotate(client, node, json!(format!("{until:.0}"))).await;
        result.map_err(|error| format!("could not mark {node} as being upgraded: {error}"))
    }
}

/// The CPU architecture of each member.
async fn architectures(
    client: &Client,
    status: &ClusterStatus,
) -> Result<BTreeMap<String, String>, CommandError> {
    let mut architectures = BTreeMap::new();
    for name in status.members.iter().map(|member| &member.name) {
        let node = client.get(&format!("/api/v1/nodes/{}", escape(name))).await?;
        let still_joining =
            || CommandError::Failed(format!("nothing was upgraded: {name} is still joining; try again"));
        architectures.insert(
            name.clone(),
            node["status"]["nodeInfo"]["architecture"].as_str().ok_or_else(still_joining)?.into(),
        );
    }

    Ok(architectures)
}

/// Removes the mark, unless an upgrade pod is still running and may need it.
async fn unmark_upgrading(client: &Client, node: &str) {
    if remove_finished_pod(client).await.is_ok() {
        // If this fails, the mark expires.
        let _ = annotate(client, node, Value::Null).await;
    }
}

async fn annotate(client: &Client, node: &str, until: Value) -> Result<(), String> {
    let path = format!("/api/v1/nodes/{}", escape(node));
    let patch = json!({"metadata": {"annotations": {UNTIL_ANNOTATION: until}}}).to_string();
    retry_for(10, async || {
        let request =
            client.request_json(Method::PATCH, &path, "application/merge-patch+json", patch.clone().into());
        request.await.map(drop).map_err(|error| error.to_string())
    })
    .await
}

fn image_path(endpoint: Endpoint<'_>, image: &str) -> String {
    endpoint.with_query(&format!("name={}", escape(image)))
}

/// Includes the images of interrupted upgrades.
async fn remove_images(client: &Client) {
    let list = client.get("/apis/skein.dev/v1/images").await.unwrap_or_default();
    let names = list["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|image| image["spec"]["reference"].as_str());

    for name in names.filter(|name| name.starts_with(&format!("localhost/{POD_NAME}:"))) {
        let _ = client
            .request_json(
                Method::DELETE,
                &image_path(Endpoint::RemoveImage, name),
                "application/json",
                Vec::new(),
            )
            .await;
    }
}

fn explain_refusal(message: String) -> String {
    if !message.contains("violates PodSecurity") {
        return message;
    }

    format!(
        "{message}\nThe upgrade needs a privileged pod. Allow it until the upgrade has ended with \
         'skein label --overwrite namespace kube-system pod-security.kubernetes.io/enforce=privileged'"
    )
}

fn has_ended(pod: &Value) -> bool {
    matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
}

/// Removes the pod of a finished step. Fails if a step is still running.
async fn remove_finished_pod(client: &Client) -> Result<(), String> {
    let Ok(pod) = client.poll(&format!("{PODS_PATH}/{POD_NAME}")).await else { return Ok(()) };
    if !has_ended(&pod) {
        return Err(format!(
            "{} is being upgraded: try again when that has finished. If it is stuck, run 'skein delete pod -n kube-system {POD_NAME}'",
            pod["spec"]["nodeName"].as_str().unwrap_or("a node")
        ));
    }

    let path = format!("{PODS_PATH}/{POD_NAME}?gracePeriodSeconds=0");
    let _ = client.request_json(Method::DELETE, &path, "application/json", Vec::new()).await;
    Ok(())
}

fn needs_stand_in(status: &ClusterStatus) -> bool {
    status.version.cluster < AGENT_AWAY_VERSION
}

/// The cluster's status, if it is healthy enough to restart an agent.
async fn healthy_status(client: &Client) -> Result<ClusterStatus, String> {
    client.poll("/api/v1/namespaces/default").await.map_err(|error| error.to_string())?;
    let status: ClusterStatus = client
        .poll(&Endpoint::ClusterStatus.path())
        .await
        .and_then(decode)
        .map_err(|error| error.to_string())?;
    if let Some(stalled_member) =
        status.members.iter().find(|member| member.unfit_cause() == Some(Cause::StoreStalled))
    {
        return Err(format!("{} is unfit: {}", stalled_member.name, Cause::StoreStalled.message()));
    }

    let unhealthy_member =
        status.members.iter().find(|member| member.state != MemberState::Alive || member.disk_full);
    match unhealthy_member.map(|member| (&member.name, &member.state)) {
        Some((name, MemberState::Alive)) => Err(format!("the disk of {name} is full: free some space on it")),
        Some((name, MemberState::Dead)) => {
            Err(format!("{name} is dead: start it, or run 'skein node rm {name}' if it is permanently lost"))
        }
        Some((name, _)) => {
            Err(format!("the agent on {name} is not responding: run 'skein doctor' on that node"))
        }
        None if status.voters.len() < status.voters_wanted => {
            Err("the cluster has too few voters: see 'skein cluster status'".into())
        }
        None => Ok(status),
    }
}

/// Retries until the timeout. Returns the first success, or else the last failure.
async fn retry_for<T>(seconds: u64, attempt: impl AsyncFn() -> Result<T, String>) -> Result<T, String> {
    let deadline_ms = clock::millis() + seconds * 1000;
    loop {
        match attempt().await {
            Err(_) if clock::millis() < deadline_ms => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}
