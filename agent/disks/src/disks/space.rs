//! How many bytes and inodes should be free on a disk, and whether they are.

use std::path::Path;

use nix::sys::statvfs::statvfs;

/// A tenth of a disk must be free, as with the kubelet, but at most this many bytes.
const MAX_RESERVE_BYTES: u64 = 2 << 30;

/// The monitored paths below the data directory. The pods' directory may be a separate disk.
const MONITORED_PATHS: [&str; 2] = ["", "pods"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Resource {
    Bytes,
    Inodes,
}

/// How much of a resource should be free on a disk, and how much is.
#[derive(Debug, Clone, Copy)]
pub struct Supply {
    pub resource: Resource,
    pub reserve: u64,
    pub free: u64,
}

impl Supply {
    /// Both resources of the disk that holds `path`, or none if it cannot be read.
    pub fn of(path: &Path) -> Vec<Supply> {
        let Ok(disk) = statvfs(path) else { return Vec::new() };
        let bytes = |blocks| blocks * disk.fragment_size();

        vec![
            Supply::new(Resource::Bytes, bytes(disk.blocks()), bytes(disk.blocks_available())),
            Supply::new(Resource::Inodes, disk.files(), disk.files_available()),
        ]
    }

    fn new(resource: Resource, total: u64, free: u64) -> Supply {
        let reserve = match resource {
            Resource::Bytes => (total / 10).min(MAX_RESERVE_BYTES),
            Resource::Inodes => total / 20,
        };

        Supply { resource, reserve, free }
    }

    /// A low disk needs 50% more to recover, so that it does not flap.
    pub(super) fn is_low(&self, was_low: bool) -> bool {
        let margin = if was_low { self.reserve / 2 } else { 0 };
        self.free < self.reserve + margin
    }

    /// Whether less than twice the reserve is free, with the same margin.
    fn is_filling(&self, was_filling: bool) -> bool {
        Supply { free: self.free.saturating_sub(self.reserve), ..*self }.is_low(was_filling)
    }
}

/// A message about the first path that is low on space or inodes. It stays the same while the shortage lasts.
pub fn shortage_message(data: &Path, was_low: bool) -> Option<String> {
    MONITORED_PATHS.iter().find_map(|path| {
        let path = data.join(path);
        let supply = Supply::of(&path).into_iter().find(|supply| supply.is_low(was_low))?;
        let path = path.display();

        Some(match supply.resource {
            Resource::Bytes => format!(
                "the disk of {path} is low on space for images, containers and logs: see 'skein system df'"
            ),
            Resource::Inodes => format!(
                "the disk of {path} is low on inodes: remove the containers, volumes or directories with the most files ('du --inodes' counts them)"
            ),
        })
    })
}

/// A message about the first path whose space will soon be low. Images take few inodes, and pods are evicted for theirs.
pub fn warning_message(data: &Path, was_filling: bool) -> Option<String> {
    MONITORED_PATHS.iter().find_map(|path| {
        let path = data.join(path);
        let is_filling =
            |supply: &Supply| supply.resource == Resource::Bytes && supply.is_filling(was_filling);
        let supply = Supply::of(&path).into_iter().find(is_filling)?;

        Some(format!(
            "the disk of {} is filling up, and the node starts no pods once less than {} is free",
            path.display(),
            api::tables::bytes(supply.reserve.cast_signed())
        ))
    })
}

/// How many bytes should be free on the disk of `path`, and how many are.
pub fn reserve_and_free(path: &Path) -> (u64, u64) {
    let bytes = Supply::of(path).into_iter().find(|supply| supply.resource == Resource::Bytes);
    bytes.map_or((0, 0), |supply| (supply.reserve, supply.free))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_disk_needs_extra_space_to_recover() {
        for (resource, total) in [(Resource::Bytes, 1000), (Resource::Inodes, 2000)] {
            let is_low = |free, was_low| Supply::new(resource, total, free).is_low(was_low);

            assert_eq!([is_low(99, false), is_low(100, false)], [true, false]);
            assert_eq!([is_low(149, true), is_low(150, true)], [true, false]);
            assert!(!Supply::new(resource, 0, 0).is_low(true), "a file system that counts nothing");
        }
    }

    #[test]
    fn warning_precedes_the_shortage_and_outlasts_it() {
        let is_filling = |free, was_filling| Supply::new(Resource::Bytes, 1000, free).is_filling(was_filling);

        assert_eq!([0, 199, 200].map(|free| is_filling(free, false)), [true, true, false]);
        assert_eq!([249, 250].map(|free| is_filling(free, true)), [true, false]);
    }

    #[test]
    fn large_disk_needs_less_than_a_tenth() {
        assert!(!Supply::new(Resource::Bytes, 1 << 40, MAX_RESERVE_BYTES).is_low(false));
    }
}
