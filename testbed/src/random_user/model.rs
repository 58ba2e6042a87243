//! What the user should have after the commands so far: one stack, one set of manifests, and their images and data.

use std::collections::BTreeMap;

pub const NODE_COUNT: usize = 3;
pub const STACK: &str = "shop";
/// The Deployment of the set.
pub const SITE: &str = "site";

/// What a step must know about its run.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    pub has_faults: bool,
    pub is_replicated: bool,
}

/// The numbers that the user has written to each volume.
pub type Marks = BTreeMap<String, Vec<u32>>;

#[derive(Debug, Clone, Default)]
pub struct Model {
    /// The version that each tag names. Other tags may exist, but the user does not rely on them.
    pub tags: BTreeMap<String, u32>,
    pub services: BTreeMap<String, Service>,
    pub site: Option<Site>,
    pub volumes: Marks,
    /// That of removed services, until it is pruned.
    pub spare_storage: Vec<Storage>,
    /// By their numbers. The cluster may list more.
    pub backups: BTreeMap<u32, Marks>,
    /// Those that run pods.
    pub nodes: Vec<String>,
    pub witness: Option<String>,
    pub added_node_count: usize,
    /// A dry run precedes each deploy and apply.
    pub previews: bool,
    /// What no later step may harm, by name, each with a shell line that succeeds while it works.
    pub bystanders: BTreeMap<&'static str, String>,
    last_number: u32,
}

#[derive(Debug, Clone)]
pub struct Service {
    /// This and the next three are in the Compose file.
    pub tag: String,
    pub config: u32,
    pub replicas: u32,
    pub storage: Storage,
    /// `None` before its first deploy.
    pub running: Option<Revision>,
    /// What `rollout undo` restores, if the user can know that.
    pub previous: Option<Revision>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revision {
    pub tag: String,
    pub version: u32,
    pub config: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Storage {
    None,
    Named(String),
    /// One volume for each slot, with this prefix.
    Slots(String),
}

/// A plain Deployment, whose pods run what their tag names when they start.
#[derive(Debug, Clone)]
pub struct Site {
    pub current: SiteRevision,
    pub previous: Option<SiteRevision>,
}

#[derive(Debug, Clone)]
pub struct SiteRevision {
    pub tag: String,
    pub config: u32,
    /// The user has not deleted its ConfigMap.
    pub has_config: bool,
}

/// What the pods of one Deployment should report.
#[derive(Debug, Clone)]
pub struct Expectation {
    pub deployment: String,
    /// The label that only its pods have.
    pub label: (&'static str, String),
    pub replicas: usize,
    pub version: u32,
    pub config: u32,
    /// Of the volumes that they mount.
    pub marks: Marks,
    /// The user has deleted something that a new pod needs.
    pub is_doomed: bool,
}

impl Storage {
    /// The volumes of this many replicas.
    pub fn volumes(&self, replicas: u32) -> Vec<String> {
        match self {
            Storage::Named(name) if replicas > 0 => vec![name.clone()],
            Storage::Slots(prefix) => (1..=replicas).map(|slot| format!("{prefix}{slot}")).collect(),
            Storage::Named(_) | Storage::None => Vec::new(),
        }
    }

    pub fn max_replicas(&self) -> u32 {
        if matches!(self, Storage::Named(_)) { 1 } else { 3 }
    }
}

impl Model {
    pub fn new() -> Model {
        Model { nodes: (1..=NODE_COUNT).map(|number| format!("host{number}")).collect(), ..Model::default() }
    }

    /// For a name, a version, a configuration or a mark.
    pub fn next_number(&mut self) -> u32 {
        self.last_number += 1;
        self.last_number
    }

    pub fn mounted_volumes(&self) -> Vec<String> {
        self.services.values().flat_map(|service| service.storage.volumes(service.replicas)).collect()
    }

    pub fn can_start(&self, revision: &SiteRevision) -> bool {
        revision.has_config && self.tags.contains_key(&revision.tag)
    }

    /// Whether a workload names a tag now, or would after a rollback.
    pub fn is_in_a_recent_revision(&self, tag: &str) -> bool {
        let revisions =
            self.services.values().flat_map(|service| service.running.iter().chain(&service.previous));
        let site_revisions = self.site.iter().flat_map(|site| site.previous.iter().chain([&site.current]));

        revisions
            .map(|revision| &revision.tag)
            .chain(site_revisions.map(|revision| &revision.tag))
            .any(|own| own == tag)
    }

    pub fn stack_expectations(&self) -> Vec<Expectation> {
        let mut expectations = Vec::new();
        for (name, service) in &self.services {
            let Some(running) = &service.running else { continue };
            let with_marks =
                |volume: String| (volume.clone(), self.volumes.get(&volume).cloned().unwrap_or_default());

            expectations.push(Expectation {
                deployment: format!("{STACK}-{name}"),
                label: ("skein.dev/service", name.clone()),
                replicas: service.replicas as usize,
                version: running.version,
                config: running.config,
                marks: service.storage.volumes(service.replicas).into_iter().map(with_marks).collect(),
                is_doomed: false,
            });
        }

        expectations
    }

    /// For pods that start now.
    pub fn site_expectation(&self) -> Option<Expectation> {
        let current = &self.site.as_ref()?.current;

        Some(Expectation {
            deployment: SITE.into(),
            label: ("app", SITE.into()),
            replicas: 2,
            version: self.tags.get(&current.tag).copied().unwrap_or(0),
            config: current.config,
            marks: Marks::new(),
            is_doomed: !self.can_start(current),
        })
    }
}
