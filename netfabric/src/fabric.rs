//! The driver: a thread of its own inside the node's network namespace, and the handle by which the agent speaks to it.
//!
//! Decides when to look at the kernel afresh: at start, on request, after an error, and when somebody else changed
//! what is ours; of the last two it tells the agent, who asks for the pass. Must not decide what the network should be (`plan`) nor keep anything that a restart would lose.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use netlink_sys::protocols::NETLINK_NETFILTER;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

mod pass;
mod pause;
mod reset;

use crate::action::Report;
use crate::desired::Desired;
use crate::kernel::monitor::Monitor;
use crate::kernel::nft::Session;
use crate::kernel::observe::Indexes;
use crate::kernel::probe::{self, ProbeError};
use crate::kernel::rtnl::Routing;
use crate::kernel::socket::Requester;
use crate::observed::Observed;
use pause::Pause;

/// The longest pause between two looks at what others do to what is ours.
const OURS: Duration = Duration::from_secs(1);
/// The same for what can wait: others' rules, and what could not be done.
const LATER: Duration = Duration::from_secs(30);

/// Of what others do at once the notifications come within this time.
const BURST: Duration = Duration::from_millis(10);

/// What the fabric needs to know before it has a desired state.
#[derive(Clone, Debug, Default)]
pub struct FabricConfig {
    /// The network namespace to serve, as a file; none: the one the caller is in.
    pub netns: Option<PathBuf>,
}

