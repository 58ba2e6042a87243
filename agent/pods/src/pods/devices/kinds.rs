//! Decides which of a node's extended resources are CDI devices, and which an administrator has set.

use std::collections::BTreeSet;

use api::Object;
use api::devices::Inventory;
use api::typed::Node;

use super::demand::Supply;

/// The limit on the kinds that stay published without a file.
const MAX_ABSENT_KINDS: usize = 64;

/// The kinds whose capacity the node sets. `described` are those in its files, and `previous` is the last result, in
/// case a client has dropped the Node's annotation.
///
/// A capacity that an administrator has set is never taken over. A kind whose file is gone stays until its capacity is
/// removed, so that its pods wait: /var/run/cdi is empty after a reboot.
pub fn managed(node: &Object, described: &BTreeSet<String>, previous: &BTreeSet<String>) -> BTreeSet<String> {
    let mut published = previous.clone();
    published.extend(Inventory::of(node).0.into_keys());

    let present = described.iter().filter(|kind| published.contains(*kind) || !has_capacity(node, kind));
    let absent = published.difference(described).filter(|kind| has_capacity(node, kind));
    present.chain(absent.take(MAX_ABSENT_KINDS)).cloned().collect()
}

/// `is_on_any_node` tells whether some node publishes the kind. It matters for a pod that has bypassed the scheduler.
pub fn supply(
    kind: &str,
    node: &Object,
    managed: &BTreeSet<String>,
    is_on_any_node: impl Fn() -> bool,
) -> Supply {
    if managed.contains(kind) {
        Supply::Devices
    } else if has_capacity(node, kind) {
        Supply::Counted
    } else if is_on_any_node() {
        Supply::Devices
    } else {
        Supply::Unknown
    }
}

fn has_capacity(node: &Object, kind: &str) -> bool {
    Node::of(node).status().capacity().get(kind).is_some()
}
