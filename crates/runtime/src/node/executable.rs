//! The agent's single sealed copy of the runtime's program, from which shims and OCI runtime calls are executed. A
//! container that reaches /proc/PID/exe of a runtime process cannot overwrite it (CVE-2019-5736).

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};

const MAX_SEAL_RETRIES: u32 = 20;
const SEAL_RETRY_DELAY: Duration = Duration::from_millis(50);

const SEALS: SealFlag = SealFlag::F_SEAL_SEAL
    .union(SealFlag::F_SEAL_SHRINK)
    .union(SealFlag::F_SEAL_GROW)
    .union(SealFlag::F_SEAL_WRITE);

/// Seals a program that is part of this binary. The path is valid for as long as this process runs.
pub fn seal_embedded(program: &'static [u8]) -> io::Result<PathBuf> {
    let sealed = sealed_file(program)?;

    // The copy has mapped all of its pages, and nothing reads them again.
    crate::sys::release_memory();

    Ok(path(Box::leak(Box::new(sealed))))
}

/// A file in memory with the executable's content, which nothing can change.
pub(super) fn sealed_copy(executable: &Path) -> io::Result<OwnedFd> {
    let source = File::open(executable)?;
    let seals = fcntl(&source, FcntlArg::F_GET_SEALS).map(SealFlag::from_bits_truncate);

    if seals.is_ok_and(|seals| seals.contains(SEALS)) { Ok(source.into()) } else { sealed_file(source) }
}

fn sealed_file(mut content: impl Read) -> io::Result<OwnedFd> {
    let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
    let mut memfd = File::from(memfd_create("skein", flags)?);
    io::copy(&mut content, &mut memfd)?;

    seal(&memfd)?;
    Ok(memfd.into())
}

/// The kernel refuses to seal while something still holds a page of the file, which on a loaded machine takes a moment after the copy.
fn seal(file: &File) -> io::Result<()> {
    for _ in 0..MAX_SEAL_RETRIES {
        match fcntl(file, FcntlArg::F_ADD_SEALS(SEALS)) {
            Err(Errno::EBUSY) => std::thread::sleep(SEAL_RETRY_DELAY),
            result => return Ok(result.map(drop)?),
        }
    }

    Ok(fcntl(file, FcntlArg::F_ADD_SEALS(SEALS)).map(drop)?)
}

/// The executable's path. It is valid in this process, and in a child until that calls exec.
pub(super) fn path(executable: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", executable.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sealed_file_is_used_without_a_copy() {
        let inode = |file: &OwnedFd| nix::sys::stat::fstat(file).unwrap().st_ino;
        let unsealed = memfd_create("test", MFdFlags::MFD_ALLOW_SEALING).unwrap();

        let sealed = sealed_copy(&path(&unsealed)).unwrap();
        assert_ne!(inode(&sealed), inode(&unsealed));
        assert_eq!(inode(&sealed_copy(&path(&sealed)).unwrap()), inode(&sealed));
    }
}
