//! Decides which members of a set are pruned, by what their deletion would take along. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use api::Object;
use api::conversion::stored_id;
use api::kinds::Kind;
use api::typed::{
    CustomResourceDefinition, Namespace, PersistentVolume, PersistentVolumeClaim, Pod, RetentionPolicy,
    StatefulSet,
};

use crate::commands::kubernetes::apply::LAST_APPLIED;
use crate::commands::kubernetes::resources;

/// The kinds that need `--prune-data`. They are pruned last, in this order.
pub const DATA_KINDS: [&Kind; 4] =
    [PersistentVolumeClaim::KIND, PersistentVolume::KIND, CustomResourceDefinition::KIND, Namespace::KIND];

/// An object in the cluster.
#[derive(Debug, Clone)]
pub struct Live {
    pub kind: &'static Kind,
    pub object: Object,
}

/// Objects by their UIDs.
pub type Related = BTreeMap<String, Live>;

impl fmt::Display for Live {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.kind.namespaced {
            write!(f, "{}/", self.object.namespace())?;
        }
        f.write_str(&resources::title(self.kind, self.object.name()))
    }
}

impl Live {
    pub fn path(&self) -> String {
        resources::path(self.kind, self.object.namespace(), self.object.name())
    }

    /// Whether it has this identity, in any version of its kind.
    pub fn is_at(&self, kind: &Kind, namespace: &str, name: &str) -> bool {
        stored_id(self.kind) == stored_id(kind)
            && self.object.name() == name
            && (!kind.namespaced || self.object.namespace() == namespace)
    }

    /// An extension may serve one object in two groups, and an applied object may have been recreated since.
    fn is_same(&self, other: &Live) -> bool {
        self.object.uid() == other.object.uid()
            || self.is_at(other.kind, other.object.namespace(), other.object.name())
    }

    pub fn holds_data(&self) -> bool {
        DATA_KINDS.contains(&self.kind)
    }

    pub fn owner_uids(&self) -> impl Iterator<Item = &str> {
        self.object.meta().owner_references().map(|owner| owner.uid())
    }

    /// Controllers copy labels: from a Service to its Endpoints, and from a claim or a volume to its copies.
    fn has_inherited_label(&self) -> bool {
        let managers = self.object.list("/metadata/managedFields");
        let was_applied = self.object.annotation(LAST_APPLIED).is_some()
            || managers.iter().any(|entry| entry["operation"] == "Apply");

        !was_applied && (self.holds_data() || self.owner_uids().next().is_some())
    }

    /// Whether deleting this object deletes the other one.
    fn takes_along(&self, other: &Live, related: &Related) -> bool {
        let is_container = match self.kind.id() {
            Namespace::ID => other.object.namespace() == self.object.name(),
            CustomResourceDefinition::ID => other.kind.resource() == self.object.name(),
            _ => false,
        };

        is_container || other.all_owner_uids(related).contains(self.object.uid())
    }

    /// Its owners, their owners, and so on.
    fn all_owner_uids<'a>(&'a self, related: &'a Related) -> BTreeSet<&'a str> {
        let mut found = BTreeSet::new();
        let mut pending: Vec<&str> = self.owner_uids().collect();
        while let Some(uid) = pending.pop() {
            if found.insert(uid) {
                pending.extend(related.get(uid).into_iter().flat_map(Live::owner_uids));
            }
        }

        found
    }

    /// Whether it is the claim of a pod's ephemeral volume, which every rollout deletes too.
    fn is_ephemeral(&self, related: &Related) -> bool {
        let owners = self.owner_uids().filter_map(|uid| related.get(uid));
        owners.filter(|owner| owner.kind == Pod::KIND).any(|pod| {
            Pod::of(&pod.object).spec().volumes().any(|volume| {
                let claim_name = format!("{}-{}", pod.object.name(), volume.name());
                volume.json()["ephemeral"].is_object() && claim_name == self.object.name()
            })
        })
    }

    /// The claims of such a StatefulSet may not name it as their owner yet.
    fn deletes_its_claims(&self) -> bool {
        if self.kind != StatefulSet::KIND {
            return false;
        }

        let spec = StatefulSet::of(&self.object).spec();
        spec.persistent_volume_claim_retention_policy().when_deleted() == RetentionPolicy::Delete
            && spec.volume_claim_templates().next().is_some()
    }
}

/// Why an obsolete member stays. The fields name other objects.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Kept {
    #[error("that would delete {0}, which the set still needs")]
    Needed(String),
    #[error("another object owns it; delete it with 'skein delete'")]
    Owned,
    #[error("it may hold data; add --prune-data to delete it")]
    Data,
    #[error("that would delete {0}; add --prune-data to delete both")]
    OwnsData(String),
    #[error("its retention policy would delete its claims; add --prune-data to delete them")]
    DeletesClaims,
    #[error("it is needed by {0}; a later run prunes it")]
    InUse(String),
}

#[derive(Debug, Default)]
pub struct Plan {
    /// In the order of deletion.
    pub pruned: Vec<Live>,
    pub kept: Vec<(Live, Kept)>,
    /// Recorded kinds whose members could not be looked for.
    pub unserved_kinds: Vec<String>,
}

pub struct Rules<'a> {
    pub parent: &'a Live,
    pub applied: &'a [Live],
    pub prunes_data: bool,
}

impl Rules<'_> {
    /// The objects that must survive, whatever the flags.
    pub fn needed(&self) -> impl Iterator<Item = &Live> {
        self.applied.iter().chain([self.parent])
    }

    /// The labelled objects that an earlier run applied, and this one did not.
    pub fn obsolete(&self, mut members: Vec<Live>) -> Vec<Live> {
        members.retain(|member| {
            let is_needed = self.needed().any(|needed| needed.is_same(member));
            !is_needed && !member.object.is_deleting() && !member.has_inherited_label()
        });

        members
    }

    /// `related` has the objects with data that might be affected, and all owners of those and of the needed objects.
    pub fn plan(&self, obsolete: Vec<Live>, related: &Related) -> Plan {
        let mut plan = Plan::default();
        for member in obsolete {
            match self.reason_to_keep(&member, related) {
                Some(reason) => plan.kept.push((member, reason)),
                None => plan.pruned.push(member),
            }
        }

        // What goes with its pruned owner or namespace must not be reported as staying.
        plan.kept.retain(|(member, _)| !plan.pruned.iter().any(|pruned| pruned.takes_along(member, related)));

        plan.pruned.sort_by_key(|member| DATA_KINDS.iter().position(|kind| *kind == member.kind));
        plan
    }

    fn reason_to_keep(&self, member: &Live, related: &Related) -> Option<Kept> {
        if let Some(needed) = self.needed().find(|needed| member.takes_along(needed, related)) {
            return Some(Kept::Needed(needed.to_string()));
        }
        if member.owner_uids().any(|uid| uid != self.parent.object.uid()) {
            return Some(Kept::Owned);
        }

        if self.prunes_data {
            return None;
        }
        if member.holds_data() {
            return Some(Kept::Data);
        }
        if member.deletes_its_claims() {
            return Some(Kept::DeletesClaims);
        }

        let mut data = related.values().filter(|live| live.holds_data() && !live.is_ephemeral(related));
        data.find(|live| member.takes_along(live, related)).map(|live| Kept::OwnsData(live.to_string()))
    }
}

#[cfg(test)]
mod tests;
