//! Computes the volumes and claims of a container's pod from the request and the image.
//!
//! A requested mount takes precedence over one from `--volumes-from`, and both over a VOLUME at the same path.

use std::path::Path;

use api::Object;
use api::containers::process::Process;
use api::containers::{ANONYMOUS_PREFIX, FILLED, TMPFS, names};
use serde_json::{Value, json};

use super::{Draft, take_list};
use crate::driver::Driver;
use crate::mounts::{self, Mount, Source};

/// A volume that a new container mounts.
#[derive(Debug)]
pub struct VolumeRequest {
    pub name: String,
    pub is_anonymous: bool,
    /// `KEY=VALUE`; an existing volume keeps its own.
    pub labels: Vec<String>,
    pub driver: Driver,
    pub options: api::nfs::DriverOptions,
}

/// Validated mounts, each with a target of its own.
#[derive(Debug, Default)]
struct Mounts(Vec<Mount>);

pub(super) fn translate(draft: &mut Draft<'_>) -> Result<(), String> {
    let binds = take_list(&mut draft.host.binds).into_iter().map(|text| {
        if text.starts_with(['.', '~']) {
            Err(format!("invalid bind mount {text:?}: its source must be an absolute path"))
        } else {
            mounts::volume(&text, "/")
        }
    });
    let long_form_mounts = take_long_form_mounts(draft)?.into_iter().map(Ok);
    let mut tmpfs: Vec<_> = draft.host.tmpfs.take().into_iter().flatten().collect();
    tmpfs.sort();
    let tmpfs = tmpfs.into_iter().map(|(path, options)| mounts::tmpfs(&format!("{path}:{options}")));

    let mut all_mounts = Mounts::default();
    for mount in binds.chain(long_form_mounts).chain(tmpfs) {
        all_mounts.add(mount?, draft)?;
    }

    for text in take_list(&mut draft.host.volumes_from) {
        let (container, mode) = text.split_once(':').unwrap_or((&text, "rw"));
        if !matches!(mode, "ro" | "rw") {
            return Err(format!("invalid --volumes-from {text:?}: use NAME, NAME:ro or NAME:rw"));
        }

        for mount in inheritable_mounts(&draft.colocate_with("--volumes-from", container)?, mode == "ro") {
            if !all_mounts.has_target(&mount.target) {
                all_mounts.add(mount, draft)?;
            }
        }
        draft.result.form.volumes_from.push(text);
    }

    let mut declared_paths = take_list(&mut draft.config.volumes);
    declared_paths.sort();
    declared_paths.extend(
        draft.context.image["Volumes"].as_object().into_iter().flat_map(|paths| paths.keys().cloned()),
    );
    all_mounts.add_declared(&declared_paths);

    draft.result.warnings.extend(all_mounts.0.iter().filter_map(|mount| mount.warning.clone()));
    draft.result.volumes = all_mounts.write_to_pod(&mut draft.result.pod, draft.context.new_volume_name)?;

    Ok(())
}

fn take_long_form_mounts(draft: &mut Draft<'_>) -> Result<Vec<Mount>, String> {
    let requested = take_list(&mut draft.host.mounts);
    let mounts = requested.iter().map(mounts::of_request).collect::<Result<Vec<_>, _>>()?;

    for mount in &mounts {
        draft.result.form.long_mounts.insert(mount.target.clone());
        if matches!(mount.source, Source::Host { must_exist: false, .. }) {
            draft.result.form.creating_mounts.insert(mount.target.clone());
        }
    }

    Ok(mounts)
}

/// The bind mounts and volumes of another container, without its devices.
pub(crate) fn inheritable_mounts(container: &Object, all_read_only: bool) -> Vec<Mount> {
    let devices = Process::of(container).unwrap_or_default().devices;
    let mounts = container.list("/spec/containers/0/volumeMounts").iter().filter_map(|volume_mount| {
        let volume =
            container.list("/spec/volumes").iter().find(|volume| volume["name"] == volume_mount["name"])?;
        let source = match volume["hostPath"]["path"].as_str() {
            _ if devices.iter().any(|device| volume_mount["name"] == device.volume) => return None,
            Some(path) => Source::Host { path: path.into(), must_exist: false },
            None => Source::Named(volume["persistentVolumeClaim"]["claimName"].as_str()?.into()),
        };

        let read_only = all_read_only || volume_mount["readOnly"] == true;
        let sub_path = volume_mount["subPath"].as_str().map(String::from);
        Some(Mount {
            read_only,
            sub_path,
            no_copy: true,
            ..Mount::new(source, volume_mount["mountPath"].as_str()?).ok()?
        })
    });

    mounts.collect()
}

