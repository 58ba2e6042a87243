//! Decides which bind mounts of a project are volumes, and rewrites the project accordingly before its translation
//! (docs/decisions/0267-replicated-mounts.md).
//!
//! A directory that has a volume is never mounted again, because its data is outdated. If that cannot be ensured, the
//! deploy is refused.

mod mounts;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use api::bind::origin::{self, Origin, overlaps};
use api::containers::{self, NAMED, TENTATIVE_NODE};
use api::skein_v1::{DirectoryContent, DirectorySurvey};
use api::typed::PersistentVolumeClaim;
use api::{Object, bind, replication};
use serde_json::{Value, json};

use super::placement::HOSTNAME_LABEL;
use super::{STACK, digest, object_name};
use crate::driver::{self, Driver};
use mounts::{DeployedMount, Mount};
pub use mounts::{is_system_path, is_time_zone, normalize};

/// The space for each inode that `mkfs.ext4` creates.
const BYTES_PER_FILE: u64 = 16 << 10;

/// What the plan needs to know besides the project.
#[derive(Clone, Copy)]
pub struct Setting<'a> {
    pub stack: &'a str,
    /// The project's folder, as it appears in the sources of its mounts. Empty if it has none.
    pub folder: &'a Path,
    /// The node that has that folder.
    pub node: Option<&'a str>,
    pub workloads: &'a [Object],
    /// The stack's claims.
    pub claims: &'a [Object],
}

/// What the user has asked for.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub size: u64,
    pub class: &'a str,
    /// Bind mounts under these are replaced like those in the project's folder.
    pub paths: &'a [PathBuf],
}

pub struct Plan<'a> {
    setting: Setting<'a>,
    mounts: Vec<Mount>,
    deployed_mounts: Vec<DeployedMount<'a>>,
    pub volumes: Vec<Volume>,
    pub warnings: Vec<String>,
}

/// A volume that replaces the bind mounts of a directory or a file.
#[derive(Debug)]
pub struct Volume {
    pub claim: Object,
    pub origin: Origin,
    pub is_new: bool,
    /// A deployed workload mounts it or its directory.
    pub is_in_use: bool,
    /// The paths by which the project may name the directory, starting with that in its current folder.
    pub roots: Vec<PathBuf>,
}

/// A directory that gets a volume if its survey allows that.
#[derive(Debug)]
pub struct Candidate {
    root: PathBuf,
    /// `None` if no node has it.
    pub node: Option<String>,
    /// The project's folder on that node.
    folder: PathBuf,
    is_in_use: bool,
}

impl Volume {
    pub fn is_filled(&self) -> bool {
        origin::is_filled(&self.claim)
    }

    /// Where a mount's source is in the volume.
    fn sub_path<'a>(&'a self, mount: &'a Mount) -> Option<&'a Path> {
        let rest = self.roots.iter().find_map(|root| mount.source.strip_prefix(root).ok())?;
        Some(self.origin.file_name().map_or(rest, Path::new))
    }
}

/// The host paths that a project mounts.
pub fn sources(project: &Value) -> Vec<PathBuf> {
    mounts::of_project(project).into_iter().map(|mount| mount.source).collect()
}

/// The size of a volume that is sure to hold this data, besides the file system's own structures.
pub fn required_size(allocated_bytes: u64, files: u64) -> u64 {
    let journal_bytes = (allocated_bytes / 4).min(128 << 20) + (8 << 20);
    let bytes = allocated_bytes + allocated_bytes / 16 + journal_bytes;
    replication::rounded_size(bytes.max(files * BYTES_PER_FILE))
}

