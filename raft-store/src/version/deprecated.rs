//! Names that earlier releases exported for the versions of skein's features, which are no concern of the store.

use super::Version;

macro_rules! aliases {
    ($version:literal: $($name:ident)*) => {$(
        #[deprecated(since = "0.3.0", note = "compare with the `Version` itself")]
        pub const $name: Version = Version($version);
    )*};
}

aliases!(4: KERNEL_PROBES SESSIONS SECRETS PULLS REGISTRY NETWORKS);
aliases!(5: FENCING PLATFORMS ACCESS_CONTROL MONITORING HEALING EXTENSIONS CONTAINERS VOLUME_MOVES
    K3S_COMPATIBILITY NFS BACKUPS TIMEOUT_FACTOR ON_DEMAND ENCRYPTION API_ADDRESS SHARED_ADDRESSES);
