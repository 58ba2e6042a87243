//! Waits for a stack's services to start, become healthy or complete, and for its pods to leave a network.

use std::collections::BTreeMap;
use std::time::Duration;

use api::Object;
use api::containers::sandbox;
use api::stacks::task;
use api::typed::Pod;
use docker_compat::stack::{Condition, SERVICE};
use portable::clock;
use serde_json::Value;

use super::{DeployedStack, kind_of, pod_counts};
use crate::commands::kubernetes::resources;
use crate::commands::kubernetes::rollout::progress;
use crate::commands::kubernetes::rollout::progress::{Progress, Rollback};
use crate::commands::{CommandError, namespace_flag};
use crate::output;

pub const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the containers must keep running before a stack counts as ready, as in Swarm.
const STABLE_PERIOD: Duration = Duration::from_secs(5);
/// How long the last check may take after a timeout.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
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

/// What a deploy determines of a pod template. Other programs may add annotations, as `rollout restart` does.
fn revision_of(workload: &Object) -> Value {
    let mut template = workload.0["spec"]["template"].clone();
    if let Some(annotations) = template["metadata"]["annotations"].as_object_mut() {
        annotations.retain(|key, _| key.starts_with("skein.dev/"));
    }

    template
}

/// Fails if a workload no longer has the revision that was `applied`.
fn check_revision(applied: &Object, workload: &Object) -> Result<(), CommandError> {
    if revision_of(applied) == revision_of(workload) {
        return Ok(());
    }

    Err(CommandError::Failed(match progress::rollback(&workload.0) {
        Some(Rollback { message, .. }) => format!("it was rolled back. {message}"),
        None => "another command has changed it".into(),
    }))
}

/// Why a wait has ended without success.
enum Failure {
    Timeout(String),
    Other(CommandError),
}

impl<E: Into<CommandError>> From<E> for Failure {
    fn from(error: E) -> Failure {
        Failure::Other(error.into())
    }
}

impl Failure {
    fn describe(&self, service: &str, condition: Condition) -> String {
        let why = match self {
            Failure::Timeout(why) => why.clone(),
            Failure::Other(error) => error.to_string(),
        };
        format!("service {service} did not {}: {why}", goal(condition))
    }
}

fn goal(condition: Condition) -> &'static str {
    match condition {
        Condition::Started | Condition::Replaced => "start",
        Condition::Healthy => "become ready",
        Condition::Completed => "complete",
    }
}

/// The workloads that a deploy has applied so far, by service.
pub struct Revisions<'a> {
    stack: DeployedStack<'a>,
    /// For each service.
    timeout: Duration,
    applied: Vec<(String, Object)>,
}

