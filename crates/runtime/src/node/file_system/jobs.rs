//! Operations on a container's file system, which includes its volumes. They run in a [helper](crate::helper).

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, ErrorKind, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use images::durable::Unsynced;
use images::{Confinement, make_dirs_in_root, open_in_root};
use nix::fcntl::{OFlag, readlinkat};
use nix::mount::{MntFlags, MsFlags, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::{Mode, SFlag, mknodat};
use serde::{Deserialize, Serialize};

use crate::bundle::BindMount;
use crate::helper::Job;
use crate::helper::child::{self, Stream};
use crate::node::mounts;
use crate::sys;
use crate::thread::on_own_thread;

/// The kernel's limit on a chain of symlinks.
const MAX_SYMLINKS: usize = 40;
const BUFFER_BYTES: usize = 64 << 10;

/// What a copy does with a path in the container.
#[derive(Debug, Serialize, Deserialize)]
pub enum FileOperation {
    Stat,
    /// Writes it to the stream as a tar archive, under this name.
    Export {
        name: String,
    },
    /// Extracts the stream's tar archive into it, durably. Unless it `keeps_owners`, the files belong to the container's user.
    Extract {
        keeps_owners: bool,
        allows_tmpfs: bool,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub struct FileMetadata {
    /// `st_mode`, including the file type.
    pub mode: u32,
    pub size: u64,
    /// Unix seconds and nanoseconds.
    pub modified: (i64, i64),
    /// The final target of a symlink.
    pub link_target: Option<String>,
}

/// The main process of a running container.
#[derive(Serialize, Deserialize)]
pub(crate) struct MainProcess {
    pub pid: i32,
    pub cgroup: String,
}

impl MainProcess {
    /// Runs `work` in the container's mount namespace. Returns `None` if the process has exited.
    fn enter<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<Option<T>> {
        let Ok(namespace) = File::open(format!("/proc/{}/ns/mnt", self.pid)) else { return Ok(None) };

        // Another process may have taken its ID.
        let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", self.pid)).unwrap_or_default();
        if !cgroups.contains(&self.cgroup) {
            return Ok(None);
        }

        on_own_thread(|| {
            unshare(CloneFlags::CLONE_FS)?;
            setns(namespace, CloneFlags::CLONE_NEWNS)?;
            work().map(Some)
        })
    }
}

/// Replaces the mount at `target` with the file that is now at `source`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Remount {
    pub process: MainProcess,
    pub source: PathBuf,
    pub target: PathBuf,
}

impl Job for Remount {
    const NAME: &'static str = "remount";
    type Output = ();

    fn subject(&self) -> String {
        format!("{} of process {}", self.target.display(), self.process.pid)
    }

    fn run(self) -> io::Result<()> {
        // Connecting to a socket needs no writable mount.
        let tree = detached_copy(&self.source, true)?;

        self.process.enter(|| {
            // Nothing can be mounted on a deleted file. After an interrupted attempt, there is no mount.
            let _ = umount2(&self.target, MntFlags::MNT_DETACH);
            sys::attach_mount(&tree, &self.target)
        })?;
        Ok(())
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Root {
    Running(MainProcess),
    Stopped { rootfs: PathBuf, binds: Vec<BindMount>, read_only: bool },
}

/// Opens a container's files, and sends whether it still could. Then it receives a path with a [`FileOperation`],
/// sends that path's [`FileMetadata`] if it exists, and performs the operation.
#[derive(Serialize, Deserialize)]
pub(crate) struct CopyFiles {
    /// The pod's namespace and name.
    pub pod: String,
    pub root: Root,
    pub working_dir: PathBuf,
    /// The user and group IDs of the container's process.
    pub user: (u32, u32),
}

impl Job for CopyFiles {
    const NAME: &'static str = "copy-files";
    type Output = ();

    fn subject(&self) -> String {
        format!("a volume of {}", self.pod)
    }

    fn run(self) -> io::Result<()> {
        let root = match self.root {
            Root::Running(process) => process.enter(|| detached_copy(Path::new("/"), false))?,
            Root::Stopped { rootfs, binds, read_only } => {
                Some(on_own_thread(|| assemble_root(&rootfs, &binds, read_only))?)
            }
        };
        child::send(&root.is_some())?;
        let Some(root) = root else { return Ok(()) };
        let files = Files { root, working_dir: self.working_dir };

        let (path, operation): (String, FileOperation) = child::receive()?;
        child::send(&files.metadata(&path)?)?;

        match operation {
            FileOperation::Stat => Ok(()),
            FileOperation::Export { name } => {
                files.export(&path, &name, BufWriter::with_capacity(BUFFER_BYTES, Stream))
            }
            FileOperation::Extract { keeps_owners, allows_tmpfs } => {
                let owner = (!keeps_owners).then_some(self.user);
                let archive = BufReader::with_capacity(BUFFER_BYTES, Stream);
                let unsynced_files = files.extract(&path, archive, owner, allows_tmpfs)?;

                // An archive may lack its end marker, so only the client knows whether it has sent everything.
                io::copy(&mut Stream, &mut io::sink())?;
                child::with_long_timeout(|| unsynced_files.sync())
            }
        }
    }
}

/// Mounts the volumes below a root, in a mount namespace that ends with the calling thread.
fn assemble_root(rootfs: &Path, binds: &[BindMount], read_only: bool) -> io::Result<OwnedFd> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    mounts::make_private(Path::new("/"))?;

    let root = mounts::open_path(rootfs)?;
    for bind in binds {
        let attach = || {
            let point = create_mount_point(&root, Path::new(&bind.target), bind.source.is_dir())?;
            let point = format!("/proc/self/fd/{}", point.as_raw_fd());
            sys::attach_mount(&detached_copy(&bind.source, bind.read_only)?, Path::new(&point))
        };
        attach().map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", bind.target)))?;
    }

    detached_copy(rootfs, read_only)
}

fn create_mount_point(root: &OwnedFd, target: &Path, is_directory: bool) -> io::Result<OwnedFd> {
    match (target.parent(), target.file_name()) {
        (Some(parent), Some(name)) if !is_directory => {
            // It usually exists. Otherwise, a failure shows when it is opened.
            let _ = mknodat(make_dirs_in_root(root, parent)?, name, SFlag::S_IFREG, Mode::S_IRUSR, 0);
            open_in_root(root, target, OFlag::O_PATH)
        }
        _ => make_dirs_in_root(root, target),
    }
}

/// A private copy of the mounts at a path, in which no device can be opened.
fn detached_copy(path: &Path, read_only: bool) -> io::Result<OwnedFd> {
    let tree = sys::clone_mount(path, true)?;
    sys::set_mount_attributes(&tree, true, libc::MOUNT_ATTR_NODEV, MsFlags::MS_PRIVATE)?;

    if read_only {
        sys::set_mount_attributes(&tree, false, libc::MOUNT_ATTR_RDONLY, MsFlags::empty())?;
    }
    Ok(tree)
}

/// A container's files. No path leads outside them.
struct Files {
    root: OwnedFd,
    working_dir: PathBuf,
}

impl Files {
    fn metadata(&self, path: &str) -> io::Result<Option<FileMetadata>> {
        let (stat, target) = match self.stat(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            result => result?,
        };

        Ok(Some(FileMetadata {
            mode: stat.mode(),
            size: stat.len(),
            modified: (stat.mtime(), stat.mtime_nsec()),
            link_target: target.map(|path| path.to_string_lossy().into()),
        }))
    }

    /// A relative path starts at the working directory, unless its first component exists only in the root.
    fn absolute_path(&self, path: &str) -> PathBuf {
        let has_first_component = |directory: &Path| {
            let first_component = Path::new(path).iter().next().unwrap_or_default();
            open_in_root(&self.root, &directory.join(first_component), OFlag::O_PATH | OFlag::O_NOFOLLOW)
                .is_ok()
        };
        let root = Path::new("/");
        let base = if !has_first_component(&self.working_dir) && has_first_component(root) {
            root
        } else {
            &self.working_dir
        };
        base.join(path)
    }

    /// A symlink at the end of the path is followed only before `/` or `/.`, which require a directory.
    fn open(&self, path: &str) -> io::Result<OwnedFd> {
        let last_component_flag =
            if path.ends_with('/') || path.ends_with("/.") { OFlag::O_DIRECTORY } else { OFlag::O_NOFOLLOW };
        open_in_root(&self.root, &self.absolute_path(path), OFlag::O_PATH | last_component_flag)
    }

    /// A file's metadata and, for a symlink, its final target, which need not exist.
    fn stat(&self, path: &str) -> io::Result<(fs::Metadata, Option<PathBuf>)> {
        let stat = File::from(self.open(path)?).metadata()?;
        if !stat.is_symlink() {
            return Ok((stat, None));
        }

        let mut path = self.absolute_path(path);
        for _ in 0..MAX_SYMLINKS {
            let link = open_in_root(&self.root, &path, OFlag::O_PATH | OFlag::O_NOFOLLOW);
            let Ok(target) = link.and_then(|link| Ok(readlinkat(link, "")?)) else { break };
            path.pop();
            path.push(target);
        }

        Ok((stat, Some(path)))
    }

    /// Writes a file or directory as a tar archive, under `name`.
    fn export(&self, path: &str, name: &str, to: impl Write) -> io::Result<()> {
        images::export(self.open(path)?, Path::new(name), to)
    }

    /// Extracts a tar archive into an existing directory. `owner` replaces the owners in the archive.
    fn extract(
        &self,
        directory: &str,
        archive: impl BufRead,
        owner: Option<(u32, u32)>,
        allows_tmpfs: bool,
    ) -> io::Result<Unsynced> {
        let root = &self.root;
        let directory = &self.absolute_path(directory);
        open_in_root(root, directory, OFlag::O_PATH | OFlag::O_DIRECTORY)?;

        let result =
            images::extract(archive, &Confinement::Container { root, directory, allows_tmpfs }, owner);
        result.map_err(|error| match error.kind() {
            ErrorKind::ReadOnlyFilesystem => io::Error::new(
                error.kind(),
                format!("{error}: the container's root or this mount is read-only"),
            ),
            _ => error,
        })
    }
}
