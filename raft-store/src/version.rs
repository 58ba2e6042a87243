//! Cluster versions, which limit the features in use while nodes run different binaries.
//!
//! This module names the versions that this binary supports. A log entry raises the
//! cluster's version once every node supports the new one; it is never lowered. Any command, snapshot format
//! or apply rule that an older binary would not understand must be gated on a version.

mod deprecated;

use std::fmt;

use bincode::{Decode, Encode};

#[doc(hidden)]
pub use deprecated::*;

/// A cluster's version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Version(pub u32);

/// The oldest version that this binary supports.
pub const OLDEST: Version = Version(3);
/// The newest version that this binary supports. Every format introduced by skein 0.5.0 is gated on it.
pub const NEWEST: Version = Version(8);
/// Observers that have caught up request fewer heartbeats.
pub(crate) const IDLE_FEEDS: Version = Version(7);

/// The cluster versions that a binary supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Supported {
    /// The oldest cluster version.
    pub oldest: Version,
    /// The newest one.
    pub newest: Version,
}

impl Supported {
    /// This binary.
    pub const OURS: Supported = Supported { oldest: OLDEST, newest: NEWEST };
    /// A node that has not declared its versions yet.
    pub const UNDECLARED: Supported = Supported { oldest: OLDEST, newest: OLDEST };

    /// Whether the range includes this version.
    pub fn contains(&self, version: Version) -> bool {
        (self.oldest..=self.newest).contains(&version)
    }
}

/// The newest version that every node supports, if it is above the current one.
pub fn raise(current: Version, members: impl IntoIterator<Item = Supported>) -> Option<Version> {
    let newest = members.into_iter().map(|member| member.newest).min()?;
    (newest > current).then_some(newest)
}

impl Default for Version {
    fn default() -> Version {
        OLDEST
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn up_to(newest: u32) -> Supported {
        Supported { oldest: Version(1), newest: Version(newest) }
    }

    #[test]
    fn version_is_raised_to_what_all_nodes_support() {
        assert_eq!(raise(Version(1), [up_to(3), up_to(2), up_to(3)]), Some(Version(2)));
        assert_eq!(raise(Version(2), [up_to(3), up_to(2)]), None);
        assert_eq!(raise(Version(3), [up_to(1)]), None);
        assert_eq!(raise(Version(1), []), None, "there are no nodes");
        assert_eq!(raise(OLDEST, [Supported::UNDECLARED, Supported::OURS]), None);
    }

    #[test]
    fn supported_range_is_inclusive() {
        let binary = Supported { oldest: Version(2), newest: Version(4) };
        assert!(!binary.contains(Version(1)), "too new a binary");
        assert!(binary.contains(Version(2)) && binary.contains(Version(4)));
        assert!(!binary.contains(Version(5)), "too old a binary");
    }
}
