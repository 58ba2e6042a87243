//! Reads the directory of logins. An invalid file affects no other.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use images::registry::logins::{Login, LoginError, LoginSource};

const MAX_FILES: usize = 64;
const MAX_FILE_BYTES: u64 = 64 << 10;

pub struct LoginFile {
    pub path: PathBuf,
    pub login: Login,
}

#[derive(Default)]
pub struct Listing {
    /// Ordered by name.
    pub files: Vec<LoginFile>,
    /// Each names a path and the remedy.
    pub errors: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
enum FileError {
    #[error("{0}: make it a readable file in UTF-8, or remove it")]
    Unreadable(#[from] io::Error),
    #[error("it must be a regular file of at most {} KiB", MAX_FILE_BYTES >> 10)]
    Unsuitable,
    #[error("other users have access to it: run 'chown root' and 'chmod 600' on it")]
    Exposed,
    #[error(transparent)]
    Invalid(#[from] LoginError),
}

/// Blocks.
pub fn read_all(directory: &Path) -> Listing {
    let mut listing = Listing::default();
    let entries = match directory.read_dir() {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return listing,
        Err(error) => {
            listing.errors.push(format!("{} must be a readable directory: {error}", directory.display()));
            return listing;
        }
    };

    // Editors and package managers leave copies with other extensions, which must grant nothing.
    let paths = entries.flatten().map(|entry| entry.path());
    let mut paths: Vec<PathBuf> = paths.filter(|path| path.extension() == Some("toml".as_ref())).collect();
    paths.sort();

    if let Some(path) = paths.get(MAX_FILES) {
        let path = path.display();
        listing.errors.push(format!("{path} and later files are ignored: keep at most {MAX_FILES} logins"));
    }

    for path in paths.into_iter().take(MAX_FILES) {
        match read(&path) {
            Ok(login) => listing.files.push(LoginFile { path, login }),
            Err(error) => listing.errors.push(format!("{} is ignored: {error}", path.display())),
        }
    }

    listing
}

fn read(path: &Path) -> Result<Login, FileError> {
    let metadata = path.metadata()?;
    if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
        return Err(FileError::Unsuitable);
    }

    let login = Login::parse(&std::fs::read_to_string(path)?)?;
    let forbidden_mode = match login.source {
        LoginSource::Stored(_) => 0o066,
        LoginSource::Helper(_) => 0o022,
    };
    if metadata.uid() != nix::unistd::geteuid().as_raw() || metadata.mode() & forbidden_mode != 0 {
        return Err(FileError::Exposed);
    }

    Ok(login)
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn invalid_and_exposed_files_affect_no_others() {
        let directory = tempfile::tempdir().unwrap();
        for (name, source, mode) in [
            ("a.toml", "identity_token = hunter2", 0o600),
            ("b.toml", "identity_token = 'hunter2'", 0o644),
            ("c.toml", "helper = 'pass'", 0o666),
            ("helper.toml", "helper = 'pass'", 0o644),
            ("token.toml", "identity_token = 'hunter2'", 0o600),
            ("token.toml~", "identity_token = 'hunter2'", 0o600),
        ] {
            let path = directory.path().join(name);
            std::fs::write(&path, format!("registry = 'r.test'\nnamespaces = ['*']\n{source}")).unwrap();
            std::fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        }
        nix::unistd::mkfifo(&directory.path().join("d.toml"), nix::sys::stat::Mode::S_IRWXU).unwrap();

        let listing = read_all(directory.path());
        let names: Vec<_> = listing.files.iter().map(|file| file.path.file_name().unwrap()).collect();
        assert_eq!(names, ["helper.toml", "token.toml"]);

        assert_eq!(listing.errors.len(), 4);
        for (error, expected) in listing.errors.iter().zip(["line 3", "chmod", "chmod", "regular file"]) {
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }
}
