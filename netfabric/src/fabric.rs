//! The driver: a dedicated thread in the node's network namespace, and the agent's handle to it.
//!
//! The thread caches the kernel's state, and rereads it at startup, on request, after an error, and after
//! another program changes skein's configuration. In the last two cases it notifies the agent, which then
//! requests a pass. It keeps no state that has to survive a restart.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use libc::NETLINK_NETFILTER;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

mod backoff;
mod pass;
mod reset;
mod sweeps;

use crate::action::Report;
use crate::desired::Desired;
use crate::kernel::discarded::Deleter;
use crate::kernel::monitor::Monitor;
use crate::kernel::nft::Session;
use crate::kernel::observe::Indexes;
use crate::kernel::probe::{self, ProbeError};
use crate::kernel::rtnl::Routing;
use crate::kernel::socket::Requester;
use crate::observed::{HostTraits, Observed};
use crate::plan::Planner;
use backoff::Backoff;

/// The maximum backoff between passes when another program keeps changing skein's configuration.
const MAX_DRIFT_BACKOFF: Duration = Duration::from_secs(1);
/// The maximum backoff for less urgent triggers: other programs' rules, and failed actions.
const MAX_RETRY_BACKOFF: Duration = Duration::from_secs(30);

/// The notifications of one external change arrive within this time.
const BURST_WINDOW: Duration = Duration::from_millis(10);

/// The fabric's static configuration.
#[derive(Clone, Debug, Default)]
pub struct FabricConfig {
    /// The path of the network namespace to manage, or `None` for the caller's.
    pub netns: Option<PathBuf>,
}

