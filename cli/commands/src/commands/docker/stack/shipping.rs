//! Reads the files that `--ship-files` sends with a stack. Nothing outside the project's folder is read, not even
//! through a symbolic link.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use docker_compat::stack::directories::is_time_zone;
use docker_compat::stack::shipping::{Content, File, Refusal, Shipment};

/// The size limit of a Secret.
const MAX_BYTES: u64 = 1 << 20;
/// Counts directories too, which ends a cycle of links.
const MAX_ENTRIES: usize = 1000;

pub fn read(folder: &Path, source: &Path) -> Result<Shipment, Refusal> {
    let real_folder = fs::canonicalize(folder)
        .map_err(|error| Refusal::Unsuitable(format!("{}: {error}", folder.display())))?;

    // Compose may have reached the folder through a link.
    let is_folder = |path: &&Path| fs::canonicalize(path).is_ok_and(|real_path| real_path == real_folder);
    let outermost_folder = source.ancestors().filter(is_folder).last();
    let Some(relative_path) = outermost_folder.and_then(|folder| source.strip_prefix(folder).ok()) else {
        let is_special = fs::metadata(source).is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir());
        if is_special || is_time_zone(source) {
            return Err(Refusal::Unsuitable("it belongs to the node".into()));
        }

        let why = format!("it is outside the project's folder; copy it into {}", real_folder.display());
        return Err(Refusal::Unsuitable(why));
    };

    if fs::symlink_metadata(source).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return Err(Refusal::Missing);
    }

    let mut reader =
        Reader { real_folder, bytes_left: MAX_BYTES, entries_left: MAX_ENTRIES, warnings: Vec::new() };
    let content = reader.read_content(source).map_err(Refusal::Unsuitable)?;

    Ok(Shipment { path: format!("./{}", relative_path.display()), content, warnings: reader.warnings })
}

/// Its errors say why the source cannot be shipped.
struct Reader {
    real_folder: PathBuf,
    bytes_left: u64,
    entries_left: usize,
    warnings: Vec<String>,
}

impl Reader {
    fn read_content(&mut self, source: &Path) -> Result<Content, String> {
        let (real_source, metadata) = self.resolve(source)?;
        if !metadata.is_dir() {
            return self.read_file(&real_source, &metadata).map(Content::File);
        }

        self.read_tree(real_source).map(Content::Directory)
    }

    /// Follows the links in a path.
    fn resolve(&mut self, path: &Path) -> Result<(PathBuf, Metadata), String> {
        let Some(entries_left) = self.entries_left.checked_sub(1) else {
            return Err(format!(
                "it has more than {MAX_ENTRIES} files, or a cycle of links; put it into an image"
            ));
        };
        self.entries_left = entries_left;

        let real_path = fs::canonicalize(path).map_err(|error| format!("{}: {error}", path.display()))?;
        if !real_path.starts_with(&self.real_folder) {
            return Err(format!(
                "{} leads out of the project's folder; replace the link with a copy",
                path.display()
            ));
        }

        let metadata = fs::metadata(&real_path).map_err(|error| format!("{}: {error}", path.display()))?;
        Ok((real_path, metadata))
    }

    fn read_tree(&mut self, root: PathBuf) -> Result<BTreeMap<String, File>, String> {
        let mut files = BTreeMap::new();
        // Each with its path within the tree.
        let mut directories = vec![(root, String::new())];

        while let Some((directory, prefix)) = directories.pop() {
            let describe = |error| format!("{}: {error}", directory.display());
            let entries: Vec<fs::DirEntry> =
                fs::read_dir(&directory).and_then(Iterator::collect).map_err(describe)?;

            for entry in entries {
                let Ok(name) = entry.file_name().into_string() else {
                    return Err(format!("the name of {} is not UTF-8; rename it", entry.path().display()));
                };

                let (real_path, metadata) = self.resolve(&entry.path())?;
                if metadata.is_dir() {
                    directories.push((real_path, format!("{prefix}{name}/")));
                } else {
                    files.insert(format!("{prefix}{name}"), self.read_file(&real_path, &metadata)?);
                }
            }
        }

        Ok(files)
    }

