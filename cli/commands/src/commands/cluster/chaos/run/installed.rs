//! An installed cluster as a scenario sees it: faults are drills, and outside is this machine.
//!
//! Its methods block, so they must not be called on the runtime's thread.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use api::skein_v1::{DrillKind, DrillRequest, Endpoint, MemberState};
use hyper::Method;
use parking_lot::Mutex;
use portable::frames::{ExecFrame, read_frame};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use scenario::clock;
use scenario::cluster::{Applied, Cluster, Failure, NodeState, NodeStatus};
use scenario::fault::{Fault, Target};
use scenario::process::{self, End, Output};
use scenario::readiness::Problem;
use scenario::report::terminal;
use scenario::session::{COMMAND_LIMIT, json_items, text_at};
use serde_json::Value;
use tokio::runtime::Handle;

use super::endpoints::Endpoints;
use super::objects::Objects;
use super::plan::{self, Change, Facts, Plan, PlannedDrill};
use crate::client::{Client, decode, escape, full_body, request_builder};
use crate::commands::CommandError;
use crate::commands::cluster::{ClusterStatus, chaos};
use crate::output;

const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
const RETURN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_OUTPUT_BYTES: usize = 8 << 20;

pub struct Installed {
    runtime: Handle,
    facts: Facts,
    objects: Objects,
    endpoints: Endpoints,
    interrupted: Arc<AtomicBool>,
    /// The drills that are still to start.
    planned_drills: Mutex<VecDeque<PlannedDrill>>,
    /// This run's drills, by node.
    running_drills: Mutex<BTreeMap<String, RunningDrill>>,
    /// The nodes that have had a drill. They may still be recovering.
    disturbed_nodes: Mutex<Vec<String>>,
    /// By node: its prober pod, as last seen.
    probers: Mutex<BTreeMap<String, String>>,
}

#[derive(Clone, Copy)]
struct RunningDrill {
    kind: DrillKind,
    /// It does not end by itself before this.
    end: Instant,
    is_in_effect: bool,
}

impl Installed {
    pub fn new(
        facts: Facts,
        plan: &Plan,
        objects: Objects,
        endpoints: Endpoints,
        interrupted: Arc<AtomicBool>,
    ) -> Installed {
        Installed {
            runtime: Handle::current(),
            facts,
            objects,
            endpoints,
            interrupted,
            planned_drills: Mutex::new(plan.drills.iter().cloned().collect()),
            running_drills: Mutex::default(),
            disturbed_nodes: Mutex::default(),
            probers: Mutex::default(),
        }
    }

