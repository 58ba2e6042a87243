//! The claims that a controller derives from a template: one for each ordinal, slot or node.

use std::ops::Range;

use super::{Need, Strength, Thing};
use crate::Object;
use crate::containers::names;
use crate::kinds::Kind;
use crate::stacks::PER_NODE_CLAIMS;
use crate::stacks::task::{SLOT_PLACEHOLDER, Task};
use crate::typed::{Pod, PodTemplateSpec, StatefulSet, Workload};

const ALL_NUMBERS: (i64, i64) = (0, i64::MAX);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClaimFamily {
    /// A StatefulSet's claims: this prefix and an ordinal in the range.
    Ordinals { prefix: String, range: (i64, i64) },
    /// A stack's volumes whose names have a slot in the range in place of the placeholder.
    Slots { pattern: String, range: (i64, i64) },
    /// A global service's copies of this claim.
    Nodes { original: String },
}

impl ClaimFamily {
    /// Stored objects that have a family contain one of these.
    pub const MARKERS: [&str; 3] = ["volumeClaimTemplates", "slotVolumes", PER_NODE_CLAIMS];

    pub fn contains(&self, claim: &Object) -> bool {
        let volume = names::display_name(&claim.0);
        let numbers = |(start, end): (i64, i64)| -> Range<i64> { start..end };

        match self {
            ClaimFamily::Ordinals { prefix, range } => {
                let ordinal = claim.name().strip_prefix(prefix).and_then(|ordinal| ordinal.parse().ok());
                ordinal.is_some_and(|ordinal| numbers(*range).contains(&ordinal))
            }
            ClaimFamily::Slots { pattern, range } => {
                slot_of(pattern, volume).is_some_and(|slot| numbers(*range).contains(&slot))
            }
            ClaimFamily::Nodes { original } => {
                let name = volume.rsplit_once('_').and_then(|(name, _node)| names::of_object(name).ok());
                name.as_ref() == Some(original)
            }
        }
    }
}

/// The placeholder may be followed by a digit, or occur twice.
fn slot_of(pattern: &str, volume: &str) -> Option<i64> {
    let (prefix, _) = pattern.split_once(SLOT_PLACEHOLDER)?;
    let rest = volume.strip_prefix(prefix)?;

    let mut slots = (1..=rest.len()).map_while(|length| rest.get(..length)?.parse::<i64>().ok());
    slots.find(|slot| pattern.replace(SLOT_PLACEHOLDER, &slot.to_string()) == volume)
}

/// The families of a workload whose own needs have this strength. A pod names its claims itself.
pub(super) fn families(
    kind: &Kind,
    object: &Object,
    template: PodTemplateSpec<'_>,
    strength: Strength,
) -> Vec<Need> {
    let mut needs = Vec::new();
    if kind == Pod::KIND {
        return needs;
    }

    let replicas = Workload::of(object).spec().replicas();
    let parked = strength.min(Strength::Parked);
    let mut add = |family, strength| needs.push(Need { thing: Thing::Claims(family), strength });

    if kind == StatefulSet::KIND {
        let spec = StatefulSet::of(object).spec();
        let first = spec.ordinals().start();

        for claim in spec.volume_claim_templates() {
            let prefix = format!("{}-{}-", claim.metadata().name(), object.name());
            add(ClaimFamily::Ordinals { prefix: prefix.clone(), range: (first, first + replicas) }, strength);
            add(ClaimFamily::Ordinals { prefix, range: ALL_NUMBERS }, parked);
        }
    }

    for pattern in Task::of_template(template).slot_volumes.into_values() {
        add(ClaimFamily::Slots { pattern: pattern.clone(), range: (1, replicas + 1) }, strength);
        add(ClaimFamily::Slots { pattern, range: ALL_NUMBERS }, parked);
    }

    // The node of such a claim may be away, or gone for good.
    let per_node_claims = template.metadata().annotations().get(PER_NODE_CLAIMS).unwrap_or_default();
    for original in per_node_claims.split(',').filter(|name| !name.is_empty()) {
        add(ClaimFamily::Nodes { original: original.into() }, parked);
    }

    needs
}
