//! Writes the given entries as a new layer archive, skipping devices and sockets.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use tar::{Builder, EntryType, Header};

use super::meta::Meta;
use super::view::Node;

/// Entries by path relative to the root, so that directories sort before their contents.
pub type Entries = BTreeMap<PathBuf, Entry>;

#[expect(clippy::large_enum_variant, reason = "nearly all are copies")]
pub enum Entry {
    /// A file of any kind, with this mode and owner.
    Copy {
        node: Node,
        mode: u32,
        owner: (u32, u32),
    },
    /// A new directory, with its modification time in seconds.
    Directory {
        owner: (u32, u32),
        mtime: u64,
    },
    Deleted,
}

impl Entry {
    /// Copies a file with its current mode and owner.
    pub fn of(node: Node) -> Entry {
        Entry::Copy { mode: node.stat.mode() & 0o7777, owner: (node.stat.uid(), node.stat.gid()), node }
    }
}

/// The file's extended attributes that are allowed in an image.
pub fn xattrs(node: &Node) -> io::Result<Vec<(OsString, Vec<u8>)>> {
    if !node.stat.is_file() && !node.stat.is_dir() {
        return Ok(Vec::new());
    }

    match Meta::from_file(&node.open()?) {
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(Vec::new()),
        meta => Ok(meta?.xattrs),
    }
}

pub fn write<W: Write>(entries: &Entries, to: W) -> io::Result<W> {
    let mut tar = Builder::new(to);
    let mut first_paths = BTreeMap::new();
    for (path, entry) in entries {
        let name = path.file_name().unwrap_or_default();
        let result = match entry {
            _ if name.as_encoded_bytes().starts_with(b".wh.") => {
                Err(io::Error::other("this file name is not allowed in an image"))
            }
            Entry::Deleted => {
                let whiteout = path.with_file_name(OsString::from_iter([".wh.".as_ref(), name]));
                tar.append_data(&mut header(EntryType::Regular, 0, (0, 0), 0), whiteout, io::empty())
            }
            Entry::Directory { owner, mtime } => tar.append_data(
                &mut header(EntryType::Directory, 0o755, *owner, *mtime),
                path.join(""),
                io::empty(),
            ),
            Entry::Copy { node, mode, owner } => {
                let stat = &node.stat;
                let header = |kind| header(kind, *mode, *owner, stat.mtime().max(0).cast_unsigned());
                let is_hard_linked = stat.is_file() && stat.nlink() > 1;
                let first_name =
                    is_hard_linked.then(|| *first_paths.entry((stat.dev(), stat.ino())).or_insert(path));

                match first_name {
                    Some(first) if first != path => {
                        tar.append_link(&mut header(EntryType::Link), path, first)
                    }
                    _ => copy(&mut tar, path, node, header),
                }
            }
        };

        result.map_err(|error| io::Error::new(error.kind(), format!("/{}: {error}", path.display())))?;
    }

    tar.into_inner()
}

fn copy(
    tar: &mut Builder<impl Write>,
    path: &Path,
    node: &Node,
    header: impl Fn(EntryType) -> Header,
) -> io::Result<()> {
    let records: Vec<_> = xattrs(node)?
        .into_iter()
        .map(|(name, value)| (format!("SCHILY.xattr.{}", name.display()), value))
        .collect();
    tar.append_pax_extensions(records.iter().map(|(name, value)| (name.as_str(), value.as_slice())))?;

    match node.stat.file_type() {
        kind if kind.is_dir() => {
            tar.append_data(&mut header(EntryType::Directory), path.join(""), io::empty())
        }
        kind if kind.is_fifo() => tar.append_data(&mut header(EntryType::Fifo), path, io::empty()),
        kind if kind.is_symlink() => {
            let mut header = header(EntryType::Symlink);
            let target = node.target()?;

            // Store the target verbatim if it fits in the header.
            match header.set_link_name_literal(target.as_encoded_bytes()) {
                Ok(()) => tar.append_data(&mut header, path, io::empty()),
                Err(_) => tar.append_link(&mut header, path, target),
            }
        }
        kind if kind.is_file() => {
            let mut header = header(EntryType::Regular);
            let mut bytes = node.open()?.take(node.stat.len());
            header.set_size(node.stat.len());
            tar.append_data(&mut header, path, &mut bytes)?;

            if bytes.limit() == 0 {
                Ok(())
            } else {
                Err(io::Error::other("the file changed while it was being read: try again"))
            }
        }
        _ => Ok(()),
    }
}

pub(super) fn header(kind: EntryType, mode: u32, (uid, gid): (u32, u32), mtime: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(0);
    header.set_mode(mode);
    header.set_uid(uid.into());
    header.set_gid(gid.into());
    header.set_mtime(mtime);

    header
}
