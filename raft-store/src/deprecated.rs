//! Names that earlier releases exported, and their replacements.

use crate::disk::Disk;
use crate::replica::Replica;

impl<D: Disk> Replica<D> {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `established_term`")]
    pub fn leads_since(&self) -> Option<u64> {
        self.established_term()
    }
}

impl crate::autopilot::Autopilot {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `is_in_promotion_backoff`")]
    pub fn rests(&self, id: crate::NodeId) -> bool {
        self.is_in_promotion_backoff(id)
    }
}

impl crate::Command {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `required_version`")]
    pub fn needs(&self) -> crate::Version {
        self.required_version()
    }
}

impl crate::Supported {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `contains`")]
    pub fn holds(&self, version: crate::Version) -> bool {
        self.contains(version)
    }
}

impl crate::rescue::Rescued {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `bootstrap_new_epoch`")]
    pub fn begin_anew<D: Disk>(
        self,
        disk: D,
        config: crate::Config,
        changes: &crate::Transaction,
    ) -> Result<Replica<D>, crate::rescue::RescueError> {
        self.bootstrap_new_epoch(disk, config, changes)
    }
}
