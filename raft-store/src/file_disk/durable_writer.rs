//! Durable writes of whole sectors: with `O_DIRECT` where the file and device support it, otherwise through
//! the page cache. A failed sync is never retried.
//!
//! Batches are padded to 512 bytes and never share a sector, so a power loss that garbles the sector being
//! written cannot damage acknowledged data. That also allows `O_DIRECT`, which is about 10% faster. With 4
//! KiB sectors or buffered writes, and when a finished segment is truncated, the previous batch can still be
//! damaged. Aligning to 4 KiB would make the log ten times larger for single writes.
//!
//! `O_DSYNC` is no faster than `fdatasync`, and FUSE does not sync after a direct write. `io_uring` hands the
//! sync to a kernel thread, which costs the same thread switch as ours.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::OFlags;
use rustix::io::Errno;

use crate::disk::{DiskError, SECTOR};

/// The buffer alignment for direct I/O. No device requires more than a page.
const PAGE_BYTES: usize = 4096;
/// The largest buffer that is kept for reuse.
const MAX_REUSED_BYTES: usize = 1 << 20;

/// The durable writes of one disk.
#[derive(Debug, Default)]
pub(super) struct DurableWriter {
    target: Option<Target>,
    /// The filesystem or device rejects direct writes of our sector size, so the page cache is used.
    is_direct_unsupported: bool,
    /// The last write's buffer, for reuse.
    buffer: Vec<u8>,
}

/// The file being written, with its buffered and direct descriptors.
#[derive(Debug)]
struct Target {
    name: String,
    file: Arc<File>,
    direct: Option<Arc<File>>,
}

/// One write.
#[derive(Debug)]
struct Write {
    file: Arc<File>,
    direct: Option<Arc<File>>,
    offset: u64,
    buffer: Vec<u8>,
    buffer_start: usize,
    length: usize,
    /// The direct write was rejected, so it went through the page cache.
    is_direct_rejected: bool,
}

