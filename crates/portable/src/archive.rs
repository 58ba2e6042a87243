//! Packs and extracts tar archives of a user's own files, with the system calls of any Unix.
//!
//! An archive is not trusted, but the files are: unlike the code in `images`, this does not guard against a process
//! that changes them meanwhile.

use std::cell::Cell;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use tar::{EntryType, Header};

use crate::ignore::Ignore;

/// The `tar` crate reads an entry's long name and attributes into memory, whatever their size.
const MAX_HEADER_BYTES: u64 = 1 << 20;

/// The files of a future archive. Sockets, devices and named pipes are left out, and no symbolic link is followed.
#[derive(Default)]
pub struct Listing {
    entries: Vec<Entry>,
}

struct Entry {
    source: PathBuf,
    name: PathBuf,
    metadata: Metadata,
}

impl Listing {
    /// Adds a file, or a directory without what `ignore` excludes, under `name`.
    pub fn add(&mut self, source: &Path, name: &Path, ignore: &Ignore) -> io::Result<()> {
        let metadata = fs::symlink_metadata(source).map_err(with_path(source))?;
        let is_directory = metadata.is_dir();
        self.entries.push(Entry { source: source.into(), name: name.into(), metadata });

        if is_directory { self.add_children(source, name, Path::new(""), ignore) } else { Ok(()) }
    }

    /// `directory` is relative to both `source` and `name`.
    fn add_children(
        &mut self,
        source: &Path,
        name: &Path,
        directory: &Path,
        ignore: &Ignore,
    ) -> io::Result<()> {
        let path = source.join(directory);
        let children: io::Result<Vec<_>> = fs::read_dir(&path).and_then(Iterator::collect);
        let mut children = children.map_err(with_path(&path))?;
        children.sort_by_key(fs::DirEntry::file_name);

        for child in children {
            let relative = directory.join(child.file_name());
            let is_excluded = ignore.excludes(&relative);
            if is_excluded && !ignore.may_include_below(&relative) {
                continue;
            }

            let metadata = child.metadata().map_err(with_path(&child.path()))?;
            let is_directory = metadata.is_dir();
            if !is_directory && !metadata.is_file() && !metadata.is_symlink() {
                continue;
            }

            self.entries.push(Entry { source: child.path(), name: name.join(&relative), metadata });
            let count = self.entries.len();
            if is_directory {
                self.add_children(source, name, &relative, ignore)?;
            }

            // An excluded directory stays only for the exceptions in it.
            if is_excluded && self.entries.len() == count {
                self.entries.pop();
            }
        }

        Ok(())
    }

    /// The number of files, directories and links.
    pub fn count(&self) -> u64 {
        self.entries.len() as u64
    }

    /// The total size of the files.
    pub fn bytes(&self) -> u64 {
        self.entries.iter().filter(|entry| entry.metadata.is_file()).map(|entry| entry.metadata.len()).sum()
    }

    /// The path under which a file is listed. That differs from `file` if there are links to it.
    pub fn find(&self, file: &Path) -> Option<&Path> {
        let wanted = fs::metadata(file).ok()?;
        let is_same =
            |entry: &&Entry| entry.metadata.dev() == wanted.dev() && entry.metadata.ino() == wanted.ino();

        self.entries.iter().find(is_same).map(|entry| entry.source.as_path())
    }

    /// After an error, `to` may have received the archive's end marker, so the caller must report the error separately.
    pub fn write(&self, to: impl Write) -> io::Result<()> {
        let mut archive = tar::Builder::new(to);
        for entry in &self.entries {
            entry.append_to(&mut archive).map_err(with_path(&entry.source))?;
        }

        archive.into_inner()?.flush()
    }
}

impl Entry {
    fn append_to(&self, archive: &mut tar::Builder<impl Write>) -> io::Result<()> {
        let mut header = Header::new_gnu();
        header.set_metadata(&self.metadata);

        if self.metadata.is_dir() {
            return archive.append_data(&mut header, &self.name, io::empty());
        }

        if self.metadata.is_symlink() {
            let target = fs::read_link(&self.source)?;
            // Unlike `append_link`, this does not normalize the target.
            return match header.set_link_name_literal(target.as_os_str().as_encoded_bytes()) {
                Ok(()) => archive.append_data(&mut header, &self.name, io::empty()),
                Err(_) => archive.append_link(&mut header, &self.name, target),
            };
        }

        let mut content = File::open(&self.source)?.take(self.metadata.len());
        archive.append_data(&mut header, &self.name, &mut content)?;

        match content.limit() {
            0 => Ok(()),
            _ => Err(io::Error::other("the file shrank while it was being read: try again")),
        }
    }
}