    fn read_file(&mut self, path: &Path, metadata: &Metadata) -> Result<File, String> {
        if !metadata.is_file() {
            return Err(format!("{} is not a regular file", path.display()));
        }

        let mut bytes = Vec::new();
        let result =
            fs::File::open(path).and_then(|file| file.take(self.bytes_left + 1).read_to_end(&mut bytes));
        let size = result.map_err(|error| format!("{}: {error}", path.display()))?;

        let Some(bytes_left) = self.bytes_left.checked_sub(size as u64) else {
            return Err("it is larger than 1 MiB; put it into an image".into());
        };
        self.bytes_left = bytes_left;

        let (mode, change) = shipped_mode(metadata.mode(), metadata.uid(), metadata.gid());
        if let Some(change) = change {
            self.warnings
                .push(format!("the shipped copy of {} belongs to root, and {change}", path.display()));
        }

        Ok(File { bytes, mode })
    }
}

/// The mode of a copy that belongs to root, and how that changes who can read it.
fn shipped_mode(mode: u32, user: u32, group: u32) -> (u32, Option<&'static str>) {
    let mode = mode & 0o777;
    let is_private = mode & 0o004 == 0;

    if user == 0 {
        let loses_group = is_private && group != 0 && mode & 0o040 != 0;
        return (
            mode,
            loses_group
                .then_some("its group cannot read it: make it readable by all, or run the service as root"),
        );
    }

    // The container's user may be the file's owner.
    let owner_rights = (mode >> 6) & 0o5;
    let shared_mode = mode | (owner_rights << 3) | owner_rights;
    (
        shared_mode,
        is_private.then_some("every user of the container can read it: to keep it private, give it to root"),
    )
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// A project's folder, beside a file that is not the project's.
    fn project() -> (tempfile::TempDir, PathBuf) {
        let parent = tempfile::tempdir().unwrap();
        let folder = parent.path().join("project");
        fs::create_dir_all(folder.join("conf/sites")).unwrap();
        fs::write(folder.join("conf/sites/a.conf"), "a").unwrap();
        fs::write(parent.path().join("private"), "private").unwrap();

        (parent, folder)
    }

    fn reason(folder: &Path, source: &Path) -> String {
        match read(folder, source) {
            Err(Refusal::Unsuitable(why)) => why,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_change_of_access_is_named() {
        let change = |mode, user, group| {
            let (mode, warning) = shipped_mode(mode, user, group);
            (mode, warning.is_some())
        };

        assert_eq!(change(0o600, 0, 0), (0o600, false));
        assert_eq!(change(0o640, 0, 999), (0o640, true));
        assert_eq!(change(0o744, 1000, 1000), (0o755, false));
        assert_eq!(change(0o600, 1000, 1000), (0o644, true));
    }

    #[test]
    fn links_within_the_folder_are_followed() {
        let (_parent, folder) = project();
        symlink("sites/a.conf", folder.join("conf/default.conf")).unwrap();

        let shipment = read(&folder, &folder.join("conf")).unwrap();
        let Content::Directory(files) = &shipment.content else { panic!("{shipment:?}") };

        assert_eq!(shipment.path, "./conf");
        assert_eq!(Vec::from_iter(files.keys()), ["default.conf", "sites/a.conf"]);
        assert_eq!(files["default.conf"].bytes, b"a");
    }

    #[test]
    fn nothing_outside_the_folder_is_read() {
        let (parent, folder) = project();
        symlink("../private", folder.join("file")).unwrap();
        symlink("..", folder.join("parent")).unwrap();
        symlink(parent.path().join("private"), folder.join("conf/sites/b.conf")).unwrap();

        for source in ["file", "parent", "parent/private", "conf", "../private"] {
            let error = reason(&folder, &folder.join(source));
            assert!(error.contains("leads out of the project's folder"), "{source}: {error}");
        }

        assert!(reason(&folder, &parent.path().join("private")).contains("it is outside"));
    }

    #[test]
    fn what_a_secret_cannot_hold_is_refused() {
        let (_parent, folder) = project();
        symlink("..", folder.join("conf/sites/up")).unwrap();
        fs::write(folder.join("large"), vec![0; (1 << 20) + 1]).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(folder.join("socket")).unwrap();

        let reasons =
            [("conf", "cycle of links"), ("large", "larger than 1 MiB"), ("socket", "not a regular file")];
        for (source, expected) in reasons {
            let error = reason(&folder, &folder.join(source));
            assert!(error.contains(expected), "{source}: {error}");
        }

        assert_eq!(read(&folder, &folder.join("mistyped")).unwrap_err(), Refusal::Missing);
    }
}