/// The failed operation and the operating system's error.
type Failure = (&'static str, io::Error);

impl Write {
    fn perform(&mut self) -> Result<(), Failure> {
        let bytes = &self.buffer[self.buffer_start..self.buffer_start + self.length];
        let result = match &self.direct {
            Some(direct) => direct.write_all_at(bytes, self.offset),
            None => self.file.write_all_at(bytes, self.offset),
        };

        let result = match result {
            // The device has larger sectors, or the filesystem accepts `O_DIRECT` on open but not on write.
            Err(error) if self.direct.is_some() && Errno::from_io_error(&error) == Some(Errno::INVAL) => {
                self.is_direct_rejected = true;
                self.file.write_all_at(bytes, self.offset)
            }
            result => result,
        };

        result.map_err(|error| ("writing", error))?;
        self.file.sync_data().map_err(|error| ("sync", error))
    }
}

impl DurableWriter {
    /// Closes the file, which is being renamed or removed.
    pub(super) fn close(&mut self, name: &str) {
        self.target.take_if(|target| target.name == name);
    }

    /// Whether this file is the current target.
    pub(super) fn is_target(&self, name: &str) -> bool {
        self.target.as_ref().is_some_and(|target| target.name == name)
    }

    /// Makes this file the target.
    pub(super) fn set_target(&mut self, name: &str, path: &Path, file: Arc<File>) {
        let open =
            || OpenOptions::new().write(true).custom_flags(OFlags::DIRECT.bits().cast_signed()).open(path);
        // This fails on a filesystem without `O_DIRECT`. Any other problem surfaces through the buffered descriptor.
        let direct = if self.is_direct_unsupported { None } else { open().ok().map(Arc::new) };
        self.target = Some(Target { name: name.to_owned(), file, direct });
    }

    /// Writes to the target file, and returns once the data is durable.
    pub(super) fn write(&mut self, offset: u64, sectors: &[u8]) -> Result<(), DiskError> {
        let mut write = self.prepare(offset, sectors)?;
        let result = write.perform();
        self.finish(write, result)
    }

    fn prepare(&mut self, offset: u64, sectors: &[u8]) -> Result<Write, DiskError> {
        let no_file = || DiskError::new("writing", "a deleted file", io::ErrorKind::NotFound.into());
        let target = self.target.as_ref().ok_or_else(no_file)?;

        let mut buffer = std::mem::take(&mut self.buffer);
        if buffer.len() < sectors.len() + PAGE_BYTES {
            buffer = vec![0; sectors.len() + PAGE_BYTES];
        }

        // If the aligned offset cannot be computed, the kernel rejects the direct write.
        let begin = buffer.as_ptr().align_offset(PAGE_BYTES).min(PAGE_BYTES);
        buffer[begin..begin + sectors.len()].copy_from_slice(sectors);

        let is_aligned = offset.is_multiple_of(SECTOR as u64) && sectors.len().is_multiple_of(SECTOR);
        Ok(Write {
            file: target.file.clone(),
            direct: if is_aligned { target.direct.clone() } else { None },
            offset,
            buffer,
            buffer_start: begin,
            length: sectors.len(),
            is_direct_rejected: false,
        })
    }

    fn finish(&mut self, write: Write, result: Result<(), Failure>) -> Result<(), DiskError> {
        if write.is_direct_rejected {
            self.is_direct_unsupported = true;
            if let Some(target) = &mut self.target {
                target.direct = None;
            }
        }
        if write.buffer.len() <= MAX_REUSED_BYTES {
            self.buffer = write.buffer;
        }

        let file = self.target.as_ref().map_or("", |target| &target.name);
        result.map_err(|(operation, error)| DiskError::new(operation, file, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::FileExt;

    /// A file of a few sectors, and its writer.
    struct Fixture {
        path: std::path::PathBuf,
        file: Arc<File>,
        writer: DurableWriter,
    }

    impl Fixture {
        fn new(name: &str) -> Fixture {
            let path = std::env::temp_dir().join(format!("skein-through-{}-{name}", std::process::id()));
            let file =
                File::options().read(true).write(true).create(true).truncate(true).open(&path).unwrap();
            file.write_all_at(&[0; 8 * SECTOR], 0).unwrap();

            let mut fixture = Fixture { path, file: Arc::new(file), writer: DurableWriter::default() };
            fixture.writer.set_target("log", &fixture.path, fixture.file.clone());
            fixture
        }

        fn sector(&self, at: u64) -> [u8; SECTOR] {
            let mut bytes = [0; SECTOR];
            self.file.read_exact_at(&mut bytes, at * SECTOR as u64).unwrap();
            bytes
        }
    }

    impl Drop for Fixture {
        fn drop(&mut self) {
            fs::remove_file(&self.path).unwrap();
        }
    }

    #[test]
    fn direct_and_buffered_writes_can_be_mixed() {
        let mut fixture = Fixture::new("ways");
        fixture.writer.write(2 * SECTOR as u64, &[7; 2 * SECTOR]).unwrap();

        // A partial sector goes through the page cache, on top of data that was written directly.
        fixture.writer.write(2 * SECTOR as u64 + 100, &[8; 50]).unwrap();
        fixture.writer.write(3 * SECTOR as u64, &[9; SECTOR]).unwrap();
        fixture.writer.write(SECTOR as u64, &[6; SECTOR]).unwrap();
        fixture.writer.write(0, &[5; SECTOR]).unwrap();

        let mut mixed_sector = [7; SECTOR];
        mixed_sector[100..150].fill(8);
        assert_eq!(
            [fixture.sector(0), fixture.sector(1), fixture.sector(2), fixture.sector(3)],
            [[5; SECTOR], [6; SECTOR], mixed_sector, [9; SECTOR]]
        );
        assert_eq!(fixture.file.metadata().unwrap().len(), 8 * SECTOR as u64);
    }

    #[test]
    fn rejected_direct_write_falls_back_to_the_cache() {
        let mut fixture = Fixture::new("refused");
        let mut write = fixture.writer.prepare(0, &[4; SECTOR]).unwrap();

        // Misalign the write, as it would be on a device with larger sectors.
        write.offset = 8;

        // A tmpfs has no `O_DIRECT`, or accepts any alignment. This file also fails with `EINVAL`, on all but a number.
        let checks_alignment = write.direct.as_ref().is_some_and(|direct| direct.write_at(&[0], 8).is_err());
        if !checks_alignment {
            let rejecting = File::options().write(true).open("/proc/self/oom_score_adj").unwrap();
            write.direct = Some(Arc::new(rejecting));
        }

        let result = write.perform();
        assert!(write.is_direct_rejected);

        fixture.writer.finish(write, result).unwrap();
        assert!(fixture.writer.is_direct_unsupported);

        let mut expected_sector = [4; SECTOR];
        expected_sector[..8].fill(0);
        assert_eq!(fixture.sector(0), expected_sector);

        let next_write = fixture.writer.prepare(0, &[5; SECTOR]).unwrap();
        assert!(next_write.direct.is_none());
    }

    #[test]
    fn failed_sync_is_reported() {
        // `fdatasync` fails with `EINVAL` on a device that cannot be synced.
        let null = Arc::new(File::options().write(true).open("/dev/null").unwrap());
        let mut writer = DurableWriter::default();
        writer.set_target("log", Path::new("/nowhere"), null);

        let error = writer.write(0, &[0; SECTOR]).unwrap_err().to_string();
        assert!(error.contains("sync of log failed"), "{error}");
    }
}
