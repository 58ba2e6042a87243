//! Removes the files that starting an exec process leaves in a pod's run directory.
//!
//! libcontainer creates a socket with a random name for each process, and never removes it. The agent does that,
//! because the OCI runtime can be killed, and the shim of a running pod keeps the code of the release that started it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use images::files;
use parking_lot::Mutex;

use crate::paths::{PROCESS_FILE_PREFIX, PodPaths};

/// Begins the names of libcontainer's sockets, and of its links to console sockets.
const LIBCONTAINER_PREFIX: &str = "tenant-";

/// The files of one pod's exec calls.
pub(crate) struct ExecFiles {
    paths: PodPaths,
    calls: Mutex<Calls>,
}

/// Keeps the files of an exec call until it is dropped. The process does not need them once it runs.
pub(super) struct ExecCall<'a> {
    files: &'a ExecFiles,
    /// Unique among this agent's calls in the pod.
    pub number: u64,
}

impl ExecFiles {
    pub fn new(paths: PodPaths) -> ExecFiles {
        ExecFiles { paths, calls: Mutex::default() }
    }

    pub(super) fn begin_call(&self) -> ExecCall<'_> {
        ExecCall { files: self, number: self.calls.lock().begin() }
    }

    /// Removes the files that no call in flight can need. After an error, the next call tries again.
    pub fn remove_unused(&self) {
        if let Err(error) = self.try_remove_unused() {
            tracing::warn!(directory = %self.paths.run.display(), %error, "cannot remove the files of exec calls");
        }
    }

    fn try_remove_unused(&self) -> io::Result<()> {
        // No call may begin between the listing and the decision.
        let mut calls = self.calls.lock();

        let mut found = find(&self.paths.oci_root(), LIBCONTAINER_PREFIX)?;
        found.extend(find(&self.paths.bundles(), PROCESS_FILE_PREFIX)?);

        for path in calls.select_unused(found) {
            files::remove_file(&path)?;
        }

        Ok(())
    }
}

impl Drop for ExecCall<'_> {
    fn drop(&mut self) {
        self.files.calls.lock().end(self.number);
        self.files.remove_unused();
    }
}

/// The files with this prefix in each container's directory below `parent`.
fn find(parent: &Path, prefix: &str) -> io::Result<Vec<PathBuf>> {
    let directories = files::names(parent)?.into_iter().map(|name| parent.join(name));

    let mut found = Vec::new();
    for directory in directories.filter(|path| path.is_dir()) {
        let names = files::names(&directory)?;
        found.extend(names.iter().filter(|name| name.starts_with(prefix)).map(|name| directory.join(name)));
    }

    Ok(found)
}

/// Decides when a file is unused. Its name does not identify its call, so it waits for all calls that had begun when
/// it was first found. Waiting for a moment without calls could take forever.
#[derive(Default)]
struct Calls {
    next_number: u64,
    in_flight: BTreeSet<u64>,
    /// For each file that was kept, the first call that cannot have created it.
    kept_files: BTreeMap<PathBuf, u64>,
}

impl Calls {
    fn begin(&mut self) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        self.in_flight.insert(number);
        number
    }

    fn end(&mut self, number: u64) {
        self.in_flight.remove(&number);
    }

    /// `found` must be all the files that exist now.
    fn select_unused(&mut self, found: Vec<PathBuf>) -> Vec<PathBuf> {
        let known_files = std::mem::take(&mut self.kept_files);
        let Some(&oldest_call) = self.in_flight.first() else { return found };

        let mut unused = Vec::new();
        for path in found {
            let first_later_call = known_files.get(&path).copied().unwrap_or(self.next_number);
            if oldest_call < first_later_call {
                self.kept_files.insert(path, first_later_call);
            } else {
                unused.push(path);
            }
        }

        unused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(names: &[&str]) -> Vec<PathBuf> {
        names.iter().map(PathBuf::from).collect()
    }

    #[test]
    fn file_is_kept_only_for_the_calls_that_may_have_created_it() {
        let mut calls = Calls::default();
        let first = calls.begin();
        let second = calls.begin();

        calls.end(first);
        assert_eq!(calls.select_unused(paths(&["a", "b"])), paths(&[]));

        let third = calls.begin();
        calls.end(second);
        assert_eq!(calls.select_unused(paths(&["a", "b", "c"])), paths(&["a", "b"]));

        calls.end(third);
        assert_eq!(calls.select_unused(paths(&["c"])), paths(&["c"]));
        assert!(calls.kept_files.is_empty());
    }
}
