//! A [`Testbed`]: a virtual switch, its hosts and an external network, which tests can partition and heal.
//!
//! It leaves nothing behind. Its processes exit when the owning process closes a socket, its namespaces go
//! with them, and the next testbed removes whatever an unclean exit left.

pub mod cgroups;
mod config;
pub(crate) mod limits;
mod state_file;
pub(crate) mod switch;

use std::collections::BTreeSet;
use std::io;
use std::iter::zip;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

pub use config::{TestbedConfig, find_skein};
pub use state_file::{RUN_SUBDIRECTORY, clean_up, init_of, is_testbed, owner_of, process_start};

use crate::host::{Host, HostError};
use crate::namespace::ToolError;
use crate::outside::Outside;
use crate::slowdown::{self, InvalidSlowdown};
use cgroups::CgroupError;
use state_file::StateFile;
use switch::Switch;

/// The address of the external network, which is every host's default gateway and name server.
pub const OUTSIDE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 100);
const FIRST_HOST_OCTET: u8 = 11;
/// The most nodes of a cluster that users create.
pub(crate) const MAX_HOSTS: u8 = 80;
/// Benchmarks may have more.
const MAX_TESTBED_HOSTS: u8 = 250;

static NEXT_RUN_NUMBER: AtomicU32 = AtomicU32::new(0);

