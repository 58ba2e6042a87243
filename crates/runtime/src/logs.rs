//! Reads container logs across rotations, with tail, since and follow. It opens only files that the shim
//! wrote in skein's own directory, and never follows a symlink (CVE-2026-53489).

mod attempts;
mod line;
mod tail;

use std::collections::VecDeque;
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::mpsc;

use crate::clock::Timestamp;
use crate::shim::numbered_path;

pub(crate) use attempts::{attempts, prune};
pub use line::{LogLine, LogStream};
use tail::{Selection, Tail};

const FOLLOW_INTERVAL: Duration = Duration::from_millis(50);
const CHUNK_BYTES: usize = 64 << 10;
/// The limits on the log tail that is used as a termination message, as in Kubernetes.
const MAX_MESSAGE_LINES: usize = 80;
const MAX_MESSAGE_BYTES: usize = 2 << 10;
/// The capacity of the channel to a reader, in lines.
const CHANNEL_CAPACITY: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogOptions {
    pub follow: bool,
    /// Return only this many of the existing lines, counted from the end.
    pub tail: Option<usize>,
    pub since: Option<Timestamp>,
    /// Return only lines up to this time. Following also stops then.
    pub until: Option<Timestamp>,
    /// Include the retained logs of earlier attempts. A container that has never started has an empty log.
    pub all_attempts: bool,
    /// Read the attempt before the latest.
    pub previous: bool,
    /// Render lines as `TIME TEXT` (see `LogLine::render`).
    pub timestamps: bool,
    /// Stop after this many bytes of text.
    pub limit_bytes: Option<u64>,
}

#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("no such pod on this node")]
    UnknownPod,
    #[error("the container has not started yet: check its status for the reason")]
    UnknownContainer,
    #[error("no log of this container was kept")]
    NotKept,
    #[error("the container has not been restarted: there is no previous log")]
    NoPrevious,
    #[error("cannot read the log {path}: {source}")]
    Io { path: PathBuf, source: io::Error },
}

pub type LogReceiver = mpsc::Receiver<LogLine>;

/// Starts reading the logs of these attempts, oldest first. `is_finished` returns true once nothing more will be written.
pub(crate) fn read(
    mut paths: Vec<PathBuf>,
    options: LogOptions,
    is_finished: impl Fn() -> bool + Send + 'static,
) -> Result<LogReceiver, LogError> {
    let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
    if let Some(path) = paths.pop() {
        let files = LogFiles::open(&path).map_err(|source| LogError::Io { path, source })?;
        let reader = LogReader {
            latest: files,
            earlier_paths: paths.into(),
            current: None,
            options,
            sender,
            sent_bytes: 0,
        };
        spawn_reader(reader.run(is_finished));
    }

    Ok(receiver)
}

/// The tail of a log, taken from its newest file only.
pub(crate) fn read_tail(path: &Path) -> io::Result<String> {
    let mut file = open_no_follow(path)?;
    let end = file.metadata()?.len();
    file.seek(SeekFrom::Start(end.saturating_sub(CHUNK_BYTES as u64)))?;

    let mut chunk = Vec::new();
    file.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;

    let lines: Vec<LogLine> = chunk.split(|byte| *byte == b'\n').filter_map(LogLine::parse).collect();
    let last_lines = &lines[lines.len().saturating_sub(MAX_MESSAGE_LINES)..];
    let text: Vec<u8> = last_lines.iter().flat_map(|line| line.render(false)).collect();

    Ok(String::from_utf8_lossy(&text[text.len().saturating_sub(MAX_MESSAGE_BYTES)..]).into_owned())
}

#[expect(clippy::disallowed_methods, reason = "a log reader; ends with its receiver or its log")]
fn spawn_reader(reading: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(reading);
}

/// The files of one log, oldest first, and the bytes of an incomplete line.
struct LogFiles {
    path: PathBuf,
    files: VecDeque<File>,
    partial_line: Vec<u8>,
}

struct LogReader {
    /// The latest attempt.
    latest: LogFiles,
    /// The earlier attempts that are still to be read, and the one being read. They are opened one at a time.
    earlier_paths: VecDeque<PathBuf>,
    current: Option<LogFiles>,
    options: LogOptions,
    sender: mpsc::Sender<LogLine>,
    sent_bytes: u64,
}

impl LogReader {
    fn next_lines(&mut self) -> Option<Vec<LogLine>> {
        loop {
            if let Some(lines) = self.current.as_mut().and_then(LogFiles::next_lines) {
                return Some(lines);
            }

            let Some(path) = self.earlier_paths.pop_front() else {
                self.current = None;
                return self.latest.next_lines();
            };

            self.current = LogFiles::open(&path).ok();
        }
    }

    async fn run(mut self, is_finished: impl Fn() -> bool) {
        let is_open = match self.options.tail {
            Some(count) => self.send_tail(count).await,
            None => self.send_existing(0..usize::MAX).await,
        };

        if is_open && self.options.follow {
            self.follow(is_finished).await;
        }
    }

    /// Sends the wanted lines at these positions. Returns `false` as [`LogReader::send`] does.
    async fn send_existing(&mut self, positions: Range<usize>) -> bool {
        let mut position = 0;
        while let Some(lines) = self.next_lines() {
            // Yield, so that skipping most of a long log does not block the thread.
            tokio::task::yield_now().await;

            for line in lines {
                if !self.is_wanted(&line) {
                    continue;
                }
                if positions.contains(&position) && !self.send(line).await {
                    return false;
                }
                position += 1;
            }
        }

        true
    }

