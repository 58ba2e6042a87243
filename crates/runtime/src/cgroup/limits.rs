//! Changes the limits on CPU and memory of a running container, to the values that a start would set.

use std::fs;
use std::path::{Path, PathBuf};

use super::{CgroupError, Cgroups, directory_in, write_control_file};
use crate::ids::{ContainerName, PodUid};
use crate::spec::{CPU_PERIOD_MICROS, Resources};

impl Cgroups {
    /// Also removes the limits that `limits` lacks. After an error, some may have changed.
    pub fn set_limits(
        &self,
        uid: &PodUid,
        name: &ContainerName,
        limits: &Resources,
    ) -> Result<(), CgroupError> {
        let path = self.container_path(uid, name);
        if self.is_v2 {
            set_v2_limits(&self.limit_directory("memory", &path), limits)?;
            self.limit_swap(uid, name, limits.memory_limit_bytes.map_or(u64::MAX, |_| limits.swap_bytes))?;
        } else {
            set_v1_memory(&self.limit_directory("memory", &path), limits)?;
            set_v1_cpuset(&self.limit_directory("cpuset", &path), limits)?;

            let quota_file = self.limit_directory("cpu", &path).join("cpu.cfs_quota_us");
            set_limit(&quota_file, limits.cpu_quota_micros(), "-1")?;
        }

        match limits.cpu_shares {
            Some(shares) => self.set_container_weight(uid, name, shares),
            None => Ok(()),
        }
    }

    /// If the controller is not mounted, the directory does not exist.
    fn limit_directory(&self, controller: &str, path: &str) -> PathBuf {
        match self.hierarchy(controller) {
            Some(hierarchy) => directory_in(&hierarchy.mount, path),
            None => directory_in(&Path::new(super::version::CGROUP_ROOT).join(controller), path),
        }
    }
}

fn set_v2_limits(directory: &Path, limits: &Resources) -> Result<(), CgroupError> {
    set_limit(&directory.join("memory.max"), limits.memory_limit_bytes, "max")?;
    set_limit(&directory.join("memory.low"), limits.memory_reservation_bytes, "0")?;

    let quota = limits.cpu_quota_micros().map(|quota| format!("{quota} {CPU_PERIOD_MICROS}"));
    set_limit(&directory.join("cpu.max"), quota, "max")?;
    // An empty list stands for the parent's.
    set_limit(&directory.join("cpuset.cpus"), limits.cpuset.as_deref(), "\n")
}

fn set_v1_memory(directory: &Path, limits: &Resources) -> Result<(), CgroupError> {
    // The limit with swap may never be below the one without. Its file is missing if swap is not accounted for.
    let swap_file = directory.join("memory.memsw.limit_in_bytes");
    write_control_file(&swap_file, "-1")?;
    set_limit(&directory.join("memory.limit_in_bytes"), limits.memory_limit_bytes, "-1")?;

    let with_swap = limits.memory_limit_bytes.map(|bytes| bytes.saturating_add(limits.swap_bytes));
    if let Some(bytes) = with_swap.filter(|bytes| i64::try_from(*bytes).is_ok()) {
        write_control_file(&swap_file, &bytes.to_string())?;
    }

    set_limit(&directory.join("memory.soft_limit_in_bytes"), limits.memory_reservation_bytes, "-1")
}

fn set_v1_cpuset(directory: &Path, limits: &Resources) -> Result<(), CgroupError> {
    let parents_cpus = fs::read_to_string(directory.with_file_name("cpuset.cpus")).unwrap_or_default();

    set_limit(&directory.join("cpuset.cpus"), limits.cpuset.as_deref(), &parents_cpus)
}

/// A missing file is an error only if there is a limit to set.
fn set_limit(file: &Path, limit: Option<impl ToString>, unlimited: &str) -> Result<(), CgroupError> {
    match limit {
        Some(_) if !file.exists() => Err(CgroupError::NoLimitFile(file.into())),
        Some(limit) => write_control_file(file, &limit.to_string()),
        None => write_control_file(file, unlimited),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v2_limits_are_written_or_lifted_and_need_their_files() {
        let directory = tempfile::tempdir().unwrap();
        let files = ["memory.max", "memory.low", "cpu.max"].map(|name| directory.path().join(name));
        let written = |limits: &Resources| {
            for file in &files {
                fs::write(file, "").unwrap();
            }
            set_v2_limits(directory.path(), limits)?;
            Ok::<_, CgroupError>(files.each_ref().map(|file| fs::read_to_string(file).unwrap()))
        };

        let mut limits = Resources::default();
        assert_eq!(written(&limits).unwrap(), ["max", "0", "max"]);

        limits.memory_limit_bytes = Some(8192);
        limits.memory_reservation_bytes = Some(4096);
        limits.cpu_quota_millis = Some(1500);
        assert_eq!(written(&limits).unwrap(), ["8192", "4096", "150000 100000"]);

        limits.cpuset = Some("0".into());
        assert!(matches!(written(&limits), Err(CgroupError::NoLimitFile(_))));
    }
}
