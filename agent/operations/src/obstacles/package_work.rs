//! Finds a package manager at work on this machine, or another program that blocks its shutdown.

use std::fs::File;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use serde::Deserialize;
use tokio::process::Command;

/// Each package manager holds a write lock on its file while it changes the system.
const LOCKS: [(&str, &str); 4] = [
    ("dpkg", "/var/lib/dpkg/lock-frontend"),
    ("dpkg", "/var/lib/dpkg/lock"),
    ("rpm", "/var/lib/rpm/.rpm.lock"),
    ("rpm", "/usr/lib/sysimage/rpm/.rpm.lock"),
];
const LIST_INHIBITORS: [&str; 6] = [
    "--json=short",
    "call",
    "org.freedesktop.login1",
    "/org/freedesktop/login1",
    "org.freedesktop.login1.Manager",
    "ListInhibitors",
];
const LOGIND_TIMEOUT: Duration = Duration::from_secs(2);

/// As logind lists it: what it inhibits, who, why, the mode, and the holder's user and process.
#[derive(Deserialize)]
struct Inhibitor(String, String, String, String, serde::de::IgnoredAny, serde::de::IgnoredAny);

#[derive(Deserialize)]
struct InhibitorList {
    data: (Vec<Inhibitor>,),
}

/// A clause that names the program.
pub async fn find() -> Option<String> {
    match LOCKS.iter().find(|(_, path)| is_write_locked(Path::new(path))) {
        Some((manager, _)) => Some(format!("{manager} is changing packages")),
        None => blocking_inhibitor(&list_inhibitors().await?),
    }
}

/// Takes no lock, which would make a package manager fail.
fn is_write_locked(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return false };
    let mut lock = libc::flock {
        l_type: libc::F_RDLCK as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };

    fcntl(&file, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok() && libc::c_int::from(lock.l_type) != libc::F_UNLCK
}

async fn list_inhibitors() -> Option<Vec<u8>> {
    if !Path::new("/run/systemd/system").exists() {
        return None;
    }

    let mut command = Command::new("busctl");
    command.args(LIST_INHIBITORS).stdin(Stdio::null()).kill_on_drop(true);

    let output = tokio::time::timeout(LOGIND_TIMEOUT, command.output()).await.ok()?.ok()?;
    Some(output.stdout)
}

fn blocking_inhibitor(json: &[u8]) -> Option<String> {
    let InhibitorList { data: (inhibitors,) } = serde_json::from_slice(json).ok()?;
    let blocks_shutdown = |Inhibitor(what, _, _, mode, ..): &Inhibitor| {
        mode == "block" && what.split(':').any(|action| action == "shutdown")
    };

    let Inhibitor(_, who, why, ..) = inhibitors.into_iter().find(blocks_shutdown)?;
    Some(format!("{who:.100} blocks the shutdown ({why:.200})"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_held_lock_counts() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(!is_write_locked(file.path()));

        let lock = libc::flock {
            l_type: libc::F_WRLCK as libc::c_short,
            l_whence: 0,
            l_start: 0,
            l_len: 0,
            l_pid: 0,
        };
        fcntl(file.as_file(), FcntlArg::F_OFD_SETLK(&lock)).unwrap();
        assert!(is_write_locked(file.path()));
    }

    #[test]
    fn only_an_inhibitor_that_blocks_the_shutdown_counts() {
        let find = |what: &str, mode: &str| {
            let list = json!({"type": "a(ssssuu)", "data": [[[what, "APT", "installing", mode, 0, 77]]]});
            blocking_inhibitor(list.to_string().as_bytes())
        };

        assert_eq!(find("shutdown:sleep", "block").unwrap(), "APT blocks the shutdown (installing)");
        assert_eq!([find("shutdown", "delay"), find("sleep", "block")], [None, None]);
    }
}
