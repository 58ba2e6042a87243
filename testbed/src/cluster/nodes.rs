//! The state of a cluster's nodes: booting and joining them, and choosing which one to query.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use scenario::cluster::{NodeState, NodeStatus};
use scenario::fault::{Percent, Span};
use serde_json::Value;

use super::driver::{Driver, DriverKind, TIMEOUT};
use super::error::ClusterError;
use super::network::Network;
use super::wrong_clock::WrongClock;
use crate::formation::{Formation, init_command};
use crate::host::Host;
use crate::testbed::Testbed;
use crate::testbed::switch::Segment;
use crate::{clock, slowdown};

pub const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The faults and changes that have been applied to a node.
#[derive(Debug, Clone, Default)]
pub struct Node {
    pub paused: bool,
    pub agent_stopped: bool,
    pub removed: bool,
    pub slow_disk: Option<Span>,
    pub slow_cpu: Option<Percent>,
    pub full_disk: bool,
    /// The rate of `fill-memory`, until its pod is deleted.
    pub leak: Option<u16>,
    /// The file that fills the disk exists. It outlasts `full_disk` if the node was off during `heal`.
    pub has_filler: bool,
    pub clock: Option<WrongClock>,
    pub lacks_address: bool,
}

/// The fields are dropped in this order.
pub struct Nodes {
    pub network: Network,
    pub driver: Box<dyn Driver>,
    pub testbed: Arc<Testbed>,
    /// In the order of `testbed.hosts()`. Never locked while waiting for a node.
    pub records: Mutex<Vec<Node>>,
    /// Held while a fault is applied.
    pub injection_lock: Mutex<()>,
    /// The object that `fill-disk` writes could not be deleted yet.
    pub has_ballast: Mutex<bool>,
    pub driver_kind: DriverKind,
    pub is_bare: bool,
}

