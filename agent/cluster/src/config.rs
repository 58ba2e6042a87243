//! The agent's configuration from its flags: defaults and validation.

mod ipv6;
pub mod short_timers;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use api::prefix::Ipv4Net;
pub use ipv6::{Ipv6Addresses, Ipv6Error};
pub use netfabric::ChecksumOffload;
use nix::unistd::Gid;

pub use api::members::MESH_PORT;

/// TCP port of the API, the same as in Kubernetes.
pub const API_PORT: u16 = 6443;
/// The runtime handler that every node has.
pub const BUILT_IN_HANDLER: &str = "skein";
/// TCP port of the kubelet's read endpoints.
pub const KUBELET_PORT: u16 = 10250;
/// Where log collectors look for the pods' logs.
pub const VAR_LOG: &str = "/var/log";

/// Settings of one agent.
#[derive(Debug, Clone)]
pub struct Config {
    /// The directory of durable state, on a persistent file system.
    pub data: PathBuf,
    /// The runtime state directory, on a tmpfs.
    pub run: PathBuf,
    /// This node's address on one of its interfaces. Detected if absent.
    pub address: Option<IpAddr>,
    /// The address at which other nodes reach this one through NAT. If absent, an earlier one is kept.
    pub advertise_address: Option<IpAddr>,
    pub mesh_port: u16,
    pub api_port: u16,
    /// The port of the kubelet's read endpoints, or 0 for none. If absent, the cluster's default applies.
    pub kubelet_port: Option<u16>,
    /// Whether the pods' logs are linked in [`VAR_LOG`].
    pub links_logs: bool,
    /// Whether this node serves the cluster's registry.
    pub is_registry: bool,
    /// The TCP port on which it does.
    pub registry_port: u16,
    /// Whether `/var/run/docker.sock` links to its Engine API.
    pub links_docker_socket: bool,
    /// The group whose members may use the Engine API, besides root.
    pub docker_socket_group: Option<Gid>,
    /// Whether it serves Ingresses, at ports 80 and 443.
    pub is_ingress: bool,
    /// Where published ports answer. If absent, the cluster's default applies.
    pub publish_addresses: Option<PublishAddresses>,
    /// Where the Ingress proxy, the API and the registry accept IPv6 clients. If absent, nowhere.
    pub ipv6_addresses: Option<Ipv6Addresses>,
    pub checksum_offload: ChecksumOffload,
    pub cgroup_parent: String,
    /// The PID limit of new pods: none if not positive, and derived from the kernel's limits if absent.
    pub pod_max_pids: Option<i64>,
    /// Whether an OOM kill spares the other processes of a pod's container, as it always does on cgroup v1.
    pub single_process_oom_kill: bool,
    /// The OCI runtimes that RuntimeClasses can name, by handler.
    pub runtime_handlers: BTreeMap<String, PathBuf>,
    /// The program that reboots this machine, in place of `systemctl reboot`.
    pub reboot_command: Option<PathBuf>,
    /// Whether pods are evicted for `ephemeral-storage` limits and under disk pressure.
    pub evicts_for_storage: bool,
    /// The memory that pods cannot use while the cluster has memory protection, in place of the default.
    pub reserved_memory: Option<u64>,
    /// How long the logs of deleted pods are kept.
    pub keep_deleted_logs: Duration,
    /// Whether the listeners limit each client and time out idle or stalled ones.
    pub limits_clients: bool,
    /// They apply only with `limits_clients`.
    pub user_limits: UserLimits,
    /// How many sandboxes and containers are created at once: any number if 0, and derived from the cores if absent.
    pub max_pod_starts: Option<u32>,
    /// Whether pods and listeners keep running after this node has been removed from the cluster.
    pub serves_after_removal: bool,
    /// The node's name. Defaults to the host name.
    pub name: Option<String>,
    /// The DNS servers for names outside the cluster. If empty, those of /etc/resolv.conf.
    pub upstream_dns: Vec<IpAddr>,
    /// The lifetime of the node certificates that this node signs.
    pub certificate_lifetime: Duration,
    /// How often this node compares the replicas' states while it is the leader.
    pub compare_states: Duration,
    /// The program of the shims and of the built-in OCI runtime.
    pub runtime_program: PathBuf,
    /// The commit that the binary was built from, if known. Passed in so that a new commit does not rebuild this crate.
    pub commit: Option<&'static str>,
    /// When the binary was built, at the earliest. A clock that shows an earlier time is wrong.
    pub built: Option<jiff::Timestamp>,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            data: "/var/lib/skein".into(),
            run: "/run/skein".into(),
            address: None,
            advertise_address: None,
            mesh_port: MESH_PORT,
            api_port: API_PORT,
            kubelet_port: None,
            links_logs: true,
            is_registry: true,
            registry_port: api::reference::OWN_REGISTRY_PORT,
            links_docker_socket: false,
            docker_socket_group: None,
            is_ingress: true,
            publish_addresses: None,
            ipv6_addresses: None,
            checksum_offload: ChecksumOffload::Auto,
            cgroup_parent: "/skein".into(),
            pod_max_pids: None,
            single_process_oom_kill: false,
            runtime_handlers: BTreeMap::new(),
            reboot_command: None,
            evicts_for_storage: true,
            reserved_memory: None,
            keep_deleted_logs: Duration::from_secs(24 * 3600),
            limits_clients: true,
            user_limits: UserLimits::default(),
            max_pod_starts: None,
            serves_after_removal: false,
            name: None,
            upstream_dns: Vec::new(),
            certificate_lifetime: agent_cores::timing::CERTIFICATE_LIFETIME,
            compare_states: agent_cores::timing::COMPARE_STATES_INTERVAL,
            runtime_program: "/proc/self/exe".into(),
            commit: None,
            built: None,
        }
    }
}

