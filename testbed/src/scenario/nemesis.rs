//! Executes the episodes of a chaos plan, and heals the cluster after each one.

use std::time::Duration;

use rand::rngs::StdRng;
use scenario::observer::{Observer, Pod};
use scenario::probe::Prober;
use scenario::step::{self, Action};

use super::checks::ConvergenceWait;
use super::deploy;
use super::diagnosis::Sampler;
use super::plan::{self, Episode, Step, Victim};
use super::session::{COMMAND_LIMIT, OnNodes, RunError, Session, json_items, text_at};
use super::workloads::{DATABASE_NODE, Workloads};
use crate::cluster::NodeState;
use crate::testbed::MAX_HOSTS;

const FENCING_TIMEOUT: Duration = Duration::from_secs(90);
/// Longer than the five minutes for which eviction pauses, restarts back off and a warning stays listed.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(330);

pub struct Nemesis<'r> {
    pub session: &'r Session,
    pub observer: &'r Observer,
    pub workloads: &'r Workloads,
    pub sampler: &'r Sampler,
    pub probers: &'r [Prober],
    pub rng: StdRng,
    pub executed_steps: usize,
    pub failures: Vec<String>,
}

/// The end of a wait for convergence.
pub struct Settling {
    pub has_converged: bool,
    pub end_ms: u64,
}

fn is_fenced(pod: &Pod) -> bool {
    pod.workload.starts_with("chaos/fenced-")
}

