//! `skein chaos run`: plays a scenario file on this cluster, with drills as its faults (docs/chaos/scenarios.md).
//!
//! Nothing changes until the whole file is checked and the plan is confirmed.

mod endpoints;
mod installed;
mod objects;
mod plan;

use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use api::skein_v1::{DrillRequest, Endpoint, MemberState};
use clap::Args;
use rand::SeedableRng;
use rand::rngs::StdRng;
use scenario::cluster::{Cluster, NodeState, NodeStatus};
use scenario::fault::NodeNames;
use scenario::file::{Scenario, Site};
use scenario::play::{self, OnFailure, RESULT_FILES};
use scenario::probe::Origin;
use scenario::readiness::{self, READY_LIMIT};
use scenario::report::{Check, terminal};
use scenario::session::{EXIT_INTERRUPTED, EXIT_INVALID, RunError, Session, interrupt};
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};

use crate::client::{Client, spawn};
use crate::commands::CommandError;
use crate::commands::cluster::{ClusterStatus, chaos};
use crate::output;
use endpoints::Endpoints;
use installed::Installed;
use objects::Objects;
use plan::{Facts, Plan, Refusal};

/// How long probes of services that already run may fail before the timeline.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
const EVIDENCE_COMMANDS: [&[&str]; 3] =
    [&["cluster", "status"], &["get", "pods", "-A", "-o", "wide"], &["events", "-A"]];
const EVIDENCE_FILE: &str = "evidence/cluster.txt";
const EVIDENCE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct Run {
    /// The scenario file.
    file: PathBuf,
    /// Check the file against the cluster and print the plan, but change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not prompt for confirmation.
    #[arg(short = 'y', long)]
    yes: bool,
    /// Run the scenario even if the cluster loses its quorum.
    #[arg(long)]
    force: bool,
    /// Seed for the targets 'random' and 'follower' [default: random].
    #[arg(long)]
    seed: Option<u64>,
    /// Directory for the report.
    #[arg(long, default_value = "chaos-report")]
    directory: PathBuf,
    /// BusyBox image of the pods that send probes inside the cluster.
    #[arg(long, value_name = "IMAGE", default_value = "busybox:1.37")]
    probe_image: String,
}

impl Run {
    pub async fn run(self, client: &Client) -> ExitCode {
        self.check_and_play(client).await.unwrap_or_else(|error| {
            output::error(&error);
            ExitCode::from(EXIT_INVALID)
        })
    }

    async fn check_and_play(self, client: &Client) -> Result<ExitCode, CommandError> {
        if !self.dry_run {
            remove_old_report(&self.directory)?;
        }

        let status: ClusterStatus = client.fetch(&Endpoint::ClusterStatus.path()).await?;
        let facts = gather_facts(client, &status)?;
        let site = Site {
            nodes: NodeNames::Listed(facts.nodes.iter().map(|node| node.name.clone()).collect()),
            ranges: vec![status.network.pod_cidr, status.network.service_cidr],
            skein: None,
        };

        let scenario =
            Scenario::read(&self.file, &site).map_err(|error| CommandError::Failed(error.to_string()))?;
        let mut objects = Objects::new(client.namespace().unwrap_or("default"));
        let plan = Plan::new(&scenario, &facts, &mut objects, self.force)
            .map_err(|refusals| self.refuse(refusals))?;

        let refusals = objects.check(client).await?;
        if !refusals.is_empty() {
            return Err(self.refuse(refusals));
        }

        check_drills(client, &plan, &facts).await?;
        let mut lines = plan.describe(&scenario, &facts);
        if scenario.probes.iter().any(|(probe, _)| probe.from == Origin::Cluster) {
            lines.push(objects.add_prober(client, &self.probe_image).await?);
        }

        let endpoints = Endpoints::connect(client, &status.node).await?;
        if client.is_remote() {
            plan.check_reach(&endpoints.nodes()).map_err(|refusal| self.refuse(vec![refusal]))?;
        }

        let title = format!("Scenario \"{}\" on cluster {}:", scenario.name, status.cluster);
        chaos::confirm(&title, &lines, self.yes || self.dry_run)?;

        if self.dry_run {
            println!("{} can run on this cluster (dry run).", self.file.display());
            return Ok(ExitCode::SUCCESS);
        }

        let directory_error = |cause| CommandError::File { path: self.directory.clone(), cause };
        fs::create_dir_all(&self.directory)
            .and_then(|()| tempfile::tempfile_in(&self.directory))
            .map_err(directory_error)?;

        let interrupted = on_interrupt()?;
        let cluster = Installed::new(facts, &plan, objects, endpoints, interrupted.clone());

        // This thread keeps serving the connections of the blocking calls.
        let playback = portable::clock::blocking(move || {
            self.play_and_clean_up(Session::new(cluster, interrupted), &scenario)
        });

        Ok(playback.await.map_err(std::io::Error::other)?)
    }

