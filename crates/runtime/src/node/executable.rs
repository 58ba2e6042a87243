//! The agent's single sealed copy of the skein binary, from which shims and OCI runtime calls are executed. A
//! container that reaches /proc/PID/exe of a runtime process cannot overwrite it (CVE-2019-5736).

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};

const MAX_SEAL_RETRIES: u32 = 20;
const SEAL_RETRY_DELAY: Duration = Duration::from_millis(50);

/// A file in memory with the executable's content, which nothing can change.
pub fn sealed_copy(executable: &Path) -> io::Result<OwnedFd> {
    let seals =
        SealFlag::F_SEAL_SEAL | SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_WRITE;
    let mut source = File::open(executable)?;

    // A binary that is already sealed, like the one that all agents of a large benchmark share, needs no copy.
    if fcntl(&source, FcntlArg::F_GET_SEALS)
        .is_ok_and(|found| SealFlag::from_bits_truncate(found).contains(seals))
    {
        return Ok(source.into());
    }

    let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
    let mut memfd = File::from(memfd_create("skein", flags)?);
    io::copy(&mut source, &mut memfd)?;

    seal(&memfd, seals)?;

    Ok(memfd.into())
}

/// The kernel refuses to seal while something still holds a page of the file, which on a loaded machine takes a moment after the copy.
fn seal(file: &File, seals: SealFlag) -> io::Result<()> {
    for _ in 0..MAX_SEAL_RETRIES {
        match fcntl(file, FcntlArg::F_ADD_SEALS(seals)) {
            Err(Errno::EBUSY) => std::thread::sleep(SEAL_RETRY_DELAY),
            result => return Ok(result.map(drop)?),
        }
    }

    Ok(fcntl(file, FcntlArg::F_ADD_SEALS(seals)).map(drop)?)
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