/// Puts a path before the message of an error.
pub fn with_path(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Extracts into an existing directory. Every entry must be `name` or below it, where `.` stands for the directory
/// itself. No symbolic link is followed, and no file becomes setuid.
pub fn extract(archive: impl Read, directory: &Path, name: &Path, keeps_owners: bool) -> io::Result<()> {
    let destination = Destination { directory, name };
    let budget = Cell::new(Some(MAX_HEADER_BYTES));
    let mut archive = tar::Archive::new(LimitedReader { inner: archive, remaining: &budget });
    archive.set_preserve_ownerships(keeps_owners);

    for entry in archive.entries()? {
        if entry.is_err() && budget.get() == Some(0) {
            let reason = format!("an entry has a name or attributes larger than {MAX_HEADER_BYTES} bytes");
            return Err(io::Error::other(reason));
        }

        let mut entry = entry?;
        let path = entry.path()?.into_owned();

        // The content is streamed, so it needs no limit.
        budget.set(None);
        destination.extract_entry(&mut entry, &path).map_err(with_path(&path))?;
        budget.set(Some(MAX_HEADER_BYTES));
    }

    Ok(())
}

/// A reader with an adjustable limit, beyond which reads fail.
pub struct LimitedReader<'a, R> {
    pub inner: R,
    /// The bytes that may still be read; `None` for no limit.
    pub remaining: &'a Cell<Option<u64>>,
}

impl<R: Read> Read for LimitedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let limit = self
            .remaining
            .get()
            .map_or(usize::MAX, |remaining| usize::try_from(remaining).unwrap_or(usize::MAX));
        if limit == 0 && !buffer.is_empty() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "read limit exceeded"));
        }

        let limit = limit.min(buffer.len());
        let read = self.inner.read(&mut buffer[..limit])?;
        self.remaining.set(self.remaining.get().map(|remaining| remaining - read as u64));

        Ok(read)
    }
}

struct Destination<'a> {
    directory: &'a Path,
    name: &'a Path,
}

impl Destination<'_> {
    fn extract_entry(&self, entry: &mut tar::Entry<'_, impl Read>, path: &Path) -> io::Result<()> {
        let kind = entry.header().entry_type();
        if matches!(kind, EntryType::XGlobalHeader | EntryType::Char | EntryType::Block | EntryType::Fifo) {
            return Ok(());
        }

        // The destination keeps its own mode and owner.
        let Some(to) = self.prepare(path)? else { return Ok(()) };

        if kind.is_dir() {
            ensure_directory(&to)?;
            // Its entries are still to be written.
            let mode = (entry.header().mode()? & 0o777) | 0o700;
            return fs::set_permissions(&to, Permissions::from_mode(mode));
        }

        if fs::symlink_metadata(&to).is_ok_and(|existing| existing.is_dir()) {
            return Err(io::Error::other("cannot overwrite a directory with a non-directory"));
        }

        if !kind.is_hard_link() {
            return entry.unpack(&to).map(drop);
        }

        let original = self.prepare(&entry.link_name()?.unwrap_or_default())?;
        let original = original.ok_or_else(|| io::Error::other("the link has no target"))?;
        let _ = fs::remove_file(&to);
        fs::hard_link(original, to)
    }

    /// Where an entry goes, after creating its parents. `None` for the directory itself.
    fn prepare(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        let relative: PathBuf = path.components().filter(|part| *part != Component::CurDir).collect();
        let is_plain = relative.components().all(|part| matches!(part, Component::Normal(_)));
        if !is_plain || (self.name != Path::new(".") && !relative.starts_with(self.name)) {
            return Err(io::Error::other("the path is invalid or leads outside the destination"));
        }

        let Some(parent) = relative.parent() else { return Ok(None) };
        let mut ancestor = self.directory.to_path_buf();
        for part in parent {
            ancestor.push(part);
            ensure_directory(&ancestor)?;
        }

        Ok(Some(self.directory.join(relative)))
    }
}

fn ensure_directory(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(existing) if existing.is_dir() => Ok(()),
        Ok(_) => Err(io::Error::other("cannot overwrite a non-directory with a directory")),
        Err(error) if error.kind() == ErrorKind::NotFound => fs::create_dir(path),
        Err(error) => Err(error),
    }
}

/// Extracts a tar archive, which may be compressed with gzip. Returns `false` if the file is not an archive.
pub fn extract_if_archive(file: File, directory: &Path) -> io::Result<bool> {
    let mut file = BufReader::new(file);
    let plain: Box<dyn Read> = match file.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(file)),
        // bzip2, xz and zstd.
        [b'B', b'Z', b'h', ..] | [0xfd, b'7', b'z', ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] => {
            return Err(io::Error::other("only gzip is supported here: decompress the archive first"));
        }
        _ => Box::new(file),
    };

    let Some(archive) = if_tar(plain) else { return Ok(false) };
    extract(archive, directory, Path::new("."), false).map(|()| true)
}