impl<'a> Plan<'a> {
    /// Starts with the volumes that the stack has. Errors are messages for the user.
    pub fn new(project: &Value, setting: Setting<'a>) -> Result<Plan<'a>, String> {
        let mut plan = Plan {
            setting,
            mounts: mounts::of_project(project),
            deployed_mounts: mounts::of_workloads(setting.workloads),
            volumes: Vec::new(),
            warnings: Vec::new(),
        };

        for claim in setting.claims {
            if let Some(origin) = Origin::of(claim) {
                plan.keep(claim, origin)?;
            }
        }

        plan.check_no_volume_is_dropped()?;
        Ok(plan)
    }

    fn keep(&mut self, claim: &Object, origin: Origin) -> Result<(), String> {
        let name = claim.name();
        let mut roots = vec![normalize(&self.setting.folder.join(&origin.source))];
        roots.extend([&origin.path, &origin.real_path].map(PathBuf::from));
        roots.retain(|root| root.is_absolute());

        let is_in_use = self.deployed_mounts.iter().any(|deployed| {
            deployed.claim == name || deployed.host_path.is_some_and(|path| origin.contains(path))
        });
        let volume = Volume { claim: claim.clone(), origin, is_new: false, is_in_use, roots };
        let path = &volume.origin.path;

        let mut is_mounted = false;
        for mount in &self.mounts {
            if !volume.roots.iter().any(|root| overlaps(&mount.source, root)) {
                continue;
            }

            if volume.sub_path(mount).is_none() {
                return Err(format!(
                    "service {} mounts {}, but the data of {path} is in volume {name}: mount the directories in it separately",
                    mount.service,
                    mount.source.display()
                ));
            }
            if let Some(why) = &mount.obstacle {
                return Err(format!("the data of {path} is in volume {name}, but {why}: remove that mount"));
            }
            if self.is_ambiguous(&volume, mount) {
                return Err(format!(
                    "volume {name} has the data of {path}, which was {} in the project's earlier folder. Service {} would get it \
                     instead of {}: deploy from the earlier folder, or rename that directory",
                    volume.origin.source,
                    mount.service,
                    mount.source.display()
                ));
            }
            is_mounted = true;
        }

        if !is_mounted {
            self.warnings
                .push(format!("volume {name} has the data of {path}, which no service mounts any more"));
        } else if claim.is_deleting() {
            return Err(format!("volume {name} of {path} is being deleted: deploy again once it is gone"));
        } else {
            self.volumes.push(volume);
        }

        Ok(())
    }

    /// Whether a mount matches a volume only by its relative path, although the stack treats the two as different
    /// directories.
    fn is_ambiguous(&self, volume: &Volume, mount: &Mount) -> bool {
        let has_volume = |deployed: &DeployedMount<'_>| {
            deployed.is_replaced_by(mount) && deployed.claim == volume.claim.name()
        };
        if volume.origin.contains(&mount.source) || self.deployed_mounts.iter().any(has_volume) {
            return false;
        }

        let is_origin_mounted = self.mounts.iter().any(|other| volume.origin.contains(&other.source));
        let is_in_use = self.deployed_mounts.iter().any(|deployed| deployed.host_path == Some(&mount.source));
        let has_own_volume =
            self.setting.claims.iter().filter_map(Origin::of).any(|other| other.contains(&mount.source));

        is_origin_mounted || is_in_use || has_own_volume
    }

    /// A source can depend on the user and on variables, so a service could lose its data without any edit.
    fn check_no_volume_is_dropped(&self) -> Result<(), String> {
        let stack = self.setting.stack;
        let prefix = name_prefix(stack);
        let is_named_volume = |name: &str| {
            self.setting.claims.iter().any(|claim| claim.name() == name && Origin::of(claim).is_none())
        };

        for mount in self.remaining_mounts() {
            let mut previous = self.deployed_mounts.iter().filter(|deployed| deployed.is_replaced_by(mount));
            if let Some(deployed) = previous
                .find(|deployed| deployed.claim.starts_with(&prefix) && !is_named_volume(deployed.claim))
            {
                return Err(format!(
                    "service {} would get {} instead of its data in volume {}: restore the mount's source, or run 'skein stack rm {stack}' first",
                    mount.service,
                    mount.source.display(),
                    deployed.claim
                ));
            }
        }

        Ok(())
    }

