//! The cgroup that limits the memory of all pods together. Shims and the guard must stay outside it.
//!
//! A pod belongs to it if its directory exists there in the memory hierarchy. So the agent, the guard and the freezer
//! agree on a pod's path without sharing any other state.

use std::fs;
use std::path::{Path, PathBuf};

use super::usage::{parse_number, stat_field};
use super::weight::CpuWeight;
use super::{CgroupError, Cgroups, child_cgroups, directory_in, write_control_file};
use crate::ids::PodUid;

/// The group's name below the cgroup parent.
pub const POD_GROUP: &str = "limited";

/// Ten times the weight of a shim, so that a start does not hold up the running pods.
const GROUP_WEIGHT: CpuWeight = CpuWeight { v1_shares: 10_240, v2_weight: 1_000 };

/// What the kernel cannot reclaim without swap. The anonymous lists include tmpfs.
const V2_UNRECLAIMABLE: &[&str] = &[
    "active_anon",
    "inactive_anon",
    "unevictable",
    "slab_unreclaimable",
    "kernel_stack",
    "pagetables",
    "sock",
];
const V1_UNRECLAIMABLE: &[&str] = &["total_active_anon", "total_inactive_anon", "total_unevictable"];

impl Cgroups {
    pub(super) fn group_path(&self) -> String {
        format!("{}/{POD_GROUP}", self.parent)
    }

    /// The path outside the group, and that inside it.
    pub(super) fn possible_pod_paths(&self, uid: &PodUid) -> [String; 2] {
        [&self.parent, &self.group_path()].map(|parent| format!("{parent}/pod{uid}"))
    }

    pub(super) fn pod_path(&self, uid: &PodUid) -> String {
        let [outside, inside] = self.possible_pod_paths(uid);
        let is_inside = self.directory_of("memory", &inside).is_some_and(|directory| directory.exists());

        if is_inside { inside } else { outside }
    }

    fn directory_of(&self, controller: &str, path: &str) -> Option<PathBuf> {
        self.hierarchy(controller).map(|hierarchy| directory_in(&hierarchy.mount, path))
    }

    /// Puts a pod into the group, unless it has a cgroup outside: its processes would be lost from sight.
    pub fn join_group(&self, uid: &PodUid) -> Result<(), CgroupError> {
        let [outside, inside] = self.possible_pod_paths(uid);
        let Some(path) = self.directory_of("memory", &inside) else { return Ok(()) };
        if self.existing_directories(&outside).next().is_some() {
            return Ok(());
        }

        fs::create_dir_all(&path).map_err(|source| CgroupError::Io { path, source })
    }

    /// The unreclaimable memory of the group.
    pub fn group_memory(&self) -> u64 {
        self.unreclaimable_memory(&self.group_path()).unwrap_or(0)
    }

    /// The unreclaimable memory of a pod, if it is in the group.
    pub fn pod_memory(&self, uid: &PodUid) -> Option<u64> {
        let [_, inside] = self.possible_pod_paths(uid);
        self.unreclaimable_memory(&inside)
    }

    fn unreclaimable_memory(&self, path: &str) -> Option<u64> {
        let stat = fs::read_to_string(self.directory_of("memory", path)?.join("memory.stat")).ok()?;
        let fields = if self.is_v2 { V2_UNRECLAIMABLE } else { V1_UNRECLAIMABLE };

        Some(fields.iter().map(|field| stat_field(&stat, field)).sum())
    }

    /// Sets the group's memory limit and CPU weight. Their files exist once its first container has been created.
    pub fn configure_group(&self, limit: Option<u64>) -> Result<(), CgroupError> {
        let Some(directory) = self.directory_of("memory", &self.group_path()) else { return Ok(()) };
        let (file, unlimited) =
            if self.is_v2 { ("memory.max", "max") } else { ("memory.limit_in_bytes", "-1") };
        let file = directory.join(file);

        match limit {
            None => write_control_file(&file, unlimited)?,
            // A limit below the usage would make the kernel kill at once. Evictions lower the usage first.
            Some(limit) if read_number(&file) != limit && self.group_memory() < limit => {
                write_control_file(&file, &limit.to_string())?
            }
            Some(_) => {}
        }

        self.weigh_group()
    }

    /// Beside pods that are outside it, the group weighs as much as its pods would.
    fn weigh_group(&self) -> Result<(), CgroupError> {
        let Some(parent) = self.directory_of("cpu", &self.parent) else { return Ok(()) };
        let group = parent.join(POD_GROUP);
        let (name, full_weight) = if self.is_v2 {
            ("cpu.weight", GROUP_WEIGHT.v2_weight)
        } else {
            ("cpu.shares", GROUP_WEIGHT.v1_shares)
        };

        let file = group.join(name);
        if !file.exists() {
            return Ok(());
        }

        let is_pod =
            |path: &PathBuf| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"pod"));
        let weight = if child_cgroups(&parent)?.iter().any(is_pod) {
            let sum: u64 = child_cgroups(&group)?.iter().map(|pod| read_number(&pod.join(name))).sum();
            sum.clamp(2, full_weight)
        } else {
            full_weight
        };

        if read_number(&file) == weight { Ok(()) } else { write_control_file(&file, &weight.to_string()) }
    }
}

fn read_number(file: &Path) -> u64 {
    parse_number(&fs::read_to_string(file).unwrap_or_default())
}
