//! Resolves a fault's targets and applies it.

use std::time::Duration;

use rand::Rng;
use rand::seq::IndexedRandom;
use scenario::cluster::Applied;
use scenario::cluster::NodeState::{self, AgentStopped, Down, Paused, Running};
use scenario::fault::{Fault, Group, Target};

use super::driver::TIMEOUT;
use super::error::ClusterError;
use super::full_disk::FillOutcome;
use super::network::Partition;
use super::nodes::{Node, Nodes, in_parallel};
use crate::host::Host;

const AWAKE_STATES: &[NodeState] = &[Running, AgentStopped];
const POWERED_STATES: &[NodeState] = &[Running, AgentStopped, Paused];
const STOPPED_STATES: &[NodeState] = &[Down, AgentStopped];
const PRESENT_STATES: &[NodeState] = &[Running, AgentStopped, Paused, Down];
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

impl Nodes {
    pub fn inject(&self, fault: &Fault, rng: &mut impl Rng) -> Result<Applied, ClusterError> {
        fault.validate().map_err(ClusterError::InvalidFault)?;
        let injection_guard = self.injection_lock.lock();

        let mut fault = fault.clone();
        let mut hosts = self.resolve_targets(&mut fault, rng)?;
        let mut description = fault.to_string();
        match &fault {
            Fault::Partition { groups, one_way, port, .. } => {
                let present_nodes =
                    self.nodes().into_iter().filter(|node| PRESENT_STATES.contains(&node.state));
                if groups.len() == 1 && hosts.len() == present_nodes.count() {
                    let message = "a group of all nodes is cut off from none: separate groups with spaces";
                    return Err(ClusterError::InvalidFault(message.into()));
                }

                let groups =
                    groups.iter().map(|Group(targets)| targets.iter().map(Target::to_string).collect());
                let groups = groups.collect();
                let description = description.clone();
                self.network.add_partition(Partition {
                    groups,
                    one_way: *one_way,
                    port: *port,
                    description,
                })?;
            }
            Fault::Start { .. } => in_parallel(&hosts, |host| self.start(host))?,
            Fault::Heal { all: targets } => {
                hosts = self.heal(*targets)?;
                self.delete_leftover_ballast();
                self.end_leaks();
            }
            Fault::FillDisk { .. } => {
                for host in &hosts {
                    if self.fill_disk(host)? == FillOutcome::OnlyDisk {
                        description += " (its store is not full yet: the cluster's writes do not reach it)";
                    }
                }
            }
            Fault::Add => {
                let host = self.boot_new_node()?;
                // Other faults, above all `heal`, must not wait for a join or a drain.
                drop(injection_guard);
                self.join_new_node(host, &[])?;
                description = format!("add {}", host.name());
                hosts.push(host);
            }
            Fault::Remove { .. } => {
                drop(injection_guard);
                for host in &hosts {
                    self.remove(host)?;
                }
            }
            _ => {
                for host in &hosts {
                    self.apply(&fault, host)?;
                }
            }
        }

        Ok(Applied { description, nodes: hosts.iter().map(|host| host.name().to_owned()).collect() })
    }

    /// Replaces each target by a node's name, and returns those nodes.
    fn resolve_targets(&self, fault: &mut Fault, rng: &mut impl Rng) -> Result<Vec<&Host>, ClusterError> {
        let (mut targets, states): (Vec<&mut Target>, _) = match fault {
            Fault::Start { target: None } => return Ok(self.hosts_in(STOPPED_STATES)),
            Fault::Resume { target: None } => return Ok(self.hosts_in(&[Paused])),
            Fault::Heal { .. } | Fault::Add => return Ok(Vec::new()),
            Fault::Start { target: Some(target) } => (vec![target], STOPPED_STATES),
            Fault::Resume { target: Some(target) } => (vec![target], &[Paused][..]),
            Fault::Kill { target } | Fault::Reboot { target } => (vec![target], POWERED_STATES),
            Fault::StopAgent { target } => (vec![target], &[Running][..]),
            Fault::Pause { target }
            | Fault::SlowDisk { target, .. }
            | Fault::SlowCpu { target, .. }
            | Fault::FillDisk { target }
            | Fault::FillMemory { target, .. }
            | Fault::RemoveAddress { target }
            | Fault::Clock { target, .. } => (vec![target], AWAKE_STATES),
            Fault::Loss { target, .. } | Fault::Delay { target, .. } | Fault::Remove { target } => {
                (vec![target], PRESENT_STATES)
            }
            Fault::Partition { groups, .. } => {
                (groups.iter_mut().flat_map(|group| &mut group.0).collect(), PRESENT_STATES)
            }
        };

        // The most specific targets choose first.
        targets.sort_by_key(|target| (**target == Target::Random, **target == Target::Follower));

        let mut hosts: Vec<&Host> = Vec::new();
        for target in targets {
            let name = self.choose_node(target, states, &hosts, rng)?;
            let (host, state) = self.find(&name)?;
            if !states.contains(&state) {
                return Err(ClusterError::State { node: name, state });
            }

            if hosts.iter().any(|chosen_host| chosen_host.name() == name) {
                return Err(ClusterError::InvalidFault(format!(
                    "{name} is the leader and also listed by name"
                )));
            }

            *target = Target::Name(name);
            hosts.push(host);
        }

        Ok(hosts)
    }

