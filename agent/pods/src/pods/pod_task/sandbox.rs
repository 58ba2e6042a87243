//! Creates a pod's sandbox and attaches it to the network.

mod docker_dns;
mod neighbours;
mod networks;
mod runtime_handler;

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};

use agent_cluster::clock;
use agent_cluster::config::Config;
use agent_cores::pods::fields::first_container;
use agent_network::network::{self, FabricError, resolv_conf};
use api::containers::sandbox::Sandbox;
use api::typed::{ContainerPort, DnsPolicy, Pod, Protocol};
use api::{Object, containers};
use control::features;
use runtime::spec::PodSpec;
use tokio::sync::watch;
use tracing::debug;

use super::{ActionError, PodTask, failed};
use crate::pods::host_ports::{self, AgentPorts};
use crate::pods::rejection::{self, Rejection};
use crate::pods::spec;
use crate::pods::status::Reason;

/// Attempts whose failure is not reported, because a container that has just stopped may still hold the
/// ports.
const QUIET_SANDBOX_ATTEMPTS: u32 = 2;

impl PodTask {
    pub(super) async fn create_sandbox(&mut self, pod: &Object) -> Result<(), ActionError> {
        self.attached = false;
        rejection::check(pod).map_err(ActionError::Rejected)?;
        let runtime_handler = self.runtime_handler(pod).await?;

        let shared = self.shared.clone();
        let slot = tokio::select! {
            slot = shared.start_queue.for_sandbox(pod) => slot,
            // The next plan removes the pod.
            () = until_deleted(self.pod.clone()) => return Ok(()),
        };

        let sandbox = Sandbox::of(pod).map_err(ActionError::Sandbox)?;
        let previous_leases = self.host.addresses.leases(pod.uid());

        let report = self.allocate_addresses(pod, &sandbox).await;
        if let Some(message) = report.failure {
            return Err(ActionError::Sandbox(message));
        }

        let to_sandbox_error = |error: &dyn std::fmt::Display| ActionError::Sandbox(error.to_string());
        let mut spec = self.sandbox_spec(pod, &sandbox).map_err(ActionError::Sandbox)?;
        self.join_namespaces(pod, &sandbox, &mut spec).await.map_err(ActionError::Sandbox)?;
        spec.shm_size = sandbox.shm_size;
        spec.runtime_handler = runtime_handler;
        spec.shares_memory_limit = agent_cluster::memory::is_protected(&self.cluster.store.view());
        spec.namespace_uid =
            agent_disks::disks::deleted_logs::namespace_uid_of(&self.cluster.store.view(), pod);

        let mesh_port = self.cluster.identity.member.address.port();
        let vxlan_port = self.cluster.network().vxlan_port;
        let agent_ports =
            AgentPorts { api: self.cluster.config.api_port, mesh: mesh_port, vxlan: vxlan_port };
        spec.port_mappings =
            host_ports::mappings(pod, agent_ports).map_err(|error| to_sandbox_error(&error))?;
        self.set_limits(pod, &mut spec).await.map_err(|error| to_sandbox_error(&error))?;

        let had_sandbox = self.host.runtime.pod(&self.uid).await.is_some_and(|state| state.sandboxed);
        let created_pod = self.host.runtime.create_pod(spec.clone()).await.map_err(sandbox_error)?;
        // The network attaches many pods in one batch.
        drop(slot);

        let leases = self.host.addresses.leases(pod.uid());
        if had_sandbox && (leases != previous_leases || pod.annotation_is_true(containers::CONTAINER)) {
            self.host.runtime.update_hosts(&spec).await.map_err(failed)?;
        }

        if let Some(netns) = created_pod.network_namespace {
            let interfaces = network::local_pods(&spec, &leases, &netns);
            let started_ms = clock::millis();
            self.host.fabric.attach_all(pod.uid(), interfaces).await.map_err(ActionError::Network)?;
            debug!(took_ms = clock::millis().saturating_sub(started_ms), "attached the pod to the network");

            self.redirect_docker_dns(pod, &report, netns).await.map_err(ActionError::Sandbox)?;
        }

        self.record_networks(pod, report);
        self.attached = true;
        Ok(())
    }

