//! The spec of a pod's sandbox.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use images::Digest;
use serde::{Deserialize, Serialize};

use super::{AppArmorProfile, ContainerSpec};
use crate::ids::{DockerId, PodUid, VolumeName};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodSpec {
    pub uid: PodUid,
    pub namespace: String,
    pub name: String,
    pub hostname: String,
    pub dns: DnsConfig,
    /// Additional /etc/hosts entries, which follow the node's own for a pod on the host network. They include
    /// the pod's address if the agent knows it.
    pub hosts: Vec<(IpAddr, Vec<String>)>,
    /// Use the host's network namespace.
    pub host_network: bool,
    /// The pod's CPU weight relative to other pods, in the unit of `Resources::cpu_shares`. `None` is the
    /// default weight.
    #[serde(default)]
    pub cpu_shares: Option<u64>,
    /// False for a pod that was set up by an agent without PID and storage limits: it stays exempt from them.
    #[serde(default)]
    pub has_limits: bool,
    /// False for a pod that was set up before NET_RAW became a default capability: its containers restart without it.
    #[serde(default)]
    pub has_net_raw: bool,
    /// False for a pod that was set up by an agent that ignored `Resources::oom_kills_all`: it stays ignored.
    #[serde(default)]
    pub has_group_oom_kill: bool,
    /// False for a pod that was set up by an agent that ignored named AppArmor profiles: they stay ignored.
    #[serde(default)]
    pub has_named_apparmor: bool,
    /// False for a pod that was set up by an agent whose HTTP probes took a redirect for a success: they still do.
    #[serde(default)]
    pub has_probe_redirects: bool,
    /// Whether its first container puts it under the memory limit of all pods.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shares_memory_limit: bool,
    /// The limit on processes and threads across all its containers.
    #[serde(default)]
    pub pids_limit: Option<u64>,
    #[serde(default)]
    pub host_pid: bool,
    /// One PID namespace for all containers of the pod.
    #[serde(default)]
    pub shared_pid: bool,
    #[serde(default)]
    pub host_ipc: bool,
    /// The sysctls to set in the pod's own namespaces, by name.
    #[serde(default)]
    pub sysctls: BTreeMap<String, String>,
    /// Host ports forwarded to the pod. They are only recorded for network setup; the runtime does not open them.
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
    /// Appears in the sources of the mounts in /etc, where a Docker-style container looks for its own ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker_id: Option<DockerId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runtime_handler: Option<RuntimeHandler>,
    /// The images that its containers have mounted as volumes. The runtime maintains this field.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volume_images: BTreeMap<VolumeName, Digest>,
}

/// The OCI runtime that a pod has asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuntimeHandler {
    pub name: String,
    /// A program with crun's command line. `None` is the node's default runtime.
    pub program: Option<PathBuf>,
}

/// The other pods whose namespaces a pod uses instead of its own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    pub network: Option<PodUid>,
    /// The PID namespace of that pod's first running container is joined.
    pub pid: Option<PodUid>,
    /// Includes /dev/shm.
    pub ipc: Option<PodUid>,
}

/// A host port that is forwarded to a port of the pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortMapping {
    pub protocol: PortProtocol,
    pub host_port: u16,
    pub container_port: u16,
    /// Restricts the mapping to this host address.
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
            has_group_oom_kill: true,
            has_named_apparmor: true,
            has_probe_redirects: true,
            shares_memory_limit: false,
            pids_limit: None,
            host_pid: false,
            shared_pid: false,
            host_ipc: false,
            sysctls: BTreeMap::new(),
            port_mappings: Vec::new(),
            namespace_uid: None,
            joined: Joined::default(),
            shm_size: None,
            docker_id: None,
            runtime_handler: None,
            volume_images: BTreeMap::new(),
        }
    }

    /// Keeps the defaults of the agent that first set up the pod, and the images of its volumes.
    pub(crate) fn with_defaults_of(self, first: &PodSpec) -> Self {
        Self {
            has_net_raw: first.has_net_raw,
            has_group_oom_kill: first.has_group_oom_kill,
            has_named_apparmor: first.has_named_apparmor,
            has_probe_redirects: first.has_probe_redirects,
            volume_images: first.volume_images.clone(),
            ..self
        }
    }

    /// Removes from a container's spec what the agent that first set up the pod did not apply.
    pub(crate) fn apply_defaults(&self, container: &mut ContainerSpec) {
        let security = &mut container.security;
        if !self.has_net_raw {
            security.drop_capabilities.push("NET_RAW".to_owned());
            security.may_create_devices = false;
        }

        if !self.has_named_apparmor && matches!(security.apparmor, AppArmorProfile::Named(_)) {
            security.apparmor = AppArmorProfile::Default;
        }
        if !self.has_group_oom_kill {
            container.resources.oom_kills_all = false;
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
