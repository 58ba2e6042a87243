//! Removes everything that `observe` attributes to skein from the kernel. Sysctls are left unchanged, because
//! other programs may rely on them by now.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use super::Worker;
use crate::action::{Action, Report};
use crate::desired::{Desired, LocalNode, NodeName};
use crate::kernel::observe::{Observation, observe};
use crate::net::Ipv4Net;
use crate::table::TABLE_NAME;

impl Worker {
    /// Removes everything, and returns what could not be removed.
    pub(super) fn reset(&mut self) -> Vec<String> {
        // First, because without the table these addresses would lead to the host's own programs.
        let routed_error = crate::routed::remove(&self.routing).err().map(|error| error.to_string());
        let table_removal =
            self.nft.run(&format!("add table inet {TABLE_NAME}; delete table inet {TABLE_NAME}"));
        // Fails only on a kernel without ARP tables, which has none to remove.
        let _ = crate::arp::yield_when_announced(&BTreeSet::new());
        let handover_removal = crate::handover::forward(&Default::default());
        let drill_error = crate::drill::remove().err().map(|error| error.to_string());

        let mut errors = self.remove_observed();
        errors.extend(self.deleter.wait().err());
        errors.extend(table_removal.err().map(|error| error.to_string()));
        errors.extend(handover_removal.err().map(|error| error.to_string()));
        errors.extend(drill_error);
        errors.extend(routed_error);
        errors
    }

    /// Removes links, addresses, routes and rules, and returns the errors.
    fn remove_observed(&mut self) -> Vec<String> {
        let empty = empty_desired();
        let Observation { mut observed, indexes, .. } = match observe(&self.routing, &self.netfilter, &empty)
        {
            Ok(observation) => observation,
            Err(error) => return vec![error.to_string()],
        };
        self.indexes = indexes;

        let mut plan = crate::plan::plan(&empty, &observed);
        plan.refused.clear();
        plan.steps.retain(|step| is_removal(&step.action));

        let mut report = Report::default();
        self.apply_plan(plan, &empty, &mut observed, &mut report);
        report.failures.into_iter().map(|failure| failure.reason.to_string()).collect()
    }
}

fn is_removal(action: &Action) -> bool {
    matches!(
        action,
        Action::DeleteLink { .. }
            | Action::DeleteAddress { .. }
            | Action::DeleteRoute { .. }
            | Action::DeleteRoutingRule(_)
            | Action::UpdateForwardChain { .. }
            | Action::DeleteNeighbour { .. }
            | Action::DeleteForwarding { .. }
    )
}

/// A node without any network.
fn empty_desired() -> Desired {
    Desired {
        node: LocalNode { name: NodeName::from(""), underlay: IpAddr::V4(Ipv4Addr::UNSPECIFIED) },
        networks: Vec::new(),
        peers: Vec::new(),
        pods: Vec::new(),
        services: Default::default(),
        service_cidr: Ipv4Net::host(Ipv4Addr::UNSPECIFIED),
        node_port_addresses: BTreeSet::new(),
        node_port_ranges: Vec::new(),
        vxlan_port: 0,
        encryption: Default::default(),
        checksum_offload: Default::default(),
        filters: Vec::new(),
        allowed_sources: Vec::new(),
        dead_blocks: BTreeSet::new(),
        dns: None,
    }
}
