//! The releases that the tests upgrade from, and what each of them can do.

/// A released commit. Later releases compare greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    pub cluster_version: u32,
    pub commit: &'static str,
    /// What `skein version` reports.
    pub version: &'static str,
}

/// It has no Jobs, StatefulSets, `skein run` or `skein upgrade`, and considers a node without an agent dead.
pub const FIRST_RELEASE: Release = Release { cluster_version: 3, commit: "1b41fc6", version: "0.1.0" };
/// It stores role bindings and Pod Security labels, but does not enforce them.
pub const SECOND_RELEASE: Release = Release { cluster_version: 4, commit: "ab0409d", version: "0.1.0" };
pub const THIRD_RELEASE: Release = Release { cluster_version: 5, commit: "469c8bf", version: "0.2.0" };
pub const FOURTH_RELEASE: Release = Release { cluster_version: 6, commit: "d64dd23", version: "0.3.0" };
pub const FIFTH_RELEASE: Release = Release { cluster_version: 7, commit: "7deed22", version: "0.4.0" };

impl Release {
    /// Whether a node's "VERSION COMMIT" is that of this release. Before 0.2.0, nodes report no commit.
    pub fn is_build(self, build: &str) -> bool {
        if self < THIRD_RELEASE {
            build == format!("{} <unknown>", self.version)
        } else {
            build.starts_with(&format!("{} ", self.version))
        }
    }
}
