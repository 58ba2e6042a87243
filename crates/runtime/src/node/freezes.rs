//! The agent's side of the freezer ([`crate::shim::freezer`]): keeps pods frozen while the caller reads their files.
//!
//! The freezer thaws them if the agent dies, the agent if the freezer dies, and the next agent if both do.

use std::collections::BTreeSet;
use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::pod::Pod;
use super::{Inner, Runtime, executable};
use crate::ids::PodUid;
use crate::shim::freezer::{self, Container, FreezeError, Plan, Report};
use crate::state::ContainerStatus;

/// How long a freeze waits for another operation on a pod.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// What the freezer may take beyond its limit, to start and to report.
const FREEZER_MARGIN: Duration = Duration::from_secs(10);

/// Connects a freeze to the work that needs it.
struct Signals {
    frozen: oneshot::Sender<()>,
    /// Closes when the work has ended or was cancelled.
    released: oneshot::Receiver<()>,
}

impl Runtime {
    /// Runs `work` while no process of these pods runs, and also returns how long they were frozen. After `limit`, they
    /// are thawed and `work` is dropped. Cancel-safe.
    pub async fn while_frozen<T>(
        &self,
        uids: &BTreeSet<PodUid>,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Result<(T, Duration), FreezeError> {
        let pods = uids.iter().filter_map(|uid| self.inner.find_pod(uid)).collect();
        let (frozen, until_frozen) = oneshot::channel();
        let (release, released) = oneshot::channel();

        #[expect(
            clippy::disallowed_methods,
            reason = "the task must thaw the pods even if the caller is cancelled"
        )]
        let freeze = tokio::spawn(freeze(Arc::clone(&self.inner), pods, limit, Signals { frozen, released }));
        let freeze = async { freeze.await.map_err(|error| FreezeError::Freezer(error.to_string()))? };

        let work = async {
            let _release = release;
            Ok(if until_frozen.await.is_ok() { Some(work.await) } else { None })
        };

        let (output, duration) = tokio::try_join!(work, freeze)?;
        Ok((output.ok_or(FreezeError::Interrupted)?, duration))
    }

    /// Runs a probe that [`Runtime::while_frozen`] must not fail: it waits for a freeze to end, and is repeated if one began.
    pub async fn between_freezes<F: Future>(&self, uid: &PodUid, probe: impl Fn() -> F) -> F::Output {
        let Some(pod) = self.inner.find_pod(uid) else { return probe().await };
        let mut is_frozen = pod.is_briefly_frozen.subscribe();

        loop {
            let _ = is_frozen.wait_for(|is_frozen| !is_frozen).await;
            let output = probe().await;
            if !is_frozen.has_changed().unwrap_or(false) {
                return output;
            }
        }
    }
}

async fn freeze(
    inner: Arc<Inner>,
    pods: Vec<Arc<Pod>>,
    limit: Duration,
    signals: Signals,
) -> Result<Duration, FreezeError> {
    // No container starts meanwhile, and no user pauses or unpauses one.
    let mut locks = Vec::new();
    for pod in &pods {
        locks.push(timeout(LOCK_TIMEOUT, pod.change_lock.lock()).await.map_err(|_| FreezeError::Busy)?);
    }

    let containers = pods.iter().flat_map(|pod| running_containers(pod)).collect();
    let plan = Plan { cgroup_parent: inner.config.cgroup_parent.clone(), limit, containers };
    let failed = |error: io::Error| FreezeError::Freezer(error.to_string());
    let mut freezer = start_freezer(&inner).map_err(failed)?;

    for pod in &pods {
        pod.is_briefly_frozen.send_replace(true);
    }

    let result = timeout(limit + FREEZER_MARGIN, follow(&mut freezer, &plan, signals)).await;

    let _ = freezer.kill().await;
    plan.thaw(&inner.cgroups);
    for pod in &pods {
        pod.is_briefly_frozen.send_replace(false);
    }

    result.map_err(io::Error::from).flatten().map_err(failed)?
}

fn running_containers(pod: &Pod) -> Vec<Container> {
    let state = pod.state();
    let running =
        state.containers.into_iter().filter(|state| matches!(state.status, ContainerStatus::Running(_)));

    running
        .map(|container| Container {
            uid: state.spec.uid.clone(),
            pause_marker: pod.pause_marker(&container.name),
            name: container.name,
        })
        .collect()
}

fn start_freezer(inner: &Inner) -> io::Result<Child> {
    let mut command = Command::new(executable::path(&inner.executable));
    command.arg0("skein").args(["shim", freezer::ARGUMENT]).env_clear();
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()
}

/// Returns the freezer's last report.
async fn follow(
    freezer: &mut Child,
    plan: &Plan,
    signals: Signals,
) -> io::Result<Result<Duration, FreezeError>> {
    let exited = || io::Error::other("it exited unexpectedly");
    let (mut input, output) = freezer.stdin.take().zip(freezer.stdout.take()).ok_or_else(exited)?;
    input.write_all(format!("{}\n", serde_json::to_string(plan)?).as_bytes()).await?;

    let close_input = async {
        let _ = signals.released.await;
        drop(input);
        std::future::pending().await
    };

    let read_reports = async {
        let mut frozen = Some(signals.frozen);
        let mut lines = BufReader::new(output).lines();
        while let Some(line) = lines.next_line().await? {
            if let Report::Thawed(result) = serde_json::from_str(&line)? {
                return Ok(result);
            }
            if let Some(frozen) = frozen.take() {
                let _ = frozen.send(());
            }
        }

        Err(exited())
    };

    tokio::select! {
        never = close_input => never,
        result = read_reports => result,
    }
}
