//! The commands for a cluster that runs in the background: `up`, `status`, `shell`, the faults, `down`.
//!
//! `up` starts an owner process, which holds the cluster. All other commands are its clients.

mod forwards;
mod owner;
mod protocol;
mod sweeper;

use std::io::{self, BufRead, BufReader};
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStderr, Command, Stdio};
use std::thread::JoinHandle;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use nix::sched::{CloneFlags, unshare};
use serde::de::DeserializeOwned;

use crate::cluster::{self, Applied, BUSYBOX, ClusterConfig, DriverKind, Fault, Machines, forward};
use crate::{clock, images, sys, testbed};
pub use owner::serve;
use protocol::{Endpoint, Launch, Request, Status};

#[derive(Debug, Subcommand)]
pub enum Action {
    /// Start a cluster in the background, and return when it is ready.
    Up {
        #[arg(long, default_value_t = 3)]
        nodes: usize,
        #[arg(long, value_enum, default_value_t)]
        driver: DriverKind,
        /// Let nodes pull images, through an HTTP proxy that uses this machine's network.
        #[arg(long)]
        allow_pulls: bool,
        /// With --driver qemu: create machines without skein, powered off until `start`.
        #[arg(long, conflicts_with = "allow_pulls")]
        bare: bool,
        #[command(flatten)]
        machines: Machines,
        #[command(flatten)]
        location: ClusterDirectory,
    },
    /// Show the nodes, the active faults and the forwarded ports.
    Status {
        #[arg(short, long, value_enum, default_value_t)]
        output: Format,
        #[command(flatten)]
        location: ClusterDirectory,
    },
    /// Print an administrator's kubeconfig for clients on this machine.
    Kubeconfig(ClusterDirectory),
    /// Open a shell or run a command on a node, or in the clients' network.
    Shell {
        /// A node's name, or outside.
        host: String,
        /// Command to run [default: bash].
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
        #[command(flatten)]
        location: ClusterDirectory,
    },
    /// Forward a loopback port to a TCP port of the nodes. Services are forwarded without this.
    Forward {
        #[arg(value_parser = clap::value_parser!(u16).range(1..))]
        port: u16,
        /// Connect to this address in the nodes' network [default: any running node].
        #[arg(long)]
        address: Option<Ipv4Addr>,
        /// Port on 127.0.0.1 [default: the same port, or any if that is in use].
        #[arg(long)]
        local: Option<u16>,
        #[command(flatten)]
        location: ClusterDirectory,
    },
    /// Stop the cluster and the processes of `shell outside`, and delete its disks. Logs are kept.
    Down(ClusterDirectory),
    #[command(hide = true)]
    Sweep { namespace: PathBuf },
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
pub enum Format {
    #[default]
    Text,
    Json,
}

#[derive(Debug, Args)]
pub struct ClusterDirectory {
    /// The cluster's directory [default: /var/lib/skein-testbed/cluster, or .cache/cluster in a checkout].
    #[arg(long)]
    pub directory: Option<PathBuf>,
}

/// The name that this program was called by.
pub fn program_name() -> String {
    let argv0 = std::env::args_os().next().map(PathBuf::from);
    let name = argv0.as_deref().and_then(Path::file_name);
    name.map_or("testbed".to_owned(), |name| name.to_string_lossy().into_owned())
}

/// A reader such as `head` may close the pipe early.
fn print(text: &str) -> io::Result<()> {
    match io::Write::write_all(&mut io::stdout(), text.as_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

/// Copies the messages of a starting cluster to this process's standard error.
fn show_progress(mut messages: ChildStderr) -> io::Result<JoinHandle<()>> {
    clock::thread("progress", move || {
        let _ = io::copy(&mut messages, &mut io::stderr());
    })
}

pub fn run(action: Action) -> io::Result<()> {
    match action {
        Action::Up { nodes, driver, allow_pulls, bare, machines, location } => {
            machines.validate(driver, bare).map_err(io::Error::other)?;
            let config = ClusterConfig { nodes, directory: location.path()?, driver, allow_pulls, machines };
            location.up(&Launch { config, bare })?;
        }
        Action::Status { output: Format::Text, location } => {
            print(&location.request::<Status>(&Request::Status)?.to_string())?;
        }
        Action::Status { output: Format::Json, location } => {
            print(&(serde_json::to_string_pretty(&location.request::<Status>(&Request::Status)?)? + "\n"))?;
        }
        Action::Kubeconfig(location) => print(&location.request::<String>(&Request::Kubeconfig)?)?,
        Action::Shell { host, command, location } => {
            let argv = location.shell(host, command)?;
            let (program, args) = argv.split_first().ok_or(io::ErrorKind::InvalidData)?;
            return Err(Command::new(program).args(args).exec());
        }
        Action::Forward { port, address, local, location } => {
            println!("{}", location.request::<Endpoint>(&Request::Forward { port, address, local })?.local);
        }
        Action::Down(location) => location.down()?,
        Action::Sweep { namespace } => sweeper::run(&namespace)?,
    }

    Ok(())
}

/// Applies a fault to the running cluster, and prints it with its targets resolved.
pub fn inject(fault: Fault, location: &ClusterDirectory) -> io::Result<()> {
    fault.validate().map_err(io::Error::other)?;
    let is_for_all = matches!(fault, Fault::Start { target: None } | Fault::Resume { target: None });
    let Applied { description, nodes } = location.request(&Request::Inject(fault))?;
    match (is_for_all, nodes.is_empty()) {
        (true, true) => println!("nothing to {description}"),
        (true, false) => println!("{description} {}", nodes.join(" ")),
        (false, _) => println!("{description}"),
    }

    Ok(())
}

impl ClusterDirectory {
    fn path(&self) -> io::Result<PathBuf> {
        if !nix::unistd::geteuid().is_root() {
            return Err(io::Error::other(format!("{} requires root: run it with sudo", program_name())));
        }

        let directory = self.directory.clone().unwrap_or_else(|| images::cache().join("cluster"));
        let run_directory = directory.join(testbed::RUN_SUBDIRECTORY);
        std::path::absolute(if testbed::is_testbed(&run_directory) { run_directory } else { directory })
    }

    /// A command line for this cluster.
    fn hint(&self, words: &str) -> String {
        let (command, rest) = words.split_once(' ').unwrap_or((words, ""));
        let flag = self.directory.as_ref().map(|path| format!(" --directory {}", path.display()));
        format!("{} {command}{} {rest}", program_name(), flag.unwrap_or_default()).trim_end().to_owned()
    }

    fn is_running(&self) -> io::Result<bool> {
        Ok(forward::connect_unix(&self.path()?.join(protocol::CONTROL_SOCKET)).is_ok())
    }

    fn request<T: DeserializeOwned>(&self, request: &Request) -> io::Result<T> {
        let directory = self.path()?;
        let stream = forward::connect_unix(&directory.join(protocol::CONTROL_SOCKET)).map_err(|error| {
            let path = directory.display();
let up = self.hint("up");
let down = self.hint("down");
            io::Error::other(match testbed::owner_of(&directory) {
                Some(pid) => format!("{path} is in use by process {pid}, which takes no commands: a scenario is running there, or 'up' has not finished"),
                None if error.kind() == io::ErrorKind::ConnectionRefused => {
                    format!("the cluster in {path} has died: run '{up}' for a new one, or '{down}' to clean up")
                }
                None => format!("no cluster is running in {path}: start one with '{up}'"),
            })
        })?;

        protocol::send(&stream, request)?;
        protocol::receive::<Result<T, String>>(&mut BufReader::new(stream))?.map_err(io::Error::other)
    }

    fn up(&self, launch: &Launch) -> io::Result<()> {
        let directory = launch.config.directory.display();
        if self.is_running()? {
            let status = self.hint("status");
            let down = self.hint("down");
            return Err(io::Error::other(format!(
                "a cluster is already running in {directory}: see '{status}', or stop it with '{down}'"
            )));
        }

        let mut owner = Command::new(std::env::current_exe()?);
        owner.args(["own", &serde_json::to_string(launch)?]);
        // It must not keep the caller's terminal or pipes open.
        owner.stdin(Stdio::piped()).stdout(Stdio::piped());

        // Only virtual machines report their progress. The init of a namespace node would inherit the pipe.
        let has_progress = launch.config.driver == DriverKind::Qemu;
        owner.stderr(if has_progress { Stdio::piped() } else { Stdio::null() });
        sys::fork_and_new_session(&mut owner);

        let mut owner = owner.spawn()?;
        let progress = owner.stderr.take().map(show_progress).transpose()?;
        let mut report = BufReader::new(owner.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?);
        if let Err(error) = protocol::receive::<Result<(), String>>(&mut report)? {
            owner.wait()?;
            // The owner's last messages may explain the error.
            if let Some(progress) = progress {
                let _ = progress.join();
            }
            return Err(io::Error::other(error));
        }

        protocol::send(owner.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?, &())?;

        // The owner closes its output once it no longer depends on this process.
        report.skip_until(b'\n')?;

        let status: Status = self.request(&Request::Status)?;
        print!("{status}");

        if !launch.bare {
            println!("\nThe cluster is ready. Next, as root:");
            println!("  export SKEIN_SOCKET={} && skein get nodes", status.socket.display());
            println!(
                "  mkdir -p ~/.kube && {} >~/.kube/testbed && kubectl --kubeconfig ~/.kube/testbed get nodes",
                self.hint("kubeconfig")
            );

            for command in ["shell host1", "kill leader", "heal --all", "down"] {
                println!("  {}", self.hint(command));
            }

            if !launch.config.allow_pulls {
                println!(
                    "\nNodes cannot pull images unless you start the cluster with --allow-pulls. Use 'skein image load',\n\
                     or the image {BUSYBOX} if busybox-static is installed."
                );
            }
        }

        Ok(())
    }

    /// Hosts of the demo, and of any other testbed without a control socket, are entered directly.
    fn shell(&self, node: String, command: Vec<String>) -> io::Result<Vec<String>> {
        if !self.is_running()? {
            let directory = self.directory.clone().unwrap_or_else(|| images::cache().join("demo"));
            if let Some(init) = testbed::init_of(&directory, &node) {
                return Ok(cluster::shell_command(init, &node, &command));
            }

            if testbed::owner_of(&directory).is_some() {
                return Err(io::Error::other(format!(
                    "host {node} is not running in {}",
                    directory.display()
                )));
            }
        }

        self.request(&Request::Shell { node, command })
    }

    fn down(&self) -> io::Result<()> {
        let directory = self.path()?;
        if self.is_running()? {
            // Within `shell outside`, this process would be killed with the others, before it has deleted the disks.
            let _ = unshare(CloneFlags::CLONE_NEWNET);

            let pid: i32 = self.request(&Request::Down)?;
            let has_exited = || testbed::process_start(pid).is_none().then_some(());
            let timeout_error =
                || io::Error::other(format!("the cluster's process {pid} did not exit: kill it and retry"));
            clock::poll(Duration::from_secs(120), Duration::from_millis(10), has_exited)
                .ok_or_else(timeout_error)?;
        }

        if testbed::clean_up(&directory).map_err(io::Error::other)? {
            println!("The cluster is down. Its logs are in {}.", directory.display());
        } else {
            println!("No cluster is running in {}.", directory.display());
        }

        Ok(())
    }
}
