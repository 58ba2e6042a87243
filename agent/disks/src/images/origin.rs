//! The annotations from which retention learns that an image was pulled, and since when it is unused.
//!
//! A load, build, push or tag writes a new record without them.

use agent_cluster::store::{Store, read_unversioned};
use api::typed::Image;
use api::{Object, keys};
use tracing::debug;

pub const PULLED: &str = "skein.dev/pulled";
/// RFC 3339. Only an image that a retention applies to has it.
pub const UNUSED_SINCE: &str = "skein.dev/unused-since";
/// `"true"` on an image that has outlasted its tag only because a workload or one of its revisions needs it.
pub const KEPT_FOR_REVISION: &str = "skein.dev/kept-for-revision";

/// Why a pulled image is in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pulled {
    /// A user pulled it, and nothing has used it since. It may be meant for a time without a network.
    Requested,
    Used,
}

impl Pulled {
    pub fn of(image: &Object) -> Option<Pulled> {
        let value = image.annotation(PULLED)?;
        [Pulled::Requested, Pulled::Used].into_iter().find(|pulled| pulled.as_str() == value)
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Pulled::Requested => "requested",
            Pulled::Used => "used",
        }
    }
}

/// Notes a user's pull of an image that was up to date, so that it stays as long as a new one would.
pub(super) async fn renew(store: &Store, image: &Object) {
    let key = keys::object(Image::KIND, "", image.name());
    let update = store.update(&key, None, |entry| {
        let stored = read_unversioned(entry?)?;

        let mut renewed = stored.clone();
        if stored.annotation(UNUSED_SINCE).is_some() {
            renewed.edit_meta().annotations().key(UNUSED_SINCE).remove();
        }
        if Pulled::of(&stored).is_some() {
            renewed.set_annotation(PULLED, Pulled::Requested.as_str());
        }

        (renewed != stored).then(|| renewed.to_vec())
    });

    if let Err(error) = update.await {
        debug!(image = image.name(), %error, "cannot record the pull of an unchanged image");
    }
}
