//! Freezes and thaws pods and containers.

use std::fs;
use std::path::PathBuf;

use super::{CgroupError, Cgroups, MAX_POLLS, POLL_INTERVAL, write_control_file};
use crate::ids::{ContainerName, PodUid};

impl Cgroups {
    pub fn can_freeze(&self) -> bool {
        self.is_v2 || self.hierarchy("freezer").is_some()
    }

    /// Freezes or thaws all containers of a pod, without waiting for the effect. It is independent of [`Cgroups::freeze`]: a
    /// container runs only if neither it nor its pod is frozen.
    pub fn freeze_pod(&self, uid: &PodUid, frozen: bool) -> Result<(), CgroupError> {
        self.set_frozen(&self.pod_path(uid), frozen).map(drop)
    }

    /// Freezes a container. It succeeds only once the kernel reports that all its processes have stopped.
    pub fn freeze(&self, uid: &PodUid, name: &ContainerName) -> Result<(), CgroupError> {
        for _ in 0..MAX_POLLS {
            self.begin_freeze(uid, name)?;
            if self.is_frozen(uid, name) {
                return Ok(());
            }

            std::thread::sleep(POLL_INTERVAL);
        }
        Err(CgroupError::FreezeTimedOut)
    }

    /// Asks the kernel to freeze a container. On v1, this may have to be repeated until it has the effect.
    pub fn begin_freeze(&self, uid: &PodUid, name: &ContainerName) -> Result<(), CgroupError> {
        if !self.can_freeze() {
            return Err(CgroupError::NoFreezer);
        }

        let path = self.container_path(uid, name);
        self.set_frozen(&path, true)?.map(drop).ok_or(CgroupError::NoCgroup(path))
    }

    /// Whether all processes of a container have stopped.
    pub fn is_frozen(&self, uid: &PodUid, name: &ContainerName) -> bool {
        let (file, line) =
            if self.is_v2 { ("cgroup.events", "frozen 1") } else { ("freezer.state", "FROZEN") };
        self.has_line(&self.container_path(uid, name), file, line)
    }

    /// Whether a container has not been thawed since [`Cgroups::begin_freeze`].
    pub fn is_set_to_freeze(&self, uid: &PodUid, name: &ContainerName) -> bool {
        let file = if self.is_v2 { "cgroup.freeze" } else { "freezer.self_freezing" };
        self.has_line(&self.container_path(uid, name), file, "1")
    }

    fn has_line(&self, path: &str, file: &str, expected: &str) -> bool {
        let text = self
            .existing_directories(path)
            .find_map(|directory| fs::read_to_string(directory.join(file)).ok());
        text.is_some_and(|text| text.lines().any(|line| line == expected))
    }

    /// Thaws a container. It is not an error if it has no cgroup.
    pub fn thaw(&self, uid: &PodUid, name: &ContainerName) -> Result<(), CgroupError> {
        self.set_frozen(&self.container_path(uid, name), false).map(drop)
    }

    /// Returns the cgroup's directory in the freezer hierarchy, if it exists.
    fn set_frozen(&self, path: &str, frozen: bool) -> Result<Option<PathBuf>, CgroupError> {
        let (file, value) = if self.is_v2 {
            ("cgroup.freeze", if frozen { "1" } else { "0" })
        } else {
            ("freezer.state", if frozen { "FROZEN" } else { "THAWED" })
        };

        let freezer_directory =
            self.existing_directories(path).find(|directory| directory.join(file).exists());
        if let Some(directory) = &freezer_directory {
            write_control_file(&directory.join(file), value)?;
        }
        Ok(freezer_directory)
    }
}
