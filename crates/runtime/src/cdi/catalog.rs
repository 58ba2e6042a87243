//! Finds the distinct devices in a node's CDI files. Does no I/O.
//!
//! CDI only names sets of edits: NVIDIA lists each GPU under its index, under its UUID, and within `all`. A device is
//! therefore identified by its [`Footprint`]. Entries with equal footprints are aliases, and one that contains another
//! is a group. Entries that merely overlap are distinct, like the partitions of one GPU.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::devices::ALL;
use serde::{Deserialize, Serialize};

use super::edits::{DeviceNumber, Edits};
use super::file::{LookUp, Spec};

/// The limit on the names in all files. They are published in the Node.
const MAX_NAMES: usize = 512;

/// A file's content, or why it cannot be read.
pub struct SpecText {
    pub path: PathBuf,
    /// The index of its directory.
    pub priority: usize,
    pub text: Result<String, String>,
}

/// What a device occupies on the node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Footprint {
    pub kind: String,
    parts: BTreeSet<Part>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Part {
    Node(DeviceNumber),
    /// The mounts, variables and hooks of an entry without device nodes.
    Edit(String),
}

impl Footprint {
    fn of(kind: &str, edits: &Edits) -> Footprint {
        let mut parts: BTreeSet<Part> = edits.nodes.iter().map(|node| Part::Node(node.number)).collect();

        if parts.is_empty() {
            let mounts = edits.mounts.iter().map(|mount| mount.source.display().to_string());
            let env = edits.env.iter().map(|(name, value)| format!("{name}={value}"));
            let hooks = edits.hooks.iter().map(|hook| serde_json::json!(hook).to_string());
            parts.extend(mounts.chain(env).chain(hooks).map(|edit| Part::Edit(format!("{kind} {edit}"))));
        }

        Footprint { kind: kind.into(), parts }
    }

    fn contains(&self, other: &Footprint) -> bool {
        self.kind == other.kind && self.parts.is_superset(&other.parts)
    }
}

/// One name in a file.
#[derive(Debug, PartialEq)]
struct Entry {
    name: String,
    footprint: Footprint,
    edits: Edits,
    /// The edits for all devices of its file.
    file_edits: Arc<Edits>,
}

/// What a container gets for a name.
#[derive(Debug, Default)]
pub struct Grant {
    pub footprints: Vec<Footprint>,
    pub edits: Edits,
}

#[derive(Debug, Default, PartialEq)]
pub struct Catalog {
    /// The usable entries, from the highest priority down.
    entries: Vec<Entry>,
    devices: BTreeSet<Footprint>,
    /// Also those whose devices are all unusable.
    kinds: BTreeSet<String>,
    /// The first problem of each file.
    problems: BTreeMap<PathBuf, String>,
}

/// The file that defines each kind and name, with its priority.
type Definitions = BTreeMap<(String, String), (usize, PathBuf)>;

impl Catalog {
    pub fn new(mut texts: Vec<SpecText>, look_up: LookUp<'_>) -> Catalog {
        texts.sort_by_key(|text| std::cmp::Reverse(text.priority));

        let mut catalog = Catalog::default();
        let mut definitions = Definitions::new();
        for SpecText { path, priority, text } in texts {
            match text.and_then(|text| Spec::parse(&text)) {
                Ok(spec) if definitions.len() + spec.devices.len() > MAX_NAMES => {
                    catalog.report(&path, format!("a node can have at most {MAX_NAMES} device names"));
                }
                Ok(spec) => catalog.add_file(spec, (priority, &path), &mut definitions, look_up),
                Err(problem) => catalog.report(&path, problem),
            }
        }

        let devices = catalog.entries.iter().filter(|entry| !catalog.is_group(entry));
        catalog.devices = devices.map(|entry| entry.footprint.clone()).collect();
        catalog
    }

    fn add_file(
        &mut self,
        spec: Spec,
        (priority, path): (usize, &Path),
        definitions: &mut Definitions,
        look_up: LookUp<'_>,
    ) {
        let kind = spec.kind;
        let file_edits = spec.container_edits.unwrap_or_default().resolve(look_up).map(Arc::new);

        for device in spec.devices {
            let name = device.name;
            let key = (kind.clone(), name.clone());
            if let Some((other_priority, other_path)) = definitions.get(&key) {
                if *other_priority == priority {
                    self.entries.retain(|entry| entry.name != name || entry.footprint.kind != kind);
                    self.report(
                        path,
                        format!("{kind}={name} is already defined in {}", other_path.display()),
                    );
                }
                continue;
            }
            definitions.insert(key, (priority, path.into()));

            match (file_edits.clone(), device.container_edits.resolve(look_up)) {
                (Err(problem), _) => self.report(path, problem),
                (_, Err(problem)) => self.report(path, format!("device {name}: {problem}")),
                (Ok(file_edits), Ok(edits)) => {
                    let footprint = Footprint::of(&kind, &edits);
                    if footprint.parts.is_empty() {
                        self.report(path, format!("device {name} has no deviceNodes, mounts, env or hooks"));
                    } else {
                        self.entries.push(Entry { name, footprint, edits, file_edits });
                    }
                }
            }
        }

        self.kinds.insert(kind);
    }

