//! Decides how far the change of a Node reaches, so that its frequent status updates cause little work.

use api::Object;
use api::typed::Node;

use crate::cache::Cached;
use crate::health::Health;

/// The controllers read no annotation of a node outside this domain.
const ANNOTATION_PREFIX: &str = "skein.dev/";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// No controller reads what has changed.
    Nothing,
    /// The controllers that choose among nodes, for pods, volumes or addresses.
    Placement,
    /// Also the owners, Services and disruption budgets of the node's pods.
    Pods,
}

pub fn reach(before: Option<&Cached>, after: Option<&Cached>) -> Reach {
    let (Some(before), Some(after)) = (before, after) else { return Reach::Pods };

    if without_unread_fields(before.object()) == without_unread_fields(after.object()) {
        return Reach::Nothing;
    }

    let old = Node::of(before.object());
    let new = Node::of(after.object());
    // Failover reads more, such as the leases and the times of the conditions.
    let is_healthy = after.node.is_some_and(|node| node.health == Health::Healthy);
    let is_same_for_pods = is_healthy
        && before.node == after.node
        && before.uid() == after.uid()
        && before.labels() == after.labels()
        && old.spec().json() == new.spec().json()
        && old.status().addresses().json() == new.status().addresses().json();

    if is_same_for_pods { Reach::Placement } else { Reach::Pods }
}

/// A field counts as read unless it is listed here.
fn without_unread_fields(node: &Object) -> Object {
    let mut annotations = node.meta().annotations().as_object().cloned().unwrap_or_default();
    annotations.retain(|name, _| name.starts_with(ANNOTATION_PREFIX));

    let mut node = node.clone();
    node.edit_meta().annotations().set_json(annotations);
    node.edit_meta().managed_fields().remove();
    Node::edit(&mut node).status().images().remove();
    node
}
