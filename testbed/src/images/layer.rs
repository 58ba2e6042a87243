//! Builds reproducible compressed layers from a directory or a list of files: zero timestamps, sorted names
//! and numeric owners. Unneeded parts of a Debian root are left out.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

/// Omitted from images: documentation, files that only apt and dpkg need, and what the container runtime provides. The
/// `EMPTIED_DIRECTORIES` directories are kept without their content.
const EMPTIED_DIRECTORIES: [&str; 6] = ["dev", "proc", "sys", "tmp", "var/cache/apt", "var/lib/apt/lists"];
const EXCLUDED_PATHS: [&str; 14] = [
    "usr/share/doc",
    "usr/share/man",
    "usr/share/info",
    "usr/share/locale",
    "usr/share/lintian",
    "usr/share/bash-completion",
    "usr/share/vim",
    "usr/lib/x86_64-linux-gnu/gconv",
    "usr/lib/aarch64-linux-gnu/gconv",
    "var/lib/dpkg/info",
    "var/cache/debconf",
    "var/cache/ldconfig",
    "var/log/bootstrap.log",
    "var/log/dpkg.log",
];
const ZSTD_LEVEL: i32 = 3;

/// One file, directory or link in a layer.
#[derive(Debug, Clone)]
pub struct Entry {
    /// Relative to the root.
    path: PathBuf,
    mode: u32,
    owner: (u64, u64),
    content: Content,
}

#[derive(Debug, Clone)]
enum Content {
    Directory,
    Symlink(PathBuf),
    /// The path of an earlier entry.
    Hardlink(PathBuf),
    Bytes(Vec<u8>),
    Source(PathBuf),
}

impl Entry {
    pub fn file(path: &str, text: &str) -> Entry {
        Entry { path: path.into(), mode: 0o644, owner: (0, 0), content: Content::Bytes(text.into()) }
    }

    pub fn program(path: &str, bytes: Vec<u8>) -> Entry {
        Entry { path: path.into(), mode: 0o755, owner: (0, 0), content: Content::Bytes(bytes) }
    }

    pub fn symlink(path: &str, target: &str) -> Entry {
        Entry { path: path.into(), mode: 0o777, owner: (0, 0), content: Content::Symlink(target.into()) }
    }

    pub fn directory(path: &str) -> Entry {
        Entry { path: path.into(), mode: 0o755, owner: (0, 0), content: Content::Directory }
    }
}

/// A layer in a file.
#[derive(Debug, Clone)]
pub struct Layer {
    pub file: PathBuf,
    pub size: u64,
    /// The hash of the compressed bytes, in hex.
    pub digest: String,
    /// The hash of the uncompressed tar, in hex.
    pub diff_id: String,
}

impl Layer {
    pub fn write(file: &Path, entries: &[Entry]) -> io::Result<Layer> {
        let file_writer = HashingWriter::new(BufWriter::new(File::create(file)?));
        let encoder = zstd::Encoder::new(file_writer, ZSTD_LEVEL)?;

        let mut tar = Builder::new(HashingWriter::new(encoder));
        for entry in entries {
            append(&mut tar, entry)?;
        }

        let (encoder, diff_id, _) = tar.into_inner()?.into_parts();
        let (mut file_writer, digest, size) = encoder.finish()?.into_parts();
        file_writer.flush()?;

        Ok(Layer { file: file.to_owned(), size, digest, diff_id })
    }
}

/// The sorted entries below `root` that belong in an image.
pub fn entries(root: &Path) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    let mut inodes = BTreeMap::new();
    walk(root, Path::new(""), &mut inodes, &mut entries)?;
    Ok(entries)
}

