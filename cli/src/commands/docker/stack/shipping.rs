//! Reads the files that `--ship-files` sends with a stack. Nothing outside the project's folder is read, not even
//! through a symbolic link.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use docker_compat::stack::shipping::{Content, File, Shipment};

/// The size limit of a Secret.
const MAX_BYTES: u64 = 1 << 20;
/// Counts directories too, which ends a cycle of links.
const MAX_ENTRIES: usize = 1000;

/// An error says why the source cannot be shipped.
pub fn read(folder: &Path, source: &Path) -> Result<Shipment, String> {
    let real_folder = fs::canonicalize(folder).map_err(|error| format!("{}: {error}", folder.display()))?;

    // Compose may have reached the folder through a link.
    let is_folder = |path: &&Path| fs::canonicalize(path).is_ok_and(|real_path| real_path == real_folder);
    let outermost_folder = source.ancestors().filter(is_folder).last();
    let Some(relative_path) = outermost_folder.and_then(|folder| source.strip_prefix(folder).ok()) else {
        return Err(format!("it is outside the project's folder, {}", real_folder.display()));
    };

    let mut reader = Reader { real_folder, bytes_left: MAX_BYTES, entries_left: MAX_ENTRIES };
    let (real_source, metadata) = reader.resolve(source)?;
    let content = if metadata.is_dir() {
        let mut files = BTreeMap::new();
        reader.read_directory(&real_source, "", &mut files)?;
        Content::Directory(files)
    } else {
        Content::File(reader.read_file(&real_source, &metadata)?)
    };

    Ok(Shipment { path: format!("./{}", relative_path.display()), content })
}

struct Reader {
    real_folder: PathBuf,
    bytes_left: u64,
    entries_left: usize,
}

impl Reader {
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

    fn read_directory(
        &mut self,
        directory: &Path,
        prefix: &str,
        files: &mut BTreeMap<String, File>,
    ) -> Result<(), String> {
        let describe = |error| format!("{}: {error}", directory.display());
        let entries: Vec<fs::DirEntry> =
            fs::read_dir(directory).and_then(Iterator::collect).map_err(describe)?;

        for entry in entries {
            let file_name = entry.file_name();
            // The volume of a Secret reserves the names that begin with two dots.
            let Some(name) = file_name.to_str().filter(|name| !name.starts_with("..")) else {
                return Err(format!(
                    "a Secret cannot hold the name of {}; rename it",
                    entry.path().display()
                ));
            };

            let (real_path, metadata) = self.resolve(&entry.path())?;
            if metadata.is_dir() {
                self.read_directory(&real_path, &format!("{prefix}{name}/"), files)?;
            } else {
                files.insert(format!("{prefix}{name}"), self.read_file(&real_path, &metadata)?);
            }
        }

        Ok(())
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

        Ok(File { bytes, mode: shipped_mode(metadata) })
    }
}

/// The copy belongs to root. If the original does not, everyone in the container may read and run what its owner could.
fn shipped_mode(metadata: &Metadata) -> u32 {
    let mode = metadata.mode() & 0o777;
    if metadata.uid() == 0 && metadata.gid() == 0 {
        return mode;
    }

    let owner_rights = (mode >> 6) & 0o5;
    mode | (owner_rights << 3) | owner_rights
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
            let error = read(&folder, &folder.join(source)).unwrap_err();
            assert!(error.contains("leads out of the project's folder"), "{source}: {error}");
        }

        assert!(read(&folder, &parent.path().join("private")).unwrap_err().contains("it is outside"));
    }

    #[test]
    fn what_a_secret_cannot_hold_is_refused() {
        let (_parent, folder) = project();
        symlink("..", folder.join("conf/sites/up")).unwrap();
        fs::write(folder.join("large"), vec![0; (1 << 20) + 1]).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(folder.join("socket")).unwrap();

        let reasons = [
            ("conf", "cycle of links"),
            ("large", "larger than 1 MiB"),
            ("socket", "not a regular file"),
            ("missing", "No such file"),
        ];
        for (source, reason) in reasons {
            let error = read(&folder, &folder.join(source)).unwrap_err();
            assert!(error.contains(reason), "{source}: {error}");
        }
    }
}