/// Returns the whole stream if its first block is a valid tar header.
pub fn if_tar(mut stream: impl Read) -> Option<impl Read> {
    let mut header = [0; 512];
    stream.read_exact(&mut header).ok()?;
    tar::Archive::new(&header[..]).entries().ok()?.raw(true).next()?.ok()?;

    Some(io::Cursor::new(header).chain(stream))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    #[test]
    fn ignored_files_are_not_packed_and_the_others_are_extracted_unchanged() {
        let source = tempfile::tempdir().unwrap();
        for name in ["run", ".env", "docs/keep", "docs/drop", "cache/a/b", "src/main"] {
            let path = source.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, name).unwrap();
        }
        fs::set_permissions(source.path().join("run"), Permissions::from_mode(0o4750)).unwrap();
        symlink("../elsewhere", source.path().join("link")).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(source.path().join("socket")).unwrap();

        let ignore = Ignore::parse(".env\ndocs\ncache\n!**/keep").unwrap();
        let mut listing = Listing::default();
        listing.add(source.path(), Path::new("top"), &ignore).unwrap();

        let names: Vec<_> = listing.entries.iter().map(|entry| entry.name.to_str().unwrap()).collect();
        assert_eq!(
            names,
            ["top", "top/docs", "top/docs/keep", "top/link", "top/run", "top/src", "top/src/main"]
        );
        assert_eq!((listing.count(), listing.bytes()), (7, 20));

        let mut archive = Vec::new();
        listing.write(&mut archive).unwrap();
        let copy = tempfile::tempdir().unwrap();
        extract(&archive[..], copy.path(), Path::new("top"), false).unwrap();

        let top = copy.path().join("top");
        assert_eq!(fs::read(top.join("docs/keep")).unwrap(), b"docs/keep");
        assert_eq!(fs::read_link(top.join("link")).unwrap(), Path::new("../elsewhere"));
        assert_eq!(top.join("run").metadata().unwrap().mode() & 0o7777, 0o750);
    }

    #[test]
    fn names_and_attributes_are_limited_but_content_is_not() {
        let extract_large = |kind| {
            let size = 2 * MAX_HEADER_BYTES;
            let mut header = Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(size);

            let mut archive = tar::Builder::new(Vec::new());
            archive.append_data(&mut header, "a", io::repeat(b'a').take(size)).unwrap();

            let directory = tempfile::tempdir().unwrap();
            extract(&archive.into_inner().unwrap()[..], directory.path(), Path::new("."), false)
        };

        extract_large(EntryType::Regular).unwrap();
        for kind in [EntryType::GNULongName, EntryType::GNULongLink, EntryType::XHeader] {
            assert!(extract_large(kind).unwrap_err().to_string().contains("larger than"), "{kind:?}");
        }
    }

    /// An archive of empty entries with a type, a literal name and a link target.
    fn archive(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        for (kind, name, target) in entries {
            let mut header = Header::new_gnu();
            header.set_entry_type(*kind);
            header.set_size(0);
            header.set_mode(0o755);
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_link_name_literal(target).unwrap();
            header.set_cksum();
            archive.append(&header, io::empty()).unwrap();
        }

        archive.into_inner().unwrap()
    }

    #[test]
    fn an_archive_writes_nothing_outside_its_name() {
        use EntryType::{Directory, Link, Regular, Symlink};

        for (entries, is_accepted) in [
            (&[(Regular, "top/../other", "")][..], false),
            (&[(Regular, "other", "")], false),
            (&[(Symlink, "top", "."), (Regular, "top/other", "")], false),
            (&[(Symlink, "top/up", ".."), (Directory, "top/up", "")], false),
            (&[(Link, "top/same", "other")], false),
            (&[(Symlink, "top/up", ".."), (Link, "top/same", "top/up/other")], false),
            (&[(Symlink, "top", "other"), (Regular, "top", "")], true),
            (&[(Regular, "top/a", ""), (Link, "top/b", "top/a")], true),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let other = directory.path().join("other");
            fs::write(&other, "kept").unwrap();

            let result = extract(&archive(entries)[..], directory.path(), Path::new("top"), false);
            assert_eq!(result.is_ok(), is_accepted, "{entries:?}: {result:?}");
            assert_eq!((fs::read(&other).unwrap(), other.metadata().unwrap().nlink()), (b"kept".into(), 1));
        }
    }
}
