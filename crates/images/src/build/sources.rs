//! Finds the source files of a build step and hashes them for the cache key. The hash covers names, contents,
//! modes and attributes but not timestamps, so a fresh checkout on another node hits the cache.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use super::{Build, StepError};
use crate::Digest;
use crate::dockerfile::ignore::{Ignore, clean, pattern};
use crate::layer::pack::xattrs;
use crate::layer::view::Node;

const SUMS_MAX: usize = 200_000;
/// A file modified within this many seconds may change again with the same ctime, so its digest is not cached.
const SETTLED_SECONDS: i64 = 2;

/// Device, inode, size and ctime (seconds, nanoseconds).
type Identity = (u64, u64, u64, i64, i64);

/// A cache of file digests, shared across builds.
#[derive(Default)]
pub struct Sums(Mutex<BTreeMap<Identity, Digest>>);

impl Sums {
    fn of(&self, node: &Node, now_seconds: i64) -> io::Result<Digest> {
        let stat = &node.stat;
        let identity = (stat.dev(), stat.ino(), stat.len(), stat.ctime(), stat.ctime_nsec());

        let known = || self.0.lock();
        if let Some(sum) = known().get(&identity) {
            return Ok(*sum);
        }

        let sum = Digest::of(format!("{} {:?}", Digest::of_reader(node.open()?)?, xattrs(node)?).as_bytes());
        let mut known = known();
        if known.len() >= SUMS_MAX {
            known.clear();
        }

        known.extend((stat.ctime() + SETTLED_SECONDS < now_seconds).then_some((identity, sum)));
        Ok(sum)
    }
}

/// A file, or a directory and its descendants, with relative paths. The first entry is the top, with an empty path.
pub type Tree = Vec<(PathBuf, Node)>;

pub fn tree(top: Node, without: &Ignore) -> io::Result<Tree> {
    let mut all = vec![(PathBuf::new(), top)];
    let mut next = 0;
    while let Some((path, node)) = all.get(next) {
        let inside = node.children()?.into_iter().map(|child| (path.join(child.name()), child));
        all.extend(inside.filter(|(path, _)| !without.hides(path)).collect::<Vec<_>>());
        next += 1;
    }

    Ok(all)
}

/// Returns the files that match a path or glob, each with its matched path. Only a glob may match nothing.
pub fn find(root: &Node, text: &str, from: Option<&str>) -> Result<Vec<(PathBuf, Node)>, StepError> {
    let path = clean(Path::new(text));
    if let (_, Some(node)) = root.resolve(&path)? {
        return Ok(vec![(path, node)]);
    }

    if !text.contains(['*', '?', '[']) {
        let place = from.unwrap_or("the build context, or .dockerignore excludes it");
        return Err(format!("{text} was not found in {place}").into());
    }

    let mut found = vec![(PathBuf::new(), root.clone())];
    for part in &path {
        let pattern = pattern(&part.to_string_lossy())?;
        for (above, node) in std::mem::take(&mut found) {
            if part == "**" {
                let all = tree(node, &Ignore::default())?.into_iter().filter(|(_, node)| node.stat.is_dir());
                found.extend(all.map(|(path, node)| (above.join(path), node)));
                continue;
            }

            for child in
                node.children()?.into_iter().filter(|child| pattern.matches(&child.name().to_string_lossy()))
            {
                found.push((above.join(child.name()), root.resolve(&child.path)?.1.unwrap_or(child)));
            }
        }
    }

    Ok(found)
}

impl Build<'_> {
    pub(super) fn sum(&self, tree: &Tree, with_owners: bool) -> io::Result<Digest> {
        let mut hasher = Sha256::new();
        let now = self.machine.now().as_second();

        // Only a directory's contents are copied, so its own metadata is not hashed.
        for (path, node) in tree.iter().skip(usize::from(tree[0].1.stat.is_dir())) {
            let stat = &node.stat;
            let bytes = stat.is_file().then(|| self.sums.of(node, now)).transpose()?;
            let target = stat.is_symlink().then(|| node.target()).transpose()?;
            hasher.update(format!(
                "{:?}",
                (path, stat.mode(), with_owners.then(|| (stat.uid(), stat.gid())), bytes, target)
            ));
        }

        Ok(Digest::from_bytes(hasher.finalize().into()))
    }
}
