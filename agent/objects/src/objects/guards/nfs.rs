//! Checks the NFS exports that a write adds.
//!
//! A node mounts an export from its own address, and the server then trusts any user ID. Whoever may name an export
//! can therefore read every export of the cluster, as if they could create PersistentVolumes.

use api::errors::{ApiError, Reason};
use api::pod_security::Level;
use api::typed::PersistentVolume;
use api::{Object, nfs};
use control::features;
use serde_json::Value;

use super::{WriteAttempt, claim_metadata, pod_security};
use crate::access::{Attributes, Caller};

pub(super) fn check(caller: &Caller, write: WriteAttempt<'_>) -> Result<(), ApiError> {
    let old_exports = write.old.map(|old_exports| exports(write, old_exports)).unwrap_or_default();
    let mut added_exports = exports(write, write.new);
    added_exports.retain(|export| !old_exports.contains(export));
    if added_exports.is_empty() {
        return Ok(());
    }

    if write.view.version() < features::NFS {
        let why = "NFS volumes require all nodes to be upgraded: 'skein cluster status' shows which are not";
        return Err(ApiError::Unavailable(why.into()));
    }

    // A pod that may have a hostPath volume gains nothing from an nfs one.
    let is_privileged = write.templates().is_some()
        && pod_security::policy(write.view, write.new.namespace()).enforce.level < Level::Baseline;
    if is_privileged || caller.may(&Attributes::kind("create", PersistentVolume::KIND)) {
        return Ok(());
    }

    Err(write.denied_for(Reason::MissingPermission, format!(
        "User {:?} cannot name an NFS export without permission to create persistentvolumes: ask an administrator for a PersistentVolume, and claim it",
        caller.user.name
    )))
}

/// The `nfs` sources in an object, and the options of the claims that it is or has templates for.
fn exports<'a>(write: WriteAttempt<'_>, object: &'a Object) -> Vec<&'a Value> {
    let claims = claim_metadata(write.kind, object).into_iter();
    let mut sources: Vec<&Value> = claims.map(|claim| &claim.annotations().json()[nfs::ANNOTATION]).collect();

    if write.kind == PersistentVolume::KIND {
        sources.push(PersistentVolume::of(object).spec().nfs().json());
    }
    if let Some(pod) = api::pod_security::template(write.kind, object) {
        sources.extend(pod.spec().volumes().map(|volume| volume.nfs().json()));
    }

    sources.retain(|export| !export.is_null());
    sources
}
