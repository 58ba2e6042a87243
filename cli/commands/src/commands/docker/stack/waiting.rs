//! Waits for a stack's services to start, become healthy or complete, and for its pods to leave a network.

use std::time::Duration;

use api::Object;
use api::containers::sandbox;
use api::stacks::task;
use api::typed::Pod;
use docker_compat::stack::{Condition, SERVICE, Service};

use super::{DeployedStack, kind_of, pod_counts};
use crate::commands::kubernetes::resources;
use crate::commands::kubernetes::rollout::progress;
use crate::commands::kubernetes::rollout::progress::Progress;
use crate::commands::{CommandError, namespace_flag};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the containers must keep running before a stack counts as ready, as in Swarm.
const STABLE_PERIOD: Duration = Duration::from_secs(5);
/// How long pods may take to leave a network, besides their grace period.
const LEAVING_SECONDS: u64 = 10;

pub fn has_condition(object: &Object, name: &str) -> bool {
    object
        .list("/status/conditions")
        .iter()
        .any(|condition| condition["type"] == name && condition["status"] == "True")
}

fn has_only_new_pods(workload: &Object, pods: &[Object]) -> bool {
    let updated_pods = match workload.kind() {
        // A changed Job is deleted and created again.
        "Job" => return pods.iter().all(|pod| pod.controller_uid() == Some(workload.uid())),
        "DaemonSet" => workload.int("/status/updatedNumberScheduled"),
        _ => workload.int("/status/updatedReplicas"),
    };

    let is_observed = workload.int("/status/observedGeneration") >= workload.int("/metadata/generation");
    is_observed && usize::try_from(updated_pods) == Ok(pods.iter().filter(|pod| !pod.is_deleting()).count())
}

fn is_met(condition: Condition, workload: &Object, pods: &[Object]) -> Result<bool, CommandError> {
    let is_job = workload.kind() == "Job";
    let has_started =
        |pod: &Object| !pod.is_deleting() && !["", "Pending"].contains(&pod.text("/status/phase"));
    let (running, desired) = pod_counts(workload);
    Ok(match condition {
        Condition::Started if pods.iter().any(has_started) => true,
        Condition::Replaced if pods.iter().any(has_started) && has_only_new_pods(workload, pods) => true,
        _ if is_job && has_condition(workload, "Failed") => {
            let scope = namespace_flag(workload.namespace());
            return Err(CommandError::Failed(format!(
                "it failed: see 'skein logs job/{}{scope}'",
                workload.name()
            )));
        }
        Condition::Completed => has_condition(workload, "Complete"),
        _ if is_job => running >= desired,
        _ => matches!(progress::of(workload.kind(), &workload.0)?, Progress::Done(_)),
    })
}

impl DeployedStack<'_> {
    pub async fn wait_for(
        self,
        service: &Service,
        condition: Condition,
        timeout: Duration,
    ) -> Result<(), CommandError> {
        let kind = kind_of(&service.workload)?;
        let path = resources::path(kind, self.namespace, service.workload.name());
        let goal = match condition {
            Condition::Started | Condition::Replaced => "start",
            Condition::Healthy => "become ready",
            Condition::Completed => "complete",
        };

        let mut shown_problems = Vec::new();
        let waiting = async {
            loop {
                let workload = Object(self.client.get(&path).await?);
                let mut service_pods = self.list_owned(&[Pod::KIND]).await?;
                service_pods.retain(|pod| pod.label(SERVICE) == Some(&service.name));

                if is_met(condition, &workload, &service_pods)? {
                    return Ok(());
                }

                let problem = self.problem_of(kind, &workload, &service_pods).await;
                let problem = problem.map(|why| format!(": {}", output::one_line(&why)));
                if !shown_problems.contains(&problem) {
                    eprintln!("Waiting for {} to {goal}{}", service.name, problem.as_deref().unwrap_or(""));
                    shown_problems.push(problem);
                }

                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };

        let scope = namespace_flag(self.namespace);
        let timeout_error =
            |_| Err(CommandError::Timeout(format!("timed out: see 'skein stack ps {}{scope}'", self.name)));
        let outcome: Result<(), CommandError> =
            tokio::time::timeout(timeout, waiting).await.unwrap_or_else(timeout_error);

        outcome.map_err(|why| CommandError::Failed(format!("service {} did not {goal}: {why}", service.name)))
    }

    /// Waits until all services are ready and none has restarted for a while.
    pub async fn wait_until_stable(
        self,
        services: &[Service],
        timeout: Duration,
    ) -> Result<(), CommandError> {
        let long_running_pods = async || {
            let mut pods = self.list_owned(&[Pod::KIND]).await?;
            pods.retain(|pod| !pod.is_deleting() && pod.text("/spec/restartPolicy") == "Always");
            Ok::<_, CommandError>(pods)
        };

        let current_run = |pod: &Object| {
            let statuses = &pod.0["status"]["containerStatuses"];
            let runs =
                (0..task::services(pod).len()).map(|index| statuses[index]["state"].get("running").cloned());
            (pod.uid().to_string(), runs.collect::<Option<Vec<_>>>())
        };
        let mut unstable_service = String::new();
        for _ in 0..=timeout.as_secs() / STABLE_PERIOD.as_secs() {
            for service in services {
                self.wait_for(service, Condition::Healthy, timeout).await?;
            }

            let earlier_runs: Vec<_> = long_running_pods().await?.iter().map(current_run).collect();
            tokio::time::sleep(STABLE_PERIOD).await;

            let mut later_pods = long_running_pods().await?.into_iter();
            let Some(pod) = later_pods
                .find(|pod| current_run(pod).1.is_none() || !earlier_runs.contains(&current_run(pod)))
            else {
                return Ok(());
            };

            unstable_service = pod.label(SERVICE).unwrap_or("").into();
            eprintln!("Waiting for {unstable_service} to keep running");
        }

        Err(CommandError::Failed(format!(
            "service {unstable_service} does not keep running: see 'skein stack ps {}{}'",
            self.name,
            namespace_flag(self.namespace)
        )))
    }

    /// Gives up on pods that outlast their grace period, such as those of a dead node.
    pub async fn wait_until_detached(self, network: &str) -> Result<(), CommandError> {
        let mut elapsed = Duration::ZERO;
        loop {
            let mut attached_pods = self.list_owned(&[Pod::KIND]).await?;
            attached_pods.retain(|pod| {
                sandbox::attached(pod).iter().any(|attachment| attachment.endpoint.network == network)
            });

            let grace = attached_pods
                .iter()
                .map(|pod| pod.int("/spec/terminationGracePeriodSeconds").unsigned_abs())
                .max();
            if grace.is_none_or(|grace| elapsed.as_secs() > grace + LEAVING_SECONDS) {
                return Ok(());
            }

            tokio::time::sleep(POLL_INTERVAL).await;
            elapsed += POLL_INTERVAL;
        }
    }
}