    /// A tail that is too large to hold is only located, and then read again.
    async fn send_tail(&mut self, count: usize) -> bool {
        let earlier_paths = self.earlier_paths.clone();
        let Ok(latest) = self.latest.try_clone() else { return false };

        let mut tail = Tail::new(count);
        while let Some(lines) = self.next_lines() {
            tokio::task::yield_now().await;
            for line in lines.into_iter().filter(|line| self.is_wanted(line)) {
                tail.push(line);
            }
        }

        let positions = match tail.finish() {
            Selection::Positions(positions) => positions,
            Selection::Lines(lines) => {
                // A client that does not read must not keep rotated files on the disk.
                drop(latest);
                for line in lines {
                    if !self.send(line).await {
                        return false;
                    }
                }
                return true;
            }
        };

        self.earlier_paths = earlier_paths;
        self.latest = latest;
        let end = if self.options.follow { usize::MAX } else { positions.end };

        self.latest.rewind().is_ok() && self.send_existing(positions.start..end).await
    }

    async fn follow(&mut self, is_finished: impl Fn() -> bool) {
        loop {
            // Check before reading, so that everything written before the exit is still read.
            let is_past_until = self.options.until.is_some_and(|until| crate::clock::wall() > until);
            let is_last_round = is_finished() || self.sender.is_closed() || is_past_until;
            self.latest.open_newer_files();

            while let Some(lines) = self.latest.next_lines() {
                for line in lines {
                    if !self.send(line).await {
                        return;
                    }
                }
            }

            if is_last_round {
                return;
            }

            tokio::time::sleep(FOLLOW_INTERVAL).await;
        }
    }

    /// Returns `false` once the receiver is dropped or the byte limit is reached.
    async fn send(&mut self, mut line: LogLine) -> bool {
        if !self.is_wanted(&line) {
            return true;
        }

        if let Some(limit) = self.options.limit_bytes {
            let remaining = limit.saturating_sub(self.sent_bytes);
            if remaining == 0 {
                return false;
            }

            line.partial |= line.text.len() as u64 >= remaining;
            line.text.truncate(usize::try_from(remaining).unwrap_or(usize::MAX));
        }

        // The newline counts too.
        self.sent_bytes += line.text.len() as u64 + u64::from(!line.partial);
        self.sender.send(line).await.is_ok()
    }

    fn is_wanted(&self, line: &LogLine) -> bool {
        self.options.since.is_none_or(|since| line.time >= since)
            && self.options.until.is_none_or(|until| line.time <= until)
    }
}

impl LogFiles {
    fn open(path: &Path) -> io::Result<Self> {
        let mut files: VecDeque<File> = VecDeque::new();
        for number in 0.. {
            let file = match open_no_follow(&rotated_path(path, number)) {
                Ok(file) => file,
                // The newest file may not exist yet, or a rotation may be in progress.
                Err(error) if error.kind() == io::ErrorKind::NotFound && number == 0 => continue,
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                Err(error) => return Err(error),
            };

            let is_same_as =
                |newer: &File| Ok::<_, io::Error>(is_same_file(&newer.metadata()?, &file.metadata()?));
            // Skip a file that is already open because it was rotated since the previous iteration.
            if !files.front().map(is_same_as).transpose()?.unwrap_or(false) {
                files.push_front(file);
            }
        }

        Ok(Self { path: path.to_owned(), files, partial_line: Vec::new() })
    }

    /// The same open files, which a rotation cannot take away. They share their positions with these.
    fn try_clone(&self) -> io::Result<Self> {
        let files = self.files.iter().map(File::try_clone).collect::<io::Result<_>>()?;
        Ok(Self { path: self.path.clone(), files, partial_line: Vec::new() })
    }

    fn rewind(&mut self) -> io::Result<()> {
        self.files.iter_mut().try_for_each(Seek::rewind)
    }

    /// The next complete lines, or `None` at the current end of the newest file.
    fn next_lines(&mut self) -> Option<Vec<LogLine>> {
        loop {
            let file = self.files.front_mut()?;
            let mut chunk = vec![0; CHUNK_BYTES];
            match file.read(&mut chunk) {
                Ok(0) | Err(_) if self.files.len() > 1 => {
                    self.files.pop_front();
                }
                Ok(0) | Err(_) => return None,
                Ok(count) => {
                    self.partial_line.extend_from_slice(&chunk[..count]);
                    return Some(self.complete_lines());
                }
            }
        }
    }

    fn complete_lines(&mut self) -> Vec<LogLine> {
        let end = self.partial_line.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let lines =
            self.partial_line[..end].split(|byte| *byte == b'\n').filter_map(LogLine::parse).collect();
        self.partial_line.drain(..end);
        lines
    }

    /// Adds the files that rotation has created since the newest open one.
    fn open_newer_files(&mut self) {
        let Some(current) = self.files.back().and_then(|file| file.metadata().ok()) else {
            if let Ok(file) = open_no_follow(&self.path) {
                self.files.push_back(file);
            }
            return;
        };

        let mut newer_files = Vec::new();
        for number in 0.. {
            let Ok(file) = open_no_follow(&rotated_path(&self.path, number)) else { break };
            if file.metadata().is_ok_and(|metadata| is_same_file(&metadata, &current)) {
                break;
            }
            newer_files.push(file);
        }

        self.files.extend(newer_files.into_iter().rev());
    }
}

fn rotated_path(path: &Path, number: u32) -> PathBuf {
    if number == 0 { path.to_owned() } else { numbered_path(path, number) }
}

fn open_no_follow(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_NOFOLLOW).open(path)
}

fn is_same_file(a: &Metadata, b: &Metadata) -> bool {
    (a.dev(), a.ino()) == (b.dev(), b.ino())
}
