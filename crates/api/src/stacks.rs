//! The labels and annotations by which the objects of a stack tell the cluster what they need.

pub mod fuzzing;
pub mod history;
pub mod task;
pub mod template;
pub mod updates;

use crate::Object;
use crate::containers::sandbox::Sandbox;
use crate::typed::{PodTemplateSpec, Workload};

/// The label with the name of an object's stack.
pub const STACK: &str = "skein.dev/stack";
/// The label with the name of the service that an object belongs to.
pub const SERVICE: &str = "skein.dev/service";
/// `"true"` on a service's workload gives the service a stable address in each of its networks.
pub const STABLE_ADDRESS: &str = "skein.dev/stable-address";
/// The node on which a stack's new local volume should be created, if its pod can run there.
pub const PREFERRED_NODE: &str = "skein.dev/preferred-node";
/// The comma-separated claims of a DaemonSet's pod template that stand for one claim on each node.
pub const PER_NODE_CLAIMS: &str = "skein.dev/per-node-claims";
/// The annotation of a Deployment with the host name of its first replica. It makes the controller number the replicas.
pub const FIRST_HOSTNAME: &str = "skein.dev/first-hostname";
/// The label with the number of a replica, on its pod and on the claims that only it mounts.
pub const SLOT: &str = "skein.dev/slot";
/// The comma-separated versions of the Secrets and ConfigMaps that a pod template mounts.
pub const FILE_VERSIONS: &str = "skein.dev/stack-files";

/// The comma-separated digests of the images that a pod template was deployed with.
pub const IMAGE_DIGESTS: &str = "skein.dev/stack-image";
/// What a dry run's warning begins with if the update would stop a pod that cannot be replaced.
pub const IRREPLACEABLE_WARNING: &str = "the update stops a pod whose replacement cannot start";

/// The field manager of deploys.
pub const FIELD_MANAGER: &str = "skein-stack";

/// The prefix of the names that resolve to a service's pods instead of its stable address.
pub const TASKS_PREFIX: &str = "tasks.";

/// Whether a workload's names resolve to stable addresses in all of its networks. A fixed address takes the place of one.
pub fn has_stable_addresses(workload: &Object) -> bool {
    let pod = Object(Workload::of(workload).spec().template().json().clone());
    let networks = Sandbox::of(&pod).ok().and_then(|sandbox| sandbox.networks);
    let has_fixed_address = networks.iter().flatten().any(|endpoint| endpoint.address.is_some());

    workload.annotation_is_true(STABLE_ADDRESS) && !has_fixed_address
}

/// The name of a service together with that of its stack, as in Swarm.
pub fn qualified_name(stack: &str, service: &str) -> String {
    format!("{stack}_{service}")
}

/// The entries of [`IMAGE_DIGESTS`].
pub fn image_digests(template: PodTemplateSpec<'_>) -> impl Iterator<Item = &str> {
    let list = template.metadata().annotations().get(IMAGE_DIGESTS).unwrap_or_default();
    list.split(',').filter(|digest| !digest.is_empty())
}
