//! An in-memory filesystem model that applies archives entry by entry.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tar::EntryType;

#[derive(Clone, Debug, PartialEq)]
pub enum Kind {
    Directory,
    File(String),
    Symlink(String),
    /// A hard link to this path.
    Link(String),
    /// `Whiteout` hides a path of the lower layers, and `Opaque` hides a directory's contents.
    Whiteout,
    Opaque,
}

#[derive(Clone, Debug)]
pub struct Entry {
    path: String,
    kind: Kind,
    mode: u32,
    owner: u32,
    /// Seconds since 1970.
    time: u64,
    xattrs: BTreeMap<String, Vec<u8>>,
}

pub fn entry(path: &str, kind: Kind) -> Entry {
    let mode = if kind == Kind::Directory { 0o755 } else { 0o644 };
    Entry { path: path.into(), kind, mode, owner: 0, time: 1000, xattrs: BTreeMap::new() }
}

impl Entry {
    pub fn mode(self, mode: u32) -> Entry {
        Entry { mode, ..self }
    }

    pub fn owner(self, owner: u32) -> Entry {
        Entry { owner, ..self }
    }

    pub fn xattr(mut self, name: &str, value: &[u8]) -> Entry {
        self.xattrs.insert(name.into(), value.into());
        self
    }
}

/// A file of any type.
#[derive(Clone, Debug, PartialEq)]
pub struct Node {
    pub kind: Kind,
    pub mode: u32,
    pub owner: u32,
    /// 0 stands for the current time.
    pub time: u64,
    pub xattrs: BTreeMap<String, Vec<u8>>,
    /// The first path of a hard-linked file.
    pub first_name: String,
}

/// All paths except the root.
pub type Listing = BTreeMap<String, Node>;

/// Lists a directory recursively.
pub fn seen(root: &Path) -> Listing {
    let mut found = Listing::new();
    let mut names = BTreeMap::new();
    let mut pending = vec![root.to_path_buf()];
    while let Some(directory) = pending.pop() {
        for entry in std::fs::read_dir(directory).unwrap().flatten() {
            let path = entry.path();
            let data = path.symlink_metadata().unwrap_or_else(|error| panic!("{path:?}: {error}"));
            let name = path.strip_prefix(root).unwrap().to_str().unwrap().to_owned();

            let kind = if data.is_dir() {
                pending.push(path.clone());
                Kind::Directory
            } else if data.is_symlink() {
                Kind::Symlink(std::fs::read_link(&path).unwrap().to_str().unwrap().into())
            } else {
                Kind::File(std::fs::read_to_string(&path).unwrap())
            };

            let value = |name: &std::ffi::OsStr| xattr::get(&path, name).unwrap().unwrap_or_default();
            let xattrs = xattr::list(&path).unwrap().filter(|name| !name.as_bytes().starts_with(b"trusted."));
            let xattrs = xattrs.map(|name| (name.to_str().unwrap().to_owned(), value(&name))).collect();
            let first: &mut String = names.entry(data.ino()).or_insert_with(|| name.clone());
            *first = name.clone().min(first.clone());

            let mode = if data.is_symlink() { 0 } else { data.mode() & 0o7777 };
            let time = u64::try_from(data.mtime()).unwrap();
            let time = if time > 1_000_000 { 0 } else { time };
            let first_name = data.ino().to_string();
            let node = Node { kind, mode, owner: data.uid(), time, xattrs, first_name };
            assert_eq!(data.uid(), data.gid());

            found.insert(name, node);
        }
    }

    for node in found.values_mut() {
        node.first_name = names[&node.first_name.parse().unwrap()].clone();
    }

    found
}

/// Fails on the first difference.
pub fn compare(found: &Listing, expected: &Listing, kind: &str) {
    let paths: BTreeSet<&String> = found.keys().chain(expected.keys()).collect();
    for path in paths {
        assert_eq!(found.get(path), expected.get(path), "{kind}: {path}");
    }
}

#[derive(Default)]
pub struct Model {
    /// Maps each path to an index into `files`.
    names: BTreeMap<String, usize>,
    files: Vec<Node>,
    /// The non-directories that the current layer has written.
    written: BTreeSet<String>,
}

impl Model {
    pub fn new() -> Model {
        Model::default()
    }

