//! Creates, queries and waits for the cluster under test.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use super::ChaosError;
use crate::formation::{DEFAULT_INIT, Formation};
use crate::http::Api;
use crate::{Host, Testbed, TestbedConfig, clock};

const TIMEOUT: Duration = Duration::from_secs(60);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);

pub struct Cluster {
    pub testbed: Testbed,
    /// The number of voters in the healthy cluster.
    pub voter_count: usize,
}

impl Cluster {
    /// Forms a cluster of `hosts` nodes, with `pinned` voters or else the automatic count.
    pub fn start(hosts: usize, pinned: Option<usize>, directory: &Path) -> Result<Cluster, ChaosError> {
        let testbed = Testbed::create(TestbedConfig::new("chaos", hosts, directory))?;
        let cluster = Cluster { testbed, voter_count: raft_store::autopilot::wanted_voters(hosts, pinned) };
        cluster.start_agents(cluster.testbed.hosts())?;
        cluster.init_and_join(cluster.testbed.hosts(), DEFAULT_INIT)?;

        if let Some(count) = pinned {
            cluster.host(0).run_ok(["skein", "cluster", "voters", &count.to_string()])?;
        }

        cluster.wait_until("all voters are promoted", || cluster.has_all_voters())?;
        Ok(cluster)
    }

    /// Whether every host reports a leader and the expected number of voters.
    pub fn has_all_voters(&self) -> bool {
        (0..self.len()).all(|index| {
            self.status(index).is_some_and(|status| {
                status["voters"].as_array().map_or(0, Vec::len) == self.voter_count
                    && status["leader"].is_string()
            })
        })
    }

    /// The indexes of the voters' hosts, according to the first host that responds.
    pub fn voter_indexes(&self) -> Vec<usize> {
        let status = (0..self.len()).find_map(|index| self.status(index)).unwrap_or_default();
        let names = status["voters"].as_array().map_or(&[][..], Vec::as_slice);
        (0..self.len()).filter(|index| names.iter().any(|name| name == self.host(*index).name())).collect()
    }

    /// Retries a command on each host in turn until it succeeds.
    pub fn run_on_any_host(&self, argv: &[&str]) -> Result<(), ChaosError> {
        self.wait_until(&argv.join(" "), || {
            (0..self.len()).any(|index| {
                let output = self.host(index).command(argv.iter().copied()).timeout(COMMAND_TIMEOUT).run();
                output.is_ok_and(|output| output.success())
            })
        })
    }

    pub fn len(&self) -> usize {
        self.testbed.hosts().len()
    }

    pub fn host(&self, index: usize) -> &Host {
        &self.testbed.hosts()[index]
    }

    /// A client for an agent's socket; `None` if the host is down.
    pub fn api(&self, index: usize) -> Option<Api> {
        self.host(index).init_pid().ok().map(Api::for_init)
    }

    pub fn status(&self, index: usize) -> Option<Value> {
        self.status_on(self.host(index))
    }

    /// The index of the leader's host, according to the first host that reports one.
    pub fn leader_index(&self) -> Option<usize> {
        let name = (0..self.len()).find_map(|index| {
            let status = self.status(index)?;
            Some(status["leader"].as_str()?.to_owned())
        })?;
        self.testbed.hosts().iter().position(|host| host.name() == name)
    }

    pub fn wait_until(&self, what: &str, condition: impl Fn() -> bool) -> Result<(), ChaosError> {
        let outcome = clock::poll(TIMEOUT, Duration::from_millis(50), || condition().then_some(()));
        outcome.ok_or_else(|| ChaosError::Timeout { what: what.to_owned(), timeout: TIMEOUT })
    }
}

impl Formation for Cluster {
    type Error = ChaosError;

    fn retry(&self, what: &str, attempt: impl Fn() -> Result<(), String>) -> Result<(), ChaosError> {
        self.wait_until(what, || attempt().is_ok())
    }

    /// The timeout is short, because the agent may be paused.
    fn status_on(&self, host: &Host) -> Option<Value> {
        let api = Api::for_init(host.init_pid().ok()?);
        api.with_timeout(Duration::from_secs(2)).get("/skein/v1/cluster").ok()
    }

    fn unexpected_output(message: String) -> ChaosError {
        ChaosError::Unexpected(message)
    }
}
