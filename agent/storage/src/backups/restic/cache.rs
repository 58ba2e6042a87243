//! Bounds restic's cache. It drops outdated index and tree files itself, but older versions keep every snapshot file
//! that another node has removed from the repository.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use agent_disks::disks;
use images::files;

/// They are small, and restic downloads one again when it needs it.
const SNAPSHOT_LIFETIME: Duration = Duration::from_mins(10);
/// Several times what restic's unfinished packs take.
const MIN_FREE_BYTES: u64 = 256 << 20;
/// restic's temporary files are encrypted, and it unlinks them at once.
const MEMORY_DIRECTORY: &str = "/dev/shm";

/// Where restic writes on this node.
pub struct Scratch {
    pub cache: PathBuf,
    pub temporary: PathBuf,
    /// Without it, the cache must stay unused: restic hangs on a full disk.
    pub has_space: bool,
}

impl Scratch {
    pub fn prepare(directory: &Path) -> io::Result<Scratch> {
        let cache = directory.join("cache");
        remove_old_snapshots(&cache);

        let temporary = directory.join("tmp");
        let has_space =
            match files::create_private_dir(directory).and_then(|()| files::create_private_dir(&temporary)) {
                Ok(()) => disks::reserve_and_free(directory).1 >= MIN_FREE_BYTES,
                Err(error) if error.kind() == io::ErrorKind::StorageFull => false,
                Err(error) => return Err(error),
            };

        Ok(Scratch {
            cache,
            temporary: if has_space { temporary } else { MEMORY_DIRECTORY.into() },
            has_space,
        })
    }
}

/// Ignores errors, because restic may change the cache meanwhile. Directories stay for the same reason.
fn remove_old_snapshots(cache: &Path) {
    // The files are `REPOSITORY/snapshots/PREFIX/ID`.
    let prefixes = entries(cache).into_iter().flat_map(|repository| entries(&repository.join("snapshots")));

    for file in prefixes.flat_map(|prefix| entries(&prefix)) {
        let Ok(modified) = fs::metadata(&file).and_then(|metadata| metadata.modified()) else { continue };

        if !modified.elapsed().is_ok_and(|age| age < SNAPSHOT_LIFETIME) {
            let _ = fs::remove_file(file);
        }
    }
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let names = images::files::names(directory).unwrap_or_default();
    names.iter().map(|name| directory.join(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_snapshot_files_are_removed() {
        let cache = tempfile::tempdir().unwrap();
        let files = ["r/snapshots/aa/old", "r/snapshots/aa/new", "r/index/aa/old"]
            .map(|name| cache.path().join(name));

        for path in &files {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let file = fs::File::create(path).unwrap();
            if path.ends_with("old") {
                file.set_modified(std::time::UNIX_EPOCH).unwrap();
            }
        }

        remove_old_snapshots(cache.path());
        assert_eq!(files.map(|path| path.exists()), [false, true, true]);
    }
}