    /// The sandbox of a pod on this node, with the names for its current addresses.
    fn sandbox_spec(&self, pod: &Object, sandbox: &Sandbox) -> Result<PodSpec, String> {
        let leases = self.host.addresses.leases(pod.uid());
        let primary_address = leases.first().map(|lease| lease.address.to_string()).unwrap_or_default();
        let host_name = nix::unistd::gethostname().unwrap_or_default();
        let node_resolv_conf = resolv_conf::read();
        let result = spec::sandbox(
            pod,
            &primary_address,
            &host_name.to_string_lossy(),
            &node_resolv_conf,
            self.cluster.network(),
        );
        let mut spec = result.map_err(|error| error.to_string())?;
        // `spec::sandbox` has added the first address.
        spec.hosts
            .extend(leases.iter().skip(1).map(|lease| (lease.address.into(), vec![spec.hostname.clone()])));

        // Unlike the node's addresses in the networks, this one also serves published ports.
        let node_address = self.cluster.identity.local_ip();
        spec.hosts.extend(sandbox.gateway_names.iter().map(|name| (node_address, vec![name.clone()])));

        // Older nodes would answer in this one's place without applying the container's settings.
        if resolv_conf::is_docker_style(pod)
            && Pod::of(pod).spec().dns_policy() == DnsPolicy::ClusterFirst
            && self.cluster.store.view().version() >= features::CONTAINERS
        {
            let cluster_dns = self.cluster.network().dns_addresses().map(IpAddr::V4);
            spec.dns = resolv_conf::of_container(Pod::of(pod).spec(), &node_resolv_conf, &cluster_dns);
        }

        Ok(spec)
    }

    async fn update_hosts(&self, pod: &Object, sandbox: &Sandbox) -> Result<(), String> {
        let spec = self.sandbox_spec(pod, sandbox)?;
        self.host.runtime.update_hosts(&spec).await.map_err(|error| error.to_string())
    }

    /// Why a host port is unavailable. Publishing it would silently take over another program's connections.
    fn host_port_error(&self, port: ContainerPort<'_>) -> Option<String> {
        // A program on another address, such as cluster DNS or systemd-resolved, is not in the way.
        let mut addresses = match port.host_ip().parse() {
            Ok(Ipv4Addr::UNSPECIFIED) | Err(_) => self.host.fabric.published_addresses.borrow().clone(),
            Ok(address) => return bind_error_message(port, address, &self.cluster.config),
        };
        addresses.insert(Ipv4Addr::LOCALHOST);

        addresses.into_iter().find_map(|address| bind_error_message(port, address, &self.cluster.config))
    }

    /// Creates the sandbox. A rejected sandbox holds no ports.
    pub(super) async fn create_container_sandbox(&mut self, pod: &Object) -> Result<(), ActionError> {
        let mut error = match first_container(pod).ports().find_map(|port| self.host_port_error(port)) {
            Some(message) => failed(message),
            None => match self.create_sandbox(pod).await {
                Ok(()) => return Ok(()),
                Err(error) => error,
            },
        };

        self.host.fabric.detach(self.uid.as_str()).await;
        if self.failures < QUIET_SANDBOX_ATTEMPTS {
            return Err(failed(error));
        }

        // Users know a container by its name, not by its pod's UID.
        if let ActionError::Network(FabricError::Attach(netfabric::Reason::PortTaken { owner, .. })) =
            &mut error
            && let Some(holder) =
                self.host.runtime.pods().await.iter().find(|holder| holder.spec.uid.as_str() == owner)
        {
            owner.clone_from(&holder.spec.name);
        }

        let name = first_container(pod).name().into();
        Err(ActionError::Container {
            name,
            reason: Reason::CreatePodSandboxError,
            message: error.to_string(),
        })
    }
}

/// Returns only for a change that the task has not seen yet.
async fn until_deleted(mut pod: watch::Receiver<Option<Object>>) {
    while pod.changed().await.is_ok() {
        if pod.borrow().as_ref().is_none_or(Object::is_deleting) {
            return;
        }
    }

    std::future::pending().await
}

fn sandbox_error(error: runtime::SandboxError) -> ActionError {
    let Some(cause) = error.refused_sysctl() else { return ActionError::Sandbox(error.to_string()) };

    ActionError::Rejected(Rejection::Sysctl(format!("the kernel refuses the {cause}: correct or remove it")))
}

fn bind_error_message(port: ContainerPort<'_>, address: Ipv4Addr, config: &Config) -> Option<String> {
    let number = u16::try_from(port.host_port()).ok().filter(|number| *number > 0)?;
    let is_udp = port.protocol() == Protocol::UDP;
    let error = if is_udp {
        UdpSocket::bind((address, number)).err()?
    } else {
        TcpListener::bind((address, number)).err()?
    };

    match error.kind() {
        ErrorKind::AddrInUse if number == config.registry_port && config.is_registry && !is_udp => {
            Some(format!(
                "port {number} is in use by skein's built-in registry: publish another port, as in -p {}:{}, or start this node's agent with --registry-port PORT or --no-registry",
                number.saturating_add(1),
                port.container_port()
            ))
        }
        ErrorKind::AddrInUse if matches!(number, 80 | 443) => Some(format!(
            "port {number} is in use by the Ingress proxy ('skein agent --no-ingress' frees it) or by another program: run 'ss -tlpn' on the node to see which"
        )),
        ErrorKind::AddrInUse => Some(format!(
            "port {number} is in use by another program on the node: choose another port, or find the program with 'ss -tulpn' on the node"
        )),
        ErrorKind::AddrNotAvailable if port.host_ip() == address.to_string() => {
            Some(format!("{address} is not an address of the node: remove it from -p"))
        }
        _ => None,
    }
}
