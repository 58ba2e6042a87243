//! The files of `make package`, and which machines each one fits.

use std::path::Path;

use sha2::{Digest, Sha256};

use crate::commands::CommandError;

/// As in a package's name, and as `uname -m` prints them.
const ARCHITECTURES: [(&str, &str); 2] = [("amd64", "x86_64"), ("arm64", "aarch64")];

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Format {
    Deb,
    Rpm,
    Tarball,
}

impl Format {
    pub fn of(name: &str) -> Option<Format> {
        [Format::Deb, Format::Rpm, Format::Tarball]
            .into_iter()
            .find(|format| name.ends_with(format.extension()))
    }

    pub fn extension(self) -> &'static str {
        match self {
            Format::Deb => ".deb",
            Format::Rpm => ".rpm",
            Format::Tarball => ".tar.gz",
        }
    }

    fn magic(self) -> &'static [u8] {
        match self {
            Format::Deb => b"!<arch>\n",
            Format::Rpm => b"\xed\xab\xee\xdb",
            Format::Tarball => b"\x1f\x8b",
        }
    }
}

pub struct Package {
    pub name: String,
    pub format: Format,
    pub content: Vec<u8>,
    /// SHA-256, in hexadecimal.
    pub checksum: String,
}

impl Package {
    /// Like `install.sh`, it verifies the file if `SHA256SUMS` is beside it.
    pub fn load(path: &Path) -> Result<Package, CommandError> {
        let invalid = |reason: &str| Err(CommandError::Failed(format!("{}: {reason}", path.display())));
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let content = std::fs::read(path).map_err(|cause| CommandError::File { path: path.into(), cause })?;

        let Some(format) = Format::of(&name).filter(|format| content.starts_with(format.magic())) else {
            return invalid("not a package: use the .deb, .rpm or .tar.gz that 'make package' builds");
        };

        let checksum: String = Sha256::digest(&content).iter().map(|byte| format!("{byte:02x}")).collect();
        if std::fs::read_to_string(path.with_file_name("SHA256SUMS"))
            .is_ok_and(|sums| !sums.contains(&checksum))
        {
            return invalid(
                "it is corrupt, or the SHA256SUMS beside it is from another build: copy both again",
            );
        }

        Ok(Package { name, format, content, checksum })
    }

    /// `None` for a renamed file, whose architecture only the installation checks.
    pub fn architecture(&self) -> Option<&'static str> {
        ARCHITECTURES.into_iter().find(|(word, _)| self.name.contains(word)).map(|(_, machine)| machine)
    }

    pub fn fits(&self, format: Format, architecture: &str) -> bool {
        self.format == format && self.architecture().is_none_or(|own| own == architecture)
    }
}

/// Fails if two are for the same machines, as when a pattern also matches an older release.
pub fn load_all(paths: &[std::path::PathBuf]) -> Result<Vec<Package>, CommandError> {
    let mut packages: Vec<Package> = Vec::new();
    for path in paths {
        let new = Package::load(path)?;
        let is_rival = |old: &&Package| old.format == new.format && old.architecture() == new.architecture();
        if let Some(old) = packages.iter().find(is_rival) {
            return Err(CommandError::Failed(format!(
                "{} and {} fit the same machines: omit one",
                old.name, new.name
            )));
        }

        packages.push(new);
    }

    Ok(packages)
}
