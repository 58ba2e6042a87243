//! Plans the routing rules that send the cluster's ranges to the main table before another program's rule, such as
//! a VPN's, can divert them.
//!
//! The rules exist only while another program has one, with the priority just before it. No fixed priority is
//! always first: the kernel puts a rule without one, as wg-quick's, before all others. Permanent rules would
//! thus reorder other programs, and the first custom rule slows every route lookup. They stay behind the
//! local table, because the ranges contain addresses of the node. The cost is a gap between a VPN's start and
//! the agent's next pass.

use std::collections::BTreeSet;

use super::Draft;
use crate::action::{Action, Subject};
use crate::desired::Desired;
use crate::encryption;
use crate::net::Ipv4Net;
use crate::observed::{ForeignRule, Observed, RoutingRule, RuleRole};

pub fn reconcile(desired: &Desired, observed: &Observed, draft: &mut Draft) {
    let desired_rules: BTreeSet<RoutingRule> = match our_priority(&observed.foreign_rules) {
        Some(priority) => {
            cluster_ranges(desired).into_iter().map(|to| RoutingRule { to, priority }).collect()
        }
        None => BTreeSet::new(),
    };

    // Additions come first, so that a range is never without a rule while its priority changes.
    for rule in desired_rules.difference(&observed.routing_rules) {
        draft.push(Subject::Node, Action::AddRoutingRule(*rule));
    }
    for rule in observed.routing_rules.difference(&desired_rules) {
        draft.push(Subject::Node, Action::DeleteRoutingRule(*rule));
    }
}

fn cluster_ranges(desired: &Desired) -> Vec<Ipv4Net> {
    let mut ranges: Vec<Ipv4Net> = desired.networks.iter().map(|network| network.cidr).collect();
    if !ranges.is_empty() {
        ranges.push(desired.service_cidr);
    }
    if !desired.encryption.tunnels.is_empty() {
        ranges.push(encryption::TUNNEL_RANGE);
    }

    ranges
}

/// The priority just before the first rule that can divert packets from the main table, or `None` if there is none.
fn our_priority(rules: &[ForeignRule]) -> Option<u32> {
    // The ranges contain addresses of this node, so the local table must stay ahead of our rules.
    let local_rule = rules.iter().find(|rule| rule.role == RuleRole::LocalTable)?;

    let first_policy_rule = rules
        .iter()
        .take_while(|rule| rule.role != RuleRole::MainTable)
        .find(|rule| rule.role == RuleRole::Policy && rule.priority > local_rule.priority)?;
    Some(first_policy_rule.priority - 1)
}

#[cfg(test)]
mod tests {
    use super::RuleRole::{LocalTable, MainTable, Policy, Vrf};
    use super::*;
    use crate::encryption::{PrivateKey, PublicKey, Slot, Tunnel};
    use crate::plan::samples;

    fn rules(list: &[(u32, RuleRole)]) -> Vec<ForeignRule> {
        list.iter().map(|&(priority, role)| ForeignRule { priority, role }).collect()
    }

    #[test]
    fn our_rules_precede_the_first_policy_rule() {
        let cases = [
            (vec![(0, LocalTable), (32766, MainTable), (32767, Policy)], None),
            (vec![(0, LocalTable), (5210, Policy), (5270, Policy), (32766, MainTable)], Some(5209)),
            (vec![(0, LocalTable), (1000, Vrf), (32766, MainTable)], None),
            (vec![(9, Policy), (100, LocalTable), (32766, MainTable)], None),
            (vec![(0, LocalTable), (0, Policy), (50, Policy), (32766, MainTable)], Some(49)),
        ];

        for (list, expected) in cases {
            assert_eq!(our_priority(&rules(&list)), expected, "{list:?}");
        }
    }

    #[test]
    fn every_cluster_range_gets_a_rule() {
        let mut desired = samples::desired();
        let mut second = desired.networks[0].clone();
        second.cidr = "172.20.0.0/16".parse().unwrap();
        desired.networks.push(second);
        desired.encryption.tunnels.push(Tunnel {
            slot: Slot::First,
            port: 7444,
            private_key: PrivateKey([1; 32]),
            public_key: PublicKey([2; 32]),
            peers: Default::default(),
        });

        let ranges: Vec<String> = cluster_ranges(&desired).iter().map(ToString::to_string).collect();
        assert_eq!(ranges, ["10.42.0.0/16", "172.20.0.0/16", "10.43.0.0/16", "247.114.0.0/15"]);
    }
}
