//! Runs a container's `postStart` and `preStop` hooks and stops the container, each with its timeout.
//! [`plan`] decides which containers stop.

use std::time::Duration;

use api::Object;
use api::typed::{Container, Pod};
use futures_util::future::join_all;
use runtime::ids::ContainerName;
use runtime::state::ContainerStatus;
use serde_json::Value;

use super::{ActError, PodTask, failed};
use crate::clock;
use crate::events::Report;
use crate::node::fabric::draining;
use crate::node::worker::{fields, plan, probing};

/// The minimum time between the stop signal and the kill, however long the hooks took.
const AFTER_HOOKS: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
enum Hook {
    PostStart,
    PreStop,
}

impl PodTask {
    /// The target of a probe, or of a hook's handler.
    pub(super) fn target(&self, pod: &Object, container: Container<'_>, probe: Value) -> probing::Target {
        let address = self.reachable_address(pod);
        probing::Target { uid: self.uid.clone(), probe, container: container.into(), address }
    }

    /// Runs a hook, if the container has it. Returns false if it fails.
    async fn hook(&self, pod: &Object, name: &str, hook: Hook) -> bool {
        let container = fields::container(pod, name);
        let (handler, which, reason) = match hook {
            Hook::PostStart => (container.lifecycle().post_start(), "postStart", "FailedPostStartHook"),
            Hook::PreStop => (container.lifecycle().pre_stop(), "preStop", "FailedPreStopHook"),
        };
        if !handler.exists() {
            return true;
        }
        let outcome = probing::act(&self.host.runtime, &self.target(pod, container, handler.into())).await;
        if let Err(message) = &outcome {
            let message = format!("{which} hook of container {name} failed: {message}");
            Report::warning(Pod::KIND, pod, reason, &message).send_later(&self.cluster);
        }
        outcome.is_ok()
    }

    /// The next container waits for this one's hook, as in Kubernetes. One whose hook fails is stopped.
    pub(super) async fn after_start(&self, pod: &Object, name: &str) -> Result<(), ActError> {
        let succeeded = tokio::select! {
            succeeded = self.hook(pod, name, Hook::PostStart) => succeeded,
            () = self.is_over(name) => true,
        };
        match succeeded {
            true => Ok(()),
            false => self.stop(Some(pod), &[name.to_string()], fields::termination_grace(pod)).await,
        }
    }

    /// Returns when the container has exited or the pod is terminating.
    async fn is_over(&self, name: &str) {
        let mut pod = self.pod.clone();
        loop {
            let leaves = pod.borrow_and_update().as_ref().is_none_or(plan::is_terminal);
            let state = self.host.runtime.pod(&self.uid).await;
            let containers = state.iter().flat_map(|state| &state.containers);
            let mut own = containers.filter(|container| container.name.as_str() == name);
            if leaves || !own.any(|container| matches!(container.status, ContainerStatus::Running(_))) {
                return;
            }
            tokio::select! {
                () = self.wake.notified() => {}
                changed = pod.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Stops containers within the grace period: drains their connections and runs their hooks, then sends the signal.
    pub(super) async fn stop(
        &self,
        pod: Option<&Object>,
        containers: &[String],
        grace_seconds: i64,
    ) -> Result<(), ActError> {
        let grace = Duration::from_secs(u64::try_from(grace_seconds).unwrap_or(0));
        let began = clock::millis();
        if let Some(pod) = pod {
            let message = format!("Stopping container {}", containers.join(", "));
            Report::normal(Pod::KIND, pod, "Killing", &message).send(&self.cluster).await;
            let leaving = async {
                if plan::is_terminal(pod) {
                    draining::left(&self.cluster, &self.host.fabric, pod, grace).await;
                }
            };
            let hooks = containers.iter().map(|name| self.hook(pod, name, Hook::PreStop));
            if !grace.is_zero() {
                let _ = tokio::time::timeout(grace, async { tokio::join!(leaving, join_all(hooks)) }).await;
            }
        }
        let took = Duration::from_millis(clock::millis().saturating_sub(began));
        let left = grace.saturating_sub(took).max(AFTER_HOOKS.min(grace));
        let names: Result<Vec<_>, _> =
            containers.iter().map(|name| ContainerName::new(name.as_str())).collect();
        self.host.runtime.stop_containers(&self.uid, &names.map_err(failed)?, left).await.map_err(failed)
    }

    /// Returns when the pod's grace period becomes shorter than this.
    pub(super) async fn grace_shortened(&self, grace_seconds: i64) {
        let mut pod = self.pod.clone();
        let sooner = |pod: &Option<Object>| {
            self.shared.replaced.get(&self.uid).is_none() && plan::shortens_grace(pod.as_ref(), grace_seconds)
        };
        if pod.wait_for(sooner).await.is_err() {
            std::future::pending().await
        }
    }
}
