//! Interim volumes: local volumes that serve restored claims of a replicated class until two nodes can hold them.
//!
//! The volume's node replaces it by a conversion, which restarts its pods. If that is possible before the volume has
//! any data, the conversion is a *direct restore*: it reads the backup instead, and no pod has to stop.

use api::Object;
use api::network::ClusterNetwork;
use api::replication;
use api::skein_v1::{Conversion, MoveRequest, VolumeMove};
use api::typed::{Node, PersistentVolume, StorageClass};
use jiff::{SignedDuration, Timestamp};
use raft_store::View;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::request::{self, Plan};
use super::successor::REQUIRED_VOTERS;
use crate::fencing::policy::Objects;
use crate::volumes::class::{self, Class};
use crate::volumes::directory::{self, RESTORE_ANNOTATION};
use crate::volumes::replicated::inventory::Inventory;
use crate::volumes::replicated::provisioning::{self, NewVolume};
use crate::{Now, features};

/// The annotation of an interim PersistentVolume, which holds an [`Interim`].
pub const ANNOTATION: &str = "skein.dev/awaits-replication";
const FIRST_RETRY_DELAY: SignedDuration = SignedDuration::from_mins(1);
const MAX_RETRY_DELAY: SignedDuration = SignedDuration::from_hours(6);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Interim {
    /// The origin of a direct restore. While it is set, the volume's directory must not be created. It is never set
    /// again once it has been cleared.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<Value>,
    /// Why the last conversion was refused or has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    pub failures: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<Timestamp>,
}

impl Interim {
    pub fn of(volume: &Object) -> Option<Interim> {
        directory::provisioned_path(volume)?;
        serde_json::from_str(volume.annotation(ANNOTATION)?).ok()
    }

    pub fn write(&self, volume: &mut Object) {
        volume.set_annotation(ANNOTATION, &json!(self).to_string());
    }
}

pub fn is_direct_restore(record: &VolumeMove) -> bool {
    record.origin.is_some() && record.conversion.is_some()
}

pub fn awaits_direct_restore(volume: &Object) -> bool {
    Interim::of(volume).is_some_and(|interim| interim.origin.is_some())
}

/// Whether to attempt a volume's conversion now. `is_node_busy`: another interim volume of its node is being copied.
pub fn is_due(volume: &Object, is_node_busy: bool, now: Timestamp) -> bool {
    let Some(interim) = Interim::of(volume) else { return false };
    if directory::is_moving(volume) {
        return false;
    }

    let has_data = volume.annotation(RESTORE_ANNOTATION).is_none();
    let is_delayed = interim.retry_at.is_some_and(|time| now < time);
    interim.origin.is_some() || (has_data && !is_node_busy && !is_delayed)
}

/// Succeeds if the claim could get a replicated volume now, with its primary on this node.
pub fn check_nodes(view: &View, claim: &Object, node: &str) -> Result<(), String> {
    if view.version() < features::RESTORED_REPLICAS {
        return Err("not all nodes are upgraded: see 'skein cluster status'".into());
    }

    let name = class::name_of(claim).unwrap_or_default();
    let object = view.object(StorageClass::KIND, "", name);
    let class = Class { name, object: object.as_deref().map(StorageClass::of) };
    if !class.is_replicated() {
        return Err(format!("no replicated StorageClass is named {name}: create it"));
    }

    NewVolume::for_claim(claim, class).check_on(node, &Inventory::of_view(view, REQUIRED_VOTERS))
}

/// Like [`request::plan`], for the conversion of the interim PersistentVolume with this name.
pub fn plan(
    view: &View,
    setting: (Now, ClusterNetwork),
    name: &str,
    mut record: VolumeMove,
) -> Result<Plan, String> {
    let volume = view.object(PersistentVolume::KIND, "", name).ok_or("it was deleted")?;
    let interim = Interim::of(&volume).ok_or("it no longer awaits replication")?;
    let reference = PersistentVolume::of(&volume).spec().claim_ref();
    let binding = request::bound_claim(view, reference.namespace(), reference.name()).ok();
    let (claim, _) = binding.filter(|(_, bound)| bound.name() == name).ok_or("it has no claim")?;

    let node_name = directory::volume_node(&volume).unwrap_or_default();
    check_nodes(view, &claim, node_name)?;

    if interim.origin.is_none() {
        if volume.annotation(RESTORE_ANNOTATION).is_some() {
            return Err("its data is still being restored".into());
        }

        let node = view.object(Node::KIND, "", node_name);
        if node.is_some_and(|node| Node::of(&node).spec().unschedulable()) {
            return Err(format!("node {node_name} is cordoned, so pods could not start again: uncordon it"));
        }
    }

    record.origin = interim.origin;
    record.conversion = Some(Conversion {
        class: class::name_of(&claim).unwrap_or_default().into(),
        size: replication::rounded_size(provisioning::requested_bytes(&claim)),
    });

    let request = MoveRequest {
        namespace: claim.namespace().into(),
        claims: vec![claim.name().into()],
        respects_budgets: true,
        ..MoveRequest::default()
    };
    request::plan(view, setting, &request, record)
}

/// The volume with the reason why its conversion cannot start, unless that changes nothing. It gives up a direct restore.
pub fn refused(volume: &Object, reason: &str) -> Option<Object> {
    let old = Interim::of(volume)?;
    let new = Interim { origin: None, problem: Some(reason.into()), ..old.clone() };
    if new == old || directory::is_moving(volume) {
        return None;
    }

    let mut volume = volume.clone();
    new.write(&mut volume);
    Some(volume)
}

/// Delays the next conversion, because each one may restart the pods.
pub(super) fn record_failure(volume: &mut Object, record: &VolumeMove) {
    let Some(Interim { failures, .. }) = Interim::of(volume) else { return };
    let delay = FIRST_RETRY_DELAY.saturating_mul(2_i32.saturating_pow(failures)).min(MAX_RETRY_DELAY);

    let interim = Interim {
        origin: None,
        problem: Some(format!("the last attempt failed: {}", record.reason)),
        failures: failures.saturating_add(1),
        retry_at: record.started.checked_add(delay).ok(),
    };
    interim.write(volume);
}

/// Forgets the origin and the earlier attempts of an interim volume that gets another directory.
pub fn reset(volume: &mut Object) {
    if Interim::of(volume).is_some() {
        Interim::default().write(volume);
    }
}