/// What one user may hold on this node. 0 turns a limit off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UserLimits {
    /// Reads in flight, and as many writes.
    pub requests: u64,
    pub watches: u64,
    pub streams: u64,
    pub connections: u64,
    /// Of unsent responses, and as much of request bodies.
    pub memory_bytes: u64,
}

impl Default for UserLimits {
    fn default() -> UserLimits {
        UserLimits { requests: 512, watches: 2048, streams: 512, connections: 2048, memory_bytes: 16 << 20 }
    }
}

/// The addresses on which NodePorts and host ports answer, in addition to 127.0.0.1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PublishAddresses {
    All,
    /// The local address at which other nodes' traffic arrives.
    Primary,
    /// The node's addresses in these ranges.
    Ranges(Vec<Ipv4Net>),
}

impl PublishAddresses {
    /// All IPv4 addresses.
    pub const ANY: Ipv4Net = Ipv4Net::around(Ipv4Addr::UNSPECIFIED, 0);
}

impl FromStr for PublishAddresses {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<PublishAddresses, ConfigError> {
        let range = |entry: &str| match entry {
            "0.0.0.0" => Ok(PublishAddresses::ANY),
            _ => api::network::range_or_address(entry).ok_or_else(|| ConfigError::BadRange(entry.into())),
        };
        Ok(match text {
            "all" => PublishAddresses::All,
            "primary" => PublishAddresses::Primary,
            _ => match text.split(',').map(str::trim).map(range).collect::<Result<Vec<_>, _>>()? {
                ranges if ranges.contains(&PublishAddresses::ANY) => PublishAddresses::All,
                ranges => PublishAddresses::Ranges(ranges),
            },
        })
    }
}

/// A setting cannot be determined.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("this machine has no IPv4 address other than loopback: specify one with --address")]
    NoAddress,
    #[error(
        "\"{0}\" is not a valid node name: specify another with --name (lowercase letters, digits, '-' and '.')"
    )]
    BadName(String),
    #[error(
        "\"{0}\" is not an IPv4 address or a range without host bits: use 'all', 'primary' or a list such as 192.0.2.0/24,198.51.100.7"
    )]
    BadRange(String),
    #[error("{0} cannot be advertised: use the IPv4 address at which other nodes reach this one")]
    BadAdvertised(IpAddr),
    #[error(
        "\"{0}\" is not a runtime handler: use a lowercase name and an absolute path, such as crun=/usr/bin/crun"
    )]
    BadHandler(String),
    #[error("the runtime handler \"{0}\" is already defined: choose another name")]
    DuplicateHandler(String),
}