    fn remaining_mounts(&self) -> impl Iterator<Item = &Mount> {
        self.mounts.iter().filter(|mount| self.volumes.iter().all(|volume| volume.sub_path(mount).is_none()))
    }

    /// The outermost directories that are written to and have no volume yet.
    pub fn candidates(&mut self, request: Request<'_>) -> Result<Vec<Candidate>, String> {
        let is_selected = |source: &&Path| {
            let is_named = request.paths.iter().any(|path| source.starts_with(path));
            (is_named || source.starts_with(self.setting.folder))
                && !is_system_path(source)
                && !is_time_zone(source)
        };
        let sources: BTreeSet<&Path> =
            self.remaining_mounts().map(|mount| mount.source.as_path()).filter(is_selected).collect();

        let is_outermost = |source: &Path| source.ancestors().skip(1).all(|parent| !sources.contains(parent));
        let is_written = |root: &Path| {
            self.mounts.iter().any(|mount| !mount.is_read_only && mount.source.starts_with(root))
        };
        let roots: Vec<PathBuf> =
            sources.iter().filter(|root| is_outermost(root) && is_written(root)).map(PathBuf::from).collect();

        let mut candidates = Vec::new();
        for root in roots {
            match self.obstacle(&root) {
                Some(why) => self.leave(&root, &why),
                None => candidates.push(self.locate(root)?),
            }
        }

        Ok(candidates)
    }

    /// Names a mount that would keep showing the directory.
    fn obstacle(&self, root: &Path) -> Option<String> {
        self.mounts.iter().filter(|mount| overlaps(&mount.source, root)).find_map(|mount| {
            if mount.source.starts_with(root) {
                return mount.obstacle.clone();
            }
            Some(format!("service {} mounts {}, which contains it", mount.service, mount.source.display()))
        })
    }

    fn leave(&mut self, root: &Path, why: &str) {
        self.warnings.push(format!("{} is not replicated, and stays a bind mount: {why}", root.display()));
    }

    /// The data is where the deployed services have it, whichever machine and folder this deploy runs in.
    fn locate(&self, root: PathBuf) -> Result<Candidate, String> {
        let mounts: Vec<&Mount> =
            self.mounts.iter().filter(|mount| mount.source.starts_with(&root)).collect();

        let mut locations = BTreeSet::new();
        for deployed in &self.deployed_mounts {
            let Some((node, path)) = deployed.node.zip(deployed.host_path) else { continue };

            if path.starts_with(&root) {
                locations.insert((node, self.setting.folder));
            } else if let Some(mount) = mounts.iter().find(|mount| deployed.is_replaced_by(mount)) {
                locations.insert((node, self.deployed_folder(mount, path)?));
            }
        }

        if let [(first, _), (second, _), ..] = Vec::from_iter(&locations)[..] {
            return Err(format!(
                "the services use different copies of {}, on {first} and on {second}: give each its own path",
                root.display()
            ));
        }
        if let Some((node, folder)) = locations.pop_first() {
            return Ok(Candidate { root, node: Some(node.into()), folder: folder.into(), is_in_use: true });
        }

        let pinned_node = |mount: &Mount| {
            let mut deployed_mounts = self.deployed_mounts.iter();
            deployed_mounts
                .find(|deployed| deployed.is_of_service(mount) && deployed.host_path.is_some())?
                .node
        };
        let nodes: BTreeSet<&str> =
            mounts.iter().filter_map(|mount| mount.node.as_deref().or(pinned_node(mount))).collect();
        if nodes.len() > 1 {
            return Err(format!(
                "services on different nodes mount {}: give each its own path",
                root.display()
            ));
        }

        let node = nodes.first().copied().or(self.setting.node).map(String::from);
        Ok(Candidate { root, node, folder: self.setting.folder.into(), is_in_use: false })
    }

