//! Refuses tmpfs volumes while some node would take their claims for ordinary ones.

use api::errors::ApiError;
use api::{Object, tmpfs};
use control::features;

use super::{WriteAttempt, claim_metadata};

pub(super) fn check(write: WriteAttempt<'_>) -> Result<(), ApiError> {
    let asks_for_tmpfs = |object: &Object| {
        let claims = claim_metadata(write.kind, object);
        claims.into_iter().any(|claim| claim.annotations().get(tmpfs::ANNOTATION).is_some())
    };

    let is_added = asks_for_tmpfs(write.new) && !write.old.is_some_and(asks_for_tmpfs);
    if is_added && write.view.version() < features::TMPFS_VOLUMES {
        let why =
            "tmpfs volumes require all nodes to be upgraded: 'skein cluster status' shows which are not";
        return Err(ApiError::Unavailable(why.into()));
    }

    Ok(())
}
