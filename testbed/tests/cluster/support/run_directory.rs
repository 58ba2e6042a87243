//! A directory for each run of a test. It is removed if the test passes, and otherwise keeps the agents' logs.
//!
//! The other test programs include this file, so it must not use the rest of `support`.

use std::fs;
use std::io::ErrorKind;
use std::ops::Deref;
use std::path::{Path, PathBuf};

/// How many failed runs of one name are kept.
const KEPT_RUNS: usize = 20;

/// Creates an empty directory `NAME-NUMBER`, on the disk that the build is on.
pub fn create(name: &str) -> PathBuf {
    let path = create_in(Path::new(env!("CARGO_TARGET_TMPDIR")), name);

    // A test that is killed at its timeout cannot print this later.
    eprintln!("the logs of {name} are in {}", path.display());
    path
}

fn create_in(parent: &Path, name: &str) -> PathBuf {
    let path_of = |number: u64| parent.join(format!("{name}-{number}"));
    let earlier_runs = run_numbers(parent, name);

    for number in earlier_runs.iter().rev().skip(KEPT_RUNS) {
        let _ = fs::remove_dir_all(path_of(*number));
    }

    let mut number = earlier_runs.last().map_or(1, |last| last + 1);
    while let Err(error) = fs::create_dir(path_of(number)) {
        // Another test may use the same name.
        assert_eq!(error.kind(), ErrorKind::AlreadyExists, "{}: {error}", path_of(number).display());
        number += 1;
    }

    path_of(number)
}

/// The numbers of a name's directories, oldest first.
fn run_numbers(parent: &Path, name: &str) -> Vec<u64> {
    let prefix = format!("{name}-");
    let entries = fs::read_dir(parent).unwrap().flatten();

    let mut numbers: Vec<u64> =
        entries.filter_map(|entry| entry.file_name().to_str()?.strip_prefix(&prefix)?.parse().ok()).collect();
    numbers.sort_unstable();
    numbers
}

/// Removes a directory when it is dropped, unless the test is failing.
pub struct KeptOnFailure(pub PathBuf);

impl Deref for KeptOnFailure {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

impl Drop for KeptOnFailure {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the logs of this failure are kept in {}", self.0.display());
        } else {
            let _ = fs::remove_dir_all(&self.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_failures_are_kept() {
        let parent = tempfile::tempdir().unwrap();
        let start_run = || KeptOnFailure(create_in(parent.path(), "test"));
        let failures = KEPT_RUNS as u64 + 2;

        for _ in 0..failures {
            let failure = std::panic::catch_unwind(|| {
                let _directory = start_run();
                panic!("on purpose");
            });
            assert!(failure.is_err());
        }

        for _ in 0..failures {
            drop(start_run());
        }

        assert_eq!(run_numbers(parent.path(), "test"), Vec::from_iter(3..=failures));
    }
}