/// Why the fabric failed to start.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The kernel or host lacks a required feature.
    #[error(transparent)]
    Probe(#[from] ProbeError),
    /// The network namespace cannot be entered.
    #[error("cannot enter the network namespace {0:?}: {1}")]
    Namespace(PathBuf, #[source] std::io::Error),
    /// Netlink sockets cannot be opened.
    #[error("cannot open netlink sockets: {0}; the agent needs root")]
    Netlink(#[source] std::io::Error),
    /// The thread exited before it responded.
    #[error("the network thread exited unexpectedly")]
    Ended,
}

/// Why a reset failed.
#[derive(Debug, thiserror::Error)]
pub enum ResetError {
    /// The fabric could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Some objects could not be removed.
    #[error("cannot remove all network configuration: {}", .0.join("; "))]
    Remains(Vec<String>),
}

/// The handle to the node's network. Dropping it leaves the kernel's configuration in place.
#[derive(Debug)]
pub struct Fabric {
    commands: UnboundedSender<Command>,
    drift: Arc<Notify>,
}

enum Command {
    Reconcile { desired: Arc<Desired>, full: bool, reply: oneshot::Sender<Report> },
    Check { desired: Arc<Desired>, reply: oneshot::Sender<Vec<String>> },
    Reset { reply: oneshot::Sender<Vec<String>> },
}

impl Fabric {
    /// Checks the kernel's features and starts the thread, without changing anything yet.
    pub async fn open(config: FabricConfig) -> Result<Self, OpenError> {
        let (commands, inbox) = unbounded_channel();
        let (ready_sender, open_result) = oneshot::channel();
        let drift = Arc::new(Notify::new());
        spawn_worker(config, inbox, drift.clone(), ready_sender);
        open_result.await.map_err(|_| OpenError::Ended)??;
        Ok(Self { commands, drift })
    }

    /// Waits until a pass is needed although the desired state is unchanged: another program changed the
    /// kernel, or an action failed.
    pub async fn wait_for_drift(&self) {
        self.drift.notified().await;
    }

    /// Reconciles the kernel with `desired`, using the cached kernel state.
    pub async fn reconcile(&mut self, desired: Arc<Desired>) -> Report {
        self.request_pass(desired, false).await
    }

    /// Rereads the kernel's state, then reconciles it with `desired`.
    pub async fn reconcile_full(&mut self, desired: Arc<Desired>) -> Report {
        self.request_pass(desired, true).await
    }

    async fn request_pass(&mut self, desired: Arc<Desired>, full: bool) -> Report {
        let (reply, response) = oneshot::channel();
        let _ = self.commands.send(Command::Reconcile { desired, full, reply });
        response.await.unwrap_or_else(|_| pass::thread_ended_report())
    }

    /// Rereads the kernel's state and reports each difference from `desired`, without changing anything.
    pub async fn check(&mut self, desired: Arc<Desired>) -> Vec<String> {
        let (reply, response) = oneshot::channel();
        let _ = self.commands.send(Command::Check { desired, reply });
        response.await.unwrap_or_else(|_| vec![OpenError::Ended.to_string()])
    }

    /// Removes all of skein's network configuration from the kernel (for `skein node reset`).
    pub async fn reset(config: FabricConfig) -> Result<(), ResetError> {
        let fabric = Self::open(config).await?;
        let (reply, response) = oneshot::channel();
        let _ = fabric.commands.send(Command::Reset { reply });
        let leftovers = response.await.map_err(|_| OpenError::Ended)?;
        if leftovers.is_empty() { Ok(()) } else { Err(ResetError::Remains(leftovers)) }
    }
}

#[expect(clippy::disallowed_methods, reason = "driver: ends when the handle is dropped")]
fn spawn_worker(
    config: FabricConfig,
    inbox: UnboundedReceiver<Command>,
    drift: Arc<Notify>,
    ready: oneshot::Sender<Result<(), OpenError>>,
) {
    std::thread::spawn(move || {
        let worker = Worker::open(&config);
        match worker {
            Ok(mut worker) => {
                if ready.send(Ok(())).is_ok() {
                    worker.run(inbox, &drift);
                }
            }
            Err(error) => {
                let _ = ready.send(Err(error));
            }
        }
    });
}

/// The state of the fabric's thread.
struct Worker {
    routing: Routing,
    netfilter: Requester,
    monitor: Monitor,
    nft: Session,
    deleter: Deleter,
    indexes: Indexes,
    /// The cached kernel state.
    observed: Option<Observed>,
    /// Replaced whenever the kernel is reread.
    planner: Planner,
    /// The cache may be outdated, so the kernel must be reread.
    is_stale: bool,
    host: HostTraits,
    conditions: Vec<crate::action::Condition>,
    /// External changes to skein's configuration since the last pass.
    external_changes: Vec<String>,
    drift_backoff: Backoff,
    retry_backoff: Backoff,
    sweeps: sweeps::Sweeps,
}

#[expect(clippy::disallowed_methods, reason = "driver: schedules checks for external changes")]
fn now() -> Instant {
    Instant::now()
}

impl Worker {
    fn open(config: &FabricConfig) -> Result<Self, OpenError> {
        if let Some(path) = &config.netns {
            let enter = || {
                let file = std::fs::File::open(path)?;
                nix::sched::setns(file, nix::sched::CloneFlags::CLONE_NEWNET).map_err(std::io::Error::from)
            };
            enter().map_err(|error| OpenError::Namespace(path.clone(), error))?;
        }

        // Try the rules with the socket match first, and then without it.
        let has_socket_match = probe::probe(pass::probe_script(true)).is_ok();
        if !has_socket_match {
            probe::probe(pass::probe_script(false))?;
            tracing::warn!("the kernel lacks nft_socket: DNS lookups may fail while this agent is down");
        }

        let route = Routing::open().map_err(OpenError::Netlink)?;
        Ok(Self {
            netfilter: Requester::open(NETLINK_NETFILTER).map_err(OpenError::Netlink)?,
            monitor: route.block_on(async { Monitor::open() }).map_err(OpenError::Netlink)?,
            routing: route,
            nft: Session::default(),
            deleter: Deleter::start().map_err(OpenError::Netlink)?,
            indexes: Indexes::new(),
            observed: None,
            planner: Planner::default(),
            is_stale: true,
            host: HostTraits { has_socket_match, tracks_overlay: false },
            conditions: Vec::new(),
            external_changes: Vec::new(),
            drift_backoff: Backoff::new(MAX_DRIFT_BACKOFF),
            retry_backoff: Backoff::new(MAX_RETRY_BACKOFF),
            sweeps: sweeps::Sweeps::default(),
        })
    }

    fn run(&mut self, mut inbox: UnboundedReceiver<Command>, drift: &Notify) {
        // Request a pass only once, until it happens.
        let mut pass_requested = false;
        let mut last_desired = None;
        loop {
            let due = if pass_requested { None } else { self.next_pass_due() };
            let due = due.into_iter().chain(self.sweeps.due()).min();
            let backoff = async {
                match due {
                    Some(due) => tokio::time::sleep_until(due).await,
                    None => std::future::pending().await,
                }
            };
            let notification = async {
                self.monitor.notified().await;
                tokio::time::sleep(BURST_WINDOW).await;
            };

            let command = self.routing.block_on(async {
                tokio::select! {
                    command = inbox.recv() => Some(command),
                    () = notification => None,
                    () = backoff => None,
                }
            });

            match command {
                // The handle was dropped.
                Some(None) => return,
                Some(Some(Command::Reconcile { desired, full, reply })) => {
                    let report = self.reconcile(&desired, full);
                    pass_requested = false;
                    last_desired = Some(desired);
                    let _ = reply.send(report);
                }
                Some(Some(Command::Reset { reply })) => {
                    let _ = reply.send(self.reset());
                }
                Some(Some(Command::Check { desired, reply })) => {
                    let _ = reply.send(self.check(&desired));
                }
                None => self.process_notifications(),
            }

            if let Some(action) = self.sweeps.take_due(now())
                && let Some(desired) = &last_desired
            {
                self.sweep(&action, desired);
            }

            if !pass_requested && self.next_pass_due().is_some_and(|due| due <= now()) {
                pass_requested = true;
                drift.notify_one();
            }
        }
    }

    /// When the next pass is due because of external changes or failed actions.
    fn next_pass_due(&self) -> Option<Instant> {
        let now = now();
        self.drift_backoff.due(now).into_iter().chain(self.retry_backoff.due(now)).min()
    }
}
