//! Read-only file trees: an image's merged layers, or a directory minus its ignored files. Symlinks are
//! resolved inside the tree, and the kernel never follows one, so concurrent changes cannot redirect a read.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use nix::errno::Errno;
use nix::fcntl::{OFlag, readlinkat};
use xattr::FileExt;

use super::MAX_DEPTH;
use super::lower::OPAQUE_XATTR;
use super::tree::MAX_SYMLINKS;
use crate::dockerfile::ignore::Ignore;
use crate::in_root::open_no_follow;

/// A file of any kind.
#[derive(Clone)]
pub struct Node {
    /// The path relative to the root, with symlinks resolved.
    pub path: PathBuf,
    pub stat: Metadata,
    /// The layers that contain it, topmost first. Only a directory can have several.
    layers: Vec<Rc<File>>,
    ignore: Rc<Ignore>,
}

impl Node {
    /// The merged root of `layers`, lowest first. At least one layer is required.
    pub fn root(layers: &[PathBuf], ignore: Ignore) -> io::Result<Node> {
        let layers = layers
            .iter()
            .rev()
            .map(|layer| File::open(layer).map(Rc::new))
            .collect::<io::Result<Vec<_>>>()?;

        let stat = layers.first().ok_or(io::ErrorKind::NotFound)?.metadata()?;
        Ok(Node { path: PathBuf::new(), stat, layers, ignore: Rc::new(ignore) })
    }

    pub fn name(&self) -> &OsStr {
        self.path.file_name().unwrap_or_default()
    }

    /// Whether both files have the same topmost layer.
    pub fn has_same_top_layer(&self, other: &Node) -> bool {
        Rc::ptr_eq(&self.layers[0], &other.layers[0])
    }

    /// Opens a regular file or a directory. Other types are an error.
    pub fn open(&self) -> io::Result<File> {
        if !self.stat.is_file() && !self.stat.is_dir() {
            return Err(io::Error::other(format!("/{} is not a regular file", self.path.display())));
        }
        Ok(open_no_follow(&*self.layers[0], &self.path, OFlag::O_NONBLOCK)?.into())
    }

    /// The target of a symlink.
    pub fn target(&self) -> io::Result<OsString> {
        Ok(readlinkat(open_no_follow(&*self.layers[0], &self.path, OFlag::O_PATH)?, "")?)
    }

    pub fn child(&self, name: &OsStr) -> io::Result<Option<Node>> {
        let path = self.path.join(name);
        if path.iter().count() > MAX_DEPTH {
            return Err(Errno::ENAMETOOLONG.into());
        }
        if !self.stat.is_dir() {
            return Ok(None);
        }

        // Directories merge downward, until a whiteout, another type of file or an opaque directory ends that.
        let mut layers = Vec::new();
        let mut top_stat = None;
        for layer in &self.layers {
            let stat = match open_no_follow(&**layer, &path, OFlag::O_PATH) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                result => File::from(result?).metadata()?,
            };

            let is_whiteout = stat.file_type().is_char_device() && stat.rdev() == 0;
            let is_dir = stat.is_dir();
            if is_whiteout || top_stat.is_some() && !is_dir {
                break;
            }

            layers.push(layer.clone());
            top_stat.get_or_insert(stat);

            if !is_dir || self.layers.len() > 1 && is_opaque(layer, &path)? {
                break;
            }
        }

        let Some(stat) = top_stat else { return Ok(None) };
        let node = Node { path, stat, layers, ignore: self.ignore.clone() };
        let is_visible = !self.ignore.excludes(&node.path)
            || self.ignore.may_include_below(&node.path) && !node.children()?.is_empty();

        Ok(is_visible.then_some(node))
    }

    /// The directory's entries, sorted by name.
    pub fn children(&self) -> io::Result<Vec<Node>> {
        if !self.stat.is_dir() {
            return Ok(Vec::new());
        }

        let mut names = BTreeSet::new();
        for layer in &self.layers {
            let directory = open_no_follow(&**layer, &self.path, OFlag::O_DIRECTORY)?;
            for entry in fs::read_dir(format!("/proc/self/fd/{}", directory.as_raw_fd()))? {
                names.insert(entry?.file_name());
            }
        }

        names.iter().filter_map(|name| self.child(name).transpose()).collect()
    }

    /// Resolves a path from this root. Returns the resolved path and the file there, if any.
    pub fn resolve(&self, path: &Path) -> io::Result<(PathBuf, Option<Node>)> {
        let mut resolved = PathBuf::new();
        // The file at each component of `resolved`, if it exists.
        let mut ancestors = Vec::<Option<Node>>::new();
        let mut links = 0;
        let mut pending: Vec<OsString> = path.iter().rev().map(OsStr::to_owned).collect();

        while let Some(name) = pending.pop() {
            match name.as_encoded_bytes() {
                b"/" => {
                    resolved = PathBuf::new();
                    ancestors.clear();
                }
                b"." => {}
                b".." => {
                    // At the root both are empty, so `..` cannot leave the tree.
                    resolved.pop();
                    ancestors.pop();
                }
                _ => {
                    let child = match ancestors.last() {
                        None => self.child(&name)?,
                        Some(Some(parent)) => parent.child(&name)?,
                        Some(None) => None,
                    };

                    match child {
                        Some(link) if link.stat.is_symlink() => {
                            links += 1;
                            if links > MAX_SYMLINKS {
                                return Err(Errno::ELOOP.into());
                            }
                            pending.extend(Path::new(&link.target()?).iter().rev().map(OsStr::to_owned));
                        }
                        child => {
                            resolved.push(name);
                            ancestors.push(child);
                        }
                    }
                }
            }
        }

        Ok((resolved, ancestors.pop().unwrap_or_else(|| Some(self.clone()))))
    }
}

fn is_opaque(layer: &File, path: &Path) -> io::Result<bool> {
    let directory = File::from(open_no_follow(layer, path, OFlag::O_DIRECTORY)?);
    Ok(directory.get_xattr(OPAQUE_XATTR)?.is_some())
}
