//! Finds the bind mounts that a deploy has left on their node, although it was to copy them into volumes.

use api::bind::origin::{self, Origin};
use api::skein_v1::Health;
use api::typed::{PersistentVolume, PersistentVolumeClaim};
use api::{Object, stacks};
use control::directory;

use crate::finding::Cause;
use crate::reader::Reader;

const REASON: &str = "MountNotReplicated";
/// A deploy updates the services before it starts a copy. This is its default timeout for that.
const DEPLOY_SECONDS: i64 = 300;

pub fn unfilled_cause(reader: &Reader<'_>, claim: &Object) -> Option<Cause> {
    let Origin { node, path, .. } = Origin::of(claim)?;
    if origin::is_filled(claim) || claim.is_deleting() {
        return None;
    }

    let name = claim.name();
    let volume =
        reader.get(PersistentVolume::KIND, "", PersistentVolumeClaim::of(claim).spec().volume_name());
    if volume.is_ok_and(|volume| directory::is_moving(&volume)) {
        return Some(Cause::progressing(
            REASON,
            &format!("Volume {name} is being filled from {path} on node {node}"),
        ));
    }

    let is_recent = reader.is_within(DEPLOY_SECONDS, claim.meta().creation_timestamp().timestamp());
    let health = if is_recent { Health::Progressing } else { Health::Degraded };
    let message =
        format!("Volume {name} is still the directory {path}, so its services stop with node {node}");
    let remedy = format!(
        "Unless a deploy is still running, repeat 'skein stack deploy -n {} --replicate-mounts SIZE {}'",
        claim.namespace(),
        claim.label(stacks::STACK).unwrap_or("STACK")
    );

    Some(Cause::new(health, REASON, &message).remedy(&remedy))
}