    fn block_on<T, E: Into<Failure>>(
        &self,
        timeout: Duration,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Failure> {
        let response = self.runtime.block_on(async { tokio::time::timeout(timeout, request).await });
        response.map_err(|_| format!("no response from the API within {timeout:?}"))?.map_err(Into::into)
    }

    fn has_drill(&self, node: &str) -> bool {
        self.running_drills.lock().contains_key(node)
    }

    /// A node that has had no drill, or else the one whose drill was longest ago.
    fn api(&self) -> &Client {
        let disturbed_nodes = self.disturbed_nodes.lock().clone();
        let recovered_client = || {
            disturbed_nodes
                .iter()
                .filter(|node| !self.has_drill(node))
                .find_map(|disturbed_node| self.endpoints.find(|node| node == disturbed_node))
        };

        let spared_client =
            self.endpoints.find(|node| !disturbed_nodes.iter().any(|disturbed_node| disturbed_node == node));
        spared_client.or_else(recovered_client).unwrap_or(&self.endpoints.default_client)
    }

    fn status(&self) -> Result<ClusterStatus, Failure> {
        self.block_on(QUERY_TIMEOUT, async {
            decode(self.api().poll(&Endpoint::ClusterStatus.path()).await?)
        })
    }

    fn is_ready(&self, client: &Client) -> bool {
        let Ok(request) = request_builder(Method::GET, "/readyz").body(full_body("")) else { return false };
        self.block_on(QUERY_TIMEOUT, client.send(request)).is_ok()
    }

    fn choose_node(&self, target: &Target, rng: &mut StdRng) -> Result<String, Failure> {
        let leader = || {
            let leader_name = clock::poll(LEADER_TIMEOUT, POLL_INTERVAL, || {
                self.leader().filter(|node| !self.has_drill(node))
            });
            leader_name.ok_or("the cluster has no leader: name a node instead")
        };

        let excluded_node = match target {
            Target::Name(name) => return Ok(name.clone()),
            Target::Leader => return Ok(leader()?),
            Target::Follower => Some(leader()?),
            Target::Random => None,
        };

        let alive_members =
            self.status()?.members.into_iter().filter(|member| member.state == MemberState::Alive);
        let mut nodes: Vec<String> = alive_members.map(|member| member.name).collect();
        nodes.retain(|node| {
            !self.has_drill(node) && ![&excluded_node, &self.facts.local_node].contains(&&Some(node.clone()))
        });
        nodes.sort();

        // A follower is a voter if there is one.
        if excluded_node.is_some() && nodes.iter().any(|node| self.facts.voters.contains(node)) {
            nodes.retain(|node| self.facts.voters.contains(node));
        }

        Ok(nodes
            .choose(rng)
            .cloned()
            .ok_or_else(|| format!("no other node matches the target '{target}'"))?)
    }

    fn start(&self, kind: DrillKind, target: &Target, rng: &mut StdRng) -> Result<Applied, Failure> {
        let planned_drill = self.planned_drills.lock().pop_front().ok_or("this drill is not in the plan")?;
        let node = self.choose_node(target, rng)?;
        if self.has_drill(&node) {
            return Err(format!("{node} already has a drill").into());
        }
        if self.facts.local_node.as_ref() == Some(&node) && !planned_drill.works_offline {
            return Err(self.facts.local_node_needed_message().into());
        }

        let seconds = planned_drill.seconds;
        let force = planned_drill.loses_quorum;
        let drill =
            RunningDrill { kind, end: clock::now() + Duration::from_secs(seconds), is_in_effect: false };

        // From here on, requests and probes avoid the node.
        self.running_drills.lock().insert(node.clone(), drill);
        self.disturbed_nodes.lock().retain(|disturbed_node| *disturbed_node != node);
        self.disturbed_nodes.lock().push(node.clone());

        let request = DrillRequest { kind, node: node.clone(), seconds, force, dry_run: false };
        let start_result = self.runtime.block_on(chaos::start(self.api(), &request));

        // After any other error, the drill may have started.
        if matches!(&start_result, Err(CommandError::Client(error)) if error.code().is_some_and(|code| code < 500))
        {
            self.running_drills.lock().remove(&node);
        }

        start_result?;
        self.running_drills.lock().insert(node.clone(), RunningDrill { is_in_effect: true, ..drill });
        Ok(Applied { description: format!("{kind} {node}"), nodes: vec![node] })
    }

    fn stop(&self, node: &str) -> Result<(), Failure> {
        let Some(RunningDrill { kind, end, is_in_effect }) = self.running_drills.lock().get(node).copied()
        else {
            return Ok(());
        };

        // Once it is over, the node may have somebody else's drill.
        let mut was_running = false;
        if clock::now() < end {
            let stopped_drills = self.block_on(COMMAND_LIMIT, chaos::stop(self.api(), Some(node))).map_err(|error| {
                let remaining = end.saturating_duration_since(clock::now()).as_secs();
                format!(
                    "cannot stop the {kind} drill on {node}, which ends by itself in {remaining}s: {error}"
                )
            })?;
            was_running = !stopped_drills.is_empty();
        }

        self.running_drills.lock().remove(node);
        let ended_early_message = || {
            format!(
                "the {kind} drill on {node} was already over: it was stopped, or slow steps delayed the timeline"
            )
        };

        if was_running || !is_in_effect { Ok(()) } else { Err(ended_early_message().into()) }
    }

    /// Ends this run's drills. Returns what did not go as planned.
    pub fn stop_drills(&self) -> Vec<String> {
        let nodes: Vec<String> = self.running_drills.lock().keys().cloned().collect();
        let stop = |node: &String| {
            terminal::print(&format!("Ending the drill on {node}."));
            self.stop(node).err().map(|error| error.to_string())
        };
        nodes.iter().filter_map(stop).collect()
    }

    pub fn creates_objects(&self) -> bool {
        !self.objects.is_empty()
    }

    pub fn create_prober(&self) -> Result<(), Failure> {
        self.block_on(COMMAND_LIMIT, self.objects.create_prober(self.api()))
    }

    /// Why the run's workloads are not ready, or else the errors of `probe`.
    pub fn problems(&self, probe: impl FnOnce() -> Vec<String>) -> Result<Vec<Problem>, Failure> {
        let pods = self.pods("", COMMAND_LIMIT)?;
        let mut problems = self.block_on(COMMAND_LIMIT, self.objects.problems(self.api()))?;
        if problems.is_empty() {
            problems.extend(probe().into_iter().map(Problem::from));
        }
        if !problems.is_empty() {
            problems.extend(json_items(&pods["items"]).filter_map(|pod| self.objects.pod_problem(pod)));
        }

        Ok(problems)
    }

    /// Waits for the nodes to return, and deletes what the run created.
    pub fn clean_up(&self) {
        let mut pending_nodes = self.disturbed_nodes.lock().clone();
        pending_nodes.retain(|node| !self.has_drill(node));

        clock::poll(RETURN_TIMEOUT, POLL_INTERVAL, || {
            // A short drill may be over before the others notice it, so ask the node itself too.
            let members = self.status().map(|status| status.members).unwrap_or_default();
            pending_nodes.retain(|node| {
                let is_alive =
                    members.iter().any(|member| member.name == *node && member.state == MemberState::Alive);
                !(is_alive
                    && self.endpoints.find(|other| other == node).is_none_or(|client| self.is_ready(client)))
            });

            pending_nodes.is_empty().then_some(())
        });

        for node in pending_nodes {
            output::warn(&format!("{node} has not returned after its drill: check 'skein node ls'"));
        }

        if self.creates_objects() {
            terminal::print("Deleting what the run created.");
        }

        for message in self.runtime.block_on(self.objects.delete(self.api())) {
            output::warn(&message);
        }
    }

    /// A program that talks to this cluster. Ctrl-C does not reach it, so that it is not mistaken for a failure.
    fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new(program);
        let (name, value) = &self.endpoints.variable;
        command.env(name, value).process_group(0);
        command
    }

