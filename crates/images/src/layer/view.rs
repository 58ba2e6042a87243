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

use super::DEPTH_MAX;
use super::below::OPAQUE;
use super::tree::LINKS_MAX;
use crate::dockerfile::ignore::Ignore;
use crate::inroot::open_real;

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
    pub fn is_beside(&self, other: &Node) -> bool {
        Rc::ptr_eq(&self.layers[0], &other.layers[0])
    }

    /// Opens a regular file or a directory. Other types are an error.
    pub fn open(&self) -> io::Result<File> {
        if !self.stat.is_file() && !self.stat.is_dir() {
            return Err(io::Error::other(format!("/{} is not a regular file", self.path.display())));
        }
        Ok(open_real(&*self.layers[0], &self.path, OFlag::O_NONBLOCK)?.into())
    }

    /// The target of a symlink.
    pub fn target(&self) -> io::Result<OsString> {
        Ok(readlinkat(open_real(&*self.layers[0], &self.path, OFlag::O_PATH)?, "")?)
    }

    pub fn child(&self, name: &OsStr) -> io::Result<Option<Node>> {
        let path = self.path.join(name);
        let mut layers = Vec::new();
        let mut top = None;

        if path.iter().count() > DEPTH_MAX {
            return Err(Errno::ENAMETOOLONG.into());
        }

        for layer in self.layers.iter().filter(|_| self.stat.is_dir()) {
            let stat = match open_real(&**layer, &path, OFlag::O_PATH) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                found => File::from(found?).metadata()?,
            };

            let is_whiteout = stat.file_type().is_char_device() && stat.rdev() == 0;
            let is_dir = stat.is_dir();
            if is_whiteout || top.is_some() && !is_dir {
                break;
            }

            layers.push(layer.clone());
            top.get_or_insert(stat);

            if !is_dir
                || self.layers.len() > 1
                    && File::from(open_real(&**layer, &path, OFlag::O_DIRECTORY)?)
                        .get_xattr(OPAQUE)?
                        .is_some()
            {
                break;
            }
        }

        let Some(stat) = top else { return Ok(None) };
        let node = Node { path, stat, layers, ignore: self.ignore.clone() };
        let is_seen = !self.ignore.hides(&node.path)
            || self.ignore.may_spare(&node.path) && !node.children()?.is_empty();

        Ok(is_seen.then_some(node))
    }

    /// The directory's entries, sorted by name.
    pub fn children(&self) -> io::Result<Vec<Node>> {
        let mut names = BTreeSet::new();
        for layer in self.layers.iter().filter(|_| self.stat.is_dir()) {
            let directory = open_real(&**layer, &self.path, OFlag::O_DIRECTORY)?;
            for entry in fs::read_dir(format!("/proc/self/fd/{}", directory.as_raw_fd()))? {
                names.insert(entry?.file_name());
            }
        }

        names.iter().filter_map(|name| self.child(name).transpose()).collect()
    }

    /// Resolves a path from this root. Returns the resolved path and the file there, if any.
    pub fn resolve(&self, path: &Path) -> io::Result<(PathBuf, Option<Node>)> {
        let mut real = PathBuf::new();
        let mut way = Vec::<Option<Node>>::new();
        let mut links = 0;
        let mut rest: Vec<OsString> = path.iter().rev().map(OsStr::to_owned).collect();
        while let Some(name) = rest.pop() {
            match name.as_encoded_bytes() {
                b"/" => (real, way) = (PathBuf::new(), Vec::new()),
                b"." => {}
                b".." => drop((real.pop(), way.pop())),
                _ => match way
                    .last()
                    .map_or(Some(self), Option::as_ref)
                    .map_or(Ok(None), |parent| parent.child(&name))?
                {
                    Some(link) if link.stat.is_symlink() => {
                        links += 1;
                        if links > LINKS_MAX {
                            return Err(Errno::ELOOP.into());
                        }
                        rest.extend(Path::new(&link.target()?).iter().rev().map(OsStr::to_owned));
                    }
                    found => {
                        real.push(name);
                        way.push(found);
                    }
                },
            }
        }

        Ok((real, way.pop().unwrap_or_else(|| Some(self.clone()))))
    }
}
