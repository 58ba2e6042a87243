//! Keeps a pod's interfaces in line with the networks that it asks for, also while it runs, and reports them.

use std::time::Duration;

use agent_cluster::clock;
use agent_cores::pods::plan;
use agent_network::network::fixed;
use agent_network::network::networks::{self, Networks};
use api::containers::sandbox::{self, Endpoint, Interface, NETWORKS_ATTACHED, Report, Sandbox};
use api::network::{self, DEFAULT, Network};
use api::typed::{ConditionStatus, Pod, PodCondition, PodStatus};
use api::{Object, containers, duration, keys};
use netfabric::Mac;
use raft_store::View;
use runtime::state::{ContainerStatus, PodState};
use serde_json::{Value, json};

use crate::pods::addresses::Request;
use crate::pods::pod_task::PodTask;

/// The longest that a container's start waits for the node's DNS server to know it.
const DNS_TIMEOUT: Duration = Duration::from_secs(1);

impl PodTask {
    /// Allocates the pod's addresses and frees those that it no longer needs. A network that fails is left out.
    pub(super) async fn allocate_addresses(&self, pod: &Object, sandbox: &Sandbox) -> Report {
        let view = self.cluster.store.view();
        let mut requests = Vec::new();
        let mut gateways = Vec::new();
        let mut failure = None;
        for endpoint in self.endpoints(pod, sandbox, &view) {
            match self.address_request(pod, &endpoint).await {
                Ok((network, request)) => {
                    let gateway = network.gateway.unwrap_or(network::node_address(request.block.range));
                    gateways.push((network, gateway));
                    requests.push(request);
                }
                Err(error) => failure = failure.or(Some(error)),
            }
        }

        let assign_result = self.host.addresses.assign(pod.uid(), &requests);
        let interfaces = self.host.addresses.leases(pod.uid()).into_iter().filter_map(|lease| {
            let (network, gateway) =
                gateways.iter().find(|(network, _)| network.cidr.contains(lease.address))?;
            let address = lease.address;
            let prefix_length = network.cidr.length();
            Some(Interface { network: network.name.clone(), address, prefix_length, gateway: *gateway })
        });

        Report {
            interfaces: interfaces.collect(),
            failure: failure.or(assign_result.err().map(|error| error.to_string())),
        }
    }

    /// A pod that lists no networks stays in that of its address, even if its namespace has moved to another.
    fn endpoints(&self, pod: &Object, sandbox: &Sandbox, view: &View) -> Vec<Endpoint> {
        let mut endpoints = sandbox.endpoints(pod, &networks::of_namespace(view, pod.namespace()));
        if let (None, [endpoint], Some(address)) =
            (&sandbox.networks, &mut endpoints[..], self.host.addresses.get(pod.uid()))
            && !networks::find_by_name(view, &endpoint.network)
                .is_ok_and(|network| network.cidr.contains(address))
            && let Some(current_network) = Networks::from_view(view).of_address(address)
        {
            endpoint.network.clone_from(&current_network.name);
        }

        endpoints
    }

    async fn address_request(&self, pod: &Object, endpoint: &Endpoint) -> Result<(Network, Request), String> {
        let view = self.cluster.store.view();
        let network = networks::find_by_name(&view, &endpoint.network)?;
        let block = networks::block(&view, &network, self.cluster.identity.member.block)?;
        let mac = endpoint.mac_bytes()?.map(Mac);

        if let Some(address) = endpoint.address {
            network.check_fixed(address)?;
            fixed::claim(&self.cluster.store, self.cluster.name(), pod, address).await?;
        }

        let Network { cidr, is_internal, .. } = network;
        let previous = sandbox::addresses(pod).into_iter().find(|address| cidr.contains(*address));
        Ok((network, Request { cidr, is_internal, block, fixed: endpoint.address, previous, mac }))
    }

    /// Records the networks for the pod's status. Returns whether they have changed.
    pub(super) fn record_networks(&self, pod: &Object, report: Report) -> bool {
        is_reported(pod, &report) && self.host.addresses.set_report(pod.uid(), report)
    }