    fn refuse(&self, mut refusals: Vec<Refusal>) -> CommandError {
        refusals.sort_by_key(|refusal| refusal.line);
        let with_location = |Refusal { line, message }| format!("{}:{line}: {message}", self.file.display());
        CommandError::Failed(refusals.into_iter().map(with_location).collect::<Vec<_>>().join("\n"))
    }

    /// Plays the scenario, and cleans up however that ends.
    fn play_and_clean_up(&self, mut session: Session<Installed>, scenario: &Scenario) -> ExitCode {
        let passed = self.play(&mut session, scenario);
        if let Err(error) = &passed {
            output::error(error);
        }
        if !matches!(passed, Ok(true)) && !session.is_interrupted() {
            self.save_evidence(&session.cluster);
        }

        session.cluster.clean_up();
        match passed {
            _ if session.is_interrupted() => ExitCode::from(EXIT_INTERRUPTED),
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::FAILURE,
            Err(_) => ExitCode::from(EXIT_INVALID),
        }
    }

    fn play(&self, session: &mut Session<Installed>, scenario: &Scenario) -> Result<bool, RunError> {
        let seed = self.seed.unwrap_or_else(|| u64::from(std::process::id()));
        let mut rng = StdRng::seed_from_u64(seed);
        let probers = play::probers(scenario);
        session.cluster.create_prober()?;

        for step in &scenario.setup {
            session.sleep(Duration::ZERO)?;
            step.action.execute(session, &mut rng)?;
        }

        let limit = if session.cluster.creates_objects() { READY_LIMIT } else { PROBE_TIMEOUT };
        let advice = "Load the image with 'skein load', or choose the probes' image with --probe-image";
        readiness::wait(session, limit, advice, || {
            Ok(session
                .cluster
                .problems(|| probers.iter().filter_map(|prober| prober.check(session).err()).collect())?)
        })?;

        session.begin();
        let mut outcome = play::timeline(session, scenario, &probers, OnFailure::Stop, |action| {
            action.execute(session, &mut rng).map(drop)
        });
        let problems = session.cluster.stop_drills();
        if !problems.is_empty() {
            outcome.checks.push(Check::new("drills", "not all ended as planned".into(), problems, true));
        }

        Ok(play::report(session, &scenario.name, seed, outcome, &self.directory)?)
    }

    fn save_evidence(&self, cluster: &Installed) {
        let sections = EVIDENCE_COMMANDS.map(|args| {
            let text = cluster.skein(args, EVIDENCE_TIMEOUT).unwrap_or_else(|error| error.to_string());
            format!("--- skein {}\n{text}\n", args.join(" "))
        });
        let path = self.directory.join(EVIDENCE_FILE);

        let directory_result = path.parent().map_or(Ok(()), fs::create_dir_all);
        match directory_result.and_then(|()| fs::write(&path, sections.concat())) {
            Ok(()) => terminal::print(&format!("pods and events: {}", path.display())),
            Err(error) => output::warn(&format!("cannot write {}: {error}", path.display())),
        }
    }
}

