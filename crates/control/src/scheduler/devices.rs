//! Fits pods that select CDI devices by name. Their node decides in the end; this only avoids nodes that would refuse.

use api::Object;
use api::devices::{Device, Inventory};

use crate::cache::Load;
use crate::pod::PodInfo;

/// The number of a node's devices of one kind that its pods have named.
pub(super) fn count_named(node: &Object, load: &Load, kind: &str) -> i64 {
    if load.named_devices.is_empty() {
        return 0;
    }

    Inventory::of(node).devices(kind).iter().filter(|device| is_named(load, kind, device)).count() as i64
}

/// The kinds of which the node cannot give the pod the devices that it selects.
pub(super) fn lacking_kinds<'a>(node: &Object, load: &Load, pod: &'a PodInfo) -> Vec<&'a str> {
    if pod.cdi_devices.is_empty() {
        return Vec::new();
    }

    let inventory = Inventory::of(node);
    let mut kinds = Vec::new();
    for (kind, names) in &pod.cdi_devices {
        let devices = inventory.devices(kind);
        let (wanted, others): (Vec<&Device>, Vec<&Device>) =
            devices.iter().partition(|device| names.iter().any(|name| device.has_name(name)));

        // Only the node knows which devices it has given to the pods that asked for a number.
        let counted = load.extended.get(kind).copied().unwrap_or(0);
        let is_taken =
            wanted.iter().any(|device| is_named(load, kind, device) || (device.in_use && counted > 0));
        let remaining = others.iter().filter(|device| !is_named(load, kind, device)).count() as i64;

        if !inventory.has_all(kind, names) || is_taken || remaining < counted {
            kinds.push(kind.as_str());
        }
    }

    kinds
}

fn is_named(load: &Load, kind: &str, device: &Device) -> bool {
    load.named_devices.keys().any(|(named_kind, name)| named_kind == kind && device.has_name(name))
}