    pub fn listing(&self) -> Listing {
        let first = |id: &usize| self.names.iter().find(|(_, other)| *other == id).unwrap().0.clone();
        let node = |id: &usize| Node { first_name: first(id), ..self.files[*id].clone() };
        self.names.iter().map(|(path, id)| (path.clone(), node(id))).collect()
    }

    /// Applies the entries to the model and returns them as an archive.
    pub fn layer(&mut self, entries: &[Entry]) -> Vec<u8> {
        self.written.clear();
        for entry in entries {
            assert!(self.apply(entry), "{entry:?}");
        }
        archive(entries)
    }

    /// A random layer that is unrealistic but valid: whiteouts first, then each path at most once.
    pub fn random_layer(&mut self, random: &mut Random) -> Vec<u8> {
        self.written.clear();
        let mut entries: Vec<Entry> = Vec::new();
        for _ in 0..random.below(3) {
            let kind = if random.below(3) == 0 { Kind::Opaque } else { Kind::Whiteout };
            entries.push(entry(&random.path(), kind));
        }

        for _ in 0..random.below(8) {
            let text = random.below(1000).to_string();
            let kind = match random.below(8) {
                0..3 => Kind::Directory,
                3..5 => Kind::File(text.clone()),
                5 => Kind::Symlink(["", "/", "../"][random.below(3)].to_owned() + &random.path()),
                _ => Kind::Link(random.path()),
            };

            let next = entry(&random.path(), kind).mode([0o755, 0o1777, 0o640][random.below(3)]);
            let next = Entry { time: random.below(1000) as u64, ..next.owner([0, 7][random.below(2)]) };
            entries.push(if matches!(next.kind, Kind::File(_) | Kind::Directory) && random.below(2) == 0 {
                next.xattr("user.text", text.as_bytes())
            } else {
                next
            });
        }

        let mut paths: Vec<String> = Vec::new();
        entries.retain(|entry| {
            let clashes = |known: &String| {
                Path::new(known).starts_with(&entry.path) || Path::new(&entry.path).starts_with(known)
            };
            let fits = !paths.iter().any(clashes) || matches!(entry.kind, Kind::Whiteout | Kind::Opaque);
            let names_before = self.names.clone();
            let file_count_before = self.files.len();
            let written_before = self.written.clone();

            let applied = fits && self.apply(entry);
            if !applied {
                self.names = names_before;
                self.written = written_before;
                self.files.truncate(file_count_before);
            } else if entry.kind != Kind::Directory {
                paths.push(entry.path.clone());
            }

            applied
        });

        archive(&entries)
    }

    /// Returns `false` if the entry cannot be applied.
    fn apply(&mut self, entry: &Entry) -> bool {
        let (parent, name) = entry.path.rsplit_once('/').unwrap_or(("", &entry.path));
        let before = self.names.clone();
        let Some(parent) = self.resolve(parent) else { return false };

        let path = join(&parent, name);
        if matches!(entry.kind, Kind::Whiteout | Kind::Opaque) && !self.names.contains_key(&path) {
            // There is nothing to hide.
            self.names = before;
            return true;
        }

        let node = |kind: Kind| Node {
            mode: if matches!(kind, Kind::Symlink(_)) { 0 } else { entry.mode },
            kind,
            owner: entry.owner,
            time: entry.time,
            xattrs: entry.xattrs.clone(),
            first_name: String::new(),
        };

        match &entry.kind {
            Kind::Whiteout => self.remove(&path, true),
            Kind::Opaque => {
                let Some(path) = self.resolve(&entry.path) else { return false };
                if before.get(&path).is_none_or(|id| self.files[*id].kind != Kind::Directory) {
                    self.names = before;
                    return true;
                }
                self.remove(&path, false);
            }
            Kind::Directory => {
                let exists = self.node_at(&path).is_some_and(|known| known.kind == Kind::Directory);
                if !exists {
                    self.remove(&path, true);
                }
                self.insert(&path, node(Kind::Directory));
            }
            Kind::Link(target) => {
                let (parent, name) = target.rsplit_once('/').unwrap_or(("", target));
                let Some(parent) = self.resolve(parent) else { return false };

                let target = join(&parent, name);
                let id = self.names.get(&target).copied();
                let Some(id) = id.filter(|id| self.files[*id].kind != Kind::Directory) else { return false };

                if Path::new(&target).starts_with(&path) {
                    return false;
                }

                if !self.written.contains(&target) {
                    // As in overlayfs, copying a file up breaks its other hard links.
                    let node = self.files[id].clone();
                    self.insert(&target, node);
                }

                let id = self.names[&target];
                self.remove(&path, true);
                self.names.insert(path.clone(), id);
                self.written.extend([target, path]);
            }
            other => {
                self.remove(&path, true);
                self.insert(&path, node(other.clone()));
                self.written.insert(path);
            }
        }

        true
    }