    fn report(&mut self, path: &Path, problem: String) {
        self.problems.entry(path.into()).or_insert(problem);
    }

    fn is_group(&self, entry: &Entry) -> bool {
        let footprint = &entry.footprint;
        let mut others = self.entries_of(&footprint.kind).filter(|other| other.name != ALL);

        others.any(|other| {
            entry.name == ALL || (*footprint != other.footprint && footprint.contains(&other.footprint))
        })
    }

    fn entries_of(&self, kind: &str) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(move |entry| entry.footprint.kind == kind)
    }

    pub fn kinds(&self) -> &BTreeSet<String> {
        &self.kinds
    }

    /// One line for each file with a problem.
    pub fn problems(&self) -> Vec<String> {
        self.problems.iter().map(|(path, problem)| format!("{}: {problem:.300}", path.display())).collect()
    }

    /// The distinct devices of a kind, in the order of their numbers.
    pub fn devices(&self, kind: &str) -> Vec<&Footprint> {
        self.devices.iter().filter(|device| device.kind == kind).collect()
    }

    pub fn has_device(&self, device: &Footprint) -> bool {
        self.devices.contains(device)
    }

    /// The names of a device and of its groups, except `all`.
    pub fn names(&self, device: &Footprint) -> BTreeSet<String> {
        let entries =
            self.entries.iter().filter(|entry| entry.name != ALL && entry.footprint.contains(device));
        entries.map(|entry| entry.name.clone()).collect()
    }

    /// Whether two pods cannot have these. An overlap is harmless only if the present files list both as devices of
    /// one kind: otherwise they may be the same hardware, under another kind or from an earlier file.
    pub fn conflicts(&self, one: &Footprint, other: &Footprint) -> bool {
        let are_siblings =
            || one != other && one.kind == other.kind && self.has_device(one) && self.has_device(other);

        !one.parts.is_disjoint(&other.parts) && !are_siblings()
    }

    /// Adds the edits of one of [`Catalog::devices`].
    pub fn add_edits(&self, device: &Footprint, edits: &mut Edits) {
        let aliases = self.entries.iter().filter(|entry| entry.footprint == *device);
        if let Some(entry) = aliases.min_by_key(|entry| entry.name == ALL) {
            entry.add_to(edits);
        }
    }

    /// `None` if the node has no such device. `all` works even if no file defines it.
    pub fn find(&self, kind: &str, name: &str) -> Option<Grant> {
        let entry = self.entries_of(kind).find(|entry| entry.name == name);

        let mut grant = Grant::default();
        for device in self.devices(kind) {
            if entry.is_some_and(|entry| entry.footprint.contains(device)) {
                grant.footprints.push(device.clone());
            } else if name == ALL {
                grant.footprints.push(device.clone());
                self.add_edits(device, &mut grant.edits);
            }
        }

        if let Some(entry) = entry {
            entry.add_to(&mut grant.edits);

            // A group may have more than its members, such as a device whose own entry is unusable.
            let mut rest = entry.footprint.clone();
            rest.parts.retain(|part| !grant.footprints.iter().any(|member| member.parts.contains(part)));
            if !rest.parts.is_empty() {
                grant.footprints.push(rest);
            }
        }

        (!grant.footprints.is_empty()).then_some(grant)
    }
}

impl Entry {
    fn add_to(&self, edits: &mut Edits) {
        edits.merge(&self.file_edits);
        edits.merge(&self.edits);
    }
}

impl Catalog {
    /// A catalog for tests, with one text for each directory. A path in /dev that ends with N is the device 60:N, and
    /// only paths that contain "missing" do not exist.
    #[doc(hidden)]
    pub fn on_fake_host(texts: &[&str]) -> Catalog {
        use super::file::HostFile;

        let look_up = |path: &Path| {
            let text = path.to_str().filter(|text| !text.contains("missing"))?;
            Some(match text.trim_start_matches(|letter: char| !letter.is_ascii_digit()).parse() {
                Ok(minor) if path.starts_with("/dev") => HostFile::Device {
                    number: DeviceNumber { is_block: false, major: 60, minor },
                    mode: 0o660,
                },
                _ => HostFile::Other,
            })
        };
        let texts = texts.iter().enumerate().map(|(priority, text)| SpecText {
            path: format!("{priority}.yaml").into(),
            priority,
            text: Ok(text.to_string()),
        });

        Catalog::new(texts.collect(), &look_up)
    }
}
