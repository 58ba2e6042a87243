//! Recognizes, before the snapshot and the upload, a local agent that an upgrade cannot replace.

use std::path::Path;

use tokio::net::UnixStream;

#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Obstacle {
    #[error(
        "the agent's binary {0} is a mount point, which cannot be replaced: install it as a file, or start a test cluster with 'skein-testbed up --upgradable'"
    )]
    Mounted(String),
    /// The upgrade pods would look for the agents at that socket's path, and the snapshot would land on this machine.
    #[error(
        "this socket leads to a test cluster: run the command on a node, with 'skein-testbed shell host1 skein upgrade FILE'"
    )]
    Forwarded,
}

/// Examines the process behind the socket. If that is not possible, the upgrade pod finds out later.
pub async fn find_obstacle(socket: Option<&Path>) -> Option<Obstacle> {
    let stream = UnixStream::connect(socket?).await.ok()?;
    let pid = stream.peer_cred().ok()?.pid()?;
    let program = std::fs::read_link(format!("/proc/{pid}/exe")).ok()?;
    let mounts = std::fs::read_to_string(format!("/proc/{pid}/mounts")).ok()?;

    obstacle(program.to_str()?, &mounts)
}

fn obstacle(program: &str, mounts: &str) -> Option<Obstacle> {
    let program = program.trim_end_matches(" (deleted)");
    if program.ends_with("/testbed") || program.ends_with("/skein-testbed") {
        return Some(Obstacle::Forwarded);
    }

    let is_mounted = mounts.lines().any(|line| line.split(' ').nth(1) == Some(program));
    is_mounted.then(|| Obstacle::Mounted(program.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_of_the_file_itself_is_an_obstacle() {
        let mounts = "/dev/vda /usr ext4 rw 0 0\n/dev/vda /opt/skein ext4 ro 0 0\n";
        assert_eq!(obstacle("/usr/bin/skein", mounts), None);
        assert_eq!(obstacle("/opt/skein (deleted)", mounts), Some(Obstacle::Mounted("/opt/skein".into())));
    }
}