    /// Connects a pod that has a sandbox to its new networks, and disconnects it from those that it has left.
    pub(in crate::pods::pod_task) async fn sync_networks(&mut self, pod: &Object, state: Option<&PodState>) {
        let is_live = self.attached && !plan::is_terminal(pod);
        let Some(state) = state.filter(|state| is_live && state.sandboxed) else { return };
        if state.spec.host_network || state.spec.joined.network.is_some() {
            return;
        }

        // Admission rejects an invalid one.
        let Ok(sandbox) = Sandbox::of(pod) else { return };

        let addresses = &self.host.addresses;
        let previous_leases = addresses.leases(pod.uid());
        let previous_report = addresses.report(pod.uid());
        let mut report = self.allocate_addresses(pod, &sandbox).await;
        let leases = addresses.leases(pod.uid());
        if leases != previous_leases
            || previous_report.as_ref().is_some_and(|previous_report| previous_report.failure.is_some())
        {
            let netns = self.cluster.config.run.join("netns").join(pod.uid());
            let attach_result = self
                .host
                .fabric
                .attach_all(pod.uid(), agent_network::network::local_pods(&state.spec, &leases, &netns))
                .await;
            report.failure = report.failure.or(attach_result.err().map(|error| error.to_string()));

            // The networks work without it, and the container may have put something in the way.
            if let Err(why) = self.redirect_docker_dns(pod, &report, netns).await {
                tracing::warn!(pod = %self.display_name(), why, "connected without Docker's DNS address");
            }
        }

        if leases != previous_leases
            && let Err(why) = self.update_hosts(pod, &sandbox).await
        {
            tracing::warn!(pod = %self.display_name(), why, "cannot update the pod's /etc/hosts");
        }

        self.needs_retry |= report.failure.is_some();
        if self.record_networks(pod, report) {
            self.wake.notify_one();
        }

        let is_running =
            state.containers.iter().any(|container| matches!(container.status, ContainerStatus::Running(_)));
        if previous_report.is_some() && !is_running {
            self.wait_for_dns(pod).await;
        }
    }

    /// The DNS server learns from the pod's status which names it sees and where its other queries go.
    async fn wait_for_dns(&self, pod: &Object) {
        let key = keys::object(Pod::KIND, pod.namespace(), pod.name());
        let revision = self.cluster.store.view().get(key.as_bytes()).map(|entry| entry.mod_revision());
        if let Some(revision) = revision {
            let _ = tokio::time::timeout(DNS_TIMEOUT, self.host.fabric.wait_for_dns(revision)).await;
        }
    }

    /// Adds the pod's networks to its status.
    pub(in crate::pods::pod_task) fn with_networks(&self, pod: &Object, mut status: Value) -> Value {
        let Some(report) = self.host.addresses.report(pod.uid()) else { return status };
        let state = if report.failure.is_none() { ConditionStatus::True } else { ConditionStatus::False };

        let mut old_conditions = Pod::of(pod).status().conditions();
        let unchanged_condition = old_conditions
            .find(|condition| condition.type_() == NETWORKS_ATTACHED && condition.status() == state);
        let since = unchanged_condition.map_or_else(
            || json!(duration::rfc3339(clock::wall())),
            |condition| condition.last_transition_time().into(),
        );
        let mut new_condition =
            json!({"type": NETWORKS_ATTACHED, "status": state.as_str(), "lastTransitionTime": since});
        PodCondition::edit_json(&mut new_condition).message().set_or_omit(report.message().as_str());

        let mut conditions: Vec<Value> = PodStatus::new(&status).conditions().map(Value::from).collect();
        match conditions
            .iter_mut()
            .find(|condition| PodCondition::new(condition).type_() == NETWORKS_ATTACHED)
        {
            Some(existing) => *existing = new_condition,
            None => conditions.push(new_condition),
        }

        PodStatus::edit_json(&mut status).conditions().set_json(conditions);
        status
    }

    /// Where the node reaches the pod. Empty if it cannot.
    pub(in crate::pods::pod_task) fn reachable_address(&self, pod: &Object) -> String {
        if Pod::of(pod).spec().host_network() {
            return self.cluster.host_ip();
        }

        let network_owner = Sandbox::of(pod).ok().and_then(|sandbox| sandbox.network_of);
        let address = self.host.addresses.get(network_owner.as_deref().unwrap_or(pod.uid()));
        address.map(|address| address.to_string()).unwrap_or_default()
    }
}

/// The status of an ordinary pod in the default network has only what Kubernetes defines.
fn is_reported(pod: &Object, report: &Report) -> bool {
    pod.annotation_is_true(containers::CONTAINER)
        || pod.annotation(sandbox::SANDBOX).is_some()
        || Report::of(pod).is_some()
        || report.interfaces.iter().any(|interface| interface.network != DEFAULT)
}
