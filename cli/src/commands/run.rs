//! `skein run`: a container as with docker, which is a pod underneath.
//!
//! Decides what is shown until it runs, and which code the command ends with: the container's, or 125 where there is none.

mod machine;
mod mounts;
mod pod;
mod standing;
mod values;
mod volumes;

use std::process::ExitCode;

use api::Object;
use api::containers::{CONTAINER, anonymous_name, pin};
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use super::{CommandError, containers, exec, images, pods, volume, words};
use crate::client::Client;
use crate::output;
pub use machine::chosen as machine;
pub use standing::{Standing, Standings, is_lost, standing};
pub use values::labels;
use volumes::Mounts;
pub use volumes::Wanted;

/// Exit code where no container ran.
pub const NOTHING_RAN: u8 = 125;
/// Letters of a name that nobody chose.
const SUFFIX: usize = 5;

/// The flags are docker's.
#[derive(Debug, Clone, Default, Args)]
#[command(disable_help_flag = true, arg = clap::Arg::new("help").long("help").help("Print help").action(clap::ArgAction::Help))]
pub struct Run {
    /// Its name; else one is made of the image's.
    #[arg(long)]
    name: Option<String>,
    /// Print the id and leave it running.
    #[arg(short, long)]
    detach: bool,
    /// Standard input goes to the container.
    #[arg(short, long)]
    interactive: bool,
    /// With a terminal.
    #[arg(short, long)]
    tty: bool,
    /// Remove it once it has ended.
    #[arg(long)]
    rm: bool,
    /// NAME=VALUE, or NAME for the value that it has here.
    #[arg(short, long, value_name = "VARIABLE")]
    env: Vec<String>,
    /// A file of such lines.
    #[arg(long, value_name = "FILE")]
    env_file: Vec<String>,
    #[arg(
        help = "[ADDRESS:]PORT:CONTAINER_PORT[/udp]: the machine's port leads to the container's",
        short,
        long,
        value_name = "PORTS"
    )]
    publish: Vec<String>,
    /// A free port of the machine for each port that the image names.
    #[arg(short = 'P', long)]
    publish_all: bool,
    #[arg(
        help = "SOURCE:PATH[:ro], where the source is a host path or a volume's name; PATH alone creates an anonymous volume",
        short,
        long,
        value_name = "VOLUME"
    )]
    volume: Vec<String>,
    #[arg(
        help = "type=bind|volume|tmpfs,source=…,target=…[,readonly][,volume-subpath=…][,tmpfs-size=…]",
        long
    )]
    mount: Vec<String>,
    #[arg(
        help = "A directory in memory: PATH[:size=64m,mode=1770,uid=1000,noexec]",
        long,
        value_name = "PATH"
    )]
    tmpfs: Vec<String>,
    /// no, on-failure, on-failure:TRIES, always or unless-stopped.
    #[arg(long, default_value = "no", value_name = "POLICY")]
    restart: String,
    /// Start it on another machine when its own dies.
    #[arg(long)]
    reschedule: bool,
    /// The machine, or 'any'; else it is this one.
    #[arg(long)]
    node: Option<String>,
    /// Processors, for example 1.5.
    #[arg(long, value_name = "NUMBER")]
    cpus: Option<String>,
    /// For example 512m or 2g.
    #[arg(short, long, value_name = "SIZE")]
    memory: Option<String>,
    #[arg(help = "USER[:GROUP], by name or number", short, long)]
    user: Option<String>,
    /// Where the command begins.
    #[arg(short, long, value_name = "PATH")]
    workdir: Option<String>,
    /// In place of the image's.
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// What it calls itself.
    #[arg(short, long)]
    hostname: Option<String>,
    #[arg(short, long)]
    label: Vec<String>,
    #[arg(long, value_name = "CAPABILITY", value_delimiter = ',')]
    cap_add: Vec<String>,
    #[arg(long, value_name = "CAPABILITY", value_delimiter = ',')]
    cap_drop: Vec<String>,
    /// All capabilities.
    #[arg(long)]
    privileged: bool,
    /// no-new-privileges or seccomp=unconfined.
    #[arg(long, value_name = "OPTION")]
    security_opt: Vec<String>,
    /// The image's files cannot be written.
    #[arg(long)]
    read_only: bool,
    /// A first process that reaps others.
    #[arg(long)]
    init: bool,
    /// A further name in its network; several containers may share one.
    #[arg(long, alias = "net-alias", value_name = "NAME")]
    network_alias: Vec<String>,
    /// One of 'skein network ls', or 'host' for the machine's own.
    #[arg(long, visible_alias = "net")]
    network: Option<String>,
    /// 'host' for the machine's processes.
    #[arg(long)]
    pid: Option<String>,
    /// NAME:ADDRESS
    #[arg(long, value_name = "HOST")]
    add_host: Vec<String>,
    #[arg(long, value_name = "ADDRESS")]
    dns: Vec<String>,
    /// always, missing or never.
    #[arg(long, default_value = "missing", value_name = "WHEN")]
    pull: String,
    /// Seconds between being asked to stop and being killed.
    #[arg(long, default_value_t = 10, value_name = "SECONDS")]
    stop_timeout: u32,
    /// Namespace of the pod.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
    /// The image; then a command and its arguments, in place of the image's.
    #[arg(required = true, trailing_var_arg = true, num_args = 1.., value_names = ["IMAGE", "COMMAND"])]
    words: Vec<String>,
}

