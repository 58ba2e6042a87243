//! The commands: one closed list, one file for each group.
//!
//! Decides what can be typed. The work is in the modules below and in the agent.

mod address_pool;
mod agent;
mod answers;
mod apply;
mod auth;
mod build;
mod change;
mod cluster;
pub mod completion;
mod containers;
mod cp;
mod create;
mod delete;
mod describe;
mod diff;
mod doctor;
mod exec;
mod explain;
mod expose;
mod files;
mod get;
mod image;
mod images;
mod info;
mod jsonpath;
mod kubeconfig;
pub mod line;
mod logs;
mod manual;
mod network;
mod pods;
mod port_forward;
mod rollout;
mod run;
mod set;
mod state;
mod taint;
mod template;
mod things;
mod times;
mod top;
mod upgrade;
mod users;
mod volume;
mod wait;
mod words;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

use crate::client::{Client, ClientError};
use crate::output::Format;
pub use run::NOTHING_RAN;

/// skein: one container cluster out of Linux machines.
#[derive(Debug, Parser)]
#[command(name = "skein", version, about)]
pub struct Skein {
    /// The agent's socket.
    #[arg(long, global = true, env = "SKEIN_SOCKET", default_value = "/run/skein/agent.sock")]
    socket: PathBuf,
    #[command(subcommand)]
    command: Command,
}

