//! Counts what a node holds: files, kernel objects, and the agent's memory, tasks, metric series and store keys.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::SoakError;
use crate::Host;

const SCRIPT: &str = include_str!("census.sh");
const DATA_DIRECTORY: &str = "/var/lib/skein";
pub(super) const STORE_DIRECTORY: &str = "/var/lib/skein/store";
/// The scope of the disk usage that no shortened timer bounds. Image data is protected for an hour, and the Raft log is
/// cut by size.
pub(super) const IMAGES_AND_STORE: &str = "image data and the store";

/// What outlives the operation that made it, by the rules of docs/reference/retention.md, and the minutes after which
/// a soak's rate of operations no longer makes it grow. Everything else must be gone once its objects are deleted.
const RETAINED: &[(Kind, &str, u64)] = &[
    (Kind::StoreKeys, "o/core/events/", 60),
    (Kind::StoreKeys, "c/volume-moves/", 15),
    (Kind::StoreKeys, "c/stack-state/", 1),
    (Kind::StoreKeys, "c/stack-undo/", 1),
    // These two are fixed sets of keys, each created when a name first hashes to it.
    (Kind::StoreKeys, "a/containers/", 60),
    (Kind::StoreKeys, "a/references/", 60),
    (Kind::Files, "/var/lib/skein/blobs", 60),
    (Kind::Files, "/var/lib/skein/layers", 60),
    (Kind::Files, "/var/lib/skein/pods/.deleted", 10),
    (Kind::Files, "/var/lib/skein/restic/cache", 15),
    (Kind::Files, STORE_DIRECTORY, 60),
    (Kind::DiskBytes, "", 60),
    (Kind::DiskBytes, IMAGES_AND_STORE, 60),
    (Kind::HeapBytes, "", 60),
];

/// What those rules limit by number instead of by age. The history has 1,000 entries and a summary.
const LIMITED: &[(Kind, &str, u64)] = &[
    (Kind::StoreKeys, "history/", 1001),
    (Kind::StoreKeys, "removed/", 1000),
    // Work in progress may use a view of the store for this long. A task that waits must hold none.
    (Kind::OldViewSeconds, "", 10),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    HeapBytes,
    DiskBytes,
    Tasks,
    OldViewSeconds,
    Threads,
    Descriptors,
    Processes,
    Mounts,
    Cgroups,
    Interfaces,
    Addresses,
    Routes,
    Rules,
    Files,
    StoreKeys,
    MetricSeries,
}

const KINDS: [(Kind, &str); 16] = [
    (Kind::HeapBytes, "heap bytes"),
    (Kind::DiskBytes, "disk bytes"),
    (Kind::Tasks, "tasks"),
    (Kind::OldViewSeconds, "age of the oldest view"),
    (Kind::Threads, "threads"),
    (Kind::Descriptors, "descriptors"),
    (Kind::Processes, "processes"),
    (Kind::Mounts, "mounts"),
    (Kind::Cgroups, "cgroups"),
    (Kind::Interfaces, "interfaces"),
    (Kind::Addresses, "addresses"),
    (Kind::Routes, "routes"),
    (Kind::Rules, "rules"),
    (Kind::Files, "files"),
    (Kind::StoreKeys, "store keys"),
    (Kind::MetricSeries, "metric series"),
];

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Resource {
    pub kind: Kind,
    /// A directory, a prefix of keys or a metric's name. Empty for the other kinds, and for the total disk usage.
    pub scope: String,
}

impl Resource {
    /// How long it may grow without being a leak.
    pub fn retention(&self) -> Duration {
        let rule = RETAINED.iter().find(|(kind, scope, _)| *kind == self.kind && *scope == self.scope);
        rule.map_or(Duration::ZERO, |(_, _, minutes)| Duration::from_mins(*minutes))
    }

