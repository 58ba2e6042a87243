//! The host's cgroup version.
//!
//! The type of /sys/fs/cgroup decides, as it does for libcontainer and systemd. Other mounts do not: VPN clients
//! mount a v1 `net_cls` hierarchy on v2 hosts, and hybrid hosts have a v2 hierarchy without controllers.

use std::fs;
use std::path::Path;

use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, TMPFS_MAGIC, statfs};

pub(super) const CGROUP_ROOT: &str = "/sys/fs/cgroup";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CgroupVersion {
    /// One hierarchy per controller, mounted on a tmpfs. This includes hybrid hosts.
    V1,
    V2,
}

impl CgroupVersion {
    /// `None` if no cgroups are mounted at /sys/fs/cgroup.
    pub fn of_host() -> Option<Self> {
        match statfs(CGROUP_ROOT).ok()?.filesystem_type() {
            CGROUP2_SUPER_MAGIC => Some(Self::V2),
            TMPFS_MAGIC => Some(Self::V1),
            _ => None,
        }
    }

    pub fn number(self) -> u8 {
        match self {
            Self::V1 => 1,
            Self::V2 => 2,
        }
    }

    /// Whether containers can use a controller. One that is bound to the other version does not count.
    pub fn has_controller(self, name: &str) -> bool {
        let root = Path::new(CGROUP_ROOT);
        match self {
            Self::V1 => root.join(name).join("tasks").exists(),
            Self::V2 => {
                let available = fs::read_to_string(root.join("cgroup.controllers")).unwrap_or_default();
                available.split_whitespace().any(|controller| controller == name)
            }
        }
    }
}