/// Where to look for objects.
#[derive(Debug, Clone, Args)]
pub struct Scope {
    /// Namespace of the objects.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run this machine's agent.
    Agent(agent::Agent),
    /// Create a cluster with this machine as its first member.
    Init(cluster::Init),
    /// Make this machine a member of a cluster.
    Join(cluster::Join),
    /// Check this machine; in a cluster, all machines and the ways between them.
    #[command(after_help = "Example: skein doctor 192.0.2.11")]
    Doctor(doctor::Doctor),
    /// Give all machines another binary, one after the other. Containers go on.
    #[command(after_help = "Example: skein upgrade skein_*.deb")]
    Upgrade(upgrade::Upgrade),
    /// Join tokens.
    #[command(subcommand)]
    Token(cluster::Token),
    /// The cluster as a whole.
    #[command(subcommand)]
    Cluster(cluster::Cluster),
    /// What the cluster has and runs, in a few lines.
    Info,
    /// The machines.
    #[command(subcommand)]
    Node(cluster::Node),
    /// Print a kubeconfig for the administrator.
    Kubeconfig(kubeconfig::Kubeconfig),
    /// Create or change objects from files.
    #[command(after_help = "Example: skein apply -f web.yaml")]
    Apply(apply::Apply),
    /// List the files that a container has changed, or with -f what 'skein apply' would change.
    ///
    /// With -f the exit code is 1 if anything would change. After an error it is 2.
    #[command(after_help = "Example: skein diff -f web.yaml")]
    Diff(diff::Diff),
    /// List the fields of a kind, with their types and defaults.
    #[command(after_help = "Example: skein explain deployment.spec.strategy")]
    Explain(explain::Explain),
    /// Create objects by words, or from files that must be new.
    Create(create::Create),
    /// Make a Service for pods that are there.
    #[command(after_help = "Example: skein expose deployment web --port=80")]
    Expose(expose::Expose),
    /// Delete objects.
    #[command(after_help = "Example: skein delete deployment web")]
    Delete(delete::Delete),
    /// Show objects.
    #[command(after_help = "Example: skein get pods -o wide")]
    Get(get::Get),
    /// Show one object in detail, with its events.
    #[command(after_help = "Example: skein describe pod web-5d4f9c8b7-x2x9l")]
    Describe(describe::Describe),
    /// What happened lately.
    Events(get::Events),
    /// Print a container's output.
    #[command(after_help = "Example: skein logs -f deployment/web")]
    Logs(logs::Logs),
    /// Run a command in a container.
    #[command(after_help = "Example: skein exec -it web sh")]
    Exec(exec::Exec),
    /// Talk to a container's first process.
    Attach(exec::Attach),
    /// Copy files to and from containers.
    #[command(after_help = "Example: skein cp web:/etc/hosts hosts")]
    Cp(cp::Cp),
    /// Make ports of a pod ports of this machine.
    #[command(after_help = "Example: skein port-forward deployment/web 8080:80")]
    PortForward(port_forward::PortForward),
    /// Change the number of replicas.
    #[command(after_help = "Example: skein scale deployment/web --replicas=3")]
    Scale(rollout::Scale),
    /// Follow, pause, restart and undo how workloads change.
    #[command(subcommand)]
    Rollout(rollout::Rollout),
    /// Set and remove labels: skein label pod/web tier=front old-
    Label(change::Mark),
    /// Set and remove annotations.
    Annotate(change::Mark),
    /// Change single fields of objects.
    Patch(change::Patch),
    /// Change an object in your editor.
    Edit(change::Edit),
    /// Change images and variables of what runs.
    #[command(subcommand)]
    Set(set::Set),
    /// Place nothing new on a machine.
    Cordon(cluster::Machines),
    /// Let a machine that was cordoned or drained take part again.
    Uncordon(cluster::Machines),
    /// Empty a machine before work on it, as 'skein node drain'.
    Drain(cluster::Drain),
    /// Keep pods that do not tolerate it off machines.
    #[command(after_help = "Example: skein taint nodes host2 only=databases:NoSchedule")]
    Taint(taint::Taint),
    /// Who you are to the cluster, and what you may do.
    #[command(subcommand)]
    Auth(auth::Auth),
    /// Run a container, as with docker.
    #[command(after_help = "Example: skein run -d --name web -p 8080:80 nginx")]
    Run(Box<run::Run>),
    /// List containers.
    Ps(containers::Ps),
    /// Stop containers; they keep their files.
    Stop(containers::Stop),
    /// Start containers that were stopped or have ended.
    Start(containers::Start),
    /// Stop containers and start them again.
    Restart(containers::Stop),
    /// Send a signal to containers.
    Kill(containers::Kill),
    /// Remove containers.
    Rm(containers::Rm),
    /// Wait until containers end, and print their exit codes; with --for until objects are as they should be.
    #[command(after_help = "Example: skein wait --for=condition=Ready pod/web")]
    Wait(wait::Wait),
    /// Which ports of the machine lead to a container.
    Port(containers::Named),
    /// Show containers or images in detail.
    Inspect(containers::Inspect),
    /// What nodes or pods use of processors and memory, or the processes of a container.
    #[command(after_help = "Example: skein top pods -A --sort-by=memory")]
    Top(top::Top),
    /// What containers use of processors and memory.
    Stats(containers::Stats),
    /// Containers, with docker's verbs.
    #[command(subcommand)]
    Container(containers::Container),
    /// Remove the containers that have ended.
    Prune(containers::Prune),
    /// Containers, images and volumes together.
    #[command(subcommand)]
    System(containers::System),
    /// Volumes of containers.
    #[command(subcommand)]
    Volume(volume::Volume),
    /// Networks that are apart from each other.
    #[command(subcommand, visible_alias = "net")]
    Network(network::Network),
    /// Addresses for services of type LoadBalancer.
    #[command(subcommand)]
    AddressPool(address_pool::AddressPool),
    /// Images of the cluster.
    #[command(subcommand)]
    Image(image::Image),
    /// Build an image of a Dockerfile.
    #[command(after_help = "Example: skein build -t web:1 .")]
    Build(Box<build::Build>),
    /// Builds and their cache.
    #[command(subcommand, alias = "buildx")]
    Builder(build::Builder),
    /// Make an image of what a container has changed.
    #[command(after_help = "Example: skein commit web web:2")]
    Commit(containers::Commit),
    /// Get images from their registries.
    Pull(images::Pull),
    /// Give an image to the registry that its name names.
    Push(images::Push),
    /// Log in to a registry.
    Login(images::Login),
    /// Forget the login for a registry.
    Logout(images::Logout),
    /// Load images from an archive, for example of 'docker save'.
    Load(images::Load),
    /// Write images into an archive.
    Save(images::Save),
    /// Show how an image was made.
    History(images::History),
    /// List images.
    Images(images::Images),
    /// Give an image a further name.
    Tag(images::Tag),
    /// Remove images by name.
    Rmi(images::Rmi),
    /// Users of the cluster's own registry.
    #[command(subcommand)]
    User(users::User),
    /// Repositories of the cluster's own registry.
    #[command(subcommand, visible_alias = "repo")]
    Repository(users::Repository),
    /// The cluster's own registry.
    #[command(subcommand)]
    Registry(users::Registry),
    /// Print what makes a shell complete skein's commands and the cluster's names.
    Completion(completion::Completion),
    /// Write the manual pages.
    Man(manual::Man),
    /// Print the version and commit of this binary.
    Version,
}

/// The commit that this binary was built from, if `build.rs` found one.
const COMMIT: Option<&str> = option_env!("SKEIN_BUILD_COMMIT");