/// Why the fabric does not start.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The kernel or machine lacks something.
    #[error(transparent)]
    Probe(#[from] ProbeError),
    /// The namespace to serve cannot be entered.
    #[error("cannot enter the network namespace {0:?}: {1}")]
    Namespace(PathBuf, #[source] std::io::Error),
    /// Netlink sockets cannot be opened.
    #[error("cannot open netlink sockets: {0}; the agent needs root")]
    Netlink(#[source] std::io::Error),
    /// The thread is gone before it answered.
    #[error("the fabric's thread ended early")]
    Ended,
}

/// Why everything of ours could not be removed.
#[derive(Debug, thiserror::Error)]
pub enum ResetError {
    /// The fabric could not be opened for it.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Some things are still there.
    #[error("not everything could be removed: {}", .0.join("; "))]
    Remains(Vec<String>),
}

/// The node's network. Dropping it leaves everything in the kernel as it is.
#[derive(Debug)]
pub struct Fabric {
    commands: UnboundedSender<Command>,
    disturbed: Arc<Notify>,
}

enum Command {
    Reconcile { desired: Arc<Desired>, full: bool, reply: oneshot::Sender<Report> },
    Check { desired: Arc<Desired>, reply: oneshot::Sender<Vec<String>> },
    Reset { reply: oneshot::Sender<Vec<String>> },
}

impl Fabric {
    /// Looks whether the machine can do it, and starts. Changes nothing yet.
    pub async fn open(config: FabricConfig) -> Result<Self, OpenError> {
        let (commands, inbox) = unbounded_channel();
        let (ready, opened) = oneshot::channel();
        let disturbed = Arc::new(Notify::new());
        start(config, inbox, disturbed.clone(), ready);
        opened.await.map_err(|_| OpenError::Ended)??;
        Ok(Self { commands, disturbed })
    }

    /// Returns when a pass is due although nothing else is desired: others changed the kernel, or something could not be done.
    pub async fn disturbed(&self) {
        self.disturbed.notified().await;
    }

    /// Brings the kernel to `desired`, from what is known of it.
    pub async fn reconcile(&mut self, desired: Arc<Desired>) -> Report {
        self.pass(desired, false).await
    }

    /// The same, after looking at everything afresh.
    pub async fn reconcile_full(&mut self, desired: Arc<Desired>) -> Report {
        self.pass(desired, true).await
    }

    async fn pass(&mut self, desired: Arc<Desired>, full: bool) -> Report {
        let (reply, answer) = oneshot::channel();
        let _ = self.commands.send(Command::Reconcile { desired, full, reply });
        answer.await.unwrap_or_else(|_| pass::thread_ended())
    }

    /// Looks at everything afresh and names each difference from `desired`. Changes nothing.
    pub async fn check(&mut self, desired: Arc<Desired>) -> Vec<String> {
        let (reply, answer) = oneshot::channel();
        let _ = self.commands.send(Command::Check { desired, reply });
        answer.await.unwrap_or_else(|_| vec![OpenError::Ended.to_string()])
    }

    /// Removes every trace of ours from the kernel (for `skein node reset`).
    pub async fn reset(config: FabricConfig) -> Result<(), ResetError> {
        let fabric = Self::open(config).await?;
        let (reply, answer) = oneshot::channel();
        let _ = fabric.commands.send(Command::Reset { reply });
        let remains = answer.await.map_err(|_| OpenError::Ended)?;
        if remains.is_empty() { Ok(()) } else { Err(ResetError::Remains(remains)) }
    }
}

#[expect(clippy::disallowed_methods, reason = "driver: ends when the handle is dropped")]
fn start(
    config: FabricConfig,
    inbox: UnboundedReceiver<Command>,
    disturbed: Arc<Notify>,
    ready: oneshot::Sender<Result<(), OpenError>>,
) {
    std::thread::spawn(move || {
        let worker = Worker::open(&config);
        match worker {
            Ok(mut worker) => {
                if ready.send(Ok(())).is_ok() {
                    worker.run(inbox, &disturbed);
                }
            }
            Err(error) => drop(ready.send(Err(error))),
        }
    });
}

/// What the thread works with.
struct Worker {
    route: Routing,
    netfilter: Requester,
    monitor: Monitor,
    nft: Session,
    indexes: Indexes,
    /// The kernel as we know it.
    observed: Option<Observed>,
    /// That may be wrong: everything is to be looked at.
    stale: bool,
    finds_sockets: bool,
    conditions: Vec<crate::action::Condition>,
    /// What others changed of ours since the last pass.
    disturbances: Vec<String>,
    ours: Pause,
    later: Pause,
}

#[expect(clippy::disallowed_methods, reason = "driver: when what others do is looked at")]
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
        let finds_sockets = probe::probe(pass::probe_script(true)).is_ok();
        if !finds_sockets {
            probe::probe(pass::probe_script(false))?;
            tracing::warn!("the kernel lacks nft_socket: while this agent is away, lookups may fail");
        }
        let route = Routing::open().map_err(OpenError::Netlink)?;
        Ok(Self {
            netfilter: Requester::open(NETLINK_NETFILTER).map_err(OpenError::Netlink)?,
            monitor: route.wait(async { Monitor::open() }).map_err(OpenError::Netlink)?,
            route,
            nft: Session::default(),
            indexes: Indexes::new(),
            observed: None,
            stale: true,
            finds_sockets,
            conditions: Vec::new(),
            disturbances: Vec::new(),
            ours: Pause::new(OURS),
            later: Pause::new(LATER),
        })
    }

    fn run(&mut self, mut inbox: UnboundedReceiver<Command>, disturbed: &Notify) {
        // A pass that was asked for and has not come yet is not asked for again.
        let mut told = false;
        loop {
            let due = self.due().filter(|_| !told);
            let rest = async {
                match due {
                    Some(due) => tokio::time::sleep_until(due).await,
                    None => std::future::pending().await,
                }
            };
            let heard = async {
                self.monitor.hears().await;
                tokio::time::sleep(BURST).await;
            };
            let command = self.route.wait(async {
                tokio::select! {
                    command = inbox.recv() => Some(command),
                    () = heard => None,
                    () = rest => None,
                }
            });
            match command {
                Some(None) => return,
                Some(Some(Command::Reconcile { desired, full, reply })) => {
                    let report = self.reconcile(&desired, full);
                    told = false;
                    let _ = reply.send(report);
                }
                Some(Some(Command::Reset { reply })) => drop(reply.send(self.reset())),
                Some(Some(Command::Check { desired, reply })) => drop(reply.send(self.check(&desired))),
                None => self.listen(),
            }
            if !told && self.due().is_some_and(|due| due <= now()) {
                told = true;
                disturbed.notify_one();
            }
        }
    }

    /// When a pass is due for what was heard or could not be done.
    fn due(&self) -> Option<Instant> {
        let now = now();
        self.ours.due(now).into_iter().chain(self.later.due(now)).min()
    }
}
