//! `skein agent`: parses the agent's flags and runs it in the foreground.

use std::io::{IsTerminal, Write};
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use agent::config::{ChecksumOffload, Ipv6Addresses, PublishAddresses, UserLimits};
use api::quantity::Quantity;
use clap::{Args, ValueEnum};
use commands::CommandError;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Gid, Group};

use crate::{logging, runtime_program};

/// Without optimization, the API's dispatcher alone takes over 1 MiB, because each handler's future has its own place.
const STACK_BYTES: usize = if cfg!(debug_assertions) { 8 << 20 } else { 2 << 20 };

/// The largest request, a registry manifest, must fit.
const MIN_USER_MEMORY_BYTES: u64 = 4 << 20;
const MIN_RESERVED_MEMORY_BYTES: u64 = 64 << 20;

#[derive(Debug, Args)]
pub struct Agent {
    /// Data directory; must be on a persistent file system.
    #[arg(long, default_value = "/var/lib/skein")]
    data: PathBuf,
    /// Runtime state directory; should be on a tmpfs.
    #[arg(long, default_value = "/run/skein")]
    run: PathBuf,
    /// This node's IP address on one of its interfaces [default: auto-detected].
    #[arg(long)]
    address: Option<IpAddr>,
    /// IP address at which other nodes reach this node through 1:1 NAT. It is remembered; to remove it, give the
    /// interface's address [default: the same as --address].
    #[arg(long, value_name = "IP", aliases = ["node-external-ip", "advertise-addr"])]
    advertise_address: Option<IpAddr>,
    /// UDP port for communication between nodes.
    #[arg(long, default_value_t = agent::config::MESH_PORT)]
    mesh_port: u16,
    /// TCP port of the Kubernetes API.
    #[arg(long, default_value_t = agent::config::API_PORT)]
    api_port: u16,
    /// TCP port of the kubelet's read endpoints, such as /metrics/cadvisor; 0 turns them off [default: 10250; 0 in a cluster
    /// created before 0.3.0].
    #[arg(long, value_name = "PORT")]
    kubelet_port: Option<u16>,
    /// Do not link the pods' logs in /var/log/pods and /var/log/containers.
    #[arg(long)]
    no_log_links: bool,
    /// Disable the built-in registry on this node, leaving TCP port 5000 free.
    #[arg(long)]
    no_registry: bool,
    /// TCP port of the built-in registry on this node's addresses. In the cluster, it remains registry.skein:5000.
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = api::reference::OWN_REGISTRY_PORT,
        value_parser = clap::value_parser!(u16).range(1..),
        conflicts_with = "no_registry"
    )]
    registry_port: u16,
    /// Make /var/run/docker.sock a link to skein's Docker API, so that clients need no DOCKER_HOST.
    #[arg(long)]
    docker_socket: bool,
    /// Let the members of this group, by name or ID, use skein's Docker API. That is equal to root on every node.
    #[arg(long, value_name = "GROUP", value_parser = group_id)]
    docker_socket_group: Option<Gid>,
    /// Disable the Ingress proxy on this node, leaving TCP ports 80 and 443 free.
    #[arg(long)]
    no_ingress: bool,
    /// Addresses on which published ports and NodePorts answer, besides 127.0.0.1: 'all', 'primary' (the node's cluster
    /// address), or comma-separated addresses and CIDR ranges [default: all; primary in a cluster created before 0.2.0].
    #[arg(long, value_name = "ADDRESSES")]
    publish_addresses: Option<PublishAddresses>,
    /// Accept IPv6 clients of Ingresses, Gateways, the API and the registry on these addresses of the node: 'all', or
    /// comma-separated addresses and CIDR ranges [default: IPv4 only].
    #[arg(long, value_name = "ADDRESSES")]
    ipv6_addresses: Option<Ipv6Addresses>,
    /// TX checksum offload of the VXLAN devices; 'auto' turns it off on VMware's vmxnet3 network cards.
    #[arg(long, value_name = "MODE", default_value = "auto")]
    vxlan_checksum_offload: Offload,
    /// Parent cgroup of all containers, in every hierarchy.
    #[arg(long, default_value = "/skein")]
    cgroup_parent: String,
    /// Maximum processes and threads of each new pod; -1 for no limit [default: a quarter of the kernel's limit, at most 32768].
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    pod_max_pids: Option<i64>,
    /// On cgroup v2, kill only the chosen process of a pod's container that runs out of memory, not all of its processes.
    #[arg(long)]
    single_process_oom_kill: bool,
    /// Run pods whose RuntimeClass has this handler with an installed OCI runtime, as in crun=/usr/bin/crun; repeatable.
    #[arg(long, value_name = "NAME=PROGRAM")]
    runtime_handler: Vec<String>,
    /// Program with which 'skein node reboot' reboots this machine: an absolute path, without arguments [default:
    /// 'systemctl reboot'; none in a container].
    #[arg(long, value_name = "PROGRAM", value_parser = absolute_path)]
    reboot_command: Option<PathBuf>,
    /// Do not evict pods for ephemeral-storage limits or under disk pressure, and ignore ephemeral-storage requests.
    #[arg(long)]
    no_storage_eviction: bool,
    /// Memory that pods and builds cannot use while 'skein cluster memory-protection' is on [default: 256Mi plus 5%].
    #[arg(long, value_name = "SIZE", value_parser = reserved_memory)]
    reserved_memory: Option<u64>,
    /// How long the logs of deleted pods stay readable, such as 30m or 7d; 0 erases them with the pod.
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = commands::parse_lifetime)]
    keep_deleted_logs: u64,
    /// Maximum sandboxes and containers that are created at once; 0 for no limit [default: two per core, at least 4].
    #[arg(long, value_name = "NUMBER")]
    max_pod_starts: Option<u32>,
    /// Maximum reads of one user in flight on this node, and as many writes; 0 for no limit and no queues.
    #[arg(long, value_name = "NUMBER", default_value_t = UserLimits::default().requests)]
    max_user_requests: u64,
    /// Maximum watches of one user on this node; 0 for no limit.
    #[arg(long, value_name = "NUMBER", default_value_t = UserLimits::default().watches)]
    max_user_watches: u64,
    /// Maximum logs, sessions, proxied requests and registry downloads of one user on this node; 0 for no limit.
    #[arg(long, value_name = "NUMBER", default_value_t = UserLimits::default().streams)]
    max_user_streams: u64,
    /// Maximum connections of one user to this node; 0 for no limit.
    #[arg(long, value_name = "NUMBER", default_value_t = UserLimits::default().connections)]
    max_user_connections: u64,
    /// Memory for one user's unsent responses on this node, and as much for request bodies; 0 for no limit.
    #[arg(long, value_name = "SIZE", default_value = "16Mi", value_parser = user_memory)]
    max_user_memory: u64,
    /// Turn off all limits per user and per address, and do not close idle and stalled connections (see docs/reference/limits.md).
    #[arg(long)]
    no_client_limits: bool,
    /// Keep running pods and serving clients after this node has been removed from the cluster.
    #[arg(long)]
    serve_after_removal: bool,
    /// Node name [default: the hostname].
    #[arg(long)]
    name: Option<String>,
    /// DNS servers for names outside the cluster [default: from /etc/resolv.conf].
    #[arg(long)]
    upstream_dns: Vec<IpAddr>,
    /// Lifetime, in seconds, of the node certificates that this node signs as leader.
    #[arg(long, hide = true, default_value_t = agent::timing::CERTIFICATE_LIFETIME.as_secs())]
    certificate_lifetime_s: u64,
    /// Interval, in seconds, between replica consistency checks while this node is the leader.
    #[arg(long, hide = true, default_value_t = agent::timing::COMPARE_STATES_INTERVAL.as_secs())]
    compare_states_s: u64,
    /// Only answer liveness probes while the agent with the same flags restarts (used by 'skein upgrade').
    #[arg(long, hide = true)]
    stand_in: bool,
    /// Log level (error, warn, info, debug) or a filter such as info,agent=debug; hickory_server=info logs every DNS
    /// query.
    #[arg(long, env = "SKEIN_LOG", default_value = "info")]
    log: String,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Offload {
    Auto,
    On,
    Off,
}

