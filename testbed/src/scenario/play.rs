//! The phases of a scenario and of a chaos run: deploy, observe in the background, inject faults, and check.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use scenario::checks::{Budget, budget, steps};
use scenario::file::Scenario;
use scenario::observer::Observer;
use scenario::play::{OnFailure, Outcome, probers, results, samples, timeline};
use scenario::probe::Origin;
use scenario::step::Action;
use serde_json::json;

use super::checks::{self, Histories};
use super::deploy;
use super::diagnosis::Sampler;
use super::freshness::Freshness;
use super::greedy::GreedyClient;
use super::nemesis::Nemesis;
use super::plan::Plan;
use super::sabotage::Sabotage;
use super::session::{RunError, Session, StopOnDrop};
use super::workloads::{self, Workloads};
use crate::clock;

const SABOTAGE_SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Chaos<'a> {
    pub seed: u64,
    pub duration: Duration,
    pub budget: Budget,
    pub sabotage: &'a [Sabotage],
    pub has_slow_cpu: bool,
    pub removes_addresses: bool,
    pub has_greedy_client: bool,
    /// The application comes from a scenario file.
    pub has_own_application: bool,
    /// How far the nodes' clocks may differ.
    pub skew_ms: u64,
}

impl Chaos<'_> {
    pub fn plan(&self, nodes: usize) -> Plan {
        Plan::new(self.seed, nodes)
            .with_slow_cpu(self.has_slow_cpu)
            .with_address_removal(self.removes_addresses)
            .with_outage_budget(self.has_budget())
    }

    fn has_budget(&self) -> bool {
        self.budget != Budget::default()
    }
}

pub fn scenario(
    session: &mut Session,
    scenario: &Scenario,
    seed: u64,
    has_greedy_client: bool,
) -> Result<Outcome, RunError> {
    let mut rng = StdRng::seed_from_u64(seed);
    let probers = probers(scenario);
    let needs_prober_pod = probers.iter().any(|prober| prober.probe.from == Origin::Cluster);
    deploy::install(session, scenario, needs_prober_pod, &mut rng)?;
    let checks_freshness = scenario.timeline.iter().any(|step| matches!(step.action, Action::CheckFreshness));
    let freshness = checks_freshness.then(|| Freshness::install(session)).transpose()?;
    let greedy_client = has_greedy_client.then(|| GreedyClient::install(session)).transpose()?;
    deploy::wait_until_ready(session, &probers)?;
    session.begin();

    let session = &*session;
    let mut changes = Vec::new();
    let execute = |action: &Action| match (action, &freshness) {
        (Action::CheckFreshness, Some(freshness)) => {
            changes.push(freshness.make_change(session)?);
            Ok(())
        }
        _ => action.execute(session, &mut rng).map(drop),
    };

    let stop = AtomicBool::new(false);
    let mut outcome = clock::threads(|scope| {
        let _stop = StopOnDrop(&stop);
        if let Some(client) = &greedy_client {
            scope.spawn(|| client.run(session, scenario.duration, &stop));
        }
        timeline(session, scenario, &probers, OnFailure::Continue, execute)
    });

    if let Some(client) = &greedy_client {
        client.add_results(&mut outcome);
    }
    if checks_freshness {
        outcome.checks.push(checks::freshness(&changes));
        outcome.histories["changes"] = json!(changes);
    }
    Ok(outcome)
}

pub fn chaos(session: &mut Session, scenario: &Scenario, chaos: &Chaos<'_>) -> Result<Outcome, RunError> {
    let mut rng = StdRng::seed_from_u64(chaos.seed);
    let probers = probers(scenario);

    let mut histories = Histories::default();
    for node in session.cluster.nodes() {
        histories.before.insert(node.name.clone(), workloads::resources(session, &node.name)?);
    }

    deploy::install(session, scenario, true, &mut rng)?;
    let workloads = Workloads::install(session, histories)?;
    let greedy_client = chaos.has_greedy_client.then(|| GreedyClient::install(session)).transpose()?;
    deploy::wait_until_ready(session, &probers)?;

    let flood = chaos.has_greedy_client.then_some(chaos.duration);
    let sampler = Sampler::prepare(session, workloads.database_address(), chaos.has_own_application, flood)?;
    session.begin();

    let session = &*session;
    let stop = AtomicBool::new(false);
    let observer = Observer::default();
    let workloads = &workloads;
    let observer = &observer;
    let sampler = &sampler;
    let probers = &probers[..];

    let mut nemesis = Nemesis {
        session,
        observer,
        workloads,
        sampler,
        probers,
        rng,
        executed_steps: 0,
        failures: Vec::new(),
    };
    let (play_result, duration_ms) = clock::threads(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| observer.run(session, probers, &stop));
        scope.spawn(|| workloads.run(session, observer, &stop));
        scope.spawn(|| sampler.run(session, &stop));
        if let Some(client) = &greedy_client {
            scope.spawn(|| client.run(session, chaos.duration, &stop));
        }
        (play_episodes(&mut nemesis, scenario.nodes, chaos), session.now_ms())
    });

    let probes = results(probers, duration_ms);
    let run_checks = || {
        let mut checks = checks::check_all(&workloads.histories.lock(), duration_ms, chaos.skew_ms);
        checks.push(sampler.check(probers));
        if chaos.has_budget() {
            checks.extend(probes.iter().map(|probe| budget(probe, chaos.budget)));
        }
        checks
    };

    let final_result = play_result.and_then(|()| {
        session.note("reading back all writes and images".to_owned());
        workloads.read_back(session);

        // Looking for leaks deletes all pods, and with them the evidence of another failure.
        if chaos.sabotage.is_empty() && run_checks().iter().any(|check| !check.details.is_empty()) {
            return Ok(());
        }

        session.note("deleting all pods to look for leaks".to_owned());
        nemesis.tolerate(workloads.record_leftovers(session))?;
        nemesis.tolerate(workloads.record_progress_and_alarms(session))
    });

    let mut checks = run_checks();
    checks.push(steps(nemesis.executed_steps, nemesis.failures, final_result.is_err()));

    let histories = json!({"probes": samples(probers), "workloads": &*workloads.histories.lock(), "diagnosis": sampler.history()});
    let mut outcome = Outcome { duration_ms, probes, checks, histories };
    if let Some(client) = &greedy_client {
        client.add_results(&mut outcome);
    }

    Ok(outcome)
}

fn play_episodes(nemesis: &mut Nemesis<'_>, nodes: usize, chaos: &Chaos<'_>) -> Result<(), RunError> {
    let session = nemesis.session;
    let workloads = nemesis.workloads;
    let sabotage = |is_before_episodes: bool| {
        let mut due_sabotages =
            chaos.sabotage.iter().filter(|sabotage| sabotage.comes_first() == is_before_episodes);
        due_sabotages.try_for_each(|sabotage| sabotage.apply(session, workloads))
    };
    nemesis.tolerate(sabotage(true))?;

    for (index, episode) in chaos.plan(nodes).enumerate() {
        session.note(format!("episode {}", index + 1));
        if !nemesis.play(&episode)? || Duration::from_millis(session.now_ms()) >= chaos.duration {
            break;
        }
    }

    if !chaos.sabotage.is_empty() {
        nemesis.tolerate(sabotage(false))?;
        let settling = nemesis.settle(SABOTAGE_SETTLE_TIMEOUT)?;

        if chaos.sabotage.contains(&Sabotage::Diagnosis) {
            nemesis.sampler.await_empty_list(session, settling.end_ms, SABOTAGE_SETTLE_TIMEOUT)?;
        }
    }

    Ok(())
}
