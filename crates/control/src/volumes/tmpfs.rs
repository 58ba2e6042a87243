//! Gives the claim of a tmpfs volume a PersistentVolume, which belongs to no node and only carries its options.

use api::Object;
use api::tmpfs::{self, ANNOTATION};
use api::typed::{Amount, PersistentVolume, PersistentVolumeClaim};
use serde_json::json;

use super::binding::{self, Binding};
use super::directory::PROVISIONED_BY;
use crate::key::ObjectKey;
use crate::step::Context;
use crate::template;

/// `None` if the claim asks for no tmpfs.
pub fn provision(cx: &Context<'_>, key: &ObjectKey, claim: &Object) -> Option<Binding> {
    if cx.version < crate::features::TMPFS_VOLUMES {
        return None;
    }

    let options = tmpfs::options_of(&claim.0)?;
    let name = format!("pvc-{}", claim.uid());
    let requested = PersistentVolumeClaim::of(claim).spec();
    let volume = json!({
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: ANNOTATION}},
        "spec": {
            "capacity": {"storage": requested.resources().requests().get("storage").map(Amount::json)},
            "accessModes": requested.access_modes().json(),
            "persistentVolumeReclaimPolicy": "Delete",
            "csi": tmpfs::volume_source(&name, &options),
        },
    });

    let new = template::complete(cx, PersistentVolume::KIND, "", Object(volume));
    Some(Binding { is_provisioned: true, ..binding::bind(cx, (key, claim), new.key, new.object) })
}
