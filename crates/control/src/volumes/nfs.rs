//! Gives the claim of a Docker volume with NFS options a PersistentVolume for its export. The volume is only a
//! description, and deleting it leaves the server's files alone.

use api::Object;
use api::typed::{Amount, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, ReclaimPolicy};
use serde_json::json;

use super::binding::{self, Binding};
use super::directory::PROVISIONED_BY;
use crate::key::ObjectKey;
use crate::step::Context;
use crate::template;

/// `None` if the claim names no export.
pub fn provision(cx: &Context<'_>, key: &ObjectKey, claim: &Object) -> Option<Binding> {
    if cx.version < crate::features::NFS {
        return None;
    }

    let options = api::nfs::options_of(&claim.0)?;
    let mut spec = api::nfs::volume_spec(&options).ok()?;

    let requested = PersistentVolumeClaim::of(claim).spec();
    let mut fields = PersistentVolumeSpec::edit_json(&mut spec);
    fields
        .capacity()
        .set_json(json!({"storage": requested.resources().requests().get("storage").map(Amount::json)}));
    fields.access_modes().set_json(requested.access_modes().json().clone());
    fields.persistent_volume_reclaim_policy().set(ReclaimPolicy::Delete);

    let name = format!("pvc-{}", claim.uid());
    let volume = json!({"metadata": {"name": name, "annotations": {PROVISIONED_BY: api::nfs::ANNOTATION}}, "spec": spec});
    let new = template::complete(cx, PersistentVolume::KIND, "", Object(volume));

    Some(Binding { is_provisioned: true, ..binding::bind(cx, (key, claim), new.key, new.object) })
}

pub fn is_provisioned(volume: &Object) -> bool {
    volume.annotation(PROVISIONED_BY) == Some(api::nfs::ANNOTATION)
}
