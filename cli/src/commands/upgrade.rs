//! `skein upgrade`: a binary through the cluster, machine by machine.
//!
//! Decides the order, and when the next machine has its turn. The binary travels as an image, and a pod exchanges it (`upgrade/step.sh`):
//! agents of every release can do both, and a pod outlives an agent that does not come up.

mod image;

use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::time::Duration;

use agent::clock;
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use super::{CommandError, cluster, pods, state};
use crate::client::{Client, escape};

const PODS: &str = "/api/v1/namespaces/kube-system/pods";
/// One name for all steps: two upgrades cannot take two machines at once.
const POD: &str = "skein-upgrade";
/// From this cluster version on, a machine whose agent is away does not count as dead. Before, it needs a stand-in.
const KNOWS_AWAY: u64 = 4;
/// Seconds for the image's way to a machine, and for the way back.
const BESIDES_S: u64 = 180;
const LOOK: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub struct Upgrade {
    /// The new binary, or the .deb or .tar.gz that holds it.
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
        let binary = image::binary(&self.file)?;
        let refused = |why| CommandError::Usage(format!("nothing was upgraded: {why}"));
        make_way(client).await.map_err(refused)?;
        let status = within(10, async || whole(client).await).await.map_err(refused)?;
        // This command's own binary stands in, which is known to work.
        let own = needs_stand_in(&status).then(|| std::fs::read("/proc/self/exe")).transpose()?;
        let own = own.filter(|own| *own != binary).map(|own| ("own", own));
        let mut programs = vec![("skein", binary), ("step.sh", include_bytes!("upgrade/step.sh").into())];
        programs.extend(own);
        let (id, archive) = image::of(&programs)?;
        self.back_up(client, &id).await?;
        let image = format!("localhost/{POD}:{id:.12}");
        client.ask(Method::POST, &image_path(&image), "application/x-tar", archive).await?;
        let rolled = tokio::select! {
            rolled = self.roll(client, &status, &image) => rolled,
            Ok(()) = tokio::signal::ctrl_c() => {
                let why = "interrupted: a machine that has begun finishes by itself. The same command goes on from there";
                return Err(CommandError::Usage(why.into()));
            }
        };
        // Else another upgrade was faster, and needs its image.
        if make_way(client).await.is_ok() {
            remove_images(client).await;
        }
        rolled
    }

    async fn back_up(&self, client: &Client, id: &str) -> Result<(), CommandError> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.backups)?;
        let end = format!("-{id:.12}");
        let earlier = self.backups.read_dir()?.flatten().map(|entry| entry.path());
        let first = earlier.filter(|path| path.to_string_lossy().ends_with(&end)).min();
        let name = format!("before-upgrade-{}{end}", clock::wall().strftime("%Y%m%d-%H%M%S"));
        state::backup(client, &self.backups.join(name)).await?;
        if let Some(first) = first {
            println!("{} is from before the first try of this binary.", first.display());
        }
        Ok(())
    }

    async fn roll(&self, client: &Client, status: &Value, image: &str) -> Result<(), CommandError> {
        // The leader last, for one election.
        let mut names: Vec<&str> = members(status).filter_map(|member| member["name"].as_str()).collect();
        names.sort_by_key(|name| (status["leader"] == *name, *name));
        for (done, name) in names.iter().enumerate() {
            let back = if done > 0 { "; with the old file it takes them back" } else { "" };
            let stopped = |why| {
                CommandError::Usage(format!(
                    "{name}: {why}\nStopped after {done} of {} machines. The same command goes on from here{back}",
                    names.len()
                ))
            };
            eprintln!("Machine {} of {}, {name}…", done + 1, names.len());
            let pod = self.pod(client, name, image, needs_stand_in(status));
            println!("{name}: {}", self.step(client, &pod).await.map_err(stopped)?);
            within(self.timeout.max(30), async || whole(client).await).await.map_err(stopped)?;
        }
        if names.len() > 1 {
            println!("All {} machines run the new binary.", names.len());
        }
        Ok(())
    }

    /// What the machine's pod has said.
    async fn step(&self, client: &Client, pod: &Value) -> Result<String, String> {
        let path = &format!("{PODS}/{POD}");
        make_way(client).await?;
        let made = match cluster::post(client, PODS, pod).await {
            Ok(made) => made,
            Err(error) => return make_way(client).await.and(Err(error.to_string())),
        };
        let ended =
            within(2 * self.timeout + BESIDES_S, async || match client.get(path).await {
                Ok(pod) if pod["metadata"]["uid"] != made["metadata"]["uid"] => Ok(None),
                Ok(pod) if has_ended(&pod) => Ok(Some(pod)),
                Ok(pod) => Err(pods::trouble(&pod)
                    .unwrap_or("it has not reported back: 'journalctl -u skein' there".into())),
                Err(error) if error.code() == Some(404) => Ok(None),
                Err(error) => Err(error.to_string()),
            });
        let pod = ended.await?.ok_or(
            "its pod was removed, by hand or by another upgrade: 'skein node ls' shows whether it is up",
        )?;
        let said = within(10, async || {
            client.bytes(&format!("{path}/log")).await.map_err(|error| error.to_string())
        })
        .await;
        let said = said.map_or_else(|why| why, |said| String::from_utf8_lossy(&said).trim().into());
        let _ = make_way(client).await;
        match pod["status"]["containerStatuses"][0]["state"]["terminated"]["message"].as_str() {
            _ if pod["status"]["phase"] == "Succeeded" => Ok(said),
            message => Err(said + message.unwrap_or("")),
        }
    }

    /// It has the machine's programs, and no others.
    fn pod(&self, client: &Client, machine: &str, image: &str, has_stand_in: bool) -> Value {
        let names = ["usr", "bin", "lib", "lib64", "machine"];
        let volumes = names.map(
            |name| json!({"name": name, "hostPath": {"path": format!("/{}", name.replace("machine", ""))}}),
        );
        let mounts = names.map(|name| json!({"name": name, "mountPath": format!("/{name}")}));
        let line = r#"own=/own; [ -e $own ] || own=/skein; exec chroot /machine sh -c "`cat /step.sh`" step "$0" "$@" </skein 3<$own 2>&1"#;
        let container = json!({
            "name": "step", "image": image, "imagePullPolicy": "Never", "securityContext": {"privileged": true}, "volumeMounts": mounts,
            "command": ["/bin/sh", "-c", line, client.socket.to_string_lossy(), self.timeout.to_string(), has_stand_in.to_string()],
        });
        let spec = json!({
            "nodeName": machine, "restartPolicy": "Never", "hostNetwork": true, "hostPID": true, "tolerations": [{"operator": "Exists"}],
            "containers": [container], "volumes": volumes,
        });
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": POD}, "spec": spec})
    }
}