/// A command failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("{}: {cause}", path.display())]
    File { path: PathBuf, cause: std::io::Error },
    #[error("{0}")]
    Usage(String),
    #[error(transparent)]
    Agent(#[from] ::agent::RunError),
    #[error("{0}")]
    Io(#[from] std::io::Error),
}

/// Runs a command; the exit code is that of what it ran, where it ran something.
pub fn run(skein: Skein) -> Result<ExitCode, CommandError> {
    if let Command::Agent(agent) = skein.command {
        return agent.run();
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let ended = runtime.block_on(ask(Client { socket: skein.socket }, skein.command));
    // A read of standard input may wait for a key that nobody presses any more.
    runtime.shutdown_background();
    ended
}

async fn ask(client: Client, command: Command) -> Result<ExitCode, CommandError> {
    match command {
        Command::Agent(_) => {}
        Command::Init(init) => init.run(&client).await?,
        Command::Join(join) => join.run(&client).await?,
        Command::Doctor(doctor) => return doctor.run(&client).await,
        Command::Upgrade(upgrade) => upgrade.run(&client).await?,
        Command::Token(token) => token.run(&client).await?,
        Command::Cluster(cluster) => cluster.run(&client).await?,
        Command::Node(node) => node.run(&client).await?,
        Command::Kubeconfig(kubeconfig) => kubeconfig.run(&client).await?,
        Command::Apply(apply) => apply.run(&client).await?,
        Command::Diff(diff) => return Ok(diff.run(&client).await),
        Command::Explain(explain) => explain.run()?,
        Command::Info => info::run(&client).await?,
        Command::Taint(taint) => taint.run(&client).await?,
        Command::Auth(auth) => return auth.run(&client).await,
        Command::Create(create) => create.run(&client).await?,
        Command::Expose(expose) => expose.run(&client).await?,
        Command::Delete(delete) => delete.run(&client).await?,
        Command::Get(get) => get.run(&client).await?,
        Command::Describe(describe) => describe.run(&client).await?,
        Command::Events(events) => events.run(&client).await?,
        Command::Logs(logs) => logs.run(&client).await?,
        Command::Exec(exec) => return exec.run(&client).await,
        Command::Attach(attach) => return attach.run(&client).await,
        Command::Cp(cp) => cp.run(&client).await?,
        Command::PortForward(forward) => forward.run(&client).await?,
        Command::Scale(scale) => scale.run(&client).await?,
        Command::Rollout(rollout) => rollout.run(&client).await?,
        Command::Label(mark) => mark.label(&client).await?,
        Command::Annotate(mark) => mark.annotate(&client).await?,
        Command::Patch(patch) => patch.run(&client).await?,
        Command::Edit(edit) => edit.run(&client).await?,
        Command::Set(set) => set.run(&client).await?,
        Command::Cordon(machines) => machines.cordon(&client).await?,
        Command::Uncordon(machines) => machines.uncordon(&client).await?,
        Command::Drain(drain) => drain.run(&client).await?,
        Command::Run(run) => return Ok(run.run(&client).await),
        Command::Ps(ps) => ps.run(&client).await?,
        Command::Stop(stop) => stop.run(&client).await?,
        Command::Start(start) => return start.run(&client).await,
        Command::Restart(stop) => stop.restart(&client).await?,
        Command::Kill(kill) => kill.run(&client).await?,
        Command::Rm(rm) => rm.run(&client).await?,
        Command::Wait(wait) => wait.run(&client).await?,
        Command::Port(named) => named.port(&client).await?,
        Command::Inspect(inspect) => inspect.run(&client).await?,
        Command::Top(top) => top.run(&client).await?,
        Command::Stats(stats) => stats.run(&client).await?,
        Command::Container(container) => return container.run(&client).await,
        Command::Prune(prune) => prune.run(&client).await?,
        Command::System(system) => system.run(&client).await?,
        Command::Volume(volume) => volume.run(&client).await?,
        Command::Network(network) => return network.run(&client).await,
        Command::AddressPool(pool) => pool.run(&client).await?,
        Command::User(user) => user.run(&client).await?,
        Command::Repository(repository) => repository.run(&client).await?,
        Command::Registry(registry) => registry.run(&client).await?,
        Command::Image(image) => image.run(&client).await?,
        Command::Build(build) => build.run(&client).await?,
        Command::Builder(builder) => builder.run(&client).await?,
        Command::Commit(commit) => commit.run(&client).await?,
        Command::Pull(pull) => pull.run(&client).await?,
        Command::Push(push) => push.run(&client).await?,
        Command::Login(login) => login.run(&client).await?,
        Command::Logout(logout) => logout.run()?,
        Command::Load(load) => load.run(&client).await?,
        Command::Save(save) => save.run(&client).await?,
        Command::History(history) => history.run(&client).await?,
        Command::Images(images) => images.run(&client).await?,
        Command::Tag(tag) => tag.run(&client).await?,
        Command::Rmi(rmi) => rmi.run(&client).await?,
        Command::Completion(completion) => completion.run()?,
        Command::Man(man) => man.run()?,
        Command::Version => {
            let (oldest, newest) = ::agent::cluster_versions();
            println!(
                "skein {} (Kubernetes API {}, cluster versions {oldest} to {newest}) commit {}",
                env!("CARGO_PKG_VERSION"),
                api::KUBERNETES_VERSION,
                COMMIT.unwrap_or("unknown")
            )
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// How a format is chosen.
#[derive(Debug, Clone, Copy, Args)]
pub struct Output {
    /// Output format.
    #[arg(short = 'o', long = "output", value_enum)]
    format: Option<Format>,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn no_command_has_two_arguments_of_one_name() {
        Skein::command().debug_assert();
    }

    #[test]
    fn examples_are_commands() {
        let command = Skein::command();
        let helps = command.get_subcommands().filter_map(|one| one.get_after_help()).map(ToString::to_string);
        let examples: Vec<String> =
            helps.filter_map(|help| help.strip_prefix("Example: skein ").map(String::from)).collect();
        assert!(examples.len() >= 10);
        for example in examples {
            let parsed = line::parse(example.split(' ').map(Into::into).collect());
            assert!(parsed.is_ok(), "{example}: {parsed:?}");
        }
    }
}
