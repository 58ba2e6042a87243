//! `skein nfs-helper`: a short-lived process that does everything on an NFS volume for the agent.
//!
//! A call on a mount whose server is down blocks, in some cases beyond the reach of SIGKILL. A thread of the agent in
//! that state would keep it from restarting, so the agent only reads this process's output, one line at a time: an
//! empty line whenever the server has answered, `!` and a message for a failure, and `.` at the end.

use std::fs;
use std::io::{self, Write};
use std::net::{IpAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statfs::statfs;
use serde::{Deserialize, Serialize};

use crate::helper::Job as _;
use crate::node::mounts;
use crate::node::volumes::jobs;
use crate::spec::NfsExport;

/// When a pod is removed, a server that takes longer than this to respond is considered down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A process that exits sends several requests, one after the other, and each must be aborted.
const ABORT_ROUNDS: u32 = 40;
const ABORT_INTERVAL: Duration = Duration::from_millis(50);
/// The versions that are tried if the options name none.
const DEFAULT_VERSIONS: [&str; 4] = ["4.2", "4.1", "4.0", "3"];
const RPCBIND_SOCKET: &str = "/run/rpcbind.sock";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Job {
    /// Mounts the export unless it is mounted and usable, and binds a path inside it to another point.
    Mount { export: NfsExport, point: PathBuf, sub_path: Option<(PathBuf, PathBuf)> },
    /// Copies an image's directory into an empty volume.
    Fill(jobs::Fill),
    /// Waits for a response from the server of each mount.
    Probe { points: Vec<PathBuf> },
    /// Fails the pending requests of the mounts whose servers are down, and unmounts all if `unmount` is set.
    Abort { points: Vec<PathBuf>, unmount: bool },
}

pub fn main(mut args: impl Iterator<Item = String>) -> ExitCode {
    let Some(job) = args.next().and_then(|job| serde_json::from_str(&job).ok()) else {
        eprintln!("skein nfs-helper: only the agent runs this command");
        return ExitCode::from(2);
    };

    // Without the agent, nothing would enforce a timeout.
    let _ = nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL);

    if let Err(message) = run(job) {
        report(&format!("!{}", message.replace('\n', " ")));
    } else {
        // An empty message clears a failure that was reported earlier.
        report("!");
    }

    report(".");
    ExitCode::SUCCESS
}

fn report(line: &str) {
    // The agent may have stopped listening.
    let _ = writeln!(io::stdout(), "{line}");
}

fn run(job: Job) -> Result<(), String> {
    match job {
        Job::Mount { export, point, sub_path } => {
            ensure_mounted(&export, &point)?;
            if let Some((path, pin)) = sub_path {
                jobs::pin_sub_path(&point, &path, &pin)
                    .map_err(|error| format!("subPath {path:?}: {error}"))?;
            }
            Ok(())
        }
        Job::Fill(fill) => {
            let volume = fill.volume.clone();
            spawn_detached(move || {
                while statfs(&volume).is_ok() {
                    report("");
                    std::thread::sleep(HEARTBEAT_INTERVAL);
                }
            });

            fill.run().map_err(|error| {
                format!("{error}: if the server maps root to another user, mount the volume with the option nocopy")
            })
        }
        Job::Probe { points } => {
            for point in &points {
                // An error is a response too.
                let _ = statfs(point);
            }
            Ok(())
        }
        Job::Abort { points, unmount } => abort(&points, unmount).map_err(|error| error.to_string()),
    }
}

#[expect(clippy::disallowed_methods, reason = "the thread may block forever, and ends with this process")]
fn spawn_detached(work: impl FnOnce() + Send + 'static) {
    std::thread::spawn(work);
}

fn ensure_mounted(export: &NfsExport, point: &Path) -> Result<(), String> {
    let local_error = |error: io::Error| format!("{}: {error}", point.display());
    let mount_points = mounts::mount_points_below(point.parent().unwrap_or(point)).map_err(local_error)?;
    if mount_points.iter().any(|other| other.file_name() == point.file_name()) {
        if statfs(point).is_ok() {
            return Ok(());
        }

        // The export was removed or replaced, and its file handles are stale.
        mounts::unmount(point).map_err(local_error)?;
    }

    fs::create_dir_all(point).map_err(local_error)?;

    let addresses = (export.server.as_str(), 0).to_socket_addrs().into_iter().flatten();
    let address = addresses.map(|socket| socket.ip()).min_by_key(IpAddr::is_ipv6);
    let address = address.ok_or(
        "the node cannot resolve the server's name: use an address, or for a Service its cluster IP",
    )?;

    let source = export.to_string();
    let flags = mount_flags(&export.options);
    let mut first_error = None;

    for version in versions_to_try(&export.options) {
        let data = mount_data(&export.options, version, address);
        let Err(errno) = mount(Some(source.as_str()), point, Some("nfs"), flags, Some(data.as_str())) else {
            return Ok(());
        };

        if errno != Errno::EPROTONOSUPPORT && first_error.is_none() {
            let needs_rpcbind =
                version == "3" && !export.has_option("nolock") && !Path::new(RPCBIND_SOCKET).exists();
            // Report it now, because the attempt with the next version may hang.
            report(&format!("!{}", first_error.insert(explain_mount_error(errno, needs_rpcbind))));
        }

        // A server may offer an export only with version 3.
        if !matches!(errno, Errno::EPROTONOSUPPORT | Errno::ENOENT | Errno::EPERM | Errno::EINVAL) {
            break;
        }
    }

    Err(first_error.unwrap_or_else(|| explain_mount_error(Errno::EPROTONOSUPPORT, false)))
}