impl<'a> Revisions<'a> {
    pub fn new(stack: DeployedStack<'a>, timeout: Duration) -> Revisions<'a> {
        Revisions { stack, timeout, applied: Vec::new() }
    }

    pub fn add(&mut self, service: &str, workload: Object) {
        self.applied.push((service.into(), workload));
    }

    /// Succeeds at once for a service that is not part of the deploy.
    pub async fn wait_for(&self, service: &str, condition: Condition) -> Result<(), CommandError> {
        let Some((_, applied)) = self.applied.iter().find(|(name, _)| name == service) else { return Ok(()) };

        let outcome = self.follow(service, applied, condition, self.timeout).await;
        outcome.map_err(|failure| CommandError::Failed(failure.describe(service, condition)))
    }

    /// Checks at least once.
    async fn follow(
        &self,
        service: &str,
        applied: &Object,
        condition: Condition,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let stack = self.stack;
        let kind = kind_of(applied)?;
        let path = resources::path(kind, stack.namespace, applied.name());
        let timed_out = || {
            let scope = namespace_flag(stack.namespace);
            Err(Failure::Timeout(format!("timed out: see 'skein stack ps {}{scope}'", stack.name)))
        };

        let started = clock::monotonic();
        let mut shown_problems = Vec::new();
        let waiting = async {
            loop {
                let workload = Object(stack.client.get(&path).await?);
                check_revision(applied, &workload)?;

                let mut service_pods = stack.list_owned(&[Pod::KIND]).await?;
                service_pods.retain(|pod| pod.label(SERVICE) == Some(service));
                if is_met(condition, &workload, &service_pods)? {
                    return Ok(());
                }

                let problem = stack.problem_of(kind, &workload, &service_pods).await;
                let problem = problem.map(|why| format!(": {}", output::one_line(&why)));
                if !shown_problems.contains(&problem) {
                    eprintln!(
                        "Waiting for {service} to {}{}",
                        goal(condition),
                        problem.as_deref().unwrap_or("")
                    );
                    shown_problems.push(problem);
                }

                if clock::monotonic() - started >= timeout {
                    return timed_out();
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };

        tokio::time::timeout(timeout.saturating_add(CHECK_TIMEOUT), waiting)
            .await
            .unwrap_or_else(|_| timed_out())
    }

    /// Waits for each service, and names all that fail. After a timeout, the others are only checked.
    async fn wait_until_ready(&self, mut timeout: Duration) -> Result<(), CommandError> {
        let mut failures = BTreeMap::new();

        // A service that was ready may be rolled back during the wait for the next, so a failure causes a second pass.
        for _ in 0..2 {
            for (service, applied) in &self.applied {
                if failures.contains_key(service) {
                    continue;
                }
                let Err(failure) = self.follow(service, applied, Condition::Healthy, timeout).await else {
                    continue;
                };

                if matches!(failure, Failure::Timeout(_)) {
                    timeout = Duration::ZERO;
                }
                failures.insert(service, failure.describe(service, Condition::Healthy));
            }

            if failures.is_empty() {
                return Ok(());
            }
        }

        Err(CommandError::Failed(Vec::from_iter(failures.into_values()).join("\n")))
    }

    /// Waits until all services are ready with their new revisions, and none has restarted for a while.
    pub async fn wait_until_stable(&self) -> Result<(), CommandError> {
        self.wait_until_ready(self.timeout).await?;

        // All rounds share one timeout, or a service that keeps crashing would get a new one with each start.
        let ready_at = clock::monotonic();
        let remaining_time = || self.timeout.saturating_sub(clock::monotonic().duration_since(ready_at));

        loop {
            let earlier_runs = self.runs().await?;
            tokio::time::sleep(STABLE_PERIOD).await;
            let later_runs = self.runs().await?;

            self.wait_until_ready(remaining_time()).await?;

            let is_unstable = |run: &&Run| {
                run.containers.is_none() || !earlier_runs.contains(run) || !later_runs.contains(run)
            };
            let Some(run) = later_runs.iter().chain(&earlier_runs).find(is_unstable) else { return Ok(()) };

            let service = &run.service;
            if remaining_time().is_zero() {
                return Err(CommandError::Failed(format!(
                    "service {service} does not keep running: see 'skein stack ps {}{}'",
                    self.stack.name,
                    namespace_flag(self.stack.namespace)
                )));
            }

            eprintln!("Waiting for {service} to keep running");
        }
    }

    /// Those of the pods that should keep running.
    async fn runs(&self) -> Result<Vec<Run>, CommandError> {
        let mut pods = self.stack.list_owned(&[Pod::KIND]).await?;
        pods.retain(|pod| !pod.is_deleting() && pod.text("/spec/restartPolicy") == "Always");

        Ok(pods.iter().map(Run::of).collect())
    }
}

/// Identifies a pod and the current attempts of its containers.
#[derive(PartialEq)]
struct Run {
    service: String,
    uid: String,
    /// `None` unless all of them run.
    containers: Option<Vec<Value>>,
}

impl Run {
    fn of(pod: &Object) -> Run {
        let statuses = &pod.0["status"]["containerStatuses"];
        let containers =
            (0..task::services(pod).len()).map(|index| statuses[index]["state"].get("running").cloned());

        Run {
            service: pod.label(SERVICE).unwrap_or("").into(),
            uid: pod.uid().into(),
            containers: containers.collect(),
        }
    }
}

impl DeployedStack<'_> {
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