    fn choose_node(
        &self,
        target: &Target,
        states: &[NodeState],
        chosen_hosts: &[&Host],
        rng: &mut impl Rng,
    ) -> Result<String, ClusterError> {
        let available_names = |states: &[NodeState]| -> Vec<String> {
            let names = self.hosts_in(states).into_iter().map(|host| host.name().to_owned());
            names.filter(|name| chosen_hosts.iter().all(|host| host.name() != name)).collect()
        };

        let leader_and_voters = || {
            if self.serving_hosts().is_empty() {
                return Err(ClusterError::NoAgent);
            }

            let no_leader =
                || ClusterError::Unexpected("name a node instead, or run 'heal --all'".to_owned());
            self.retry_until_ok("a leader", || self.leader_and_voters().ok_or_else(no_leader))
        };

        let candidates = match target {
            Target::Name(name) => return Ok(name.clone()),
            Target::Leader => return Ok(leader_and_voters()?.0),
            Target::Follower => {
                let (leader, voters) = leader_and_voters()?;
                let followers = available_names(&[Running]).into_iter().filter(|name| *name != leader);
                let (voter_names, observer_names): (Vec<_>, Vec<_>) =
                    followers.partition(|name| voters.contains(name));
                if voter_names.is_empty() { observer_names } else { voter_names }
            }
            // A network fault on a powered-off node would have no effect.
            Target::Random => available_names(if states == PRESENT_STATES { AWAKE_STATES } else { states }),
        };

        candidates.choose(rng).cloned().ok_or_else(|| ClusterError::NoTarget(target.to_string()))
    }

    fn apply(&self, fault: &Fault, host: &Host) -> Result<(), ClusterError> {
        match fault {
            Fault::Kill { .. } => self.power_off(host),
            Fault::Reboot { .. } => self.power_off(host).and_then(|()| self.power_on(host)),
            Fault::Pause { .. } => {
                self.with_record(host, |node| node.paused = true);
                self.network.set_silent(host.name(), true)?;
                self.driver.set_paused(host, true)
            }
            Fault::Resume { .. } => self.resume(host),
            Fault::StopAgent { .. } => {
                self.driver.stop_agent(host)?;
                self.with_record(host, |node| node.agent_stopped = true);
                Ok(())
            }
            Fault::Loss { share, .. } => self.network.set_loss(host.name(), *share),
            Fault::Delay { time, .. } => self.network.set_delay(host.name(), *time),
            Fault::RemoveAddress { .. } => self.remove_address(host),
            Fault::SlowDisk { time, .. } => {
                self.with_record(host, |node| node.slow_disk = Some(*time).filter(|time| !time.0.is_zero()));
                self.apply_hardware_faults(host)
            }
            Fault::SlowCpu { share, .. } => {
                self.with_record(host, |node| node.slow_cpu = Some(*share).filter(|share| share.0 > 0.0));
                self.apply_hardware_faults(host)
            }
            Fault::FillMemory { rate, .. } => self.fill_memory(host, *rate),
            Fault::Clock { offset, .. } => self.offset_clock(host, *offset),
            Fault::Start { .. }
            | Fault::FillDisk { .. }
            | Fault::Partition { .. }
            | Fault::Heal { .. }
            | Fault::Add
            | Fault::Remove { .. } => Ok(()),
        }
    }

    fn power_off(&self, host: &Host) -> Result<(), ClusterError> {
        if self.driver.is_on(host) {
            self.driver.power_off(host)?;
        }
        self.network.set_silent(host.name(), false)
    }

    fn start(&self, host: &Host) -> Result<(), ClusterError> {
        if self.driver.is_on(host) { self.start_agent(host) } else { self.power_on(host) }
    }

