//! Runs the health check of a Docker-style container when its [`Monitor`] says that one is due.

use std::time::Duration;

use agent_cluster::clock;
use api::Object;
use api::containers::CONTAINER;
use api::containers::lifecycle::{self, HEALTH_CHECK, Health, HealthCheck, HealthResult};
use runtime::Runtime;
use runtime::ids::{ContainerName, PodUid};
use runtime::state::{ContainerState, ContainerStatus, PodState};
use tokio::sync::oneshot;

use super::PodTask;
use super::observing::unix_millis;
use crate::pods::probes::health::Monitor;
use crate::pods::{probing, status};

/// The checks of one run. Dropping it ends the one in flight.
pub(super) struct HealthChecker {
    /// The container's attempt, and how often fencing has thawed the pod.
    attempt_and_thaws: (u32, u32),
    monitor: Monitor,
    result: Option<oneshot::Receiver<HealthResult>>,
}

impl HealthChecker {
    pub(super) fn due(&self) -> Option<u64> {
        self.monitor.due()
    }

    pub(super) fn health_of(&self, container: &ContainerState) -> Option<&Health> {
        (self.attempt_and_thaws.0 == container.attempt).then(|| self.monitor.health())
    }
}

impl PodTask {
    /// Takes the result of the last check, and starts the next one if it is due.
    pub(super) fn check_health(&mut self, pod: Option<&Object>, state: Option<&PodState>) {
        let previous_checker = self.health_checker.take();
        let is_checked =
            |pod: &&Object| pod.annotation_is_true(CONTAINER) && pod.annotation(HEALTH_CHECK).is_some();
        let Some(pod) = pod.filter(is_checked) else { return };
        let Some(container) =
            status::first_container_state(pod, state).filter(|container| !self.is_paused(container))
        else {
            return;
        };
        let ContainerStatus::Running(started) = container.status else { return };

        let attempt_and_thaws = (container.attempt, self.thaw_count);
        let now = clock::millis();
        let mut checker = previous_checker
            .filter(|previous_checker| previous_checker.attempt_and_thaws == attempt_and_thaws)
            .unwrap_or_else(|| {
                let reported_health = status::of_attempt(pod, container).and_then(|_| lifecycle::health(pod));
                let ran_for_ms =
                    u64::try_from(clock::wall().as_millisecond() - unix_millis(started.started_at));
                let monitor = Monitor::new(
                    HealthCheck::of(pod).unwrap_or_default(),
                    reported_health,
                    ran_for_ms.unwrap_or(0),
                    now,
                );
                HealthChecker { attempt_and_thaws, monitor, result: None }
            });

        if let Some(Ok(result)) = checker.result.as_mut().map(oneshot::Receiver::try_recv) {
            checker.monitor.record_result(now, result);
        }

        if let Some(timeout_ms) = checker.monitor.begin(now) {
            checker.result =
                Some(self.begin_check(pod, container.name.clone(), Duration::from_millis(timeout_ms)));
        }

        self.health_checker = Some(checker);
    }

    fn begin_check(
        &self,
        pod: &Object,
        name: ContainerName,
        timeout: Duration,
    ) -> oneshot::Receiver<HealthResult> {
        let runtime = self.host.runtime.clone();
        let uid = self.uid.clone();
        let wake = self.wake.clone();
        let (mut sender, receiver) = oneshot::channel();

        let args = command(pod);
        clock::spawn_in_span(async move {
            let start = clock::wall().to_string();
            let check = || run(&runtime, &uid, &name, args.clone(), timeout);
            let outcome = tokio::select! {
                outcome = runtime.between_freezes(&uid, check) => outcome,
                () = sender.closed() => return,
            };
            let (exit_code, output) = outcome.unwrap_or_else(|message| (-1, message));
            let _ = sender.send(HealthResult { start, end: clock::wall().to_string(), exit_code, output });
            wake.notify_one();
        });

        receiver
    }
}

fn command(pod: &Object) -> Result<Vec<String>, String> {
    match HealthCheck::of(pod)?.test.as_slice() {
        [form, args @ ..] if form == "CMD" => Ok(args.to_vec()),
        [form, args @ ..] if form == "CMD-SHELL" => Ok([&["/bin/sh".into(), "-c".into()], args].concat()),
        _ => Err(format!("invalid annotation {HEALTH_CHECK}: its test must start with CMD or CMD-SHELL")),
    }
}

/// The exit code and the output.
async fn run(
    runtime: &Runtime,
    uid: &PodUid,
    name: &ContainerName,
    args: Result<Vec<String>, String>,
    timeout: Duration,
) -> Result<(i32, String), String> {
    let result = tokio::time::timeout(timeout, probing::run_command(runtime, uid, name, args?)).await;
    let (code, output) = result.map_err(|_| format!("the health check timed out after {timeout:?}"))??;
    Ok((code, output.await.concat()))
}