/// The largest [`Config::reserved_memory`] that leaves room for a pod on this machine.
pub fn max_reserved_memory() -> u64 {
    crate::hardware::memory_bytes().unsigned_abs().saturating_sub(agent_cores::pods::memory::MIN_LIMIT)
}

/// Parses settings of the form `NAME=PROGRAM`.
pub fn runtime_handlers(settings: &[String]) -> Result<BTreeMap<String, PathBuf>, ConfigError> {
    let mut handlers = BTreeMap::new();
    for setting in settings {
        let (name, program) = setting.split_once('=').unwrap_or_default();
        if !api::names::is_label(name) || !program.starts_with('/') {
            return Err(ConfigError::BadHandler(setting.clone()));
        }
        if name == BUILT_IN_HANDLER || handlers.contains_key(name) {
            return Err(ConfigError::DuplicateHandler(name.into()));
        }

        handlers.insert(name.into(), program.into());
    }

    Ok(handlers)
}

/// Checks that other machines could reach a node at this address.
pub fn check_advertised(address: IpAddr) -> Result<IpAddr, ConfigError> {
    let is_special =
        |v4: Ipv4Addr| v4.is_unspecified() || v4.is_loopback() || v4.is_multicast() || v4.is_broadcast();
    match address {
        IpAddr::V4(v4) if !is_special(v4) => Ok(address),
        _ => Err(ConfigError::BadAdvertised(address)),
    }
}

impl Config {
    pub fn socket(&self) -> PathBuf {
        self.run.join("agent.sock")
    }

    /// The socket of Docker's Engine API.
    pub fn docker_socket(&self) -> PathBuf {
        self.run.join("docker.sock")
    }

    /// The node's name.
    pub fn node_name(&self) -> Result<String, ConfigError> {
        let host =
            nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
        let name = self.name.clone().unwrap_or_else(|| host.to_lowercase());
        match api::names::problem(api::names::NameForm::Subdomain, &name) {
            None => Ok(name),
            Some(_) => Err(ConfigError::BadName(name)),
        }
    }

    /// The configured address, or else the first IPv4 address of an interface that is not skein's.
    pub fn own_address(&self) -> Result<IpAddr, ConfigError> {
        if let Some(address) = self.address {
            return Ok(address);
        }

        let interfaces = nix::ifaddrs::getifaddrs().map_err(|_| ConfigError::NoAddress)?;
        let first_address = interfaces
            .filter(|interface| {
                !netfabric::is_our_link(&interface.interface_name) && interface.interface_name != "lo"
            })
            .find_map(|interface| {
                let address = interface.address?.as_sockaddr_in()?.ip();
                (!address.is_loopback() && !address.is_link_local()).then_some(IpAddr::V4(address))
            });

        first_address.ok_or(ConfigError::NoAddress)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runtime_handlers_have_unique_names_and_absolute_paths() {
        let parse = |line: &str| runtime_handlers(&line.split(' ').map(String::from).collect::<Vec<_>>());
        assert_eq!(parse("a=/bin/a b=/bin/b").unwrap()["b"], PathBuf::from("/bin/b"));

        for invalid in ["crun", "crun=crun", "=/bin/a", "A=/bin/a"] {
            assert_eq!(parse(invalid), Err(ConfigError::BadHandler(invalid.into())));
        }
        for duplicate in ["a=/bin/a a=/bin/b", "skein=/bin/a"] {
            assert!(matches!(parse(duplicate), Err(ConfigError::DuplicateHandler(_))), "{duplicate}");
        }
    }

    #[test]
    fn publish_addresses_are_a_keyword_or_a_list_of_ranges() {
        let ranges = ["10.1.0.0/16", "192.0.2.7/32"].map(|range| range.parse().unwrap());
        assert_eq!("10.1.0.0/16, 192.0.2.7".parse(), Ok(PublishAddresses::Ranges(ranges.into())));

        for all in ["all", "0.0.0.0", "10.1.0.0/16,0.0.0.0/0"] {
            assert_eq!(all.parse(), Ok(PublishAddresses::All));
        }

        for invalid in ["", "eth0", "10.1.2.3/16", "::/0"] {
            assert_eq!(invalid.parse::<PublishAddresses>(), Err(ConfigError::BadRange(invalid.into())));
        }
    }
}