fn image_path(image: &str) -> String {
    format!("/skein/v1/images?name={}", escape(image))
}

/// Also those of upgrades that were interrupted.
async fn remove_images(client: &Client) {
    let list = client.get("/apis/skein.dev/v1/images").await.unwrap_or_default();
    let names = list["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|image| image["spec"]["reference"].as_str());
    for name in names.filter(|name| name.starts_with(&format!("localhost/{POD}:"))) {
        let _ = client.ask(Method::DELETE, &image_path(name), "application/json", Vec::new()).await;
    }
}

fn has_ended(pod: &Value) -> bool {
    matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
}

/// Removes the pod of a step that is over.
async fn make_way(client: &Client) -> Result<(), String> {
    let Ok(pod) = client.get(&format!("{PODS}/{POD}")).await else { return Ok(()) };
    if !has_ended(&pod) {
        return Err(format!(
            "{} is being upgraded, which ends by itself: try again then. If it does not end, 'skein delete pod -n kube-system {POD}'",
            pod["spec"]["nodeName"].as_str().unwrap_or("a machine")
        ));
    }
    let path = format!("{PODS}/{POD}?gracePeriodSeconds=0");
    let _ = client.ask(Method::DELETE, &path, "application/json", Vec::new()).await;
    Ok(())
}

fn needs_stand_in(status: &Value) -> bool {
    status["version"]["cluster"].as_u64() < Some(KNOWS_AWAY)
}

fn members(status: &Value) -> impl Iterator<Item = &Value> {
    status["members"].as_array().into_iter().flatten()
}

/// The cluster's status, if it can spare an agent.
async fn whole(client: &Client) -> Result<Value, String> {
    client.get("/api/v1/namespaces/default").await.map_err(|error| error.to_string())?;
    let status = client.get("/skein/v1/cluster").await.map_err(|error| error.to_string())?;
    let unwell = members(&status).find(|member| member["state"] != "alive" || member["diskFull"] == true);
    match unwell.and_then(|member| member["name"].as_str().zip(member["state"].as_str())) {
        Some((name, "alive")) => Err(format!("the disk of {name} is full: make room there")),
        Some((name, "dead")) => {
            Err(format!("{name} is dead: start it, or 'skein node rm {name}' if it is gone for good"))
        }
        Some((name, _)) => Err(format!("the agent of {name} does not answer: 'skein doctor' there")),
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
