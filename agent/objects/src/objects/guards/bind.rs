//! Checks the bind volumes that a write adds. Naming a node's directory takes the same rights as a `hostPath` volume.

use api::errors::{ApiError, Reason};
use api::typed::{PersistentVolumeClaim, Pod};
use api::{Object, bind};
use control::features;

use super::{WriteAttempt, claim_metadata, pod_security};
use crate::access::{Attributes, Caller};

pub(super) fn check(caller: &Caller, write: WriteAttempt<'_>) -> Result<(), ApiError> {
    let old_options = write.old.map(|old| options(write, old)).unwrap_or_default();
    if options(write, write.new).iter().all(|options| old_options.contains(options)) {
        return Ok(());
    }

    if write.view.version() < features::BIND_VOLUMES {
        let why = "bind volumes require all nodes to be upgraded: 'skein cluster status' shows which are not";
        return Err(ApiError::Unavailable(why.into()));
    }

    let namespace = write.new.namespace();
    let enforced_standard = pod_security::policy(write.view, namespace).enforce;
    if let Some(violation) = bind::violation(enforced_standard, write.new.name()) {
        return Err(write.denied_for(Reason::PodSecurity, format!("violates {violation}")));
    }

    // Whoever writes a pod template could give it a hostPath volume anyway.
    let may_create_pods = caller.may(&Attributes::kind("create", Pod::KIND).named(namespace, ""));
    if write.kind == PersistentVolumeClaim::KIND && !may_create_pods {
        let why = format!(
            "User {:?} cannot name a directory of a node without permission to create pods in this namespace: use a volume without the option o=bind",
            caller.user.name
        );
        return Err(write.denied_for(Reason::MissingPermission, why));
    }

    Ok(())
}

/// The options of the bind volumes that an object is or has templates for.
fn options<'a>(write: WriteAttempt<'_>, object: &'a Object) -> Vec<&'a str> {
    let claims = claim_metadata(write.kind, object).into_iter();
    claims.filter_map(|claim| claim.annotations().get(bind::ANNOTATION)).collect()
}
