//! Lets only an administrator turn a namespace into a platform namespace, whose pods reach every network.

use api::errors::ApiError;
use api::typed::Namespace;
use control::features;

use super::WriteAttempt;
use crate::access::Caller;

pub const ALL_NETWORKS: &str = "skein.dev/reach-all-networks";

pub(super) fn check(caller: &Caller, write: WriteAttempt<'_>) -> Result<(), ApiError> {
    let old_value = write.old.and_then(|old| old.annotation(ALL_NETWORKS));
    let new_value = write.new.annotation(ALL_NETWORKS);
    if write.kind != Namespace::KIND || old_value == new_value {
        return Ok(());
    }

    if !caller.user.is_admin() {
        return Err(write.denied(format!("only an administrator can change the annotation {ALL_NETWORKS}")));
    }

    let reason = match new_value {
        None | Some("false") => return Ok(()),
        Some("true") if write.view.version() >= features::PLATFORM_NAMESPACES => return Ok(()),
        Some("true") => "until all nodes are upgraded: see 'skein cluster status'",
        Some(_) => "unless its value is \"true\"",
    };
    caller.notes().warnings.push(format!("{ALL_NETWORKS} has no effect {reason}"));

    Ok(())
}
