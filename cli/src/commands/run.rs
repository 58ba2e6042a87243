//! `skein run`: runs a Docker-style container as a pod.
//!
//! Reports progress until the container starts. Exits with the container's exit code, or with 125 if it could not run.

mod mounts;
mod placement;
mod pod;
mod status;
mod values;
mod volumes;

use std::process::ExitCode;

use api::Object;
use api::containers::{CONTAINER, anonymous_name, pin};
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use super::{CommandError, containers, exec, if_allowed, images, pods, resources, volume};
use crate::client::Client;
use crate::output;
pub use placement::select_node;
pub use status::{Status, StatusWatch, is_lost, status_of};
pub use values::labels;
use volumes::Mounts;
pub use volumes::VolumeRequest;

/// The exit code if no container ran.
pub const NOTHING_RAN: u8 = 125;
/// The length of a generated name's suffix.
const SUFFIX: usize = 5;

/// The flags are docker's.
#[derive(Debug, Clone, Default, Args)]
#[command(disable_help_flag = true, arg = clap::Arg::new("help").long("help").help("Print help").action(clap::ArgAction::Help))]
pub struct Run {
    /// Container name [default: generated from the image name].
    #[arg(long)]
    name: Option<String>,
    /// Run in the background and print the container ID.
    #[arg(short, long)]
    detach: bool,
    /// Pass standard input to the container.
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a pseudo-terminal.
    #[arg(short, long)]
    tty: bool,
    /// Remove the container when it exits.
    #[arg(long)]
    rm: bool,
    /// Set an environment variable: NAME=VALUE, or NAME to take the value from your environment.
    #[arg(short, long, value_name = "VARIABLE")]
    env: Vec<String>,
    /// Read environment variables from a file of NAME=VALUE lines.
    #[arg(long, value_name = "FILE")]
    env_file: Vec<String>,
    #[arg(
        help = "Publish a container port on the node: [ADDRESS:]PORT:CONTAINER_PORT[/udp]",
        short,
        long,
        value_name = "PORTS"
    )]
    publish: Vec<String>,
    /// Publish every port that the image exposes on a free port of the node.
    #[arg(short = 'P', long)]
    publish_all: bool,
    #[arg(
        help = "Mount a host path or named volume: SOURCE:PATH[:ro]; PATH alone creates an anonymous volume",
        short,
        long,
        value_name = "VOLUME"
    )]
    volume: Vec<String>,
    #[arg(
        help = "Attach a mount: type=bind|volume|tmpfs,source=…,target=…[,readonly][,volume-subpath=…][,tmpfs-size=…]",
        long
    )]
    mount: Vec<String>,
    #[arg(help = "Mount a tmpfs: PATH[:size=64m,mode=1770,uid=1000,noexec]", long, value_name = "PATH")]
    tmpfs: Vec<String>,
    /// Restart policy: no, on-failure, on-failure:RETRIES, always or unless-stopped.
    #[arg(long, default_value = "no", value_name = "POLICY")]
    restart: String,
    /// Recreate the container on another node if its node fails.
    #[arg(long)]
    reschedule: bool,
    /// Node to run on, or 'any' to let the scheduler choose [default: this node; with a kubeconfig, any].
    #[arg(long)]
    node: Option<String>,
    /// CPU limit, such as 1.5.
    #[arg(long, value_name = "NUMBER")]
    cpus: Option<String>,
    /// Memory limit, such as 512m or 2g.
    #[arg(short, long, value_name = "SIZE")]
    memory: Option<String>,
    /// Maximum number of processes and threads; -1 for no limit [default: the node's limit for pods].
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    pids_limit: Option<i64>,
    #[arg(help = "User to run as: USER[:GROUP], by name or ID", short, long)]
    user: Option<String>,
    /// Working directory inside the container.
    #[arg(short, long, value_name = "PATH")]
    workdir: Option<String>,
    /// Override the image's entrypoint.
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Hostname of the container.
    #[arg(short, long)]
    hostname: Option<String>,
    /// Set a label on the container: KEY=VALUE.
    #[arg(short, long)]
    label: Vec<String>,
    /// Add Linux capabilities.
    #[arg(long, value_name = "CAPABILITY", value_delimiter = ',')]
    cap_add: Vec<String>,
    /// Drop Linux capabilities.
    #[arg(long, value_name = "CAPABILITY", value_delimiter = ',')]
    cap_drop: Vec<String>,
    /// Grant all capabilities and the node's devices, and make /sys and cgroups writable.
    #[arg(long)]
    privileged: bool,
    /// Security option: no-new-privileges or seccomp=unconfined.
    #[arg(long, value_name = "OPTION")]
    security_opt: Vec<String>,
    /// Mount the container's root file system read-only.
    #[arg(long)]
    read_only: bool,
    /// Run an init process as PID 1 that reaps zombie processes.
    #[arg(long)]
    init: bool,
    /// Additional DNS name in the container's network; several containers can share one.
    #[arg(long, alias = "net-alias", value_name = "NAME")]
    network_alias: Vec<String>,
    /// Network to connect to (see 'skein network ls'), or 'host' for the node's network.
    #[arg(long, visible_alias = "net")]
    network: Option<String>,
    /// PID namespace: 'host' shares the node's.
    #[arg(long)]
    pid: Option<String>,
    /// Add an entry to /etc/hosts: NAME:ADDRESS.
    #[arg(long, value_name = "HOST")]
    add_host: Vec<String>,
    /// DNS server for the container.
    #[arg(long, value_name = "ADDRESS")]
    dns: Vec<String>,
    /// When to pull the image: always, missing or never.
    #[arg(long, default_value = "missing", value_name = "WHEN")]
    pull: String,
    /// Seconds to wait after the stop signal before killing the container.
    #[arg(long, default_value_t = 10, value_name = "SECONDS")]
    stop_timeout: u32,
    /// Namespace of the container's pod.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
    /// The image, optionally followed by a command and arguments that override the image's.
    #[arg(required = true, trailing_var_arg = true, num_args = 1.., value_names = ["IMAGE", "COMMAND"])]
    words: Vec<String>,
}