impl Nemesis<'_> {
    /// Plays an episode and heals. Returns whether the cluster converged.
    pub fn play(&mut self, episode: &Episode) -> Result<bool, RunError> {
        let play_result = self
            .assign_roles(episode)
            .and_then(|nodes| episode.steps.iter().try_for_each(|step| self.step(step, &nodes)));
        self.tolerate(play_result)?;

        let heal_result = self.heal();
        self.tolerate(heal_result)?;

        let settling = self.settle(SETTLE_TIMEOUT)?;
        if settling.has_converged {
            self.sampler.await_empty_list(self.session, settling.end_ms, SETTLE_TIMEOUT)?;
        }
        Ok(settling.has_converged)
    }

    /// Records a failure and continues, unless it is an interrupt.
    pub fn tolerate(&mut self, result: Result<(), RunError>) -> Result<(), RunError> {
        match result {
            Err(RunError::Interrupted) => return Err(RunError::Interrupted),
            Err(error) => self.failures.push(step::record_failure(self.session, &error)),
            Ok(()) => {}
        }
        Ok(())
    }

    fn pods(&self) -> Result<Vec<Pod>, RunError> {
        Ok(Pod::list(&self.session.json(&self.session.api_node()?, &["get", "pods", "-A"])?))
    }

    fn assign_roles(&self, episode: &Episode) -> Result<Vec<String>, RunError> {
        let running_nodes = self.session.nodes_in(&[NodeState::Running]);
        let mut nodes: Vec<String> =
            episode.order.iter().filter_map(|&index| running_nodes.get(index).cloned()).collect();
        nodes.extend(running_nodes.into_iter().skip(episode.order.len()));

        let candidates: Vec<String> = match episode.victim {
            Victim::Leader => self.session.cluster.leader().into_iter().collect(),
            Victim::Fenced => self.pods()?.into_iter().filter(is_fenced).map(|pod| pod.node).collect(),
            Victim::Database => vec![DATABASE_NODE.to_owned()],
            Victim::Random => Vec::new(),
        };

        nodes.sort_by_key(|node| !candidates.contains(node));
        Ok(nodes)
    }

    fn execute(&mut self, text: &str) -> Result<Vec<String>, RunError> {
        self.executed_steps += 1;
        let action: Action =
            text.parse().map_err(|error: String| RunError::expected("a valid step", error))?;
        self.sampler.record_step(self.session, &action, || action.execute(self.session, &mut self.rng))
    }

    fn step(&mut self, step: &Step, nodes: &[String]) -> Result<(), RunError> {
        match step {
            Step::Do(text) => self.execute(&plan::bind_roles(text, nodes)).map(drop),
            Step::Wait(duration) => self.session.sleep(*duration),
            Step::AwaitFencing => {
                self.session.wait("the fenced pods to be replaced", FENCING_TIMEOUT, || {
                    let mut pods = self.observer.pods();
                    pods.retain(is_fenced);
                    let have_moved = pods.len() == 2
                        && pods.iter().all(|pod| pod.ready && Some(&pod.node) != nodes.first());
                    Ok(if have_moved { Ok(()) } else { Err(format!("{pods:?}")) })
                })
            }
            Step::AwaitListing => self.sampler.await_listing(self.session),
            Step::Outlast => self.sampler.outlast(self.session),
            Step::Rollout(choice) => {
                let args = ["get", "deployments,statefulsets", "-A"];
                let list = self.session.json(&self.session.api_node()?, &args)?;
                let count = json_items(&list["items"]).count().max(1);
                let [kind, name, namespace] = ["/kind", "/metadata/name", "/metadata/namespace"]
                    .map(|pointer| text_at(&list["items"][choice % count], pointer).to_lowercase());
                self.execute(&format!("rollout {kind}/{name} -n {namespace}")).map(drop)
            }
            Step::CheckFreshness => self.workloads.record_change(self.session),
            Step::Replace => self.replace(nodes),
        }
    }

    /// Whether removing the node would destroy data, or strand a pod that cannot move.
    fn irreplaceable_nodes(&self) -> Result<impl Fn(&String) -> bool + use<>, RunError> {
        let list = self.session.json(&self.session.api_node()?, &["get", "persistentvolumes,pods", "-A"])?;
        Ok(move |node: &String| {
            let mentions_node =
                |value: &serde_json::Value| value.to_string().contains(&format!("\"{node}\""));
            json_items(&list["items"]).any(|object| {
                let spec = &object["spec"];
                let owner = text_at(object, "/metadata/ownerReferences/0/kind");
                let has_data = json_items(&spec["volumes"]).any(|volume| volume["hostPath"].is_object())
                    && text_at(object, "/metadata/namespace") != "chaos";
                let is_pinned = owner.is_empty()
                    || has_data
                    || mentions_node(&spec["nodeSelector"])
                    || mentions_node(&spec["affinity"]);

                mentions_node(&spec["nodeAffinity"])
                    || (spec["nodeName"] == **node && owner != "DaemonSet" && is_pinned)
            })
        })
    }

    fn replace(&mut self, nodes: &[String]) -> Result<(), RunError> {
        if self.session.cluster.nodes().len() >= usize::from(MAX_HOSTS) {
            self.session.note(format!("no node is replaced, because all {MAX_HOSTS} names are used"));
            return Ok(());
        }

        let is_irreplaceable = self.irreplaceable_nodes()?;
        let Some(old_node) = nodes.iter().find(|node| !is_irreplaceable(node)) else {
            self.session.note("no node is replaced, because each holds a volume or a pinned pod".to_owned());
            return Ok(());
        };

        self.execute("add")?;
        self.execute(&format!("drain {old_node}"))?;
        self.workloads.record_progress_and_alarms(self.session)?;

        self.execute(&format!("remove {old_node}")).map(drop)
    }

    fn heal(&mut self) -> Result<(), RunError> {
        self.execute("heal")?;
        if !self.session.nodes_in(&[NodeState::Paused]).is_empty() {
            self.execute("resume")?;
        }

        for node in self.session.nodes_in(&[NodeState::Down, NodeState::AgentStopped]) {
            self.execute(&format!("start {node}"))?;
        }

        let session = self.session;
        session.wait("the nodes to be uncordoned", COMMAND_LIMIT * 2, || {
            let nodes = session.json(&session.api_node()?, &["get", "nodes"])?;
            for node in json_items(&nodes["items"]).filter(|node| node["spec"]["unschedulable"] == true) {
                self.execute(&format!("undrain {}", text_at(node, "/metadata/name")))?;
            }
            Ok(Ok(()))
        })
    }

    /// Waits for convergence, then records the state of the cluster.
    pub fn settle(&mut self, timeout: Duration) -> Result<Settling, RunError> {
        let session = self.session;
        let at_ms = self.session.now_ms();
        let mut problems = Vec::new();
        let wait_result = session.wait("convergence", timeout, || {
            problems = match deploy::problems(session, self.probers) {
                Ok(problems) => problems.iter().map(ToString::to_string).collect(),
                Err(error) => vec![error.to_string()],
            };
            Ok(if problems.is_empty() { Ok(()) } else { Err(String::new()) })
        });

        if let Err(RunError::Interrupted) = wait_result {
            return Err(RunError::Interrupted);
        }

        let has_converged = problems.is_empty();
        let took_ms = session.now_ms() - at_ms;
        session.note(if has_converged {
            "converged".to_owned()
        } else {
            format!("not converged: {}", problems.join("; "))
        });

        self.workloads.histories.lock().settlings.push(ConvergenceWait { at_ms, took_ms, problems });
        self.tolerate(self.workloads.record_progress_and_alarms(session))?;
        self.tolerate(self.workloads.record_holders(session))?;
        self.tolerate(self.workloads.record_change(session))?;

        Ok(Settling { has_converged, end_ms: at_ms + took_ms })
    }
}