/// An error in creating or changing a testbed.
#[derive(Debug, thiserror::Error)]
pub enum TestbedError {
    #[error("test hosts require root: run this with sudo")]
    NotRoot,
    #[error("cannot create {requested} hosts: a testbed has 1 to {MAX_TESTBED_HOSTS}")]
    HostCount { requested: usize },
    #[error("{0} is in use by a running testbed (pid {1}): stop it, or use another directory")]
    InUse(PathBuf, i32),
    #[error(
        "{path} is on {kind}, which is not persistent or does not support overlayfs: use a directory on a disk"
    )]
    NotOnDisk { path: PathBuf, kind: &'static str },
    #[error("{0} is not empty and is not a testbed directory: use a directory that can be wiped")]
    ForeignDirectory(PathBuf),
    #[error("the testbed directory must not contain ',', ':' or '\\': {0}")]
    BadPath(PathBuf),
    #[error("no testbed binary next to {0}: build it (cargo build -p testbed) or set TESTBED_BIN")]
    NoProgram(PathBuf),
    #[error("there is no host {0} in this testbed")]
    NoHost(String),
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    #[error(
        "cannot create a namespace: {0}; this needs CAP_SYS_ADMIN and a kernel with net, pid, uts and ipc namespaces"
    )]
    Namespace(io::Error),
    #[error(transparent)]
    Slowdown(#[from] InvalidSlowdown),
    #[error(transparent)]
    Tool(#[from] ToolError),
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    #[error(transparent)]
    Host(#[from] Box<HostError>),
}

impl From<HostError> for TestbedError {
    fn from(error: HostError) -> TestbedError {
        TestbedError::Host(Box::new(error))
    }
}

/// The state that all hosts of a testbed share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub run_id: String,
    pub config: TestbedConfig,
    pub program: PathBuf,
    pub skein: Option<PathBuf>,
    pub switch: Switch,
    pub state_file: StateFile,
    pub host_addresses: Vec<(String, String)>,
}

/// A set of hosts on a private switch. It shuts down when its process exits, even if that is killed.
#[derive(Debug)]
pub struct Testbed {
    hosts: Vec<Host>,
    outside: Outside,
    shared: Arc<Shared>,
}

impl Testbed {
    /// Creates the switch and the external network, and boots every host. No agent runs yet.
    pub fn create(config: TestbedConfig) -> Result<Testbed, TestbedError> {
        let testbed = Testbed::powered_off(config)?;
        for host in &testbed.hosts {
            host.boot()?;
        }

        Ok(testbed)
    }

    /// Creates the switch and the external network without booting any host.
    pub(crate) fn powered_off(config: TestbedConfig) -> Result<Testbed, TestbedError> {
        if !nix::unistd::geteuid().is_root() {
            return Err(TestbedError::NotRoot);
        }
        slowdown::factor()?;

        let count = u8::try_from(config.hosts).ok().filter(|n| (1..=MAX_TESTBED_HOSTS).contains(n));
        let count = count.ok_or(TestbedError::HostCount { requested: config.hosts })?;

        let config = config.prepare_directory()?;
        cgroups::remove_abandoned(state_file::is_owner_alive);
        let run_id = format!(
            "{}-{}",
            state_file::run_id_prefix(&config.name)?,
            NEXT_RUN_NUMBER.fetch_add(1, Ordering::Relaxed)
        );
        let state_file = StateFile::claim(&config.directory, &run_id)?;

        let addresses: Vec<Ipv4Addr> = (0..count).map(host_address).collect();
        let host_addresses = addresses
            .iter()
            .zip(1..)
            .map(|(address, number)| (format!("host{number}"), address.to_string()))
            .collect();
        let program = config.program()?;
        let skein = config.skein();

        let switch = Switch::create(OUTSIDE_ADDRESS)?;
        if config.has_second_interface {
            switch.add_second_segment()?;
        }
        let outside = Outside::new(switch.outside());

        let shared = Arc::new(Shared { run_id, config, program, skein, switch, state_file, host_addresses });
        let hosts = addresses
            .iter()
            .zip(1..)
            .map(|(address, number)| Host::new(number, *address, Arc::clone(&shared)));
        Ok(Testbed { hosts: hosts.collect(), outside, shared })
    }

    pub(crate) fn switch(&self) -> &Switch {
        &self.shared.switch
    }

    /// The skein binary that the hosts run.
    pub(crate) fn skein(&self) -> Option<&Path> {
        self.shared.skein.as_deref()
    }

    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    pub fn host(&self, name: &str) -> Result<&Host, TestbedError> {
        self.hosts
            .iter()
            .find(|host| host.name() == name)
            .ok_or_else(|| TestbedError::NoHost(name.to_owned()))
    }

    pub fn outside(&self) -> &Outside {
        &self.outside
    }

    /// An ID that is unique among all testbeds on this machine.
    pub fn run_id(&self) -> &str {
        &self.shared.run_id
    }

    pub fn directory(&self) -> &Path {
        &self.shared.config.directory
    }

    /// The output of a host's agent, across all its restarts.
    pub fn logs(&self, host: &str) -> Result<String, TestbedError> {
        let path = self.host(host)?.log_path();
        match std::fs::read(&path) {
            Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            Err(source) => Err(TestbedError::File { path, source }),
        }
    }

    /// Drops all traffic between hosts of different groups. A host that is in no group (also "outside") can still reach
    /// all others. Replaces earlier cuts.
    pub fn partition(&self, groups: &[&[&str]]) -> Result<(), TestbedError> {
        let mut pairs = BTreeSet::new();
        for (i, group) in groups.iter().enumerate() {
            for (_, other_group) in groups.iter().enumerate().filter(|(j, _)| *j != i) {
                for from in *group {
                    for to in *other_group {
                        pairs.extend(zip(self.ports(from)?, self.ports(to)?));
                    }
                }
            }
        }

        Ok(self.shared.switch.set_cuts(pairs)?)
    }

    /// Drops traffic from `from` to `to`, in that direction only. Adds to earlier cuts.
    pub fn cut(&self, from: &str, to: &str) -> Result<(), TestbedError> {
        for pair in zip(self.ports(from)?, self.ports(to)?) {
            self.shared.switch.add_cut(pair)?;
        }
        Ok(())
    }

    /// Removes all partitions and cuts.
    pub fn heal(&self) -> Result<(), TestbedError> {
        Ok(self.shared.switch.set_cuts(BTreeSet::new())?)
    }

    fn ports(&self, name: &str) -> Result<Vec<String>, TestbedError> {
        if name == "outside" {
            Ok(vec![switch::OUTSIDE_PORT.to_owned()])
        } else {
            Ok(self.host(name)?.ports())
        }
    }
}

impl Drop for Testbed {
    /// Kills the hosts and deletes their data, unless `keep` is set. Logs are always kept.
    fn drop(&mut self) {
        // Otherwise the remaining hosts would be busy with the deaths of the first.
        for host in &self.hosts {
            host.begin_shutdown();
        }

        for host in &self.hosts {
            if let Err(error) = host.shut_down() {
                tracing::warn!(host = host.name(), %error, "the host did not shut down cleanly");
            }
        }

        if let Err(error) = cgroups::remove_run(&self.shared.run_id) {
            tracing::warn!(%error, "cannot remove the testbed's cgroups");
        }

        if !self.shared.config.keep {
            for host in &self.hosts {
                let _ = std::fs::remove_dir_all(host.data_path());
                let _ = std::fs::remove_dir_all(host.srv_path());
            }
        }

        self.shared.state_file.release();
    }
}

fn host_address(index: u8) -> Ipv4Addr {
    let octets = (FIRST_HOST_OCTET..u8::MAX).chain(2..FIRST_HOST_OCTET);
    let mut addresses =
        octets.map(|octet| Ipv4Addr::new(10, 77, 0, octet)).filter(|address| *address != OUTSIDE_ADDRESS);

    addresses.nth(index.into()).expect("the subnet has an address for each of MAX_TESTBED_HOSTS")
}
