//! The background process that holds a cluster and answers the commands on a socket for root.
//!
//! If it is killed, the kernel ends the nodes, the sweeper ends the processes of `shell outside`, and the next
//! `up` or `down` removes their files.

use std::fs::File;
use std::io::{self, BufReader};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use serde_json::{Value, json};

use super::forwards::{ForwardSpec, Forwards};
use super::protocol::{self, CONTROL_SOCKET, Launch, Request, Status};
use super::sweeper::Sweeper;
use crate::clock;
use crate::cluster::forward::Forward;
use crate::cluster::{Cluster, ClusterError, DriverKind};

struct Owner {
    launch: Launch,
    forwards: Mutex<Forwards>,
    /// The last one issued, for when the cluster has no quorum.
    kubeconfig: Mutex<Option<String>>,
    stop: mpsc::Sender<()>,
    cluster: Cluster,
}

/// Starts the cluster, reports the result on standard output, and serves it until `down`.
pub fn serve(launch: &str) -> io::Result<()> {
    let launch: Launch = serde_json::from_str(launch)?;
    // Standard input ends without a line if `up` is interrupted. A half-started cluster then ends too.
    let (confirmation_sender, confirmation) = mpsc::channel();
    clock::thread("testbed-launcher", move || match protocol::receive::<()>(&mut io::stdin().lock()) {
        Ok(()) => drop(confirmation_sender.send(())),
        Err(_) => std::process::exit(1),
    })?;

    let (stop, stop_signal) = mpsc::channel();
    let start_result = Owner::start(launch, stop);
    protocol::send(io::stdout(), &start_result.as_ref().map(drop).map_err(ToString::to_string))?;

    // `up` prints the error that was just sent.
    let Ok((owner, control, sweeper)) = start_result else { return Ok(()) };

    confirmation.recv().map_err(io::Error::other)?;
    let log = File::create(owner.cluster.directory().join("testbed.log"))?;
    nix::unistd::dup2_stderr(&log)?;
    nix::unistd::dup2_stdout(&log)?;

    let is_qemu = owner.launch.config.driver == DriverKind::Qemu;
    let interval = Duration::from_secs(if is_qemu { 20 } else { 2 });
    while stop_signal.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
        owner.sync_service_forwards();
    }

    drop(control);
    drop(sweeper);

    // A request that is still running, such as a drain, is not waited for: `down` removes what is left.
    let is_idle = || (Arc::strong_count(&owner) == 1).then_some(());
    clock::poll(Duration::from_secs(2), Duration::from_millis(5), is_idle);

    Ok(())
}

impl Owner {
    fn start(launch: Launch, stop: mpsc::Sender<()>) -> io::Result<(Arc<Owner>, Forward, Sweeper)> {
        let start = if launch.bare { Cluster::create_bare } else { Cluster::start };
        let cluster = start(&launch.config).map_err(io::Error::other)?;
        let directory = cluster.directory().to_owned();
        let sweeper = Sweeper::start(cluster.outside())?;

        let mut forwards = Forwards::default();
        if !launch.bare {
            forwards.open_standard(&cluster)?;
            match cluster.load_busybox() {
                Ok(()) | Err(ClusterError::MissingProgram { .. }) => {}
                Err(error) => return Err(io::Error::other(error)),
            }
        }

        let kubeconfig = forwards.api_port().map(|port| cluster.kubeconfig_for(port));
        let kubeconfig = Mutex::new(kubeconfig.transpose().map_err(io::Error::other)?);
        let owner = Arc::new(Owner { launch, forwards: forwards.into(), kubeconfig, stop, cluster });
        let weak = Arc::downgrade(&owner);
        let control = Forward::unix(&directory.join(CONTROL_SOCKET), move |client| {
            if let Some(owner) = weak.upgrade() {
                let _ = owner.serve_client(&client);
            }
        })?;

        Ok((owner, control, sweeper))
    }

    fn serve_client(&self, client: &UnixStream) -> io::Result<()> {
        let request: Request = protocol::receive(&mut BufReader::new(client))?;
        let response = self.handle(&request).map_err(|error| error.to_string());

        if let Request::Inject(fault) = &request {
            eprintln!("{fault}: {}", json!(response));
        }

        let send_result = protocol::send(client, &response);
        if matches!(request, Request::Down) {
            let _ = self.stop.send(());
        }

        send_result
    }

    fn handle(&self, request: &Request) -> Result<Value, Box<dyn std::error::Error>> {
        Ok(match request {
            Request::Status => json!(self.status()),
            Request::Kubeconfig => json!(self.renew_kubeconfig()?.ok_or("--bare machines have no cluster")?),
            Request::Shell { node, command } if node == "outside" => json!(self.outside_shell(command)),
            Request::Shell { node, command } => json!(self.cluster.shell(node, command)?),
            &Request::Forward { port, address, local } => {
                let spec = ForwardSpec { name: format!("port {port}"), address, port, preferred_port: port };
                json!(self.forwards.lock().open(&self.cluster, spec, local)?)
            }
            Request::Inject(fault) => json!(self.cluster.inject(fault, &mut rand::make_rng::<SmallRng>())?),
            Request::Down => json!(std::process::id()),
        })
    }

    /// Issues a new kubeconfig if possible, because a key rotation invalidates the earlier ones.
    fn renew_kubeconfig(&self) -> Result<Option<String>, ClusterError> {
        let Some(port) = self.forwards.lock().api_port() else { return Ok(None) };

        match self.cluster.kubeconfig_for(port) {
            Ok(kubeconfig) => {
                self.cluster.save_kubeconfig(&kubeconfig)?;
                *self.kubeconfig.lock() = Some(kubeconfig);
            }
            Err(error) => eprintln!("cannot issue a kubeconfig, so the last one is used: {error}"),
        }

        Ok(self.kubeconfig.lock().clone())
    }

    fn status(&self) -> Status {
        self.sync_service_forwards();
        let leader = if self.launch.bare { None } else { self.cluster.leader() };
        Status {
            directory: self.cluster.directory().to_owned(),
            driver: self.launch.config.driver,
            pid: std::process::id(),
            leader,
            nodes: self.cluster.nodes(),
            faults: self.cluster.faults(),
            socket: self.cluster.socket(),
            forwards: self.forwards.lock().list(),
        }
    }

    fn sync_service_forwards(&self) {
        if !self.launch.bare
            && let Ok(services) = self.cluster.query(&["get", "services", "--all-namespaces"])
        {
            self.forwards.lock().sync_with_services(&self.cluster, &services);
        }
    }

    /// The caller's files and programs with the clients' network. Its proxies are unreachable from there.
    fn outside_shell(&self, command: &[String]) -> Vec<String> {
        let mut argv = vec!["nsenter".to_owned(), format!("--net={}", self.cluster.outside().path())];
        argv.extend(["env", "debian_chroot=outside"].map(str::to_owned));
        argv.extend(self.cluster.client_environment());
        argv.extend(if command.is_empty() { vec!["bash".to_owned()] } else { command.to_vec() });
        argv
    }
}
