//! Reads and sets what the kernel exposes about a copy's devices. No read waits for a device's I/O.
//!
//! Kernels differ in what they accept and keep, so each setting is read back.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use control::replication::stalls::WriteCounters;

fn attribute_path(device: &Path, attribute: &str) -> PathBuf {
    Path::new("/sys/block").join(device.file_name().unwrap_or_default()).join(attribute)
}

/// This may wait for the device's I/O in flight.
pub fn set(device: &Path, attribute: &str, value: &str) -> io::Result<()> {
    let path = attribute_path(device, attribute);
    fs::write(&path, value)?;

    if fs::read_to_string(&path)?.trim() != value {
        return Err(not_applied(&format!("'{value}' in {}", path.display())));
    }
    Ok(())
}

pub fn not_applied(setting: &str) -> io::Error {
    io::Error::other(format!(
        "the kernel ignores {setting}, which replicated volumes need: use another kernel"
    ))
}

/// `None` if the device or the file system is gone.
fn read(path: impl AsRef<Path>) -> io::Result<Option<String>> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

pub fn has_deleted_file(loop_device: &Path) -> io::Result<bool> {
    let file = read(attribute_path(loop_device, "loop/backing_file"))?;
    Ok(file.is_some_and(|file| file.trim_end().ends_with(" (deleted)")))
}

/// Whether the file system is mounted, and ext4 has found errors since its last check.
pub fn has_file_system_errors(minor: u16) -> io::Result<bool> {
    let count = read(format!("/sys/fs/ext4/drbd{minor}/errors_count"))?;
    Ok(count.is_some_and(|count| count.trim() != "0"))
}

/// Whether a mounted file system sends flushes to its device.
pub fn has_barriers(minor: u16) -> io::Result<bool> {
    let options = fs::read_to_string(format!("/proc/fs/ext4/drbd{minor}/options"))?;
    Ok(!options.lines().any(|option| option == "nobarrier"))
}

/// They are zero if the device is gone.
pub fn write_counters(minor: u16) -> io::Result<WriteCounters> {
    let field = |file: &str, index: usize| -> io::Result<u64> {
        let Some(text) = read(format!("/sys/block/drbd{minor}/{file}"))? else { return Ok(0) };
        text.split_whitespace().nth(index).unwrap_or_default().parse().map_err(io::Error::other)
    };

    Ok(WriteCounters { pending: field("inflight", 1)?, completed_ms: field("stat", 7)? })
}