impl Run {
    /// A failure to run has its own exit code, so that scripts can distinguish it from the container's.
    pub async fn run(self, client: &Client) -> ExitCode {
        match self.ran(client).await {
            Ok(code) => code,
            Err(error) => {
                output::error(&error);
                ExitCode::from(NOTHING_RAN)
            }
        }
    }

    async fn ran(&self, client: &Client) -> Result<ExitCode, CommandError> {
        let usage = CommandError::Usage;
        self.check()?;
        let node = placement::select_node(client, self.node.as_deref()).await?;
        let node = node.as_deref();
        let name = match &self.name {
            Some(name) => name.clone(),
            None => free_name(self.image()),
        };
        // The working directory may have been deleted. Only relative paths need it.
        let directory = std::env::current_dir().unwrap_or_else(|_| "/".into()).to_string_lossy().into_owned();
        let context = pod::Context {
            name: &name,
            node,
            variable: &|name| std::env::var(name).ok(),
            lines: &|file| {
                let text = std::fs::read_to_string(file).map_err(|error| format!("{file}: {error}"))?;
                Ok(text.lines().map(String::from).collect())
            },
            directory: &directory,
            is_missing: &|path| self.node.is_none() && !std::path::Path::new(path).exists(),
        };
        let mut mounts = Mounts::of_flags(self, &context).map_err(usage)?;
        if let Some(path) = mounts.host_path().filter(|_| client.is_remote() && self.node.is_none()) {
            return Err(usage(format!(
                "{path} would be mounted from a node, not from this machine: choose the node with --node, or use a named volume and 'skein cp'"
            )));
        }
        let mut pod = pod::pod(self, &context).map_err(usage)?;
        super::network::place(client, &mut pod.0, self.network.as_deref(), &self.network_alias).await?;
        let image = self.pin_image(client, &mut pod).await?;
        placement::publish(client, self, &image["Config"]["ExposedPorts"], &mut pod.0).await?;
        mounts.add_declared(&image["Config"]["Volumes"]);
        mounts.warnings().for_each(output::warn);
        let wanted = mounts.apply(&mut pod, || anonymous_name(::agent::clock::random_u64)).map_err(usage)?;
        match self.create(client, &pod, &wanted, node).await {
            Ok(made) => self.follow(client, &made).await,
            Err(error) => {
                // The first error matters more than a failed cleanup.
                let _ = volume::remove_anonymous(client, &self.namespace, &pod).await;
                Err(error)
            }
        }
    }