impl Run {
    /// What keeps a container from running ends with a code of its own, so that scripts tell it from the container's.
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
        let node = machine::chosen(client, self.node.as_deref()).await?;
        let node = node.as_deref();
        let name = match &self.name {
            Some(name) => name.clone(),
            None => free_name(self.image()),
        };
        // One that has been removed leads nowhere; only relative paths need it.
        let directory = std::env::current_dir().unwrap_or_else(|_| "/".into()).to_string_lossy().into_owned();
        let around = pod::Around {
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
        let mut mounts = Mounts::of_flags(self, &around).map_err(usage)?;
        let mut pod = pod::pod(self, &around).map_err(usage)?;
        super::network::place(client, &mut pod.0, self.network.as_deref(), &self.network_alias).await?;
        let reference = images::ready(client, self.image(), &self.pull).await?;
        let image = images::described_by(client, &reference).await?;
        pod.0["spec"]["containers"][0]["image"] = json!(reference);
        pin(&mut pod, image["Id"].as_str().unwrap_or(""));
        machine::publish(client, self, &image["Config"]["ExposedPorts"], &mut pod.0).await?;
        mounts.add_declared(&image["Config"]["Volumes"]);
        mounts.warnings().for_each(output::warn);
        let wanted = mounts.apply(&mut pod, || anonymous_name(::agent::clock::random_u64)).map_err(usage)?;
        match self.create(client, &pod, &wanted, node).await {
            Ok(made) => self.follow(client, &made).await,
            Err(error) => {
                // The first error matters more than a failure of this.
                let _ = volume::remove_anonymous(client, &self.namespace, &pod).await;
                Err(error)
            }
        }
    }

    /// Creates the volumes, then the pod.
    async fn create(
        &self,
        client: &Client,
        pod: &Object,
        volumes: &[Wanted],
        node: Option<&str>,
    ) -> Result<Value, CommandError> {
        for wanted in volumes {
            volume::ready(client, &self.namespace, wanted, node).await?;
        }
        let (path, name) =
            (words::kind("pods")?.path(Some(&self.namespace)), containers::names::shown(&pod.0));
        let made = client.ask(Method::POST, &path, "application/json", pod.to_vec()).await;
        let made = made.map_err(|error| match error.code() {
            Some(409) => CommandError::Usage(format!(
                "the name {name:?} is in use: 'skein rm -f {name}' removes what has it, or choose another --name"
            )),
            _ => error.into(),
        })?;
        made.warnings.iter().for_each(|warning| output::warn(warning));
        Ok(made.value)
    }

    /// Waits until it has begun; then leaves it, or stays until its end.
    async fn follow(&self, client: &Client, made: &Value) -> Result<ExitCode, CommandError> {
        let mut standings = Standings::of(client, made).await?;
        if let Err(error) = standings.begun().await {
            // Why it does not run matters more than a failure of this.
            let _ = containers::delete(client, made, true).await;
            let Some(code) = standings.cannot_run().map(|(code, _)| code) else { return Err(error) };
            output::error(&error);
            return Ok(ExitCode::from(code));
        }
        if self.detach {
            println!("{}", pods::id(made));
            return Ok(ExitCode::SUCCESS);
        }
        standings.attend(self.interactive).await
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

    /// What is wrong whatever the cluster says.
    fn check(&self) -> Result<(), CommandError> {
        let wrong = match self.words.get(1) {
            Some(word) if word == "--image" || word.starts_with("--image=") => {
                "'run' is docker's here: 'skein run -d --name NAME IMAGE' does what kubectl's does"
            }
            _ if self.rm && self.restart != "no" => "--rm and --restart contradict each other: leave one out",
            _ => return exec::check_terminal(self.tty && self.interactive && !self.detach),
        };
        Err(CommandError::Usage(wrong.into()))
    }
}

/// The image's own name, and letters that make it unique.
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

/// The annotations by which `skein` knows what it made.
pub fn is_container(pod: &Value) -> bool {
    pod["metadata"]["annotations"][CONTAINER] == json!("true")
}

#[cfg(test)]
mod tests;
