//! Gives a pod DNS at 127.0.0.11 where Docker would: in a container on a user's network, and in a stack.

use std::io;
use std::path::PathBuf;

use agent_cluster::clock;
use api::containers::sandbox::Report;
use api::network::DEFAULT;
use api::{Object, containers};
use docker_compat::stack::STACK;
use netfabric::docker_dns::{self, ADDRESS};

use crate::pods::pod_task::PodTask;

impl PodTask {
    /// `report` has the pod's networks, and `netns` is its own namespace.
    pub(super) async fn redirect_docker_dns(
        &self,
        pod: &Object,
        report: &Report,
        netns: PathBuf,
    ) -> Result<(), String> {
        if !has_docker_dns(pod, report) {
            return Ok(());
        }

        let [server, _] = self.cluster.network().dns_addresses();
        let result = clock::blocking(move || docker_dns::redirect(&netns, server)).await;

        result
            .unwrap_or_else(|error| Err(io::Error::other(error)))
            .map_err(|error| format!("cannot set up DNS at {ADDRESS}: {error}"))
    }
}

/// Other pods are spared the connection tracking that the rules turn on in their namespace.
fn has_docker_dns(pod: &Object, report: &Report) -> bool {
    let mut networks = report.interfaces.iter().map(|interface| &interface.network);
    if pod.annotation_is_true(containers::CONTAINER) {
        networks.any(|network| network != DEFAULT)
    } else {
        pod.label(STACK).is_some() && networks.next().is_some()
    }
}

#[cfg(test)]
mod tests {
    use api::containers::sandbox::Interface;
    use serde_json::json;

    use super::*;

    fn report(networks: &[&str]) -> Report {
        let interface = |network: &&str| Interface {
            network: (*network).into(),
            address: [10, 44, 0, 2].into(),
            prefix_length: 16,
            gateway: [10, 44, 0, 1].into(),
        };

        Report { interfaces: networks.iter().map(interface).collect(), failure: None }
    }

    #[test]
    fn only_containers_on_a_users_network_and_stacks_have_dockers_dns() {
        let container = Object(json!({"metadata": {"annotations": {containers::CONTAINER: "true"}}}));
        let stack_pod = Object(json!({"metadata": {"labels": {STACK: "shop"}}}));
        let other_pod = Object(json!({"metadata": {}}));

        assert!(has_docker_dns(&container, &report(&[DEFAULT, "back"])));
        assert!(has_docker_dns(&stack_pod, &report(&[DEFAULT])));

        assert!(!has_docker_dns(&container, &report(&[DEFAULT])));
        assert!(!has_docker_dns(&stack_pod, &report(&[])));
        assert!(!has_docker_dns(&other_pod, &report(&["back"])));
    }
}
