//! Lists and prunes the log files of a container's attempts: `ATTEMPT.log`, and `ATTEMPT.log.N` for older parts.

use std::cmp::Reverse;
use std::io;
use std::path::{Path, PathBuf};

use images::files;

/// The maximum number of log files that a container keeps from earlier attempts.
const MAX_FILES: usize = 1000;

/// The files with their attempts, newest first.
fn list(directory: &Path) -> io::Result<Vec<(u32, PathBuf)>> {
    let mut entries = Vec::new();
    for name in files::names(directory)? {
        let mut numbers = name.split('.').map(str::parse::<u32>);
        if let Some(Ok(attempt)) = numbers.next() {
            // The part's number follows `log`. The newest part has none, and so sorts first.
            entries.push((Reverse(attempt), numbers.nth(1).and_then(Result::ok), directory.join(&name)));
        }
    }

    entries.sort();
    Ok(entries.into_iter().map(|(Reverse(attempt), _, path)| (attempt, path)).collect())
}

/// The attempts that have a log, oldest first.
pub(crate) fn attempts(directory: &Path) -> io::Result<Vec<u32>> {
    let mut attempts: Vec<u32> = list(directory)?.into_iter().rev().map(|(attempt, _)| attempt).collect();
    attempts.dedup();
    Ok(attempts)
}

/// Keeps the logs of `latest` and the attempt before it. With a `budget` in bytes, it also keeps the newest files of
/// older attempts while all fit in it.
pub(crate) fn prune(directory: &Path, latest: u32, budget: Option<u64>) -> io::Result<()> {
    let mut bytes = 0;
    for (index, (attempt, path)) in list(directory)?.into_iter().enumerate() {
        bytes += path.symlink_metadata()?.len();
        let fits = index < MAX_FILES && budget.is_some_and(|budget| bytes <= budget);
        if attempt.saturating_add(1) < latest && !fits {
            files::remove_file(&path)?;
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_files_beyond_the_budget_are_removed() {
        let directory = std::env::temp_dir().join(format!("skein-prune-{}", std::process::id()));
        files::create_private_dir(&directory).unwrap();

        for name in ["2.log", "9.log.2", "9.log.1", "9.log", "10.log"] {
            std::fs::write(directory.join(name), "1").unwrap();
        }

        assert_eq!(attempts(&directory).unwrap(), [2, 9, 10]);
        prune(&directory, 11, Some(3)).unwrap();
        assert_eq!(files::names(&directory).unwrap(), ["10.log", "9.log", "9.log.1"]);

        prune(&directory, 11, Some(0)).unwrap();
        assert_eq!(files::names(&directory).unwrap(), ["10.log"]);

        files::remove_tree(&directory).unwrap();
    }
}