/// Acts on all nodes at once, and returns the first error after all have finished.
pub fn in_parallel<T: Send>(
    nodes: impl IntoIterator<Item = T>,
    action: impl Fn(T) -> Result<(), ClusterError> + Sync,
) -> Result<(), ClusterError> {
    clock::threads(|scope| {
        let threads: Vec<_> = nodes.into_iter().map(|node| scope.spawn(|| action(node))).collect();
        for thread in threads {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        Ok(())
    })
}

impl Formation for Nodes {
    type Error = ClusterError;

    fn retry(&self, what: &str, attempt: impl Fn() -> Result<(), String>) -> Result<(), ClusterError> {
        self.retry_until_ok(what, || attempt().map_err(ClusterError::Unexpected))
    }

    /// A status without a leader does not count, because a fault may target the leader right after the start.
    fn status_on(&self, host: &Host) -> Option<Value> {
        self.query_json(host, &["cluster", "status"]).ok().filter(|status| status["leader"].is_string())
    }

    fn unexpected_output(message: String) -> ClusterError {
        ClusterError::Unexpected(message)
    }

    fn run_on(&self, host: &Host, argv: &[&str]) -> Result<String, ClusterError> {
        self.driver.run_ok(host, argv, &[], self.scaled(TIMEOUT))
    }

    fn report_joined(&self, host: &Host) {
        self.driver.report(host, "joined");
    }
}

impl Nodes {
    pub fn form(&self, count: usize) -> Result<(), ClusterError> {
        let hosts = &self.testbed.hosts()[..count];
        in_parallel(hosts, |host| self.power_on(host))?;

        // The others then choose that network by themselves.
        let mut init = init_command();
        if hosts[0].cluster_segment() == Segment::Second {
            init.extend(["--interface", Segment::Second.interface()]);
        }

        self.init_and_join(hosts, &init)?;
        for host in hosts {
            self.wait_ready(host)?;
        }

        self.wait_for_voter_count(&hosts[0], raft_store::autopilot::wanted_voters(count, None))
    }

    /// Boots a node and waits until its agent listens.
    pub fn power_on(&self, host: &Host) -> Result<(), ClusterError> {
        self.with_record(host, |node| {
            node.paused = false;
            node.agent_stopped = false;
        });
        self.driver.power_on(host)?;
        self.network.reapply()?;
        self.apply_clock_fault(host)?;
        self.apply_hardware_faults(host)?;

        if self.lacks_address(host) {
            host.remove_cluster_address()?;
        }
        if self.with_record(host, |node| node.full_disk) {
            // The power cut freed the space of everything that it lost.
            self.take_free_space(host)?;
        }

        if self.is_bare { Ok(()) } else { self.start_agent(host) }
    }

    pub fn start_agent(&self, host: &Host) -> Result<(), ClusterError> {
        self.driver.start_agent(host)?;
        self.with_record(host, |node| node.agent_stopped = false);
        self.wait_for_agent(host)?;

        self.driver.report(host, "agent started");
        Ok(())
    }

    pub fn join(&self, host: &Host, join_flags: &[&str]) -> Result<(), ClusterError> {
        let member = self.serving_hosts().into_iter().find(|other| other.name() != host.name());
        let command = self.create_join_command(member.ok_or(ClusterError::NoAgent)?, &[])?;

        let argv: Vec<&str> = command.iter().map(String::as_str).chain(join_flags.iter().copied()).collect();
        self.run_on(host, &argv)?;

        self.report_joined(host);
        Ok(())
    }

    pub fn wait_ready(&self, host: &Host) -> Result<(), ClusterError> {
        self.retry_until_ok(&format!("{} to be Ready", host.name()), || {
            let node = self.query_json(host, &["get", "node", host.name()])?;
            let conditions = &node["status"]["conditions"];
            let mut entries = conditions.as_array().into_iter().flatten();
            let is_ready =
                entries.any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
            if is_ready { Ok(()) } else { Err(ClusterError::Unexpected(conditions.to_string())) }
        })?;

        self.driver.report(host, "Ready");
        Ok(())
    }

    /// Retries until `attempt` succeeds. A timeout reports its last error.
    pub fn retry_until_ok<T>(
        &self,
        what: &str,
        mut attempt: impl FnMut() -> Result<T, ClusterError>,
    ) -> Result<T, ClusterError> {
        let timeout = self.scaled(TIMEOUT / 2);
        let mut last_error = String::new();
        let interval = self.scaled(Duration::from_millis(100));
        let outcome =
            clock::poll(timeout, interval, || attempt().map_err(|error| last_error = error.to_string()).ok());

        let timeout = slowdown::stretch(timeout);
        outcome.ok_or_else(|| ClusterError::Timeout { what: what.to_owned(), timeout, last_error })
    }

    pub fn scaled(&self, timeout: Duration) -> Duration {
        timeout * self.driver.slowdown()
    }

    /// The leader and the voters.
    pub fn leader_and_voters(&self) -> Option<(String, Vec<String>)> {
        let serving_hosts = self.serving_hosts();
        serving_hosts.iter().find_map(|host| {
            let status = self.query_json(host, &["cluster", "status"]).ok()?;
            let leader = status["leader"]
                .as_str()
                .filter(|name| serving_hosts.iter().any(|candidate| candidate.name() == *name))?;
            let voters = status["voters"].as_array()?.iter().filter_map(Value::as_str);
            Some((leader.to_owned(), voters.map(str::to_owned).collect()))
        })
    }

    pub fn query_json(&self, host: &Host, args: &[&str]) -> Result<Value, ClusterError> {
        let argv = [&["skein"], args, &["-o", "json"]].concat();
        let text = self.driver.run_ok(host, &argv, &[], self.scaled(QUERY_TIMEOUT))?;
        serde_json::from_str(&text)
            .map_err(|error| ClusterError::Unexpected(format!("invalid JSON: {error}")))
    }

    pub fn query(&self, args: &[&str]) -> Result<Value, ClusterError> {
        self.try_each_serving_host(|host| self.query_json(host, args))
    }

    pub fn run_on_any(&self, argv: &[&str]) -> Result<String, ClusterError> {
        self.try_each_serving_host(|host| self.driver.run_ok(host, argv, &[], self.scaled(QUERY_TIMEOUT)))
    }

    pub fn try_each_serving_host<T>(
        &self,
        action: impl Fn(&Host) -> Result<T, ClusterError>,
    ) -> Result<T, ClusterError> {
        let mut result = Err(ClusterError::NoAgent);
        for host in self.serving_hosts() {
            result = action(host);
            if result.is_ok() {
                break;
            }
        }

        result
    }

    /// The nodes whose agent runs, least impaired first.
    pub fn serving_hosts(&self) -> Vec<&Host> {
        let mut hosts = self.hosts_in(&[NodeState::Running]);
        let names: Vec<&str> = hosts.iter().map(|host| host.name()).collect();
        hosts.sort_by_cached_key(|host| {
            let has_local_fault = self.with_record(host, |node| {
                node.full_disk || node.slow_disk.is_some() || node.slow_cpu.is_some() || node.clock.is_some()
            });
            (self.lacks_address(host), self.network.impairment(host.name(), &names), has_local_fault)
        });

        hosts
    }

    /// The nodes that handle packets, least impaired first.
    pub fn reachable_hosts(&self) -> Vec<&Host> {
        [self.serving_hosts(), self.hosts_in(&[NodeState::AgentStopped])].concat()
    }

    pub fn hosts_in(&self, states: &[NodeState]) -> Vec<&Host> {
        let hosts_and_nodes = self.testbed.hosts().iter().zip(self.nodes());
        hosts_and_nodes.filter(|(_, node)| states.contains(&node.state)).map(|(host, _)| host).collect()
    }

    pub fn nodes(&self) -> Vec<NodeStatus> {
        let nodes = self.records.lock().clone();
        let status = |(node, host): (&Node, &Host)| {
            let state = match node {
                Node { removed: true, .. } => NodeState::Removed,
                _ if !self.driver.is_on(host) => NodeState::Down,
                Node { paused: true, .. } => NodeState::Paused,
                Node { agent_stopped: true, .. } => NodeState::AgentStopped,
                _ => NodeState::Running,
            };

            NodeStatus { name: host.name().to_owned(), address: host.address(), state }
        };

        nodes.iter().zip(self.testbed.hosts()).map(status).collect()
    }

    pub fn find(&self, name: &str) -> Result<(&Host, NodeState), ClusterError> {
        let nodes = self.nodes();
        let entry = self.testbed.hosts().iter().zip(&nodes).find(|(host, _)| host.name() == name);
        entry.map(|(host, node)| (host, node.state)).ok_or_else(|| {
            let present_nodes = nodes.iter().filter(|node| node.state != NodeState::Removed);
            let known_names = present_nodes.map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
            ClusterError::UnknownNode { name: name.to_owned(), known: known_names }
        })
    }

    /// A node that can run commands.
    pub fn find_awake(&self, name: &str) -> Result<&Host, ClusterError> {
        match self.find(name)? {
            (host, NodeState::Running | NodeState::AgentStopped) => Ok(host),
            (_, state) => Err(ClusterError::State { node: name.to_owned(), state }),
        }
    }

    pub fn with_record<T>(&self, host: &Host, action: impl FnOnce(&mut Node) -> T) -> T {
        let mut nodes = self.records.lock();
        let mut records_and_hosts = nodes.iter_mut().zip(self.testbed.hosts());
        match records_and_hosts.find(|(_, candidate)| candidate.name() == host.name()) {
            Some((node, _)) => action(node),
            None => action(&mut Node::default()),
        }
    }

    /// Makes an awake node's CPU and disk match the recorded faults.
    pub fn apply_hardware_faults(&self, host: &Host) -> Result<(), ClusterError> {
        let node = self.with_record(host, |node| node.clone());
        self.driver.slow_cpu(host, node.slow_cpu)?;
        self.driver.slow_disk(host, node.slow_disk.map_or(Duration::ZERO, |delay| delay.0))?;

        if node.has_filler && !node.full_disk {
            self.return_free_space(host)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn in_parallel_finishes_all_despite_a_failure() {
        let started_count = AtomicUsize::new(0);

        let result = in_parallel(0..3, |node| {
            started_count.fetch_add(1, Ordering::SeqCst);
            let all_have_begun = || (started_count.load(Ordering::SeqCst) == 3).then_some(());
            clock::poll(TIMEOUT, Duration::from_millis(1), all_have_begun).unwrap();

            if node == 0 { Err(ClusterError::NoAgent) } else { Ok(()) }
        });

        assert!(matches!(result, Err(ClusterError::NoAgent)));
    }
}