impl Agent {
    pub fn run(self) -> Result<ExitCode, CommandError> {
        logging::start(&self.log)
            .map_err(|error| CommandError::Failed(format!("--log {}: {error}", self.log)))?;

        if std::io::stderr().is_terminal() {
            let _ = writeln!(
                std::io::stderr(),
                "The agent logs to this terminal until Ctrl-C. To run it in the background: 'skein agent 2>>/var/log/skein.log &'"
            );
        }

        // A panic in one task would leave a partly working agent, so exit and let the supervisor restart it.
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            default_hook(panic);
            std::process::abort();
        }));

        // Whether container users can read a file must not depend on the invoking shell's umask.
        umask(Mode::from_bits_truncate(0o022));

        let runtime_handlers = agent::config::runtime_handlers(&self.runtime_handler)
            .map_err(|error| CommandError::Failed(format!("--runtime-handler: {error}")))?;

        let config = agent::Config {
            data: self.data,
            run: self.run,
            address: self.address,
            advertise_address: self.advertise_address,
            mesh_port: self.mesh_port,
            api_port: self.api_port,
            kubelet_port: self.kubelet_port,
            links_logs: !self.no_log_links,
            is_registry: !self.no_registry,
            registry_port: self.registry_port,
            links_docker_socket: self.docker_socket,
            docker_socket_group: self.docker_socket_group,
            is_ingress: !self.no_ingress,
            publish_addresses: self.publish_addresses,
            ipv6_addresses: self.ipv6_addresses,
            checksum_offload: match self.vxlan_checksum_offload {
                Offload::Auto => ChecksumOffload::Auto,
                Offload::On => ChecksumOffload::On,
                Offload::Off => ChecksumOffload::Off,
            },
            cgroup_parent: self.cgroup_parent,
            pod_max_pids: self.pod_max_pids,
            single_process_oom_kill: self.single_process_oom_kill,
            runtime_handlers,
            reboot_command: self.reboot_command,
            evicts_for_storage: !self.no_storage_eviction,
            reserved_memory: self.reserved_memory,
            keep_deleted_logs: Duration::from_secs(self.keep_deleted_logs),
            limits_clients: !self.no_client_limits,
            user_limits: UserLimits {
                requests: self.max_user_requests,
                watches: self.max_user_watches,
                streams: self.max_user_streams,
                connections: self.max_user_connections,
                memory_bytes: self.max_user_memory,
            },
            max_pod_starts: self.max_pod_starts,
            serves_after_removal: self.serve_after_removal,
            name: self.name,
            upstream_dns: self.upstream_dns,
            certificate_lifetime: Duration::from_secs(self.certificate_lifetime_s),
            compare_states: Duration::from_secs(self.compare_states_s),
            runtime_program: runtime_program::seal()?,
            commit: crate::COMMIT,
            built: option_env!("SKEIN_BUILD_TIME")
                .and_then(|seconds| jiff::Timestamp::from_second(seconds.parse().ok()?).ok()),
        };

        let workers = agent::client_runtime::worker_count();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(workers)
            .thread_stack_size(STACK_BYTES)
            .enable_all()
            .build()?;
        if self.stand_in {
            let result = runtime.block_on(agent::stand_in::run(&config.data));
            result.map_err(|error| CommandError::Failed(error.to_string()))?;
        } else {
            let _client_runtime = agent::client_runtime::start(&runtime)?;
            runtime.block_on(agent::run(config)).map_err(|error| CommandError::Failed(error.to_string()))?;
        }

        Ok(ExitCode::SUCCESS)
    }
}

