//! Gives the claim of a bind volume a PersistentVolume for its directory. The volume is a `hostPath`, which no agent
//! creates or removes.

use api::Object;
use api::bind::{ANNOTATION, Directory, READ_ONLY};
use api::typed::{Amount, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec};
use serde_json::json;

use super::binding::{self, Binding};
use super::directory::PROVISIONED_BY;
use crate::key::ObjectKey;
use crate::step::Context;
use crate::template;

/// `None` if the claim names no directory.
pub fn provision(cx: &Context<'_>, key: &ObjectKey, claim: &Object, node: &str) -> Option<Binding> {
    if cx.version < crate::features::BIND_VOLUMES {
        return None;
    }

    let directory = Directory::of(&claim.0)?;
    let requested = PersistentVolumeClaim::of(claim).spec();
    let mut spec = json!({
        "capacity": {"storage": requested.resources().requests().get("storage").map(Amount::json)},
        "accessModes": requested.access_modes().json(),
        "persistentVolumeReclaimPolicy": "Delete",
        "storageClassName": requested.storage_class_name().unwrap_or_default(),
        "hostPath": {"path": directory.path, "type": "Directory"},
        "nodeAffinity": binding::affinity(node),
    });
    if directory.is_read_only {
        PersistentVolumeSpec::edit_json(&mut spec).mount_options().set_json(json!([READ_ONLY]));
    }

    let name = format!("pvc-{}", claim.uid());
    let volume =
        json!({"metadata": {"name": name, "annotations": {PROVISIONED_BY: ANNOTATION}}, "spec": spec});
    let new = template::complete(cx, PersistentVolume::KIND, "", Object(volume));

    Some(Binding { is_provisioned: true, ..binding::bind(cx, (key, claim), new.key, new.object) })
}
