//! The cluster of a soak: nodes with small disks, whose agents report a census and are never restarted.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;

use super::census::Census;
use super::{SoakError, operations};
use crate::formation::{Formation, init_command};
use crate::http::Api;
use crate::short_timers::{self, Divisor};
use crate::{Host, KillMode, Testbed, TestbedConfig, clock, small_image};

const TIMEOUT: Duration = Duration::from_secs(60);
const DISK: DiskSize = DiskSize { mebibytes: 1024, inodes: 65_536 };
/// By default, these logs would grow for a day.
const AGENT_FLAGS: [&str; 2] = ["--keep-deleted-logs", "1m"];

#[derive(Debug, Clone, Copy)]
pub struct DiskSize {
    pub mebibytes: u64,
    pub inodes: u32,
}

/// Reboots a host with an empty ext4 file system for its data directory.
pub fn replace_disk(host: &Host, size: DiskSize) -> Result<(), SoakError> {
    host.kill(KillMode::LinkUp)?;
    File::create(host.disk_path())?.set_len(size.mebibytes << 20)?;

    let options = ["-q", "-b", "4096", "-m", "0", "-N", &size.inodes.to_string()];
    let status = Command::new("mkfs.ext4").args(options).arg(host.disk_path()).status()?;
    if !status.success() {
        return Err(io::Error::other(format!("mkfs.ext4 failed: {status}")).into());
    }

    Ok(host.boot()?)
}

pub struct Cluster {
    /// Its last host is the spare, which joins and leaves.
    testbed: Testbed,
    rounds: usize,
}

impl Cluster {
    pub fn start(nodes: usize, directory: &Path) -> Result<Cluster, SoakError> {
        Cluster::start_with(nodes, directory, None)
    }

    /// With a divisor, all agents have shortened timers.
    pub fn start_with(
        nodes: usize,
        directory: &Path,
        divisor: Option<Divisor>,
    ) -> Result<Cluster, SoakError> {
        let mut config = TestbedConfig::new("soak", nodes + 1, directory);
        config.env.push(("SKEIN_CENSUS".into(), "1".into()));

        let cluster = Cluster { testbed: Testbed::create(config)?, rounds: 0 };
        let hosts = cluster.nodes();

        for host in hosts {
            replace_disk(host, DISK)?;
            small_image::write(&host.srv_path().join("small.tar"))?;
        }

        if let Some(divisor) = divisor {
            for host in cluster.testbed.hosts() {
                short_timers::enable(host, divisor)?;
            }
        }

        for host in hosts {
            // `false`: a restart would hide a leak, so a crash ends the run.
            host.start_agent_with(&AGENT_FLAGS, false)?;
            cluster.wait_for_agent(host)?;
        }

        cluster.init_and_join(hosts, &init_command())?;
        cluster.wait_for_voter_count(&hosts[0], raft_store::autopilot::wanted_voters(nodes, None))?;

        for host in hosts {
            operations::run(host, operations::PREPARE, host.name())?;
        }

        Ok(cluster)
    }

    /// Runs each routine operation once, and returns their number. The nodes share them, in another way than in the last round.
    pub fn run_round(&mut self) -> Result<usize, SoakError> {
        self.rounds += 1;
        let round = self.rounds;
        let hosts = self.nodes();

        let run_share = |node: usize| -> Result<(), SoakError> {
            let share =
                operations::routine().enumerate().skip((node + round) % hosts.len()).step_by(hosts.len());
            for (index, operation) in share {
                operations::run(&hosts[node], operation, &format!("r{round}o{index}"))?;
            }
            Ok(())
        };

        clock::threads(|scope| {
            let threads: Vec<_> = (0..hosts.len()).map(|node| scope.spawn(move || run_share(node))).collect();
            for thread in threads {
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            }

            Ok(operations::routine().count())
        })
    }

    /// Runs each operation that concerns the whole cluster, and returns their number.
    pub fn run_maintenance(&self) -> Result<usize, SoakError> {
        let round = self.rounds;

        // Always on the same node, which has the backup repository.
        for (index, operation) in operations::maintenance().enumerate() {
            operations::run(&self.nodes()[0], operation, &format!("r{round}m{index}"))?;
        }

        let member = &self.nodes()[round % self.nodes().len()];
        self.join_and_remove_spare(member, &format!("spare{round}"))?;
        Ok(operations::maintenance().count() + 1)
    }

    /// A node gains metric series when it serves its first join, which maintenance might ask of it only late in a run.
    pub fn join_through_each_node(&self) -> Result<(), SoakError> {
        for member in self.nodes() {
            self.join_and_remove_spare(member, &format!("spare-{}", member.name()))?;
        }

        Ok(())
    }

    fn join_and_remove_spare(&self, member: &Host, name: &str) -> Result<(), SoakError> {
        let nodes = self.nodes();
        let spare = &self.testbed.hosts()[nodes.len()];

        spare.start_agent_with(&["--name", name], false)?;
        self.wait_for_agent(spare)?;
        self.join_through(member, spare, &["--no-voter"])?;

        member.run_ok(["skein", "node", "rm", "--force", name])?;
        spare.stop_agent(Signal::SIGTERM)?;
        spare.run_ok(["skein", "node", "reset", "--yes", "--cgroup-parent", &spare.cgroup_parent()])?;

        self.wait_for_members(nodes)
    }

    pub fn nodes(&self) -> &[Host] {
        let hosts = self.testbed.hosts();
        &hosts[..hosts.len() - 1]
    }

    /// By the node's name.
    pub fn census(&self) -> Result<BTreeMap<String, Census>, SoakError> {
        self.nodes().iter().map(|host| Ok((host.name().into(), Census::of(host)?))).collect()
    }
}

impl Formation for Cluster {
    type Error = SoakError;

    fn retry(&self, what: &str, attempt: impl Fn() -> Result<(), String>) -> Result<(), SoakError> {
        let outcome = clock::poll(TIMEOUT, Duration::from_millis(50), || attempt().ok());
        outcome.ok_or_else(|| SoakError::Formation(format!("timed out waiting for {what}")))
    }

    fn status_on(&self, host: &Host) -> Option<Value> {
        Api::for_init(host.init_pid().ok()?).get("/skein/v1/cluster").ok()
    }

    fn unexpected_output(message: String) -> SoakError {
        SoakError::Formation(message)
    }
}