    fn node_at(&self, path: &str) -> Option<&Node> {
        self.names.get(path).map(|id| &self.files[*id])
    }

    fn insert(&mut self, path: &str, node: Node) {
        self.files.push(node);
        self.names.insert(path.into(), self.files.len() - 1);
    }

    fn remove(&mut self, path: &str, itself: bool) {
        self.names.retain(|known, _| !(Path::new(known).starts_with(path) && (itself || known != path)));
    }

    /// Resolves the symlinks in a directory path, creating missing directories.
    fn resolve(&mut self, path: &str) -> Option<String> {
        let mut resolved = String::new();
        let mut links = 0;
        let mut pending: Vec<String> = path.split('/').rev().map(String::from).collect();
        while let Some(name) = pending.pop() {
            if name.is_empty() {
                continue;
            }

            if name == ".." {
                resolved = resolved.rsplit_once('/').map_or(String::new(), |(parent, _)| parent.into());
                continue;
            }

            let current = join(&resolved, &name);
            match self.node_at(&current).map(|node| node.kind.clone()) {
                Some(Kind::Directory) => resolved = current,
                Some(Kind::Symlink(target)) => {
                    links += 1;
                    if links > 40 {
                        return None;
                    }
                    if target.starts_with('/') {
                        resolved.clear();
                    }

                    pending.extend(target.split('/').rev().map(String::from));
                }
                Some(_) if self.written.contains(&current) => return None,
                _ => {
                    let kind = Kind::Directory;
                    let xattrs = BTreeMap::new();
                    let first_name = String::new();
                    self.insert(&current, Node { kind, mode: 0o755, owner: 0, time: 0, xattrs, first_name });
                    resolved = current;
                }
            }
        }

        Some(resolved)
    }
}

fn join(parent: &str, name: &str) -> String {
    if parent.is_empty() { name.into() } else { format!("{parent}/{name}") }
}

fn archive(entries: &[Entry]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for entry in entries {
        let mut header = tar::Header::new_gnu();
        header.set_mode(entry.mode);
        header.set_uid(entry.owner.into());
        header.set_gid(entry.owner.into());
        header.set_mtime(entry.time);
        header.set_size(0);

        let xattrs = entry.xattrs.iter().map(|(name, value)| (format!("SCHILY.xattr.{name}"), value));
        let xattrs: Vec<_> = xattrs.collect();
        if !xattrs.is_empty() {
            let xattrs = xattrs.iter().map(|(name, value)| (name.as_str(), value.as_slice()));
            archive.append_pax_extensions(xattrs).unwrap();
        }

        let (parent, name) = entry.path.rsplit_once('/').unwrap_or(("", &entry.path));
        match &entry.kind {
            Kind::File(text) => {
                header.set_size(text.len() as u64);
                archive.append_data(&mut header, &entry.path, text.as_bytes()).unwrap();
            }
            Kind::Directory => {
                header.set_entry_type(EntryType::Directory);
                archive.append_data(&mut header, &entry.path, std::io::empty()).unwrap();
            }
            Kind::Symlink(target) => {
                header.set_entry_type(EntryType::Symlink);
                archive.append_link(&mut header, &entry.path, target).unwrap();
            }
            Kind::Link(target) => {
                header.set_entry_type(EntryType::Link);
                archive.append_link(&mut header, &entry.path, target).unwrap();
            }
            Kind::Whiteout => {
                let path = join(parent, &format!(".wh.{name}"));
                archive.append_data(&mut header, path, std::io::empty()).unwrap();
            }
            Kind::Opaque => {
                let path = join(&entry.path, ".wh..wh..opq");
                archive.append_data(&mut header, path, std::io::empty()).unwrap();
            }
        }
    }

    archive.into_inner().unwrap()
}

/// A seeded random number generator (splitmix64).
pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ (mixed >> 31)) % end as u64).unwrap()
    }

    fn path(&mut self) -> String {
        let names: Vec<&str> = (0..=self.below(3)).map(|_| ["a", "b", "c"][self.below(3)]).collect();
        names.join("/")
    }
}
