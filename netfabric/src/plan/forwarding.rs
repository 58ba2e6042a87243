//! Plans IP forwarding, and the iptables chain that forwarding needs beside Docker.

use super::Draft;
use crate::action::{Action, Subject};
use crate::desired::Desired;
use crate::docker::Forwarding;
use crate::net::{FORWARDING_SYSCTL, FORWARDING_TAG, TAG_SYSCTL};
use crate::observed::Observed;

/// Turns forwarding on, and records that it was off.
pub fn enable(draft: &mut Draft) {
    if sysctl_equals(draft, FORWARDING_SYSCTL, "1") {
        return;
    }

    // A tag that another program has set is left alone.
    if sysctl_equals(draft, FORWARDING_SYSCTL, "0") && sysctl_equals(draft, TAG_SYSCTL, "0") {
        set_sysctl(draft, TAG_SYSCTL, FORWARDING_TAG);
    }
    set_sysctl(draft, FORWARDING_SYSCTL, "1");
}

pub fn reconcile_chains(desired: &Desired, observed: &Observed, draft: &mut Draft) {
    let forwarding = if desired.networks.is_empty() {
        Forwarding::Unused
    } else if sysctl_equals(draft, TAG_SYSCTL, FORWARDING_TAG) {
        Forwarding::EnabledBySkein
    } else {
        Forwarding::EnabledByOthers
    };

    for (variant, table) in &observed.filter_tables {
        if let Some(update) = table.needed_update(forwarding) {
            draft.push(Subject::Node, Action::UpdateForwardChain { variant: *variant, update });
        }
    }
}

fn sysctl_equals(draft: &Draft, path: &str, value: &str) -> bool {
    draft.after.sysctls.get(path).is_some_and(|current| current == value)
}

fn set_sysctl(draft: &mut Draft, path: &str, value: &str) {
    draft.push(Subject::Node, Action::SetSysctl { path: path.to_owned(), value: value.to_owned() });
}