    /// Pulls the image if needed, and returns its details. If the user may not, the pod's node pulls it instead.
    async fn pin_image(&self, client: &Client, pod: &mut Object) -> Result<Value, CommandError> {
        let lookup = async {
            let reference = images::ready(client, self.image(), &self.pull).await?;
            images::described_by(client, &reference).await.map(|image| (reference, image))
        };
        match if_allowed(lookup.await)? {
            Some((reference, image)) => {
                pod.0["spec"]["containers"][0]["image"] = json!(reference);
                pin(pod, image["Id"].as_str().unwrap_or(""));
                Ok(image)
            }
            None if self.publish_all => Err(CommandError::Usage(
                "--publish-all needs the permission to inspect images: specify the ports with -p".into(),
            )),
            None => Ok(Value::Null),
        }
    }

    /// Creates the volumes, then the pod.
    async fn create(
        &self,
        client: &Client,
        pod: &Object,
        volumes: &[VolumeRequest],
        node: Option<&str>,
    ) -> Result<Value, CommandError> {
        for wanted in volumes {
            volume::ready(client, &self.namespace, wanted, node).await?;
        }
        let (path, name) =
            (resources::kind("pods")?.path(Some(&self.namespace)), containers::names::shown(&pod.0));
        let made = client.ask(Method::POST, &path, "application/json", pod.to_vec()).await;
        let made = made.map_err(|error| match error.code() {
            Some(409) => CommandError::Conflict(format!(
                "the name {name:?} is in use: remove that container with 'skein rm -f {name}', or choose another --name"
            )),
            _ => error.into(),
        })?;
        made.warnings.iter().for_each(|warning| output::warn(warning));
        Ok(made.value)
    }

    /// Waits for the container to start, then detaches or waits for it to exit.
    async fn follow(&self, client: &Client, made: &Value) -> Result<ExitCode, CommandError> {
        let mut watch = StatusWatch::of(client, made).await?;
        if let Err(error) = watch.started().await {
            // The start error matters more than a failed cleanup.
            let _ = containers::delete(client, made, true).await;
            let Some(code) = watch.cannot_run().map(|(code, _)| code) else { return Err(error) };
            output::error(&error);
            return Ok(ExitCode::from(code));
        }
        if self.detach {
            println!("{}", pods::id(made));
            return Ok(ExitCode::SUCCESS);
        }
        watch.attach(self.interactive).await
    }

    fn image(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }

    fn command(&self) -> &[String] {
        match self.words.as_slice() {
            [_, dashes, rest @ ..] if dashes == "--" => rest,
            [_, rest @ ..] | rest => rest,
        }
    }

    /// The checks that do not need the cluster.
    fn check(&self) -> Result<(), CommandError> {
        let wrong = match self.words.get(1) {
            Some(word) if word == "--image" || word.starts_with("--image=") => {
                "'skein run' takes Docker's arguments, not kubectl's: use 'skein run -d --name NAME IMAGE'"
            }
            _ if self.rm && self.restart != "no" => "--rm and --restart cannot be used together: omit one",
            _ => return exec::check_terminal(self.tty && self.interactive && !self.detach),
        };
        Err(CommandError::Usage(wrong.into()))
    }
}

/// The image's base name with a unique suffix.
fn free_name(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image).split([':', '@']).next().unwrap_or(image);
    let plain: String = last
        .to_lowercase()
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() { c } else { '-' })
        .take(40)
        .collect();
    let plain = plain.trim_matches('-');
    let suffix = api::names::suffix(::agent::clock::random_u64(), SUFFIX);
    if plain.is_empty() { format!("container-{suffix}") } else { format!("{plain}-{suffix}") }
}

/// Whether the pod is annotated as a Docker-style container.
pub fn is_container(pod: &Value) -> bool {
    pod["metadata"]["annotations"][CONTAINER] == json!("true")
}

#[cfg(test)]
mod tests;
