//! Computes the volumes and claims of a container's pod from its flags and its image, without I/O.
//!
//! A flag takes precedence over a VOLUME at the same path.

use std::path::Path;

use api::Object;
use api::containers::{ANONYMOUS_PREFIX, FILLED, TMPFS};
use serde_json::{Value, json};

use super::Run;
use super::mounts::{self, Mount, Source};
use super::pod::Context;
use crate::commands::containers::names;

/// A volume that a new container mounts.
pub struct VolumeRequest {
    pub name: String,
    pub is_anonymous: bool,
    /// `KEY=VALUE`; an existing volume keeps its own.
    pub labels: Vec<String>,
}

/// Validated mounts, each with a target of its own.
#[derive(Debug, Default)]
pub struct Mounts(Vec<Mount>);

impl Mounts {
    pub fn of_flags(run: &Run, context: &Context<'_>) -> Result<Mounts, String> {
        let volumes = run.volume.iter().map(|text| mounts::volume(text, context.directory));
        let long = run.mount.iter().map(|text| mounts::mount(text, context.directory));
        let mut all = Mounts::default();
        for mount in volumes.chain(long).chain(run.tmpfs.iter().map(|text| mounts::tmpfs(text))) {
            let mut mount = mount?;
            if mount.propagation == Some(mounts::BIDIRECTIONAL) && !run.privileged {
                mount.propagation = None;
                mount.warning = Some(format!(
                    "{}: shared propagation needs --privileged, so rslave is used: the container's mounts do not reach the node",
                    mount.target
                ));
            }
            match &mount.source {
                _ if all.has(&mount.target) => {
                    return Err(format!("duplicate mount point {}: remove one of the mounts", mount.target));
                }
                Source::Host { path, must_exist: true } if (context.is_missing)(path) => {
                    return Err(format!(
                        "--mount: {path} does not exist; create it, or use -v, which creates a missing directory"
                    ));
                }
                Source::Named(name) if run.reschedule => {
                    return Err(format!(
                        "volume {name} is local to one node, so its container cannot be rescheduled: omit --reschedule"
                    ));
                }
                _ => all.0.push(mount),
            }
        }
        Ok(all)
    }

    /// The first path that is mounted from the node.
    pub fn host_path(&self) -> Option<&str> {
        self.0.iter().find_map(|mount| match &mount.source {
            Source::Host { path, .. } => Some(path.as_str()),
            _ => None,
        })
    }

    fn has(&self, target: &str) -> bool {
        self.0.iter().any(|mount| mount.target == target)
    }

    /// Adds an anonymous volume for each path in the `Volumes` of an image's configuration.
    pub fn add_declared(&mut self, declared: &Value) {
        for path in declared.as_object().into_iter().flatten().map(|(path, _)| path) {
            let Ok(mut mount) = Mount::new(Source::Anonymous, &format!("/{path}")) else { continue };
            if self.has(&mount.target) {
                continue;
            }
            let persistent = |outer: &&Mount| matches!(outer.source, Source::Named(_) | Source::Host { .. });
            let target = &mount.target;
            let outer =
                self.0.iter().filter(persistent).find(|outer| Path::new(target).starts_with(&outer.target));
            mount.warning = outer.map(|outer| {
                format!(
                    "the image's VOLUME {target} gets an anonymous volume, which hides that part of the mount at {}: mount {target} itself to keep its data there",
                    outer.target
                )
            });
            self.0.push(mount);
        }
    }

    pub fn warnings(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|mount| mount.warning.as_deref())
    }

    /// Writes the mounts into the pod, and returns the volumes that it needs.
    pub fn apply(
        self,
        pod: &mut Object,
        new_name: impl Fn() -> String,
    ) -> Result<Vec<VolumeRequest>, String> {
        let (mut volumes, mut mounts, mut wanted) = (Vec::new(), Vec::new(), Vec::new());
        let (mut filled, mut tmpfs) = (Vec::new(), Vec::new());
        for (number, mount) in self.0.into_iter().enumerate() {
            let is_anonymous = mount.source == Source::Anonymous;
            let id = format!("{}{number}", if is_anonymous { ANONYMOUS_PREFIX } else { "v" });
            let mut claim = |name: String| -> Result<Value, String> {
                let volume = json!({"persistentVolumeClaim": {"claimName": names::of_object(&name)?}});
                filled.extend((!mount.no_copy).then(|| id.clone()));
                wanted.push(VolumeRequest { name, is_anonymous, labels: mount.labels.clone() });
                Ok(volume)
            };
            let mut volume = match &mount.source {
                Source::Host { path, .. } => json!({"hostPath": {"path": path}}),
                Source::Named(name) => claim(name.clone())?,
                Source::Anonymous => claim(new_name())?,
                Source::Memory => json!({"emptyDir": {"medium": "Memory"}}),
            };
            volume["name"] = json!(id);
            if let Some(size) = mount.size {
                volume["emptyDir"]["sizeLimit"] = json!(size.to_string());
            }
            tmpfs.extend(mount.tmpfs.iter().map(|option| format!("{id}:{option}")));
            let mut mounted = json!({"name": id, "mountPath": mount.target, "readOnly": mount.read_only});
            if let Some(path) = mount.sub_path {
                mounted["subPath"] = json!(path);
            }
            if let Some(mode) = mount.propagation {
                mounted["mountPropagation"] = json!(mode);
            }
            volumes.push(volume);
            mounts.push(mounted);
        }
        pod.0["spec"]["volumes"] = json!(volumes);
        pod.0["spec"]["containers"][0]["volumeMounts"] = json!(mounts);
        for (name, items) in [(FILLED, filled), (TMPFS, tmpfs)] {
            if !items.is_empty() {
                pod.set_annotation(name, &items.join(","));
            }
        }
        Ok(wanted)
    }
}