    fn run_skein(&self, args: &[&str], input: &[u8], timeout: Duration) -> Result<String, Failure> {
        let mut command = self.command(std::env::current_exe()?);
        command.arg(&self.endpoints.flag).args(args);
        let is_cancelled = || self.interrupted.load(Ordering::Relaxed);
        Ok(process::run_until(command, format!("skein {}", args.join(" ")), input, timeout, is_cancelled)?
            .ok()?)
    }
}

impl Cluster for Installed {
    fn nodes(&self) -> Vec<NodeStatus> {
        let mut nodes = self.facts.nodes.clone();
        let running = self.running_drills.lock();
        for node in &mut nodes {
            match running.get(&node.name).map(|drill| drill.kind) {
                Some(DrillKind::Kill) => node.state = NodeState::Down,
                Some(DrillKind::StopAgent) => node.state = NodeState::AgentStopped,
                Some(DrillKind::Isolate) | None => {}
            }
        }

        nodes
    }

    fn leader(&self) -> Option<String> {
        if !self.is_observable() {
            return None;
        }

        let leader = self.status().ok()?.leader?;
        let is_stopped = |drill: &RunningDrill| drill.is_in_effect && drill.kind != DrillKind::Isolate;
        (self.is_observable() && !self.running_drills.lock().get(&leader).is_some_and(is_stopped))
            .then_some(leader)
    }

    fn is_observable(&self) -> bool {
        self.facts.local_node.as_ref().is_none_or(|local_node| !self.has_drill(local_node))
    }

    fn injects_late(&self) -> bool {
        true
    }

    fn pods(&self, _leader: &str, timeout: Duration) -> Result<Value, Failure> {
        let list = self.block_on(timeout, self.api().poll("/api/v1/pods"))?;
        let probers = json_items(&list["items"])
            .filter(|pod| self.objects.is_prober(pod) && pod["metadata"]["deletionTimestamp"].is_null());
        *self.probers.lock() = probers
            .map(|pod| (text_at(pod, "/spec/nodeName").into(), text_at(pod, "/metadata/name").into()))
            .collect();

        Ok(list)
    }

