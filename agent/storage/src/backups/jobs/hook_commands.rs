//! Runs the commands that pods want run before and after their volumes are read.

use agent_cluster::events::Report;
use agent_pods::pods::probing;
use api::Object;
use api::typed::Pod;
use images::{durable, files};
use runtime::ids::PodUid;
use runtime::state::ContainerStatus;
use serde_json::Value;

use crate::backups::hooks::{self, Phase};
use crate::backups::{BackupError, Backups, on_disk};

/// The file that lists the pods whose post-backup hook is still to run, below the data directory.
const PENDING_HOOKS_FILE: &str = "restic/hooks.json";

#[derive(Default)]
pub struct PreHookResults<'a> {
    /// The pods whose hook has run and succeeded.
    pub prepared_pods: Vec<&'a Object>,
    pub warnings: Vec<String>,
    /// Why the volumes must not be saved.
    pub failure: Option<String>,
}

enum HookOutcome {
    Succeeded,
    Skipped,
}

struct HookFailure {
    message: String,
    /// The pod wants its volumes saved anyway.
    is_tolerated: bool,
}

impl Backups {
    /// Unless this fails, [`Backups::run_post_hooks`] must follow.
    pub(super) async fn run_pre_hooks<'a>(
        &self,
        pods: &'a [Object],
    ) -> Result<PreHookResults<'a>, BackupError> {
        // Recorded first, so that the post-backup hooks run even after a restart.
        if !pods.is_empty() {
            let pending: Value = pods.iter().map(|pod| pod.0.clone()).collect();
            on_disk(&self.data_path(PENDING_HOOKS_FILE), move |path| durable::write_json(path, &pending))
                .await?;
        }

        let mut results = PreHookResults::default();
        for pod in pods {
            match self.run_hook(pod, Phase::Pre).await {
                Ok(HookOutcome::Succeeded) => results.prepared_pods.push(pod),
                Ok(HookOutcome::Skipped) => {}
                Err(HookFailure { message, is_tolerated: true }) => results.warnings.push(message),
                Err(HookFailure { message, is_tolerated: false }) => results.failure = Some(message),
            }
        }

        Ok(results)
    }

    /// Runs the post-backup hooks that an earlier agent has not run.
    pub(super) async fn run_pending_hooks(&self) {
        if let Ok(Some(pods)) = files::read_json::<Vec<Value>>(&self.data_path(PENDING_HOOKS_FILE)) {
            self.run_post_hooks(&pods.into_iter().map(Object).collect::<Vec<_>>()).await;
        }
    }

    /// Returns the failures.
    pub(super) async fn run_post_hooks(&self, pods: &[Object]) -> Vec<String> {
        let mut failures = Vec::new();
        for pod in pods {
            if let Err(failure) = self.run_hook(pod, Phase::Post).await {
                failures.push(failure.message);
            }
        }

        let _ = files::remove_file(&self.data_path(PENDING_HOOKS_FILE));
        failures
    }

    /// Runs a pod's hook if its container is running here.
    async fn run_hook(&self, pod: &Object, phase: Phase) -> Result<HookOutcome, HookFailure> {
        let Ok(uid) = PodUid::new(pod.uid()) else { return Ok(HookOutcome::Skipped) };
        let Some(state) = self.runtime.pod(&uid).await else { return Ok(HookOutcome::Skipped) };

        let report_failure = |why: String, may_fail| {
            let what =
                format!("the {}-backup command of pod {}/{}", phase.as_str(), pod.namespace(), pod.name());
            let message = format!("{what} failed: {why:.300}");
            Report::warning(Pod::KIND, pod, "FailedBackupHook", &message).send_in_background(&self.cluster);
            HookFailure { message, is_tolerated: may_fail }
        };

        let Some(hook) = hooks::hook_of(pod, phase).map_err(|why| report_failure(why, false))? else {
            return Ok(HookOutcome::Skipped);
        };
        let running_container = state.containers.iter().find(|container| {
            container.name.as_str() == hook.container
                && matches!(container.status, ContainerStatus::Running(_))
        });
        let Some(container) = running_container else { return Ok(HookOutcome::Skipped) };

        let command = probing::run_command(&self.runtime, &uid, &container.name, hook.command);
        let why = match tokio::time::timeout(hook.timeout, command).await {
            Ok(Ok((0, _))) => return Ok(HookOutcome::Succeeded),
            Ok(Ok((code, output))) => {
                let [stdout, stderr] = output.await;
                match format!("{} {}", stderr.trim(), stdout.trim()).trim() {
                    "" => format!("exit code {code}"),
                    text => format!("exit code {code}: {text}"),
                }
            }
            Ok(Err(why)) => why,
            Err(_) => format!("it did not end within {:?}", hook.timeout),
        };

        Err(report_failure(why, hook.may_fail))
    }
}
