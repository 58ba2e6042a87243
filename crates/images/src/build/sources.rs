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
use crate::dockerfile::ignore::{Ignore, normalize_path, parse_pattern};
use crate::layer::pack::xattrs;
use crate::layer::view::Node;

const MAX_CACHED_DIGESTS: usize = 200_000;
/// A file modified within this many seconds may change again with the same ctime, so its digest is not cached.
const SETTLED_SECONDS: i64 = 2;

/// Device, inode, size and ctime (seconds, nanoseconds).
type FileIdentity = (u64, u64, u64, i64, i64);

/// A cache of file digests, shared across builds.
#[derive(Default)]
pub struct DigestCache(Mutex<BTreeMap<FileIdentity, Digest>>);

impl DigestCache {
    fn digest_of(&self, node: &Node, now_seconds: i64) -> io::Result<Digest> {
        let stat = &node.stat;
        let identity = (stat.dev(), stat.ino(), stat.len(), stat.ctime(), stat.ctime_nsec());

        if let Some(digest) = self.0.lock().get(&identity) {
            return Ok(*digest);
        }

        let content = Digest::of_reader(node.open()?)?;
        let digest = Digest::of(format!("{content} {:?}", xattrs(node)?).as_bytes());

        let mut cache = self.0.lock();
        if cache.len() >= MAX_CACHED_DIGESTS {
            cache.clear();
        }
        if stat.ctime() + SETTLED_SECONDS < now_seconds {
            cache.insert(identity, digest);
        }

        Ok(digest)
    }
}

/// A file, or a directory and its descendants, with relative paths. The first entry is the top, with an empty path.
pub type Tree = Vec<(PathBuf, Node)>;

pub fn tree(top: Node, exclusions: &Ignore) -> io::Result<Tree> {
    let mut entries = vec![(PathBuf::new(), top)];
    // Breadth first: `entries` is also the queue of directories to list.
    let mut next = 0;
    while let Some((path, node)) = entries.get(next) {
        let children = node.children()?.into_iter().map(|child| (path.join(child.name()), child));
        entries.extend(children.filter(|(path, _)| !exclusions.excludes(path)).collect::<Vec<_>>());
        next += 1;
    }

    Ok(entries)
}

/// Returns the files that match a path or glob, each with its matched path. Only a glob may match nothing.
pub fn find(root: &Node, text: &str, from: Option<&str>) -> Result<Vec<(PathBuf, Node)>, StepError> {
    let path = normalize_path(Path::new(text));
    if let (_, Some(node)) = root.resolve(&path)? {
        return Ok(vec![(path, node)]);
    }

    if !text.contains(['*', '?', '[']) {
        let location = from.unwrap_or("the build context, or .dockerignore excludes it");
        return Err(format!("{text} was not found in {location}").into());
    }

    let mut matches = vec![(PathBuf::new(), root.clone())];
    for part in &path {
        let pattern = parse_pattern(&part.to_string_lossy())?;
        for (parent, node) in std::mem::take(&mut matches) {
            if part == "**" {
                let directories =
                    tree(node, &Ignore::default())?.into_iter().filter(|(_, node)| node.stat.is_dir());
                matches.extend(directories.map(|(path, node)| (parent.join(path), node)));
                continue;
            }

            for child in node.children()? {
                if !pattern.matches(&child.name().to_string_lossy()) {
                    continue;
                }

                let path = parent.join(child.name());
                let (_, target) = root.resolve(&child.path)?;
                matches.push((path, target.unwrap_or(child)));
            }
        }
    }

    Ok(matches)
}

impl Build<'_> {
    pub(super) fn digest_of_tree(&self, tree: &Tree, with_owners: bool) -> io::Result<Digest> {
        let mut hasher = Sha256::new();
        let now = self.host.now().as_second();

        // Only a directory's contents are copied, so its own metadata is not hashed.
        for (path, node) in tree.iter().skip(usize::from(tree[0].1.stat.is_dir())) {
            let stat = &node.stat;
            let content = stat.is_file().then(|| self.digests.digest_of(node, now)).transpose()?;
            let target = stat.is_symlink().then(|| node.target()).transpose()?;
            let owner = with_owners.then(|| (stat.uid(), stat.gid()));
            hasher.update(format!("{:?}", (path, stat.mode(), owner, content, target)));
        }

        Ok(Digest::from_bytes(hasher.finalize().into()))
    }
}
