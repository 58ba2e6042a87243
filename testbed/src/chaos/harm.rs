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
use rand::{Rng, SeedableRng};

use super::ChaosError;
use super::clients::Clients;
use super::cluster::Cluster;
use crate::Kind;

pub struct Harm<'a> {
    cluster: &'a Cluster,
    clients: &'a Clients<'a>,
    rng: SmallRng,
    drained: Option<usize>,
    /// The voter count currently differs from the initial one.
    pinned: bool,
    /// The distinct voter sets, sampled before each fault.
    pub voting: BTreeSet<Vec<usize>>,
    pub obeyed: Obeyed,
}

/// Which voter changes were observed to take effect.
#[derive(Debug, Clone, Copy, Default)]
pub struct Obeyed {
    /// A drained host was not a voter.
    pub drained: bool,
    /// The number of voters changed after another count was pinned.
    pub pinned: bool,
}

impl<'a> Harm<'a> {
    pub fn new(cluster: &'a Cluster, clients: &'a Clients<'a>, seed: u64) -> Harm<'a> {
        let rng = SmallRng::seed_from_u64(seed);
        Harm {
            cluster,
            clients,
            rng,
            drained: None,
            pinned: false,
            voting: BTreeSet::new(),
            obeyed: Obeyed::default(),
        }
    }

    /// Injects one fault, and ends it.
    pub fn once(&mut self) -> Result<(), ChaosError> {
        let voters = self.cluster.voting();
        // The list is empty if no host responded.
        if !voters.is_empty() {
            self.voting.insert(voters.clone());
            self.obeyed.drained |= self.drained.is_some_and(|host| !voters.contains(&host));
            self.obeyed.pinned |= self.pinned && voters.len() != self.cluster.voters;
        }

        let victim = self.victim();
        let name = self.cluster.host(victim).name().to_owned();
        let kinds = if self.cluster.len() > self.cluster.voters { 13 } else { 10 };
        match self.rng.random_range(0..kinds) {
            0..2 => {
                self.told(format!("kill -9 of {name}'s agent"));
                self.kill_agent(victim)?;
            }
            2 => {
                self.told("kill -9 of all agents".into());
                for index in 0..self.cluster.len() {
                    self.kill_agent(index)?;
                }
            }
            3..5 => {
                let pause = self.between(300, 4_000);
                self.told(format!("{name}'s agent paused for {pause:?}"));
                self.pause(victim, pause)?;
            }
            5 => {
                let downtime = self.between(200, 4_000);
                self.told(format!("{name} down for {downtime:?}"));

                let host = self.cluster.host(victim);
                host.kill(Kind::Silent)?;
                std::thread::sleep(downtime);
                host.boot()?;
                host.start_agent()?;
            }
            6..8 => self.part(victim)?,
            8 => {
                let other =
                    (victim + 1 + self.rng.random_range(0..self.cluster.len() - 1)) % self.cluster.len();
                let to = self.cluster.host(other).name();
                self.told(format!("all packets from {name} to {to} dropped"));
                self.cluster.bed.cut(&name, to)?;
                self.then_heal()?;
            }
            10..12 => self.drain_another(&voters)?,
            12 => self.pin_another()?,
            _ => {
                self.told(format!("{name} partitioned and paused"));
                self.isolate(victim)?;
                let pause = self.between(500, 2_500);
                self.pause(victim, pause)?;
                self.then_heal()?;
            }
        }

        let interval = self.between(50, 800);
        std::thread::sleep(interval);
        Ok(())
    }

    /// Undrains the drained host and restores the initial voter count.
    pub fn undo(&mut self) -> Result<(), ChaosError> {
        self.undrain()?;
        if self.pinned { self.pin_another() } else { Ok(()) }
    }

    /// Undrains the previously drained host and drains a voter, so that an observer takes its vote. The next fault
    /// overlaps with that change.
    fn drain_another(&mut self, voters: &[usize]) -> Result<(), ChaosError> {
        self.undrain()?;
        let Some(&voter) = voters.choose(&mut self.rng) else { return Ok(()) };
        let name = self.cluster.host(voter).name();
        self.told(format!("{name} drained"));
        self.cluster.type_somewhere(&["skein", "node", "drain", name])?;
        self.drained = Some(voter);

        Ok(())
    }

    fn undrain(&mut self) -> Result<(), ChaosError> {
        let Some(index) = self.drained.take() else { return Ok(()) };
        let name = self.cluster.host(index).name();
        self.told(format!("{name} no longer drained"));
        self.cluster.type_somewhere(&["skein", "node", "undrain", name])
    }

    /// Toggles the voter count between one and several.
    fn pin_another(&mut self) -> Result<(), ChaosError> {
        let usual = self.cluster.voters;
        let count = match (self.pinned, usual) {
            (true, _) => usual,
            (false, 1) => 3.min(self.cluster.len()),
            (false, _) => 1,
        };

        self.told(format!("voter count set to {count}"));
        self.pinned = !self.pinned;
        self.cluster.type_somewhere(&["skein", "cluster", "voters", &count.to_string()])
    }

    /// Picks the leader half of the time, and otherwise a random host.
    fn victim(&mut self) -> usize {
        let leader = if self.rng.random_bool(0.5) { self.cluster.leader() } else { None };
        let other = self.rng.random_range(0..self.cluster.len());
        leader.unwrap_or(other)
    }

    fn between(&mut self, min_ms: u64, max_ms: u64) -> Duration {
        Duration::from_millis(self.rng.random_range(min_ms..max_ms))
    }

    fn told(&self, what: String) {
        self.clients.fault(what);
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
        let names: Vec<&str> = self.cluster.bed.hosts().iter().map(|host| host.name()).collect();
        let others: Vec<&str> =
            names.iter().enumerate().filter(|(at, _)| *at != index).map(|(_, name)| *name).collect();
        Ok(self.cluster.bed.partition(&[&[names[index]], &others])?)
    }

    /// Isolates the victim, or splits the hosts into two random groups.
    fn part(&mut self, victim: usize) -> Result<(), ChaosError> {
        if self.rng.random_bool(0.5) {
            self.told(format!("{} partitioned", self.cluster.host(victim).name()));
            self.isolate(victim)?;
        } else {
            let mut names: Vec<&str> = self.cluster.bed.hosts().iter().map(|host| host.name()).collect();
            names.shuffle(&mut self.rng);
            let at = self.rng.random_range(1..names.len());
            let (left, right) = names.split_at(at);
            self.told(format!("{} partitioned from {}", left.join(" "), right.join(" ")));
            self.cluster.bed.partition(&[left, right])?;
        }

        self.then_heal()
    }

    fn then_heal(&mut self) -> Result<(), ChaosError> {
        let length = self.between(300, 5_000);
        std::thread::sleep(length);
        Ok(self.cluster.bed.heal()?)
    }
}