    /// The amount up to which it may grow on a node without being a leak.
    pub fn limit(&self) -> Option<u64> {
        let rule = LIMITED.iter().find(|(kind, scope, _)| *kind == self.kind && *scope == self.scope);
        rule.map(|(_, _, limit)| *limit)
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = KINDS.iter().find(|(kind, _)| *kind == self.kind).map_or("", |(_, name)| name);
        if self.scope.is_empty() { f.write_str(name) } else { write!(f, "{name} in {}", self.scope) }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Census(BTreeMap<Resource, u64>);

impl Census {
    /// The host's agent must run with `SKEIN_CENSUS=1`.
    pub fn of(host: &Host) -> Result<Census, SoakError> {
        let agent = host.agent_pid()?.unwrap_or(0).to_string();
        let census =
            Census::parse(&host.run_ok(["bash", "-c", SCRIPT, "census", &agent, &host.cgroup_parent()])?);

        // What could not be listed would never grow.
        for (kind, name) in KINDS {
            if !census.resources().any(|resource| resource.kind == kind) {
                return Err(SoakError::IncompleteCensus { node: host.name().into(), resource: name });
            }
        }

        Ok(census)
    }

    /// The sum over several nodes.
    pub fn total(parts: impl IntoIterator<Item = Census>) -> Census {
        let mut total = Census::default();
        for (resource, amount) in parts.into_iter().flat_map(|Census(amounts)| amounts) {
            total.add(resource.kind, &resource.scope, amount);
        }
        total
    }

    pub fn resources(&self) -> impl Iterator<Item = &Resource> {
        self.0.keys()
    }

    pub fn amount(&self, resource: &Resource) -> u64 {
        self.0.get(resource).copied().unwrap_or(0)
    }

    fn parse(text: &str) -> Census {
        let mut census = Census::default();

        for (name, item) in text.lines().filter_map(|line| line.split_once('\t')) {
            match KINDS.iter().find(|(_, known)| *known == name) {
                Some((Kind::Files, _)) => census.add(Kind::Files, &directory_of(item), 1),
                Some((Kind::MetricSeries, _)) => census.add_series(item),
                Some((Kind::DiskBytes, _)) => census.add_disk_usage(item),
                Some((kind, _)) => census.add(*kind, "", 1),
                None => {}
            }
        }

        census
    }

    fn add_disk_usage(&mut self, line: &str) {
        let Some((bytes, directory)) = line.split_once('\t') else { return };
        let Ok(bytes) = bytes.parse::<u64>() else { return };

        self.add(Kind::DiskBytes, "", bytes);
        if directory != DATA_DIRECTORY {
            self.add(Kind::DiskBytes, IMAGES_AND_STORE, bytes);
        }
    }

    fn add_series(&mut self, line: &str) {
        let name = line.split(['{', ' ']).next().unwrap_or_default();
        self.add(Kind::MetricSeries, name, 1);

        let kind = match name {
            "skein_census_heap_bytes" => Kind::HeapBytes,
            "skein_census_tasks" => Kind::Tasks,
            "skein_census_oldest_view_age_seconds" => Kind::OldViewSeconds,
            "skein_census_store_keys" => Kind::StoreKeys,
            _ => return,
        };

        let label_value = line.split('"').nth(1).unwrap_or_default();
        if let Some(Ok(amount)) = line.rsplit(' ').next().map(str::parse::<f64>) {
            self.add(kind, label_value, amount as u64);
        }
    }

    fn add(&mut self, kind: Kind, scope: &str, amount: u64) {
        *self.0.entry(Resource { kind, scope: scope.into() }).or_default() += amount;
    }
}

/// The directory under which a file is counted. Its name must not vary, or each leaked file would be a resource of its own.
fn directory_of(path: &str) -> String {
    let mut retained = RETAINED.iter().filter(|(kind, ..)| *kind == Kind::Files).map(|(_, scope, _)| *scope);
    if let Some(directory) = retained.find(|directory| path.starts_with(directory)) {
        return directory.into();
    }

    // A leaked directory at this depth is still noticed, because it counts for its parent.
    let depth = if path.starts_with("/var/lib/") { 4 } else { 3 };
    let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
    parent.split('/').take(depth + 1).collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_are_counted_by_directory_prefix_and_metric() {
        let census = Census::parse(
            "files\t/run/skein/pods/a/tenant-1\nfiles\t/run/skein/pods/b\nfiles\t/var/lib/skein/pods/.deleted/a/b\n\
             mounts\ttmpfs /run\nmetric series\tskein_census_store_keys{prefix=\"m/\"} 3.0\n",
        );

        let lines = census.resources().map(|resource| format!("{} {resource}", census.amount(resource)));
        assert_eq!(
            Vec::from_iter(lines),
            [
                "1 mounts",
                "2 files in /run/skein/pods",
                "1 files in /var/lib/skein/pods/.deleted",
                "3 store keys in m/",
                "1 metric series in skein_census_store_keys",
            ]
        );
    }

    #[test]
    fn disk_usage_is_the_sum_of_its_parts() {
        let census = Census::parse(
            "disk bytes\t100\t/var/lib/skein/blobs\ndisk bytes\t20\t/var/lib/skein/store\ndisk bytes\t3\t/var/lib/skein\n",
        );
        let amount = |scope: &str| census.amount(&Resource { kind: Kind::DiskBytes, scope: scope.into() });

        assert_eq!([amount(""), amount(IMAGES_AND_STORE)], [123, 120]);
    }
}