    fn inject(&self, fault: &Fault, rng: &mut StdRng) -> Result<Applied, Failure> {
        let ending = match plan::change(fault, self.facts.nodes.len())? {
            Change::Start(kind, target) => return self.start(kind, &target, rng),
            Change::End(ending) => ending,
        };
        let running = self.running_drills.lock().clone().into_iter();
        let nodes: Vec<String> = running
            .filter(|(node, drill)| ending.covers(drill.kind, Some(node)))
            .map(|(node, _)| node)
            .collect();

        if let (Fault::Start { target: Some(node) }, []) = (fault, &nodes[..]) {
            return Err(format!("{node} is already running").into());
        }

        let was_offline = !self.is_observable();
        nodes.iter().try_for_each(|node| self.stop(node))?;

        if was_offline && self.is_observable() {
            // The next step needs this machine's agent.
            clock::poll(RETURN_TIMEOUT, POLL_INTERVAL, || self.is_ready(self.api()).then_some(()));
        }

        Ok(Applied { description: fault.to_string(), nodes })
    }

    fn apply(&self, manifest: &str) -> Result<(), Failure> {
        for object in self.objects.parse("the manifest", manifest)? {
            if self.block_on(COMMAND_LIMIT, self.objects.create(self.api(), &object))? {
                self.run_skein(&["apply", "-f", "-"], object.value.to_string().as_bytes(), COMMAND_LIMIT)?;
            }
        }
        Ok(())
    }

    fn skein(&self, args: &[&str], timeout: Duration) -> Result<String, Failure> {
        self.run_skein(args, b"", timeout)
    }

    fn connect(&self, to: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
        TcpStream::connect_timeout(&to, timeout)
    }

    fn run_outside(&self, argv: &[&str]) -> io::Result<Output> {
        let (program, args) = argv.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        let mut command = self.command(program);
        command.args(args);
        process::run(command, argv.join(" "), b"", COMMAND_LIMIT)
    }

    fn run_inside(&self, node: &str, argv: &[&str], timeout: Duration) -> Result<Output, Failure> {
        let pod = self.probers.lock().get(node).cloned();
        let pod = pod.ok_or_else(|| format!("the prober pod is not running on {node}"))?;
        let seconds = timeout.as_secs_f64().ceil().to_string();
        let words = [&["busybox", "timeout", "-s", "KILL", &seconds, "busybox"], argv].concat();
        let words: String = words.iter().map(|word| format!("&command={}", escape(word))).collect();
        let query = format!("container=prober&stdin=false&tty=false{words}");
        let path = Endpoint::Exec(self.namespace(), &pod).with_query(&query);

        // Through the node itself, the attempt does not depend on another node that a drill may hit.
        let client = self.endpoints.find(|other| other == node).unwrap_or_else(|| self.api());
        let started_at = clock::now();

        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        let exec = async {
            let mut stream = client.upgrade(&path, "skein-exec").await?;
            loop {
                match read_frame(&mut stream).await {
                    Some(ExecFrame::Stdout(bytes)) if stdout.len() < MAX_OUTPUT_BYTES => stdout.extend(bytes),
                    Some(ExecFrame::Stderr(bytes)) if stderr.len() < MAX_OUTPUT_BYTES => stderr.extend(bytes),
                    Some(ExecFrame::Exit(code)) => return Ok(End::Code(code)),
                    Some(ExecFrame::Failed(why)) => return Err(Failure::from(why)),
                    Some(_) => {}
                    None => return Err("the connection to the prober pod broke".into()),
                }
            }
        };

        let exec_result = self.runtime.block_on(async { tokio::time::timeout(timeout, exec).await });
        let timed_out = exec_result.is_err();
        let end = exec_result.unwrap_or(Ok(End::Signal(nix::libc::SIGKILL)))?;
        let [stdout, stderr] = [stdout, stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());

        Ok(Output { command: argv.join(" "), end, stdout, stderr, took: started_at.elapsed(), timed_out })
    }

    /// An exec goes through the agent of the pod's node.
    fn can_run_inside(&self, node: &str) -> bool {
        self.facts.is_up(node) && !self.has_drill(node)
    }

    fn namespace(&self) -> &str {
        self.objects.namespace()
    }
}
