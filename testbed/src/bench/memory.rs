//! Counts the memory that a node's software holds, without its containers.
//!
//! Resident and proportional sizes are not enough. They omit files in memory that are not mapped, and they divide a
//! program's code among the nodes of one machine, each of which would really hold all of it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use nix::sys::statvfs::statvfs;
use nix::unistd::{SysconfVar, sysconf};

use super::{proc_kilobytes, processes};
use crate::Host;

const MEMORY_FILE_PREFIX: &str = "/memfd:";
const KERNEL_STACK_BYTES: u64 = 16 << 10;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

// The bits of an entry in proc_pid_pagemap(5).
const IS_PRESENT: u64 = 1 << 63;
const IS_FILE_PAGE: u64 = 1 << 61;
const FRAME_NUMBER: u64 = (1 << 55) - 1;

/// In bytes.
#[derive(Debug, Default, Clone, Copy)]
pub struct Memory {
    /// Mapped pages of files on disk, mostly code. The kernel can reclaim them.
    pub code: u64,
    pub anonymous: u64,
    /// Files in memory that a process has open or mapped, such as a sealed program.
    pub memory_files: u64,
    pub run_directory: u64,
    /// Page tables and the threads' stacks.
    pub kernel: u64,
}

impl Memory {
    pub fn of_node(host: &Host) -> io::Result<Memory> {
        let mut memory = Memory::of_processes(&processes::of_host(host))?;

        let init = host.init_pid().map_err(io::Error::other)?;
        let run = statvfs(format!("/proc/{init}/root/run").as_str())?;
        memory.run_directory = (run.blocks() - run.blocks_free()) * run.fragment_size();

        Ok(memory)
    }

    /// A page counts once, however many of the processes map it.
    fn of_processes(pids: &[i32]) -> io::Result<Memory> {
        let mut census = Census { page_bytes: page_bytes()?, ..Census::default() };
        for pid in pids {
            match census.add_process(*pid) {
                // It has exited meanwhile.
                Err(_) if fs::read_link(format!("/proc/{pid}/exe")).is_err() => {}
                result => result?,
            }
        }

        Ok(Memory {
            code: census.file_frames.len() as u64 * census.page_bytes,
            anonymous: census.anonymous_frames.len() as u64 * census.page_bytes,
            memory_files: census.memory_files.values().sum(),
            run_directory: 0,
            kernel: census.kernel_bytes,
        })
    }

    pub fn unreclaimable(&self) -> u64 {
        self.anonymous + self.memory_files + self.run_directory + self.kernel
    }

    pub fn total(&self) -> u64 {
        self.code + self.unreclaimable()
    }
}

impl std::fmt::Display for Memory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [total, code, anonymous, memory_files, run_directory, kernel] =
            [self.total(), self.code, self.anonymous, self.memory_files, self.run_directory, self.kernel]
                .map(megabytes);

        write!(
            f,
            "{total:.1} MB: code {code:.1}, anonymous {anonymous:.1}, files in memory {memory_files:.1}, /run {run_directory:.1}, page tables and stacks {kernel:.1}"
        )
    }
}

pub fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}

fn page_bytes() -> io::Result<u64> {
    let size = sysconf(SysconfVar::PAGE_SIZE)?;
    size.map(i64::unsigned_abs).ok_or_else(|| io::Error::other("the page size is unknown"))
}

#[derive(Default)]
struct Census {
    page_bytes: u64,
    file_frames: BTreeSet<u64>,
    anonymous_frames: BTreeSet<u64>,
    /// The size of each, by its inode.
    memory_files: BTreeMap<u64, u64>,
    kernel_bytes: u64,
}

impl Census {
    fn add_process(&mut self, pid: i32) -> io::Result<()> {
        let page_map = File::open(format!("/proc/{pid}/pagemap"))?;

        for mapping in resident_mappings(&fs::read_to_string(format!("/proc/{pid}/smaps"))?) {
            self.add_pages(&page_map, mapping)?;
        }

        for directory in ["fd", "map_files"] {
            for entry in fs::read_dir(format!("/proc/{pid}/{directory}"))? {
                self.add_if_memory_file(&entry?.path());
            }
        }

        let field = |name| proc_kilobytes(&format!("/proc/{pid}/status"), name) as u64;
        self.kernel_bytes += (field("VmPTE:") << 10) + field("Threads:") * KERNEL_STACK_BYTES;
        Ok(())
    }

