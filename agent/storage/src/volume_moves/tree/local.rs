//! A copy within one process. The source hands over each large file, and the target compares it page by page.
//!
//! A database changes pages all over its files, so the stream would hash them twice and carry most of their blocks.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use rustix::fs::Advice;

use super::{CHUNK_BYTES, Channel, CopyError, Receiver, next_data, read_at, serve};

const PAGE_BYTES: usize = 4096;
/// The part of a file that a thread takes at a time.
pub(super) const STRIPE_BYTES: u64 = 8 << 20;
const MAX_THREADS: usize = 4;
/// Bounds the descriptors that the source opens ahead of the target.
const MAX_QUEUED_FILES: usize = 8;

/// How the content of a large file reaches the target.
pub(super) enum LargeFiles {
    InStream,
    HandOver(mpsc::SyncSender<File>),
    TakeOver(mpsc::Receiver<File>),
}

impl Receiver {
    /// Copies from a directory on this node. For `scratch` and `settle`, see [`serve`].
    #[expect(clippy::disallowed_methods, reason = "the thread ends with its stream")]
    pub fn local(
        source: File,
        root: File,
        reserve: u64,
        scratch: PathBuf,
        settle: Duration,
    ) -> io::Result<Receiver> {
        let (source_end, target_end) = UnixStream::pair()?;
        let (hand_over, take_over) = mpsc::sync_channel(MAX_QUEUED_FILES);

        let mut source_channel = Channel::new(source_end.try_clone()?, source_end);
        source_channel.large_files = LargeFiles::HandOver(hand_over);
        let mut target_channel = Channel::new(target_end.try_clone()?, target_end);
        target_channel.large_files = LargeFiles::TakeOver(take_over);

        std::thread::Builder::new().spawn(move || serve(source_channel, Ok(source), &scratch, settle))?;
        Ok(Receiver::new(target_channel, root, reserve, Arc::default()))
    }
}

/// A large file and its copy, which already has the right size.
pub(super) struct FilePair<'a> {
    pub source: &'a File,
    pub copy: &'a File,
    pub size: u64,
    /// The copy holds no data yet, and is open only for writing.
    pub is_new: bool,
}

impl FilePair<'_> {
    /// Writes the pages that differ. `check_space` is called before each stripe with data.
    #[expect(clippy::disallowed_methods, reason = "the threads are joined")]
    pub fn update(&self, check_space: impl Fn() -> Result<(), CopyError> + Sync) -> Result<(), CopyError> {
        let next_stripe = AtomicU64::new(0);
        let work = || {
            let mut buffers = [vec![0; CHUNK_BYTES], vec![0; CHUNK_BYTES]];
            loop {
                let start = next_stripe.fetch_add(STRIPE_BYTES, Relaxed);
                let data = self.next_data(start)?;
                if data >= self.size {
                    return Ok(());
                }

                if data < start + STRIPE_BYTES {
                    check_space()?;
                    self.update_stripe(start, &mut buffers)?;
                } else {
                    next_stripe.fetch_max(data / STRIPE_BYTES * STRIPE_BYTES, Relaxed);
                }
            }
        };

        // Writes to one file take turns, so only comparing gains from threads.
        if self.is_new || self.size <= STRIPE_BYTES {
            return work();
        }

        let thread_count = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);
        std::thread::scope(|scope| {
            let others: Vec<_> = (1..thread_count).map(|_| scope.spawn(work)).collect();
            work()?;

            for thread in others {
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            }
            Ok(())
        })
    }

    /// The next offset at which either file has data.
    fn next_data(&self, offset: u64) -> io::Result<u64> {
        if offset >= self.size {
            return Ok(u64::MAX);
        }

        Ok(next_data(self.source, offset)?.min(next_data(self.copy, offset)?))
    }

    fn update_stripe(&self, start: u64, [source_buffer, copy_buffer]: &mut [Vec<u8>; 2]) -> io::Result<()> {
        let end = self.size.min(start + STRIPE_BYTES);
        for offset in (start..end).step_by(CHUNK_BYTES) {
            let length = (end - offset).min(CHUNK_BYTES as u64) as usize;
            let wanted = read_at(self.source, &mut source_buffer[..length], offset)?;

            // For a new copy, the buffer keeps its zeros.
            let present = &mut copy_buffer[..wanted.len()];
            if !self.is_new {
                self.copy.read_exact_at(present, offset)?;
            }

            self.write_differences(wanted, present, offset)?;
        }

        // This starts the writeback. A large backlog would delay the store's syncs on the same disk.
        if self.is_new {
            let _ = rustix::fs::fadvise(self.copy, start, NonZeroU64::new(end - start), Advice::DontNeed);
        }
        Ok(())
    }

    /// Adjacent pages go into one write.
    fn write_differences(&self, wanted: &[u8], present: &[u8], offset: u64) -> io::Result<()> {
        let mut run_start = 0;
        for start in (0..wanted.len()).step_by(PAGE_BYTES) {
            let end = wanted.len().min(start + PAGE_BYTES);
            if wanted[start..end] == present[start..end] {
                self.copy.write_all_at(&wanted[run_start..start], offset + run_start as u64)?;
                run_start = end;
            }
        }

        self.copy.write_all_at(&wanted[run_start..], offset + run_start as u64)
    }
}