    fn resume(&self, host: &Host) -> Result<(), ClusterError> {
        self.network.set_silent(host.name(), false)?;
        self.driver.set_paused(host, false)?;
        self.with_record(host, |node| node.paused = false);
        self.apply_hardware_faults(host)?;
        self.apply_clock_fault(host)
    }

    /// Returns the nodes that it started or resumed.
    fn heal(&self, restarts_nodes: bool) -> Result<Vec<&Host>, ClusterError> {
        self.network.heal()?;
        self.restore_addresses()?;
        for node in self.records.lock().iter_mut() {
            node.slow_disk = None;
            node.slow_cpu = None;
            node.full_disk = false;
            node.clock = None;
        }
        for host in self.hosts_in(AWAKE_STATES) {
            self.apply_hardware_faults(host)?;
            self.apply_clock_fault(host)?;
        }

        if !restarts_nodes {
            return Ok(Vec::new());
        }

        let stopped_hosts = self.hosts_in(&[Paused, Down, AgentStopped]);
        for host in self.hosts_in(&[Paused]) {
            self.resume(host)?;
        }
        in_parallel(self.hosts_in(STOPPED_STATES), |host| self.start(host))?;
        Ok(stopped_hosts)
    }

    /// Like [`Fault::Add`]. Returns the node's name.
    pub fn add_witness(&self) -> Result<String, ClusterError> {
        let injection_guard = self.injection_lock.lock();
        let host = self.boot_new_node()?;
        drop(injection_guard);

        self.join_new_node(host, &["--witness"])?;
        Ok(host.name().into())
    }

    fn boot_new_node(&self) -> Result<&Host, ClusterError> {
        let hosts = self.testbed.hosts();
        let count = self.records.lock().len();
        let no_name_left =
            || ClusterError::InvalidFault(format!("all {count} node names are used: start a new cluster"));
        let host = hosts.get(count).ok_or_else(no_name_left)?;

        // It counts as removed until it has joined, so it is neither queried nor chosen as a target.
        self.records.lock().push(Node { removed: true, ..Node::default() });
        self.power_on(host).inspect_err(|_| drop(self.discard(host)))?;

        Ok(host)
    }

    fn join_new_node(&self, host: &Host, join_flags: &[&str]) -> Result<(), ClusterError> {
        if !self.is_bare {
            self.join(host, join_flags).inspect_err(|_| drop(self.discard(host)))?;
        }

        self.with_record(host, |node| node.removed = false);
        if self.is_bare { Ok(()) } else { self.wait_ready(host) }
    }

    fn remove(&self, host: &Host) -> Result<(), ClusterError> {
        let name = host.name();
        let other = || {
            let no_other_node =
                || ClusterError::InvalidFault(format!("no other node is running to remove {name}"));
            self.serving_hosts().into_iter().find(|other| other.name() != name).ok_or_else(no_other_node)
        };
        let member = other()?;
        let is_member = || {
            let status = self.query_json(other()?, &["cluster", "status"])?;
            let members = status["members"].as_array();
            Ok::<_, ClusterError>(
                members.is_none_or(|members| members.iter().any(|member| member["name"] == name)),
            )
        };

        if self.find(name)?.1 == Running && is_member()? {
            let timeout = self.scaled(DRAIN_TIMEOUT);
            let seconds = format!("{}s", timeout.as_secs());
            let drain = ["skein", "node", "drain", name, "--force", "--timeout", &seconds];
            self.driver.run_ok(member, &drain, &[], timeout + TIMEOUT).inspect_err(|_| {
                let _ = self.driver.run(member, &["skein", "uncordon", name], &[], self.scaled(TIMEOUT));
            })?;
        }

        self.retry_until_ok(&format!("the removal of {name}"), || {
            let removal_result = self.driver.run_ok(
                other()?,
                &["skein", "node", "rm", name, "--force"],
                &[],
                self.scaled(TIMEOUT),
            );

            // An earlier attempt may have succeeded although its response was lost.
            removal_result.map(drop).or_else(|error| if is_member()? { Err(error) } else { Ok(()) })
        })?;

        let _injecting = self.injection_lock.lock();
        self.discard(host)
    }

    fn discard(&self, host: &Host) -> Result<(), ClusterError> {
        self.with_record(host, |node| *node = Node { removed: true, ..Node::default() });
        self.power_off(host)?;
        let _ = std::fs::remove_file(host.disk_path());
        self.network.forget(host.name())
    }
}