    /// The project's folder at the deploy that gave a mount this path.
    fn deployed_folder(&self, mount: &Mount, path: &'a Path) -> Result<&'a Path, String> {
        let rest = mount.source.strip_prefix(self.setting.folder).ok().filter(|rest| path.ends_with(rest));

        rest.and_then(|rest| path.ancestors().nth(rest.components().count())).ok_or_else(|| {
            format!(
                "service {} has its data in {}, but the file now names {}: restore that, or deploy once without --replicate-mounts",
                mount.service,
                path.display(),
                mount.source.display()
            )
        })
    }

    /// A path of the project on the candidate's node.
    fn on_node(&self, candidate: &Candidate, path: &Path) -> String {
        let rest = path.strip_prefix(self.setting.folder);
        rest.map_or(path.into(), |rest| normalize(&candidate.folder.join(rest))).display().to_string()
    }

    /// The candidate's path on its node, and the others whose links [`Plan::add`] must know.
    pub fn paths_to_survey(&self, candidate: &Candidate, request: Request<'_>) -> (String, Vec<String>) {
        let paths = self.mounts.iter().map(|mount| &mount.source).chain(request.paths).map(PathBuf::as_path);
        let other_paths = paths.chain([self.setting.folder]).map(|path| self.on_node(candidate, path));

        (self.on_node(candidate, &candidate.root), other_paths.collect())
    }

    /// Gives a candidate its volume, unless the survey shows that it must stay a bind mount.
    pub fn add(
        &mut self,
        candidate: Candidate,
        request: Request<'_>,
        survey: &DirectorySurvey,
    ) -> Result<Option<&Volume>, String> {
        let obstacle = match &survey.content {
            DirectoryContent::Unsuitable(why) => Some(why.clone()),
            _ => self.link_obstacle(&candidate, request, survey),
        };
        if let Some(why) = obstacle {
            self.leave(&candidate.root, &why);
            return Ok(None);
        }

        let path = self.on_node(&candidate, &candidate.root);
        let origin = Origin {
            source: mounts::relative(self.setting.folder, &candidate.root),
            node: candidate.node.unwrap_or_default(),
            real_path: survey.real_paths.get(&path).unwrap_or(&path).clone(),
            path,
            is_file: matches!(survey.content, DirectoryContent::Present { is_file: true, .. }),
            digest: None,
        };

        let is_missing = survey.content == DirectoryContent::Missing;
        if is_missing && candidate.is_in_use {
            return Err(format!(
                "the stack uses {} on node {}, which no longer exists: if you have moved it, deploy once without --replicate-mounts",
                origin.path, origin.node
            ));
        }

        let claim = new_claim(self.setting.stack, &origin, request, is_missing)?;
        let roots = vec![candidate.root];
        self.volumes.push(Volume { claim, origin, is_new: true, is_in_use: candidate.is_in_use, roots });
        Ok(self.volumes.last())
    }

    /// Links must not widen what the user has selected, nor make mounts share files differently than their paths say.
    fn link_obstacle(
        &self,
        candidate: &Candidate,
        request: Request<'_>,
        survey: &DirectorySurvey,
    ) -> Option<String> {
        let resolve = |path: &Path| {
            let path = self.on_node(candidate, path);
            PathBuf::from(survey.real_paths.get(&path).unwrap_or(&path))
        };

        let real_root = resolve(&candidate.root);
        let mut selected_paths = request.paths.iter().map(PathBuf::as_path).chain([self.setting.folder]);
        if is_system_path(&real_root) {
            return Some(format!("it leads to {}, which belongs to the node", real_root.display()));
        }
        if !selected_paths.any(|path| real_root.starts_with(resolve(path))) {
            return Some(format!("it leads to {0}; add --replicate-path {0}", real_root.display()));
        }

        let mount = self.mounts.iter().find(|mount| match mount.source.strip_prefix(&candidate.root) {
            Ok(rest) => resolve(&mount.source) != real_root.join(rest),
            Err(_) => overlaps(&resolve(&mount.source), &real_root),
        })?;
        Some(format!(
            "a symbolic link connects it with {}; mount the link's target instead",
            mount.source.display()
        ))
    }

    /// Call this once the candidates are added: a path may only be the target of a link.
    pub fn warn_about_unused_paths(&mut self, request: Request<'_>) {
        for path in request.paths {
            let origins = self.volumes.iter().map(|volume| Path::new(&volume.origin.real_path));
            let mut sources = self.mounts.iter().map(|mount| mount.source.as_path()).chain(origins);

            if !sources.any(|source| source.starts_with(path) && !is_system_path(source)) {
                let path = path.display();
                self.warnings
                    .push(format!("--replicate-path {path} has no effect: no service keeps data there"));
            }
        }
    }

    /// Replaces the bind mounts with mounts of external volumes.
    pub fn rewrite(&self, project: &mut Value) {
        for volume in &self.volumes {
            let name = volume.claim.name();
            project["volumes"][name] = json!({"name": name, "external": true});

            for mount in &self.mounts {
                let Some(sub_path) = volume.sub_path(mount) else { continue };

                // Like a bind mount, it hides the image's files.
                let mut options = json!({"nocopy": true});
                if sub_path != Path::new("") {
                    options["subpath"] = json!(sub_path.display().to_string().replace('$', "$$"));
                }

                let item = &mut project["services"][&mount.service]["volumes"][mount.index];
                *item = json!({
                    "type": "volume", "source": name, "target": item["target"], "read_only": mount.is_read_only, "volume": options,
                });
            }
        }
    }
}

/// The volumes' objects as the translation must see them, in front of the stored ones. If `request` is given, this
/// deploy fills them.
pub fn expected_objects(volumes: &[Volume], request: Option<Request<'_>>) -> Vec<Object> {
    let mut objects = Vec::new();
    for volume in volumes {
        let mut claim = volume.claim.clone();
        if volume.is_filled() {
            objects.push(claim);
            continue;
        }

        let name = volume.claim.name();
        let rule = json!({"key": HOSTNAME_LABEL, "operator": "In", "values": [volume.origin.node]});
        let mut spec =
            json!({"nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}}});
        if request.is_some_and(|request| request.class == replication::CLASS) {
            spec["csi"] = json!({"driver": replication::PROVISIONER});
        }

        for annotation in [bind::ANNOTATION, TENTATIVE_NODE] {
            claim.edit_meta().annotations().key(annotation).remove();
        }
        PersistentVolumeClaim::edit(&mut claim).spec().volume_name().set(name);

        objects.push(claim);
        objects.push(Object(json!({"kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec})));
    }

    objects
}

fn name_prefix(stack: &str) -> String {
    format!("{}-mount-", object_name(stack))
}

/// A bind volume on the origin's node, or the final volume if there is nothing to copy.
fn new_claim(stack: &str, origin: &Origin, request: Request<'_>, is_missing: bool) -> Result<Object, String> {
    let last_part = origin.source.rsplit('/').next().unwrap_or_default().to_lowercase();
    let hint: String = last_part.chars().filter(char::is_ascii_alphanumeric).take(16).collect();
    let name = format!("{}{hint}-{}", name_prefix(stack), digest(&origin.source));

    let mut claim = containers::claim(&name, NAMED);
    claim.set_label(STACK, stack);
    origin.store(&mut claim);

    Driver::Replicated.request(&mut claim, &driver::size_options(request.size))?;
    if is_missing {
        PersistentVolumeClaim::edit(&mut claim).spec().storage_class_name().set(request.class);
    } else {
        let options =
            [("o".into(), "bind".into()), ("device".into(), origin.directory().display().to_string())];
        bind::request(&mut claim, &options.into())?;
        claim.set_annotation(TENTATIVE_NODE, &origin.node);
    }

    Ok(claim)
}