impl Mounts {
    fn add(&mut self, mut mount: Mount, draft: &Draft<'_>) -> Result<(), String> {
        if mount.propagation == Some(mounts::BIDIRECTIONAL) && draft.host.privileged != Some(true) {
            mount.propagation = None;
            mount.warning = Some(format!(
                "{}: shared propagation needs --privileged, so rslave is used: the container's mounts do not reach the node",
                mount.target
            ));
        }

        match &mount.source {
            _ if self.has_target(&mount.target) => {
                Err(format!("duplicate mount point {}: remove one of the mounts", mount.target))
            }
            Source::Host { path, must_exist: true } if (draft.context.is_missing)(path) => Err(format!(
                "--mount: {path} does not exist; create it, or use -v, which creates a missing directory"
            )),
            Source::Named(name)
                if draft.is_rescheduled()
                    && mount.driver == Driver::Local
                    && mount.options.is_empty()
                    && !(draft.context.is_shared_volume)(name) =>
            {
                Err(format!(
                    "volume {name} is local to one node, so its container cannot be rescheduled: omit --reschedule, or use an NFS volume or a replicated one"
                ))
            }
            _ => {
                self.0.push(mount);
                Ok(())
            }
        }
    }

    fn has_target(&self, target: &str) -> bool {
        self.0.iter().any(|mount| mount.target == target)
    }

    /// Adds an anonymous volume for each of these paths that has no mount.
    fn add_declared(&mut self, paths: &[String]) {
        for path in paths {
            let Ok(mut mount) = Mount::new(Source::Anonymous, &format!("/{path}")) else { continue };
            if self.has_target(&mount.target) {
                continue;
            }

            let is_persistent =
                |outer: &&Mount| matches!(outer.source, Source::Named(_) | Source::Host { .. });
            let target = &mount.target;
            let outer = self
                .0
                .iter()
                .filter(is_persistent)
                .find(|outer| Path::new(target).starts_with(&outer.target));
            mount.warning = outer.map(|outer| {
                format!(
                    "the image's VOLUME {target} gets an anonymous volume, which hides that part of the mount at {}: mount {target} itself to keep its data there",
                    outer.target
                )
            });

            self.0.push(mount);
        }
    }

    /// Writes the mounts into the pod, and returns the volumes that it needs.
    fn write_to_pod(
        self,
        pod: &mut Object,
        new_name: impl Fn() -> String,
    ) -> Result<Vec<VolumeRequest>, String> {
        let mut volumes = Vec::new();
        let mut mounts = Vec::new();
        let mut requests = Vec::new();
        let mut volumes_to_fill = Vec::new();
        let mut tmpfs = Vec::new();
        for (number, mount) in self.0.into_iter().enumerate() {
            let is_anonymous = mount.source == Source::Anonymous;
            let id = format!("{}{number}", if is_anonymous { ANONYMOUS_PREFIX } else { "v" });
            let mut request_claim = |name: String| -> Result<Value, String> {
                let volume = json!({"persistentVolumeClaim": {"claimName": names::of_object(&name)?}});
                if !mount.no_copy {
                    volumes_to_fill.push(id.clone());
                }

                requests.push(VolumeRequest {
                    name,
                    is_anonymous,
                    labels: mount.labels.clone(),
                    driver: mount.driver,
                    options: mount.options.clone(),
                });

                Ok(volume)
            };

            let mut volume = match &mount.source {
                Source::Host { path, .. } => json!({"hostPath": {"path": path}}),
                Source::Named(name) => request_claim(name.clone())?,
                Source::Anonymous => request_claim(new_name())?,
                Source::Memory => json!({"emptyDir": {"medium": "Memory"}}),
            };

            volume["name"] = json!(id);
            if let Some(size) = mount.tmpfs_size {
                volume["emptyDir"]["sizeLimit"] = json!(size.to_string());
            }

            tmpfs.extend(mount.tmpfs.iter().map(|option| format!("{id}:{option}")));
            let mut volume_mount =
                json!({"name": id, "mountPath": mount.target, "readOnly": mount.read_only});
            if let Some(path) = mount.sub_path {
                volume_mount["subPath"] = json!(path);
            }
            if let Some(mode) = mount.propagation {
                volume_mount["mountPropagation"] = json!(mode);
            }

            volumes.push(volume);
            mounts.push(volume_mount);
        }

        pod.0["spec"]["volumes"] = json!(volumes);
        pod.0["spec"]["containers"][0]["volumeMounts"] = json!(mounts);

        for (name, items) in [(FILLED, volumes_to_fill), (TMPFS, tmpfs)] {
            if !items.is_empty() {
                pod.set_annotation(name, &items.join(","));
            }
        }

        Ok(requests)
    }
}
