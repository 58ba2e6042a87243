//! Keeps the logs of all pods in one directory that holds nothing else, so that it can be shown to log collectors.
//! A pod's `logs` is then a link into it. Both are on one file system, so limits and renames work as before.

use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use images::files;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};

use crate::ids::PodUid;
use crate::paths::Paths;

/// In the pods directory. It is not a valid UID.
const NAME: &str = ".logs";

pub(super) fn root(paths: &Paths) -> PathBuf {
    paths.pods().join(NAME)
}

pub(super) fn of_pod(paths: &Paths, uid: &PodUid) -> PathBuf {
    root(paths).join(uid.as_str())
}

/// The directory that really holds a pod's logs.
pub(super) fn resolve(paths: &Paths, uid: &PodUid) -> PathBuf {
    let logs = paths.pod(uid).all_logs();
    if logs.is_symlink() { of_pod(paths, uid) } else { logs }
}

/// Creates a directory that root and its group can read, as on a Kubernetes node.
pub(super) fn create_directory(path: &Path) -> io::Result<()> {
    files::create_private_dir(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o750))
}

/// Makes a pod's `logs` lead to a directory of the store, or only repairs that if `is_wanted` is false. Idempotent.
pub(super) fn prepare(paths: &Paths, uid: &PodUid, is_wanted: bool) -> io::Result<()> {
    let logs = paths.pod(uid).all_logs();
    let stored = of_pod(paths, uid);
    if logs.is_symlink() {
        // A power loss may have kept the link and lost its target.
        return create_directory(&stored);
    }
    if !is_wanted {
        return Ok(());
    }

    create_directory(&root(paths))?;
    files::remove_tree(&stored)?;

    let target = Path::new("..").join(NAME).join(uid.as_str());
    if logs.exists() {
        // A shim may be rotating a file right now, so its path must never be missing.
        symlink(target, &stored)?;
        renameat2(AT_FDCWD, &stored, AT_FDCWD, &logs, RenameFlags::RENAME_EXCHANGE)?;
    } else {
        symlink(target, &logs)?;
    }

    create_directory(&stored)
}

/// Removes the logs whose pod is gone. An older agent removes only a pod's link.
pub(super) fn remove_orphans(paths: &Paths) -> io::Result<()> {
    for name in files::names(&root(paths))? {
        if !paths.pods().join(&name).exists() {
            files::remove_tree(&root(paths).join(name))?;
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::ids::ContainerName;

    #[test]
    fn an_open_log_moves_into_the_store_and_keeps_its_path() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths { data: directory.path().into(), run: PathBuf::new() };
        let uid = PodUid::new("a-1").unwrap();
        let path = paths.pod(&uid).log(&ContainerName::new("c").unwrap(), 0);
        files::create_private_dir(path.parent().unwrap()).unwrap();

        let mut log = fs::File::create(&path).unwrap();
        for line in ["one\n", "two\n"] {
            log.write_all(line.as_bytes()).unwrap();
            prepare(&paths, &uid, true).unwrap();
        }

        assert_eq!(fs::read_to_string(&path).unwrap(), "one\ntwo\n");
        assert_eq!(fs::read_to_string(of_pod(&paths, &uid).join("c/0.log")).unwrap(), "one\ntwo\n");

        files::remove_tree(&of_pod(&paths, &uid)).unwrap();
        prepare(&paths, &uid, false).unwrap();
        assert!(paths.pod(&uid).all_logs().is_dir(), "a dangling link is repaired");

        remove_orphans(&paths).unwrap();
        assert!(of_pod(&paths, &uid).is_dir());

        files::remove_tree(&paths.pod(&uid).data).unwrap();
        remove_orphans(&paths).unwrap();
        assert!(!of_pod(&paths, &uid).exists());
    }
}
