//! Detects an agent that is root only in a user namespace, where it cannot run containers: image layers and overlay
//! mounts use `trusted.*` attributes, which only the host's root may set.

use std::os::unix::fs::MetadataExt;

/// The kernel gives the initial user namespace this fixed inode number.
const INITIAL_INODE: u64 = 0xEFFF_FFFD;

#[derive(Debug, thiserror::Error)]
#[error(
    "skein is running in a user namespace, such as that of an unprivileged LXC container, where it cannot mount the file systems of containers: use a virtual machine or a privileged container"
)]
pub struct InUserNamespace;

pub fn check_user_namespace() -> Result<(), InUserNamespace> {
    // A kernel without user namespaces has no such file.
    match std::fs::metadata("/proc/self/ns/user") {
        Ok(namespace) if namespace.ino() != INITIAL_INODE => Err(InUserNamespace),
        _ => Ok(()),
    }
}
