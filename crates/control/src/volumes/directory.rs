//! The directories of provisioned volumes. The controllers and the agents share these rules for which
//! directories skein may remove.

use api::Object;
use api::typed::{StorageClass, Volume};
use api::volume_directory::PATH_PARAMETERS;
pub(super) use api::volume_directory::{HOSTNAME, PROVISIONED_BY, PROVISIONERS};
pub use api::volume_directory::{provisioned_path, volume_node};
use serde_json::Value;

/// The Node annotation with the parent directory of its volumes. A node without it has an agent that does not support volumes.
pub const VOLUMES_DIR_ANNOTATION: &str = "skein.dev/volumes";
/// The finalizer of a volume whose directory exists. The node's agent adds it after creating the directory, and removes both. If
/// the directory is missing despite the finalizer, the data is lost and it must not be recreated.
pub const DIRECTORY_FINALIZER: &str = "skein.dev/directory";
/// The annotation of a volume that is being moved: the target node.
pub const MOVING_TO: &str = "skein.dev/moving-to";
/// The annotation with the phase of that move.
pub const MOVE_PHASE: &str = "skein.dev/move-phase";
/// The annotation of a volume that waits for its data from a backup.
pub const RESTORE_ANNOTATION: &str = "skein.dev/restore";
/// The directory in a StorageClass's path that holds its volumes, and that only root can enter.
pub const PRIVATE_DIRECTORY: &str = "skein-volumes";
/// With the value `false` on a StorageClass, the node's other accounts are not kept out of its volumes.
const PRIVATE_ANNOTATION: &str = "skein.dev/private";

/// The name of the claim behind an item of a pod's `spec.volumes`. An ephemeral one is named after the pod and the volume.
pub fn claim_name(pod: &Object, volume: &Value) -> Option<String> {
    let volume = Volume::new(volume);
    match volume.persistent_volume_claim() {
        source if source.exists() => Some(source.claim_name().into()),
        _ => volume.ephemeral().exists().then(|| format!("{}-{}", pod.name(), volume.name())),
    }
}

pub fn is_private(class: StorageClass<'_>) -> bool {
    class.metadata().annotations().get(PRIVATE_ANNOTATION) != Some("false")
}

/// The parent directory of a class's new volumes, if it overrides the node's.
pub fn of_class(class: StorageClass<'_>) -> Option<String> {
    let mut paths = PATH_PARAMETERS.into_iter().filter_map(|key| class.parameters().get(key));
    let path = paths.find(|path| path.starts_with('/'))?.trim_end_matches('/');

    Some(if is_private(class) { format!("{path}/{PRIVATE_DIRECTORY}") } else { path.into() })
}

pub fn is_moving(volume: &Object) -> bool {
    volume.annotation(MOVING_TO).is_some()
}

/// Whether the absence of a volume's directory means that its data is lost.
pub fn should_exist(volume: &Object) -> bool {
    let is_in_transit = is_moving(volume) || volume.annotation(RESTORE_ANNOTATION).is_some();
    volume.finalizers().contains(&DIRECTORY_FINALIZER) && !volume.is_deleting() && !is_in_transit
}

/// The target of a move that has reached the phases in which no pod may start on the volume.
pub fn held_for(volume: &Object) -> Option<&str> {
    volume.annotation(MOVING_TO).filter(|_| volume.annotation(MOVE_PHASE) != Some("Copying"))
}

pub fn clear_move(volume: &mut Object) {
    for name in [MOVING_TO, MOVE_PHASE] {
        volume.edit_meta().annotations().key(name).remove();
    }
}