fn walk(
    root: &Path,
    relative: &Path,
    inodes: &mut BTreeMap<u64, PathBuf>,
    entries: &mut Vec<Entry>,
) -> io::Result<()> {
    let mut names: Vec<_> = fs::read_dir(root.join(relative))?
        .map(|entry| entry.map(|entry| entry.file_name()))
        .collect::<Result<_, _>>()?;
    names.sort();

    for path in names.iter().map(|name| relative.join(name)) {
        if EXCLUDED_PATHS.iter().any(|excluded| path == Path::new(excluded)) {
            continue;
        }

        let source = root.join(&path);
        let meta = fs::symlink_metadata(&source)?;
        let kind = meta.file_type();
        let content = if kind.is_dir() {
            Content::Directory
        } else if kind.is_symlink() {
            Content::Symlink(fs::read_link(&source)?)
        } else if kind.is_file() {
            let first_path = inodes.entry(meta.ino()).or_insert_with(|| path.clone());
            if *first_path == path { Content::Source(source) } else { Content::Hardlink(first_path.clone()) }
        } else {
            continue;
        };

        let should_descend = matches!(content, Content::Directory)
            && !EMPTIED_DIRECTORIES.iter().any(|empty| path == Path::new(empty));
        let owner = (u64::from(meta.uid()), u64::from(meta.gid()));
        entries.push(Entry { path: path.clone(), mode: meta.mode() & 0o7777, owner, content });

        if should_descend {
            walk(root, &path, inodes, entries)?;
        }
    }

    Ok(())
}

fn append(tar: &mut Builder<impl Write>, entry: &Entry) -> io::Result<()> {
    let mut header = Header::new_gnu();
    header.set_mode(entry.mode);
    header.set_uid(entry.owner.0);
    header.set_gid(entry.owner.1);
    header.set_mtime(0);
    header.set_size(0);

    match &entry.content {
        Content::Directory => {
            header.set_entry_type(EntryType::Directory);
            // A directory's name ends with a slash in tar.
            tar.append_data(&mut header, entry.path.join(""), io::empty())
        }
        Content::Symlink(target) => {
            header.set_entry_type(EntryType::Symlink);
            tar.append_link(&mut header, &entry.path, target)
        }
        Content::Hardlink(first_path) => {
            header.set_entry_type(EntryType::Link);
            tar.append_link(&mut header, &entry.path, first_path)
        }
        Content::Bytes(bytes) => file(tar, header, &entry.path, bytes.len() as u64, bytes.as_slice()),
        Content::Source(source) => {
            let source_file = File::open(source)?;
            let size = source_file.metadata()?.len();
            file(tar, header, &entry.path, size, source_file)
        }
    }
}

fn file(
    tar: &mut Builder<impl Write>,
    mut header: Header,
    path: &Path,
    size: u64,
    bytes: impl Read,
) -> io::Result<()> {
    header.set_entry_type(EntryType::Regular);
    header.set_size(size);
    tar.append_data(&mut header, path, bytes)
}

/// A writer that counts and hashes the bytes that it forwards.
struct HashingWriter<W> {
    inner: W,
    hash: Sha256,
    count: u64,
}

impl<W: Write> HashingWriter<W> {
    fn new(inner: W) -> HashingWriter<W> {
        HashingWriter { inner, hash: Sha256::new(), count: 0 }
    }

    fn into_parts(self) -> (W, String, u64) {
        (self.inner, hex::encode(self.hash.finalize()), self.count)
    }
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.hash.update(bytes.get(..written).unwrap_or_default());
        self.count += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layer_is_reproducible() {
        let scratch = tempfile::tempdir().unwrap();
        let mut digests = Vec::new();
        for (name, order) in [("a", ["one", "two"]), ("b", ["two", "one"])] {
            let root = scratch.path().join(name);
            for directory in ["sub", "usr/share/doc/x", "proc"] {
                fs::create_dir_all(root.join(directory)).unwrap();
            }

            for file in order {
                fs::write(root.join("sub").join(file), file).unwrap();
            }

            fs::write(root.join("proc/1"), "not of the image").unwrap();
            fs::hard_link(root.join("sub/one"), root.join("sub/three")).unwrap();
            std::os::unix::fs::symlink("sub/one", root.join("link")).unwrap();

            let entries = entries(&root).unwrap();
            let paths: Vec<_> = entries.iter().map(|e| e.path.to_str().unwrap().to_owned()).collect();
            assert_eq!(paths, ["link", "proc", "sub", "sub/one", "sub/three", "sub/two", "usr", "usr/share"]);

            digests
                .push(Layer::write(&scratch.path().join(format!("{name}.layer")), &entries).unwrap().digest);
        }

        assert_eq!(digests[0], digests[1]);
    }
}
