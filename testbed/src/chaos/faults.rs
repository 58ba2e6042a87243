//! Seeded fault injection: kills and pauses agents, kills and boots hosts, and partitions and heals the
//! network. With more hosts than voters, it also drains voters and changes the voter count.
//!
//! At most a minority of the hosts is down at once, so the run makes progress. All agents may be killed
//! together, because their data survives.

use std::collections::BTreeSet;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::ChaosError;
use super::clients::Clients;
use super::cluster::Cluster;
use crate::KillMode;

pub struct FaultInjector<'a> {
    cluster: &'a Cluster,
    clients: &'a Clients<'a>,
    rng: SmallRng,
    drained_host: Option<usize>,
    /// The voter count currently differs from the initial one.
    is_pinned: bool,
    /// The distinct voter sets, sampled before each fault.
    pub voter_sets: BTreeSet<Vec<usize>>,
    pub voter_changes: AppliedVoterChanges,
}

/// Which voter changes were observed to take effect.
#[derive(Debug, Clone, Copy, Default)]
pub struct AppliedVoterChanges {
    /// A drained host was not a voter.
    pub drained: bool,
    /// The number of voters changed after another count was pinned.
    pub pinned: bool,
}

impl<'a> FaultInjector<'a> {
    pub fn new(cluster: &'a Cluster, clients: &'a Clients<'a>, seed: u64) -> FaultInjector<'a> {
        let rng = SmallRng::seed_from_u64(seed);
        FaultInjector {
            cluster,
            clients,
            rng,
            drained_host: None,
            is_pinned: false,
            voter_sets: BTreeSet::new(),
            voter_changes: AppliedVoterChanges::default(),
        }
    }

    /// Injects one fault, and ends it.
    pub fn inject_one(&mut self) -> Result<(), ChaosError> {
        let voters = self.cluster.voter_indexes();
        // The list is empty if no host responded.
        if !voters.is_empty() {
            self.voter_sets.insert(voters.clone());
            self.voter_changes.drained |= self.drained_host.is_some_and(|host| !voters.contains(&host));
            self.voter_changes.pinned |= self.is_pinned && voters.len() != self.cluster.voter_count;
        }

        let victim = self.choose_victim();
        let name = self.cluster.host(victim).name().to_owned();
        // The last three kinds change the voters, which needs a host that is not one.
        let kind_count = if self.cluster.len() > self.cluster.voter_count { 13 } else { 10 };
        match self.rng.random_range(0..kind_count) {
            0..2 => {
                self.record(format!("kill -9 of {name}'s agent"));
                self.kill_agent(victim)?;
            }
            2 => {
                self.record("kill -9 of all agents".into());
                for index in 0..self.cluster.len() {
                    self.kill_agent(index)?;
                }
            }
            3..5 => {
                let pause = self.random_duration(300, 4_000);
                self.record(format!("{name}'s agent paused for {pause:?}"));
                self.pause(victim, pause)?;
            }
            5 => {
                let downtime = self.random_duration(200, 4_000);
                self.record(format!("{name} down for {downtime:?}"));

                let host = self.cluster.host(victim);
                host.kill(KillMode::Silent)?;
                std::thread::sleep(downtime);
                host.boot()?;
                host.start_agent()?;
            }
            6..8 => self.partition(victim)?,
            8 => {
                let receiver =
                    (victim + 1 + self.rng.random_range(0..self.cluster.len() - 1)) % self.cluster.len();
                let receiver_name = self.cluster.host(receiver).name();
                self.record(format!("all packets from {name} to {receiver_name} dropped"));
                self.cluster.testbed.cut(&name, receiver_name)?;
                self.wait_and_heal()?;
            }
            10..12 => self.drain_another(&voters)?,
            12 => self.toggle_voter_count()?,
            _ => {
                self.record(format!("{name} partitioned and paused"));
                self.isolate(victim)?;
                let pause = self.random_duration(500, 2_500);
                self.pause(victim, pause)?;
                self.wait_and_heal()?;
            }
        }

        let interval = self.random_duration(50, 800);
        std::thread::sleep(interval);
        Ok(())
    }

    /// Undrains the drained host and restores the initial voter count.
    pub fn restore_voters(&mut self) -> Result<(), ChaosError> {
        self.undrain()?;
        if self.is_pinned { self.toggle_voter_count() } else { Ok(()) }
    }

    /// Undrains the previously drained host and drains a voter, so that an observer takes its vote. The next fault
    /// overlaps with that change.
    fn drain_another(&mut self, voters: &[usize]) -> Result<(), ChaosError> {
        self.undrain()?;
        let Some(&voter) = voters.choose(&mut self.rng) else { return Ok(()) };
        let name = self.cluster.host(voter).name();
        self.record(format!("{name} drained"));
        self.cluster.run_on_any_host(&["skein", "node", "drain", name])?;
        self.drained_host = Some(voter);

        Ok(())
    }

    fn undrain(&mut self) -> Result<(), ChaosError> {
        let Some(index) = self.drained_host.take() else { return Ok(()) };
        let name = self.cluster.host(index).name();
        self.record(format!("{name} no longer drained"));
        self.cluster.run_on_any_host(&["skein", "node", "undrain", name])
    }

    /// Toggles the voter count between one and several.
    fn toggle_voter_count(&mut self) -> Result<(), ChaosError> {
        let initial_count = self.cluster.voter_count;
        let count = match (self.is_pinned, initial_count) {
            (true, _) => initial_count,
            (false, 1) => 3.min(self.cluster.len()),
            (false, _) => 1,
        };

        self.record(format!("voter count set to {count}"));
        self.is_pinned = !self.is_pinned;
        self.cluster.run_on_any_host(&["skein", "cluster", "voters", &count.to_string()])
    }

    /// Picks the leader half of the time, and otherwise a random host.
    fn choose_victim(&mut self) -> usize {
        let leader = if self.rng.random_bool(0.5) { self.cluster.leader_index() } else { None };
        let random_host = self.rng.random_range(0..self.cluster.len());
        leader.unwrap_or(random_host)
    }

    fn random_duration(&mut self, min_ms: u64, max_ms: u64) -> Duration {
        Duration::from_millis(self.rng.random_range(min_ms..max_ms))
    }

    fn record(&self, what: String) {
        self.clients.record_fault(what);
    }

    fn kill_agent(&self, index: usize) -> Result<(), ChaosError> {
        Ok(self.cluster.host(index).kill_agent(Signal::SIGKILL)?)
    }

    fn pause(&self, index: usize, length: Duration) -> Result<(), ChaosError> {
        let host = self.cluster.host(index);
        let Some(inner_pid) = host.agent_pid()? else { return Ok(()) };
        let Some(pid) = host.machine_pid(inner_pid)? else { return Ok(()) };
        let _ = kill(Pid::from_raw(pid), Signal::SIGSTOP);
        std::thread::sleep(length);

        let _ = kill(Pid::from_raw(pid), Signal::SIGCONT);
        Ok(())
    }

    fn isolate(&self, index: usize) -> Result<(), ChaosError> {
        let names: Vec<&str> = self.cluster.testbed.hosts().iter().map(|host| host.name()).collect();
        let others: Vec<&str> = names
            .iter()
            .enumerate()
            .filter(|(position, _)| *position != index)
            .map(|(_, name)| *name)
            .collect();
        Ok(self.cluster.testbed.partition(&[&[names[index]], &others])?)
    }

    /// Isolates the victim, or splits the hosts into two random groups.
    fn partition(&mut self, victim: usize) -> Result<(), ChaosError> {
        if self.rng.random_bool(0.5) {
            self.record(format!("{} partitioned", self.cluster.host(victim).name()));
            self.isolate(victim)?;
        } else {
            let mut names: Vec<&str> = self.cluster.testbed.hosts().iter().map(|host| host.name()).collect();
            names.shuffle(&mut self.rng);
            let split_index = self.rng.random_range(1..names.len());
            let (left, right) = names.split_at(split_index);
            self.record(format!("{} partitioned from {}", left.join(" "), right.join(" ")));
            self.cluster.testbed.partition(&[left, right])?;
        }

        self.wait_and_heal()
    }

    fn wait_and_heal(&mut self) -> Result<(), ChaosError> {
        let length = self.random_duration(300, 5_000);
        std::thread::sleep(length);
        Ok(self.cluster.testbed.heal()?)
    }
}
