//! The spec of a pod's sandbox.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::ids::PodUid;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodSpec {
    pub uid: PodUid,
    pub namespace: String,
    pub name: String,
    pub hostname: String,
    pub dns: DnsConfig,
    /// Further lines of /etc/hosts, behind the machine's own on its network; the pod's own address is among them if the agent knows it.
    pub hosts: Vec<(IpAddr, Vec<String>)>,
    /// The host's network instead of a namespace of its own.
    pub host_network: bool,
    /// What the pod weighs against others (as `Resources::cpu_shares`); by itself as much as any.
    #[serde(default)]
    pub cpu_shares: Option<u64>,
    /// False for a pod that was set up by an agent without PID and storage limits: it stays exempt from them.
    #[serde(default)]
    pub has_limits: bool,
    /// False for a pod that was set up before NET_RAW became a default capability: its containers restart without it.
    #[serde(default)]
    pub has_net_raw: bool,
    /// The most processes and threads of all its containers together.
    #[serde(default)]
    pub pids_limit: Option<u64>,
    #[serde(default)]
    pub host_pid: bool,
    /// One PID namespace for all containers of the pod.
    #[serde(default)]
    pub shared_pid: bool,
    #[serde(default)]
    pub host_ipc: bool,
    /// Of the pod's own namespaces, by name.
    #[serde(default)]
    pub sysctls: BTreeMap<String, String>,
    /// Ports of the host that lead to the pod. Kept for whoever sets up its network; the runtime opens none.
    #[serde(default)]
    pub port_mappings: Vec<PortMapping>,
    /// Identifies who may read the pod's logs after its removal. Without it, they are not kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace_uid: Option<String>,
    #[serde(default)]
    pub joined: Joined,
    /// The size of /dev/shm, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shm_size: Option<u64>,
}

/// The other pods whose namespaces a pod uses instead of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    pub network: Option<PodUid>,
    /// That of its first running container.
    pub pid: Option<PodUid>,
    /// Includes /dev/shm.
    pub ipc: Option<PodUid>,
}

/// A port of the host that leads to one of the pod's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortMapping {
    pub protocol: PortProtocol,
    pub host_port: u16,
    pub container_port: u16,
    /// Only at this address of the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_address: Option<std::net::Ipv4Addr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PortProtocol {
    Tcp,
    Udp,
}

impl PodSpec {
    pub fn new(uid: PodUid, namespace: &str, name: &str) -> Self {
        Self {
            uid,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            hostname: name.to_owned(),
            dns: DnsConfig::default(),
            hosts: Vec::new(),
            host_network: false,
            cpu_shares: None,
            has_limits: false,
            has_net_raw: true,
            pids_limit: None,
            host_pid: false,
            shared_pid: false,
            host_ipc: false,
            sysctls: BTreeMap::new(),
            port_mappings: Vec::new(),
            namespace_uid: None,
            joined: Joined::default(),
            shm_size: None,
        }
    }
}

/// The pod's /etc/resolv.conf. Without servers the host's file is copied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsConfig {
    pub servers: Vec<IpAddr>,
    pub search: Vec<String>,
    pub options: Vec<String>,
}
