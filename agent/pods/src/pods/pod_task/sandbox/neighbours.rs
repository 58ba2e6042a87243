//! Checks the pods whose namespaces a pod asks to join. Any user who may create pods can name any UID.

use std::sync::Arc;

use agent_cores::pods::plan;
use agent_objects::objects::guards::pod_security;
use agent_objects::objects::network::neighbours;
use api::Object;
use api::containers::names;
use api::containers::sandbox::Sandbox;
use api::pod_security::Level;
use api::typed::{Pod, PodTemplateSpec};
use runtime::ids::PodUid;
use runtime::spec::PodSpec;
use runtime::state::ContainerStatus;

use crate::pods::pod_task::PodTask;

impl PodTask {
    /// Makes `spec` use the namespaces of other pods. The network's owner also determines the names in it.
    pub(super) async fn join_namespaces(
        &self,
        pod: &Object,
        sandbox: &Sandbox,
        spec: &mut PodSpec,
    ) -> Result<(), String> {
        if sandbox.neighbours().next().is_none() {
            return Ok(());
        }

        let view = self.cluster.store.view();
        let peer_pods = neighbours(&view, pod);
        let enforced_policy = pod_security::policy(&view, pod.namespace()).enforce;

        for neighbour in &peer_pods {
            let template = PodTemplateSpec::of(neighbour);
            if let Some(violation) =
                pod_security::violation(&view, pod.namespace(), enforced_policy, template)
            {
                return Err(format!(
                    "cannot share namespaces with container {}, which violates {violation}",
                    names::display_name(&neighbour.0)
                ));
            }
        }

        if let Some(neighbour) =
            self.running_neighbour(&peer_pods, "--network", sandbox.network_of.as_deref()).await?
        {
            let mut owner = neighbour.uid.to_string();
            // Follow the chain of pods to the network's owner. The number of steps is bounded, in case of a
            // cycle.
            for _ in &peer_pods {
                let Some(object) = peer_pods.iter().find(|object| object.uid() == owner) else { break };
                let owner_sandbox = Sandbox::of(object)?;
                let owner_spec = self.sandbox_spec(object, &owner_sandbox)?;
                spec.hostname = owner_spec.hostname;
                spec.hosts = owner_spec.hosts;
                spec.dns = owner_spec.dns;

                let Some(next) = owner_sandbox.network_of else { break };
                owner = next;
            }

            spec.host_network |= neighbour.host_network;
            spec.joined.network = Some(neighbour.uid);
        }

        if let Some(neighbour) =
            self.running_neighbour(&peer_pods, "--ipc", sandbox.ipc_of.as_deref()).await?
        {
            spec.host_ipc |= neighbour.host_ipc;
            spec.joined.ipc = Some(neighbour.uid);
        }

        if let Some(neighbour) =
            self.running_neighbour(&peer_pods, "--pid", sandbox.pid_of.as_deref()).await?
        {
            spec.host_pid = spec.host_pid || neighbour.host_pid;
            spec.shared_pid = false;
            spec.joined.pid = Some(neighbour.uid);
        }

        // The other pod may have these from a pod that no longer exists.
        if enforced_policy.level > Level::Privileged && (spec.host_network || spec.host_ipc || spec.host_pid)
        {
            return Err(format!(
                "sharing a namespace of the node violates PodSecurity \"{enforced_policy}\""
            ));
        }

        let affects_node =
            |name: &&String| if name.starts_with("net.") { spec.host_network } else { spec.host_ipc };
        match spec.sysctls.keys().find(affects_node) {
            Some(name) => Err(format!("the sysctl {name} would affect the whole node: set it on the node")),
            None => Ok(()),
        }
    }

    /// The sandbox of one of the pod's neighbours, which must be running on this node.
    async fn running_neighbour(
        &self,
        peer_pods: &[Arc<Object>],
        flag: &str,
        uid: Option<&str>,
    ) -> Result<Option<PodSpec>, String> {
        let Some(uid) = uid else { return Ok(None) };
        let Some(neighbour) = peer_pods.iter().find(|neighbour| neighbour.uid() == uid) else {
            let id = uid.replace('-', "");
            return Err(format!(
                "{flag}: container {id:.12} does not exist in this namespace: recreate this container"
            ));
        };

        let name = names::display_name(&neighbour.0);
        let node = Pod::of(neighbour).spec().node_name();
        if node != self.cluster.name() {
            return Err(format!("{flag}: container {name} is not on node {}", self.cluster.name()));
        }

        let state = self.host.runtime.pod(&PodUid::new(uid).map_err(|error| error.to_string())?).await;
        let state = state.filter(|state| {
            !plan::is_terminal(neighbour)
                && state
                    .containers
                    .iter()
                    .any(|container| matches!(container.status, ContainerStatus::Running(_)))
        });

        state
            .map(|state| Some(state.spec))
            .ok_or_else(|| format!("{flag}: container {name} is not running: start it first"))
    }
}
