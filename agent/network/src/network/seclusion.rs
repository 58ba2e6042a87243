//! Lets only a stack's own pods connect to it while its update may still be rolled back.
//!
//! The rules follow the stored update, and never expire. A pod's interface is attached together with its filter.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use agent_cluster::store::object_cache::ObjectCache;
use api::Object;
use api::containers::sandbox;
use api::stacks::STACK;
use api::typed::Pod;
use control::stack_updates::{self, RUN_KEY};
use netfabric::{Allowed, Direction, Filter, LocalPod};
use raft_store::{Revision, View};

#[derive(PartialEq)]
struct Member {
    uid: String,
    addresses: Vec<Ipv4Addr>,
}

#[derive(Default)]
pub struct Seclusion {
    /// When the update's record was last written.
    revision: Option<Revision>,
    /// The pods of the stack. `None` while none is secluded, so that a pod's change costs nothing.
    members: Option<ObjectCache<Member>>,
}

impl Seclusion {
    /// Advances to this view. Returns whether the filters may have changed.
    pub fn follow(&mut self, view: &View) -> bool {
        let revision = view.get(RUN_KEY.as_bytes()).map(raft_store::Entry::mod_revision);
        let mut has_changed = revision != self.revision;

        if has_changed {
            self.revision = revision;
            self.members = stack_updates::running(view).filter(stack_updates::secludes).map(|update| {
                ObjectCache::of(Pod::KIND, move |pod| {
                    update.is_of(pod.namespace(), pod.label(STACK)?).then(|| member(pod))
                })
            });
        }

        if let Some(members) = &mut self.members {
            members.advance_to(view, |_, _, _| has_changed = true);
        }
        has_changed
    }

    /// Narrows the filters of the stack's local pods, and returns the addresses of those pods.
    pub fn restrict(&self, filters: &mut Vec<Filter>, local_pods: &[LocalPod]) -> BTreeSet<Ipv4Addr> {
        let Some(members) = &self.members else { return BTreeSet::new() };

        let uids: BTreeSet<&str> = members.values().map(|member| member.uid.as_str()).collect();
        let local_members = local_pods.iter().filter(|pod| uids.contains(pod.uid.0.as_str()));
        let secluded: BTreeSet<Ipv4Addr> = local_members.map(|pod| pod.address).collect();

        let mut peers = secluded.clone();
        peers.extend(members.values().flat_map(|member| &member.addresses));
        for address in &secluded {
            admit_only(filters, *address, &peers);
        }

        secluded
    }
}

fn member(pod: &Object) -> Member {
    let addresses = if Pod::of(pod).has_ended() { Vec::new() } else { sandbox::addresses(pod) };
    Member { uid: pod.uid().into(), addresses }
}

/// What a NetworkPolicy forbids stays forbidden.
fn admit_only(filters: &mut Vec<Filter>, pod: Ipv4Addr, peers: &BTreeSet<Ipv4Addr>) {
    let Some(filter) =
        filters.iter_mut().find(|filter| filter.pod == pod && filter.direction == Direction::Ingress)
    else {
        let peers = peers.iter().map(|peer| *peer..=*peer).collect();
        let allowed = vec![Allowed { peers, proxies: false, ports: None }];
        return filters.push(Filter { pod, direction: Direction::Ingress, allowed });
    };

    for allowed in &mut filter.allowed {
        let common = peers.iter().filter(|peer| allowed.peers.iter().any(|range| range.contains(*peer)));
        allowed.peers = common.map(|peer| *peer..=*peer).collect();
        allowed.proxies = false;
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use super::*;

    #[test]
    fn policy_and_seclusion_must_both_allow_a_peer() {
        let address = |last| Ipv4Addr::new(10, 0, 0, last);
        let peers = BTreeSet::from([address(1), address(9)]);
        let allowed = |peers, proxies| vec![Allowed { peers, proxies, ports: Some(vec![(6, 80..=80)]) }];

        let mut filters = vec![Filter {
            pod: address(1),
            direction: Direction::Ingress,
            allowed: allowed(vec![RangeInclusive::new(address(5), address(20))], true),
        }];
        admit_only(&mut filters, address(1), &peers);
        admit_only(&mut filters, address(9), &peers);

        assert_eq!(filters[0].allowed, allowed(vec![RangeInclusive::new(address(9), address(9))], false));
        assert_eq!(filters[1].allowed[0].peers, [address(1)..=address(1), address(9)..=address(9)]);
    }
}