fn absolute_path(text: &str) -> Result<PathBuf, String> {
    if text.starts_with('/') { Ok(text.into()) } else { Err("use an absolute path".into()) }
}

fn reserved_memory(text: &str) -> Result<u64, String> {
    let largest = agent::config::max_reserved_memory();
    let bytes = Quantity::parse(text).ok().and_then(|quantity| u64::try_from(quantity.units()).ok());

    bytes
        .filter(|bytes| (MIN_RESERVED_MEMORY_BYTES..=largest).contains(bytes))
        .ok_or_else(|| format!("use a size from 64Mi to {}Mi on this machine, such as 512Mi", largest >> 20))
}

fn user_memory(text: &str) -> Result<u64, String> {
    let bytes = Quantity::parse(text).ok().and_then(|quantity| u64::try_from(quantity.units()).ok());
    match bytes {
        Some(bytes) if bytes == 0 || bytes >= MIN_USER_MEMORY_BYTES => Ok(bytes),
        _ => Err("use a size of at least 4Mi, such as 64Mi or 1Gi, or 0 for no limit".into()),
    }
}

fn group_id(name_or_id: &str) -> Result<Gid, String> {
    // The largest ID tells chown to keep the group.
    if let Some(id) = name_or_id.parse().ok().filter(|id| *id != u32::MAX) {
        return Ok(Gid::from_raw(id));
    }

    match Group::from_name(name_or_id) {
        Ok(Some(group)) => Ok(group.gid),
        Ok(None) => Err("/etc/group has no such group: create it with groupadd, or give a numeric ID".into()),
        Err(error) => Err(format!("cannot read /etc/group: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_memory_is_zero_or_holds_the_largest_request() {
        assert_eq!(user_memory("16Mi"), Ok(UserLimits::default().memory_bytes));
        assert_eq!(user_memory("0"), Ok(0));

        for invalid in ["", "16", "64m", "-1Gi", "lots"] {
            assert!(user_memory(invalid).unwrap_err().contains("at least 4Mi"), "{invalid}");
        }
    }

    #[test]
    fn a_group_is_a_known_name_or_an_id() {
        assert_eq!(group_id("root"), Ok(Gid::from_raw(0)));
        assert_eq!(group_id("4711"), Ok(Gid::from_raw(4711)));

        for unknown_group in ["", "no-such-group", "4294967295"] {
            assert!(group_id(unknown_group).unwrap_err().contains("groupadd"), "{unknown_group}");
        }
    }
}
