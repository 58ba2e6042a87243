//! The testbed's `clock` fault: an offset to the wall time of this program, which leaves the machine's clock alone.
//!
//! Linux has no namespace for wall time, and a static binary cannot preload a library. Instead, the linker sends
//! every call of `clock_gettime` here (`--wrap`, in build.rs), including those of std, rustls and tracing.
//!
//! The offset is the target of the symbolic link [`OFFSET_LINK`], which only the testbed creates, and only on its own
//! nodes. A process that does not find the link at its first reading of the time never looks again.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::sync::LazyLock;

use nix::libc::{self, c_int, clockid_t, time_t, timespec};
use scenario::fault::OFFSET_LINK;

static IS_TESTBED_NODE: LazyLock<bool> = LazyLock::new(|| read_offset(OFFSET_LINK).is_some());

unsafe extern "C" {
    /// The linker resolves this to the C library's `clock_gettime`.
    fn __real_clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int;
}

/// # Safety
///
/// As for `clock_gettime`: `time` must be valid for writing.
// SAFETY: no other object defines this symbol, and the signature is that of `clock_gettime`.
#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    // SAFETY: the arguments are the caller's, unchanged.
    let result = unsafe { __real_clock_gettime(clock, time) };

    let is_wall_time = matches!(clock, libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE);
    if result == 0 && is_wall_time && *IS_TESTBED_NODE {
        // SAFETY: the call has just initialized the struct, which nothing else uses until we return.
        let time = unsafe { &mut *time };
        // Like the kernel's clock, this one is never before 1970.
        time.tv_sec = time.tv_sec.saturating_add(read_offset(OFFSET_LINK).unwrap_or(0)).max(0);
    }
    result
}

/// The seconds that a link names. Reading it needs neither a descriptor nor an allocation.
fn read_offset(link: &CStr) -> Option<time_t> {
    let mut target = [0_u8; 24];
    // SAFETY: the path is terminated, and the call writes at most the given number of bytes.
    let length = unsafe { libc::readlink(link.as_ptr(), target.as_mut_ptr().cast(), target.len()) };

    let target = target.get(..usize::try_from(length).ok()?)?;
    str::from_utf8(target).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::ffi::CString;
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::read_offset;

    #[test]
    fn only_a_link_to_a_number_is_an_offset() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let offset = |name: &str| read_offset(&CString::new(path(name).to_str().unwrap()).unwrap());

        symlink("-90", path("number")).unwrap();
        symlink("file", path("link")).unwrap();
        fs::write(path("file"), "90").unwrap();

        assert_eq!(["number", "link", "file", "missing"].map(offset), [Some(-90), None, None, None]);
    }
}