    fn add_pages(
        &mut self,
        page_map: &File,
        Mapping { addresses, is_memory_file }: Mapping,
    ) -> io::Result<()> {
        const ENTRY_BYTES: usize = size_of::<u64>();

        let page_count = (addresses.end - addresses.start) / self.page_bytes;
        let mut entries = vec![0; page_count as usize * ENTRY_BYTES];
        page_map.read_exact_at(&mut entries, addresses.start / self.page_bytes * ENTRY_BYTES as u64)?;

        let entries = entries.as_chunks::<ENTRY_BYTES>().0.iter().copied().map(u64::from_ne_bytes);
        for entry in entries.filter(|entry| entry & IS_PRESENT != 0) {
            let frame = entry & FRAME_NUMBER;
            if frame == 0 {
                return Err(io::Error::other("the kernel hides the page frames: run this as root"));
            }

            // A file in memory is counted whole.
            if entry & IS_FILE_PAGE == 0 {
                self.anonymous_frames.insert(frame);
            } else if !is_memory_file {
                self.file_frames.insert(frame);
            }
        }

        Ok(())
    }

    fn add_if_memory_file(&mut self, link: &Path) {
        let target = fs::read_link(link).unwrap_or_default();

        if target.to_string_lossy().starts_with(MEMORY_FILE_PREFIX)
            && let Ok(file) = fs::metadata(link)
        {
            self.memory_files.insert(file.ino(), file.blocks() * BLOCK_BYTES);
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Mapping {
    addresses: Range<u64>,
    is_memory_file: bool,
}

/// Leaves out the address space that is only reserved, of which Go's programs have gigabytes.
fn resident_mappings(smaps: &str) -> Vec<Mapping> {
    let mut mappings = Vec::new();
    let mut current = None;

    for line in smaps.lines() {
        if let Some(size) = line.strip_prefix("Rss:") {
            if let Some(mapping) = current.take()
                && size.trim() != "0 kB"
            {
                mappings.push(mapping);
            }
        } else if let Some(mapping) = parse_header(line) {
            current = Some(mapping);
        }
    }

    mappings
}

fn parse_header(line: &str) -> Option<Mapping> {
    let mut fields = line.split_whitespace();
    let (start, end) = fields.next()?.split_once('-')?;
    let address = |text| u64::from_str_radix(text, 16).ok();

    // The permissions, the offset, the device and the inode come before the path.
    let is_memory_file = fields.nth(4).is_some_and(|path| path.starts_with(MEMORY_FILE_PREFIX));
    Some(Mapping { addresses: address(start)?..address(end)?, is_memory_file })
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use nix::sys::memfd::{MFdFlags, memfd_create};

    use super::*;

    #[test]
    fn reserved_address_space_is_skipped() {
        let smaps = "1000-3000 r-xp 00000000 00:01 7 /memfd:skein (deleted)\nSize: 8 kB\nRss: 4 kB\n\
                     4000-9000 ---p 00000000 00:00 0\nRss:      0 kB\n\
                     a000-b000 rw-p 00000000 00:00 0\nRss:      4 kB\n";

        let expected = [
            Mapping { addresses: 0x1000..0x3000, is_memory_file: true },
            Mapping { addresses: 0xa000..0xb000, is_memory_file: false },
        ];
        assert_eq!(resident_mappings(smaps), expected);
    }

    #[test]
    fn unmapped_file_counts_and_nothing_counts_twice_needs_root() {
        const SIZE: usize = 4 << 20;

        let mut file = File::from(memfd_create("test", MFdFlags::MFD_CLOEXEC).unwrap());
        file.write_all(&vec![1; SIZE]).unwrap();

        let mut command = std::process::Command::new("sh");
        command.args(["-c", "kill -STOP $$"]).stdin(file);
        let mut child = command.spawn().unwrap();
        let pid = nix::unistd::Pid::from_raw(child.id().cast_signed());
        nix::sys::wait::waitpid(pid, Some(nix::sys::wait::WaitPidFlag::WUNTRACED)).unwrap();

        let once = Memory::of_processes(&[pid.as_raw()]);
        let twice = Memory::of_processes(&[pid.as_raw(); 2]);
        child.kill().unwrap();
        child.wait().unwrap();

        let [once, twice] = [once, twice].map(Result::unwrap);
        assert_eq!([once.memory_files, twice.memory_files], [SIZE as u64; 2]);
        assert!(once.code > 0 && once.anonymous > 0, "{once:?}");
        assert_eq!(twice.anonymous, once.anonymous);
    }
}
