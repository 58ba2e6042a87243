//! Where the directory of a local PersistentVolume is, and whether skein has provisioned it.

use crate::Object;
use crate::typed::{Operator, PersistentVolume};

/// skein's provisioner, and that of k3s, which manifests written for k3s name.
pub const PROVISIONERS: [&str; 2] = ["skein.dev/local-path", "rancher.io/local-path"];
/// The parameters of a class that name the parent directory of its volumes. The second is that of k3s.
pub const PATH_PARAMETERS: [&str; 2] = ["path", "nodePath"];
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
pub const HOSTNAME: &str = "kubernetes.io/hostname";

/// Whether a program in the cluster may create the volumes of this provisioner. The names in `kubernetes.io` stand for
/// Kubernetes' own plugins, or for none.
pub fn is_external_provisioner(name: &str) -> bool {
    let is_reserved = ["skein.dev/", "kubernetes.io/"].iter().any(|prefix| name.starts_with(prefix));
    !(name.is_empty() || is_reserved || PROVISIONERS.contains(&name))
}

/// The directory of a volume that skein provisioned; `None` for a volume that a user created, regardless of its path.
pub fn provisioned_path(volume: &Object) -> Option<&str> {
    let path = PersistentVolume::of(volume).spec().local().path();
    let is_provisioned = volume.annotation(PROVISIONED_BY).is_some_and(|name| PROVISIONERS.contains(&name));
    let name_suffix =
        path.rsplit('/').next().and_then(|directory_name| directory_name.strip_prefix(volume.name()));
    let is_named = volume.name().starts_with("pvc-")
        && name_suffix.is_some_and(|name_suffix| name_suffix.starts_with('_'));
    (is_provisioned && is_named && !path.split('/').any(|part| part == "..")).then_some(path)
}

/// The node that holds a volume, if its affinity names exactly one.
pub fn volume_node(volume: &Object) -> Option<&str> {
    let term = PersistentVolume::of(volume).spec().node_affinity().required().node_selector_terms().only()?;
    term.match_expressions()
        .find(|rule| rule.key() == HOSTNAME && rule.operator() == Operator::In)?
        .values()
        .only()
}