fn gather_facts(client: &Client, status: &ClusterStatus) -> Result<Facts, CommandError> {
    let mut nodes = Vec::new();
    for member in &status.members {
        let Ok(IpAddr::V4(address)) = member.address.parse().map(|address: SocketAddr| address.ip()) else {
            return Err(CommandError::Failed(format!("{} has no IPv4 address to probe", member.name)));
        };

        let state = match member.state {
            MemberState::Alive => NodeState::Running,
            MemberState::AgentAway => NodeState::AgentStopped,
            _ => NodeState::Down,
        };

        nodes.push(NodeStatus { name: member.name.clone(), address, state });
    }

    nodes.sort_by(|a, b| a.name.cmp(&b.name));

    // Only a local address can be bound, unless the kernel is set to allow all.
    let local_nodes: Vec<_> =
        nodes.iter().filter(|node| UdpSocket::bind((node.address, 0)).is_ok()).collect();
    let local_node = match local_nodes[..] {
        _ if !client.is_remote() => Some(status.node.clone()),
        [node] => Some(node.name.clone()),
        _ => None,
    };

    Ok(Facts {
        nodes,
        voters: status.voters.clone(),
        leader: status.leader.clone(),
        local_node,
        has_socket: !client.is_remote(),
    })
}

/// Checks that the cluster would accept each drill from this user, and that no other is running.
async fn check_drills(client: &Client, plan: &Plan, facts: &Facts) -> Result<(), CommandError> {
    // The report needs the pods of all namespaces.
    client.get("/api/v1/pods?limit=1").await?;

    if plan.drills.is_empty() {
        return Ok(());
    }

    if let Some(drill) = chaos::list(client).await?.drills.first() {
        return Err(CommandError::Failed(format!(
            "a {} drill is running on {}: wait {}s, or end it with 'skein chaos stop'",
            drill.kind, drill.node, drill.remaining_seconds
        )));
    }

    let running_node =
        facts.nodes.iter().find(|node| node.state == NodeState::Running).map(|node| node.name.as_str());
    for drill in &plan.drills {
        let node = drill.node().or(running_node).unwrap_or_default().to_owned();
        // The plan has checked the quorum, for all drills together.
        let request =
            DrillRequest { kind: drill.kind, node, seconds: drill.seconds, force: true, dry_run: true };
        chaos::preview(client, &request).await?;
    }

    Ok(())
}

/// A run that cannot start must not leave an earlier run's verdict for CI to read.
fn remove_old_report(directory: &Path) -> Result<(), CommandError> {
    let files = RESULT_FILES.iter().chain([&EVIDENCE_FILE]).map(|name| directory.join(name));
    let files: Vec<PathBuf> = files.filter(|path| path.exists()).collect();

    let report = fs::read_to_string(directory.join("report.json")).unwrap_or_default();
    let is_report = report.parse::<Value>().is_ok_and(|report| report["failover"].is_array());
    if let Some(file) = files.iter().find(|file| !is_report && !file.ends_with(EVIDENCE_FILE)) {
        let message = format!("{} is not from an earlier run: choose another --directory", file.display());
        return Err(CommandError::Failed(message));
    }

    files
        .into_iter()
        .try_for_each(|path| fs::remove_file(&path).map_err(|cause| CommandError::File { path, cause }))
}

/// A flag that Ctrl-C, SIGTERM or a closed terminal sets.
fn on_interrupt() -> std::io::Result<Arc<AtomicBool>> {
    let interrupted = Arc::new(AtomicBool::new(false));
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
        let mut signals = signal(kind)?;
        let flag = interrupted.clone();
        spawn(async move {
            while signals.recv().await.is_some() {
                // A closing terminal can signal twice, which must not skip the cleanup.
                if kind == SignalKind::hangup() {
                    flag.store(true, std::sync::atomic::Ordering::Relaxed);
                } else {
                    interrupt(&flag);
                }
            }
        });
    }

    Ok(interrupted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_earlier_report_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let report = directory.path().join("report.json");
        fs::write(&report, "{}").unwrap();
        assert!(remove_old_report(directory.path()).is_err() && report.exists());

        fs::write(&report, r#"{"failover": []}"#).unwrap();
        assert!(remove_old_report(directory.path()).is_ok() && !report.exists());
    }
}
