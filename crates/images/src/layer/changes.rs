//! Lists the files that a container has changed, excluding mount points and files that were only opened for
//! writing.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::pack::{Entries, Entry, xattrs};
use super::view::Node;
use crate::Digest;
use crate::dockerfile::ignore::Ignore;

#[derive(Default)]
pub struct Changes {
    pub(crate) entries: Entries,
    added: BTreeSet<PathBuf>,
    mounts: Vec<PathBuf>,
}

impl Changes {
    /// Compares the overlayfs `upper` directory with `layers`, lowest first.
    pub fn between(layers: &[PathBuf], upper: &Path, mounts: &[String]) -> io::Result<Changes> {
        let new_root = Node::root(&[layers, &[upper.into()]].concat(), Ignore::default())?;
        let old_root = (!layers.is_empty()).then(|| Node::root(layers, Ignore::default())).transpose()?;
        let mounts =
            mounts.iter().filter_map(|path| Some(new_root.resolve(Path::new(path)).ok()?.0)).collect();
        let mut changes = Changes { mounts, ..Changes::default() };
        changes.compare(&new_root, old_root.as_ref())?;
        Ok(changes)
    }

    /// The changes in the format of `docker diff`: added, changed or deleted.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.entries.iter().map(|(path, entry)| match entry {
            Entry::Deleted => format!("D /{}", path.display()),
            _ if self.added.contains(path) => format!("A /{}", path.display()),
            _ => format!("C /{}", path.display()),
        })
    }

    /// Recursively records the changes in a directory of the upper layer.
    fn compare(&mut self, directory: &Node, old_directory: Option<&Node>) -> io::Result<()> {
        let old_children = old_directory.map_or(Ok(Vec::new()), Node::children)?;
        let mut old_children: BTreeMap<PathBuf, Node> =
            old_children.into_iter().map(|node| (node.path.clone(), node)).collect();
        for node in directory.children()? {
            let old = old_children.remove(&node.path);
            if !node.has_same_top_layer(directory)
                || self.mounts.contains(&node.path)
                || node.stat.file_type().is_socket()
            {
                continue;
            }

            let earlier_changes = self.entries.len();
            if node.stat.is_dir() {
                self.compare(&node, old.as_ref())?;
            }

            let differs = match &old {
                // Something below this directory has changed.
                _ if self.entries.len() > earlier_changes => true,
                Some(old) => !is_same(old, &node)?,
                None => !self.mounts.iter().any(|mount| mount.starts_with(&node.path)),
            };

            if differs {
                if old.is_none() {
                    self.added.insert(node.path.clone());
                }
                self.entries.insert(node.path.clone(), Entry::of(node));
            }
        }

        self.entries.extend(old_children.into_keys().map(|path| (path, Entry::Deleted)));
        Ok(())
    }
}

fn is_same(old: &Node, new: &Node) -> io::Result<bool> {
    let attributes = |Node { stat, .. }: &Node| {
        (stat.mode(), stat.uid(), stat.gid(), (!stat.is_dir()).then(|| (stat.len(), stat.mtime())))
    };
    if attributes(old) != attributes(new) || xattrs(old)? != xattrs(new)? {
        return Ok(false);
    }

    // A hard-linked file always counts as changed, because a new link needs its target in the same layer.
    let has_one_link = new.stat.is_file() && new.stat.nlink() == 1;
    Ok(new.stat.is_dir()
        || has_one_link && Digest::of_reader(old.open()?)? == Digest::of_reader(new.open()?)?)
}
