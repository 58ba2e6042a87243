//! Writes and rotates the audit log's files in a thread of their own, so that a slow disk never delays a request.
//!
//! Denied requests have their own file and queue: anyone can cause them, and they must not displace the others.

use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use serde_json::{Value, json};
use tracing::warn;

/// The size at which a file is rotated, and the number of older files that are kept.
const MAX_FILE_BYTES: u64 = 20 << 20;
const MAX_ROTATED_FILES: u32 = 4;
/// Bytes that may wait for the disk. Further entries are dropped and counted.
const MAX_QUEUED_BYTES: usize = 8 << 20;
/// After a write, entries are collected for this long, so that a busy API does not wake the thread for each.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// The annotation with the number of entries that were lost before this one.
const LOST_ANNOTATION: &str = "skein.dev/entries-lost";

#[derive(Default)]
struct Backlog {
    bytes: AtomicUsize,
    lost: AtomicU64,
}

struct Line {
    text: String,
    is_denied: bool,
    /// This entry, and the lost ones that it reports.
    entries: u64,
}

/// Cheap to clone. The thread ends with the last clone.
#[derive(Clone)]
pub struct AuditLog {
    lines: mpsc::Sender<Line>,
    /// Of allowed and of denied requests.
    backlogs: Arc<[Backlog; 2]>,
}

impl AuditLog {
    /// The directory and its files are created when they are first needed.
    #[expect(clippy::disallowed_methods, reason = "the thread ends when the last handle is dropped")]
    pub fn open(directory: &Path) -> AuditLog {
        let (lines, queue) = mpsc::channel();
        let log = AuditLog { lines, backlogs: Arc::default() };

        let directory = directory.to_path_buf();
        let backlogs = log.backlogs.clone();
        let thread = std::thread::Builder::new().name("audit".into());
        let spawn_result = thread.spawn(move || {
            // In the order of `backlogs`: the index is `is_denied`.
            let mut files =
                ["audit.log", "denied.log"].map(|name| LogFile::new(directory.join(name), MAX_FILE_BYTES));
            while let Ok(first) = queue.recv() {
                let batch: Vec<Line> = std::iter::once(first).chain(queue.try_iter()).collect();
                for (index, file) in files.iter_mut().enumerate() {
                    file.write_batch(
                        batch.iter().filter(|line| usize::from(line.is_denied) == index),
                        &backlogs[index],
                    );
                }

                std::thread::sleep(BATCH_DELAY);
            }
        });

        if let Err(error) = spawn_result {
            warn!(%error, "cannot start the audit log");
        }

        log
    }

    pub(super) fn write(&self, is_denied: bool, mut event: Value) {
        let backlog = &self.backlogs[usize::from(is_denied)];
        if backlog.bytes.load(Relaxed) > MAX_QUEUED_BYTES {
            backlog.lost.fetch_add(1, Relaxed);
            return;
        }

        let lost_count = backlog.lost.swap(0, Relaxed);
        if lost_count > 0 {
            event["annotations"][LOST_ANNOTATION] = json!(lost_count.to_string());
        }

        let mut line = serde_json::to_string(&event).unwrap_or_default();
        line.push('\n');
        backlog.bytes.fetch_add(line.len(), Relaxed);

        let _ = self.lines.send(Line { text: line, is_denied, entries: lost_count + 1 });
    }
}

struct LogFile {
    path: PathBuf,
    limit: u64,
    is_failing: bool,
}

impl LogFile {
    fn new(path: PathBuf, limit: u64) -> LogFile {
        LogFile { path, limit, is_failing: false }
    }

    fn write_batch<'a>(&mut self, lines: impl Iterator<Item = &'a Line> + Clone, backlog: &Backlog) {
        let text: String = lines.clone().map(|line| line.text.as_str()).collect();
        if text.is_empty() {
            return;
        }

        let append_result = self.append(&text);
        backlog.bytes.fetch_sub(text.len(), Relaxed);

        if let Err(error) = &append_result {
            backlog.lost.fetch_add(lines.map(|line| line.entries).sum(), Relaxed);
            if !self.is_failing {
                warn!(path = %self.path.display(), %error, "cannot write the audit log: entries are lost");
            }
        }

        self.is_failing = append_result.is_err();
    }

    /// Opens the file for each batch, so that an operator may move or delete it at any time.
    fn append(&self, text: &str) -> io::Result<()> {
        if self.path.metadata().is_ok_and(|file| file.len() + text.len() as u64 > self.limit) {
            let rotated_path = |number: u32| self.path.with_extension(format!("log.{number}"));
            for number in (1..MAX_ROTATED_FILES).rev() {
                let _ = std::fs::rename(rotated_path(number), rotated_path(number + 1));
            }
            std::fs::rename(&self.path, rotated_path(1))?;
        }

        let open = || File::options().append(true).create(true).mode(0o600).open(&self.path);
        let mut file = open().or_else(|_| {
            DirBuilder::new().mode(0o700).create(self.path.parent().unwrap_or(&self.path))?;
            open()
        })?;
        let length = file.metadata()?.len();

        // A full disk must not leave half a line.
        file.write_all(text.as_bytes()).inspect_err(|_| drop(file.set_len(length)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_file_is_rotated_and_the_oldest_is_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit/audit.log");

        let file = LogFile::new(path.clone(), 6);
        for number in 10..24 {
            file.append(&format!("{number}\n")).unwrap();
        }

        let read = |extension| std::fs::read_to_string(path.with_extension(extension)).ok();
        let contents = ["log", "log.1", "log.4", "log.5"].map(read);
        assert_eq!(
            contents.each_ref().map(Option::as_deref),
            [Some("22\n23\n"), Some("20\n21\n"), Some("14\n15\n"), None]
        );
    }

    #[test]
    fn lost_entries_are_counted_in_the_next_one() {
        let (lines, queue) = mpsc::channel();
        let log = AuditLog { lines, backlogs: Arc::default() };

        let directory = tempfile::tempdir().unwrap();
        let mut unwritable_file = LogFile::new(directory.path().join("a/b/audit.log"), 100);
        for _ in 0..2 {
            log.write(false, json!({}));
            unwritable_file.write_batch([queue.recv().unwrap()].iter(), &log.backlogs[0]);
        }

        log.write(false, json!({}));
        assert_eq!(
            queue.recv().unwrap().text,
            format!("{}\n", json!({"annotations": {LOST_ANNOTATION: "2"}}))
        );
    }
}
