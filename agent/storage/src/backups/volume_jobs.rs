//! What backups and restores do on the file system of a volume. Everything here runs in a child process.

pub mod instant;

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::{fs, io};

use agent_disks::volumes::jobs::{SyncFileSystem, create_private};
use images::{durable, files};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use runtime::helper::Job;
use serde::{Deserialize, Serialize};

use super::pending::with_suffix;

/// `skein volume-helper confined-restic DIRECTORY ARGUMENT…`
pub const CONFINED_RESTIC: &str = "confined-restic";

/// Becomes restic, in the parent of the directory that the first argument names.
///
/// Below that directory, restic follows no symlink, opens no device and sees no other file system. Otherwise a container
/// could replace a directory with a link while restic reads it, and get the node's files into its backup.
pub fn confined_restic(mut args: impl Iterator<Item = String>) -> ExitCode {
    let directory = args.next().unwrap_or_default();
    let Err(error) = exec_restic(Path::new(&directory), args);

    eprintln!("cannot start restic for {directory}: {error}");
    ExitCode::FAILURE
}

fn exec_restic(directory: &Path, args: impl Iterator<Item = String>) -> io::Result<!> {
    let none = None::<&str>;
    let no_links = MsFlags::from_bits_retain(nix::libc::MS_NOSYMFOLLOW);

    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
    mount(Some(directory), directory, none, MsFlags::MS_BIND, none)?;
    mount(
        none,
        directory,
        none,
        MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_NODEV | no_links,
        none,
    )?;

    Err(Command::new("restic").args(args).current_dir(directory.parent().unwrap_or(directory)).exec())
}

/// Creates an empty directory to restore into.
#[derive(Serialize, Deserialize)]
pub struct CreateStaging(pub PathBuf);

impl Job for CreateStaging {
    const NAME: &'static str = "create-staging";
    type Output = ();

    fn subject(&self) -> String {
        self.0.display().to_string()
    }

    fn run(self) -> io::Result<()> {
        files::remove_tree(&self.0)?;
        create_private(&self.0)
    }
}

/// Syncs the only entry of `staging`, and renames it to `volume`. The volume thus keeps its saved owner, mode and
/// attributes. Both paths may be the same.
#[derive(Serialize, Deserialize)]
pub struct Publish {
    pub staging: PathBuf,
    pub volume: PathBuf,
}

impl Job for Publish {
    const NAME: &'static str = "publish-restored";
    type Output = ();

    fn subject(&self) -> String {
        self.staging.display().to_string()
    }

    fn run(self) -> io::Result<()> {
        let restored = restored_directory(&self.staging)?;
        SyncFileSystem(self.staging).run()?;

        // A directory cannot replace its own parent in one step.
        let aside = with_suffix(&self.volume, "~");
        files::remove_tree(&aside)?;
        fs::rename(restored, &aside)?;
        fs::rename(aside, &self.volume)?;
        durable::sync_parent(&self.volume)
    }
}

/// The directory that restic has restored into `staging`.
pub(super) fn restored_directory(staging: &Path) -> io::Result<PathBuf> {
    let entries: Vec<_> = fs::read_dir(staging)?.take(2).collect::<io::Result<_>>()?;
    match entries.as_slice() {
        [only] if only.file_type()?.is_dir() => Ok(only.path()),
        _ => Err(io::Error::other("the snapshot does not hold one directory")),
    }
}
