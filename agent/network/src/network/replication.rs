//! Decides which node may reach the port of each replicated volume that has a copy on this node.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use agent_cluster::store::object_cache::ObjectCache;
use api::replication::Record;
use api::typed::PersistentVolume;
use netfabric::PrivatePorts;
use raft_store::View;

/// The part of a record that affects the network. It stays the same when the copies change their states or roles.
#[derive(PartialEq)]
struct Link {
    port: u16,
    nodes: BTreeSet<String>,
    /// These nodes may still listen on the port.
    retired: Vec<String>,
}

impl Link {
    fn of(record: Record) -> Link {
        Link {
            port: record.port(),
            nodes: BTreeSet::from([record.primary.node, record.secondary.node]),
            retired: record.retired,
        }
    }
}

/// The replication links of all volumes.
pub(super) struct Links(ObjectCache<Link>);

impl Links {
    pub fn new() -> Links {
        Links(ObjectCache::of(PersistentVolume::KIND, |volume| Record::of(volume).map(Link::of)))
    }

    /// Advances to this view. Returns whether a link has changed.
    pub fn follow(&mut self, view: &View) -> bool {
        let mut has_changed = false;
        self.0.advance_to(view, |_, _, _| has_changed = true);
        has_changed
    }

    /// `overlay_address` returns `None` for a node that is not a member.
    pub fn private_ports(
        &self,
        node: &str,
        overlay_address: impl Fn(&str) -> Option<Ipv4Addr>,
    ) -> PrivatePorts {
        let mut ports = PrivatePorts::new();
        for link in self.0.values() {
            if link.nodes.contains(node) {
                let peer = link.nodes.iter().find(|other| *other != node);
                ports.insert(link.port, peer.and_then(|peer| overlay_address(peer)));
            } else if link.retired.iter().any(|retired| retired == node) {
                ports.entry(link.port).or_insert(None);
            }
        }

        ports
    }
}

#[cfg(test)]
mod tests {
    use api::replication::{PROVISIONER, RECORD_ANNOTATION};
    use serde_json::json;

    use super::*;
    use agent_cluster::testing::Bed;

    #[test]
    fn ports_follow_the_nodes_of_a_record_and_not_their_roles() {
        let address_of_b = Ipv4Addr::new(10, 42, 2, 0);
        let overlay_address = |node: &str| (node == "b").then_some(address_of_b);
        let write = |bed: &mut Bed, record: Record| {
            bed.change("PersistentVolume", "data", |volume| control::replication::write(volume, &record));
        };

        let mut bed = Bed::new(&["a", "b", "c"]);
        let annotations = json!({RECORD_ANNOTATION: Record::new(7, 1, "a", "b").to_json()});
        let spec = json!({"csi": {"driver": PROVISIONER, "volumeHandle": "data"}});
        bed.create(
            "PersistentVolume",
            json!({"metadata": {"name": "data", "annotations": annotations}, "spec": spec}),
        );

        let mut links = Links::new();
        assert!(links.follow(&bed.view()));
        assert_eq!(links.private_ports("a", overlay_address), [(29_007, Some(address_of_b))].into());
        assert!(links.private_ports("c", overlay_address).is_empty());

        write(&mut bed, Record::new(7, 1, "b", "a"));
        assert!(!links.follow(&bed.view()));

        write(&mut bed, Record { retired: vec!["a".into()], ..Record::new(7, 1, "b", "c") });
        assert!(links.follow(&bed.view()));
        assert_eq!(links.private_ports("a", overlay_address), [(29_007, None)].into());
    }
}
