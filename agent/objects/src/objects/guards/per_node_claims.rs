//! Refuses a volume for each node while a leader might not know it, and would give all pods the same claim.

use api::errors::ApiError;
use api::stacks::PER_NODE_CLAIMS;
use api::typed::DaemonSet;
use control::features;

use super::WriteAttempt;

pub(super) fn check(write: WriteAttempt<'_>) -> Result<(), ApiError> {
    if write.kind != DaemonSet::KIND || write.view.version() >= features::PER_NODE_CLAIMS {
        return Ok(());
    }

    let annotations = DaemonSet::of(write.new).spec().template().metadata().annotations();
    if annotations.get(PER_NODE_CLAIMS).is_some() {
        let why = "a volume in a global service requires all nodes to be upgraded: 'skein cluster status' shows which are not";
        return Err(ApiError::Unavailable(why.into()));
    }

    Ok(())
}