fn versions_to_try(options: &[String]) -> Vec<&str> {
    let has_minor = options.iter().any(|option| option.starts_with("minorversion="));
    match options.iter().rev().find_map(|option| option.strip_prefix("vers=")) {
        None | Some("4") if has_minor => vec!["4"],
        None => DEFAULT_VERSIONS.into(),
        // All minor versions of 4.
        Some("4") => DEFAULT_VERSIONS[..3].into(),
        Some(version) => vec![version],
    }
}

/// The mount flag for an option, or `None` if the option is passed as text.
fn mount_flag(option: &str) -> Option<MsFlags> {
    Some(match option {
        "ro" => MsFlags::MS_RDONLY,
        "noexec" => MsFlags::MS_NOEXEC,
        "noatime" => MsFlags::MS_NOATIME,
        "nodiratime" => MsFlags::MS_NODIRATIME,
        "strictatime" => MsFlags::MS_STRICTATIME,
        "sync" => MsFlags::MS_SYNCHRONOUS,
        "rw" | "async" | "relatime" | "nosuid" | "nodev" => MsFlags::empty(),
        _ => return None,
    })
}

fn mount_flags(options: &[String]) -> MsFlags {
    options
        .iter()
        .filter_map(|option| mount_flag(option))
        .chain([MsFlags::MS_NOSUID, MsFlags::MS_NODEV])
        .collect()
}

/// `nosharecache` gives the mount its own request queue, so that aborting its requests affects no other pod.
fn mount_data(options: &[String], version: &str, address: IpAddr) -> String {
    let text_options =
        options.iter().filter(|option| mount_flag(option).is_none() && !option.starts_with("vers="));
    let text_options: String = text_options.flat_map(|option| [",", option]).collect();
    format!("vers={version},addr={address},nosharecache{text_options}")
}

fn explain_mount_error(errno: Errno, needs_rpcbind: bool) -> String {
    let advice = match errno {
        Errno::ENODEV => {
            return "this node's kernel has no NFS client: install the kernel's full module package, then run 'modprobe nfs'".into();
        }
        Errno::ENOENT => "the server does not export this path to this node",
        Errno::EACCES | Errno::EPERM => "check that the server's exports allow this node's address",
        Errno::EPROTONOSUPPORT => "the server or this node's kernel lacks this NFS version or transport",
        Errno::EINVAL => "the kernel rejects the mount options: see 'dmesg' on the node",
        _ if needs_rpcbind => {
            "check that the server is up. NFSv3 also needs the option nolock, or rpc-statd of the package nfs-common on the node"
        }
        _ => "check that the server is up and that the node can reach it",
    };

    format!("{}: {advice}", errno.desc())
}

fn abort(points: &[PathBuf], unmount: bool) -> io::Result<()> {
    // These handles make a forced unmount fail after it has aborted the requests. They stay open until this
    // process exits, because releasing the last reference to a mount waits for its server.
    std::mem::forget(points.iter().filter_map(|point| mounts::open_path(point).ok()).collect::<Vec<_>>());

    let (sender, responses) = mpsc::channel();
    for point in points {
        let point = point.clone();
        let sender = sender.clone();
        // The timeout of a soft mount is not a response.
        spawn_detached(move || {
            if !matches!(statfs(&point), Err(Errno::EIO | Errno::ETIMEDOUT)) {
                let _ = sender.send(point);
            }
        });
    }

    drop(sender);
    let responsive_points: Vec<PathBuf> =
        std::iter::from_fn(|| responses.recv_timeout(PROBE_TIMEOUT).ok()).collect();
    let unresponsive_points: Vec<&PathBuf> =
        points.iter().filter(|point| !responsive_points.contains(point)).collect();
    if !unresponsive_points.is_empty() {
        for _ in 0..ABORT_ROUNDS {
            for point in &unresponsive_points {
                let _ = umount2(*point, MntFlags::MNT_FORCE | MntFlags::UMOUNT_NOFOLLOW);
            }
            std::thread::sleep(ABORT_INTERVAL);
        }
    }

    if unmount {
        for point in points {
            // Unmounting what a container has mounted inside must not propagate.
            let _ = mounts::make_private(point);
            mounts::unmount(point)?;
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(text: &str) -> Vec<String> {
        text.split_terminator(',').map(String::from).collect()
    }

    #[test]
    fn the_version_is_negotiated_unless_the_options_fix_it() {
        for (text, expected) in [
            ("", "4.2 4.1 4.0 3"),
            ("vers=4", "4.2 4.1 4.0"),
            ("vers=4,minorversion=1", "4"),
            ("vers=4.1,vers=3", "3"),
        ] {
            assert_eq!(versions_to_try(&options(text)).join(" "), expected, "{text}");
        }
    }

    #[test]
    fn options_are_split_into_flags_and_text() {
        let mount_options = options("ro,vers=4,soft,noatime,timeo=50,rw");
        let expected = MsFlags::MS_RDONLY | MsFlags::MS_NOATIME | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        assert_eq!(mount_flags(&mount_options), expected);
        assert_eq!(
            mount_data(&mount_options, "4.1", [10, 0, 0, 1].into()),
            "vers=4.1,addr=10.0.0.1,nosharecache,soft,timeo=50"
        );
    }
}
