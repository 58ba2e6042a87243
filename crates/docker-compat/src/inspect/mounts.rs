//! A container's mounts as the fields of a request that would give another container the same ones.

use api::Object;
use api::containers::process::Process;
use api::containers::{self, FILLED, TMPFS};
use api::quantity::Quantity;
use serde_json::{Map, Value, json};

use super::{Context, text, volume_of};
use crate::create::volumes::inheritable_mounts;
use crate::mounts::{BIDIRECTIONAL, Mount, Source, propagation_name};
use crate::request_form::RequestForm;

/// Each mount is in exactly one field.
#[derive(Debug, Default)]
pub(super) struct MountFields {
    /// `Config.Volumes`. As in Docker, a new container gets new anonymous volumes.
    pub anonymous: Map<String, Value>,
    pub binds: Vec<String>,
    pub mounts: Vec<Value>,
    pub tmpfs: Map<String, Value>,
    pub volumes_from: Vec<String>,
}

impl MountFields {
    pub fn of(pod: &Object, form: &RequestForm, context: &Context<'_>) -> MountFields {
        let own_mounts = stored_mounts(pod, context);
        let (volumes_from, inherited_mounts) = inheritance(&own_mounts, form, context);

        let mut fields = MountFields { volumes_from, ..MountFields::default() };
        for mut mount in own_mounts {
            let inherited = inherited_mounts.iter().find(|inherited| inherited.target == mount.target);
            if inherited.is_some_and(|inherited| is_inherited(&mount, inherited)) {
                continue;
            }

            match &mut mount.source {
                Source::Host { must_exist, .. } => {
                    *must_exist = !form.creating_mounts.contains(&mount.target)
                }
                Source::Named(name) => {
                    if let Some(display_name) = (context.volume)(name)["Name"].as_str() {
                        *name = display_name.into();
                    }
                }
                Source::Anonymous | Source::Memory => {}
            }

            // `VolumesFrom` would take precedence over `Config.Volumes`.
            let is_contested = inherited.is_some() && mount.source == Source::Anonymous;
            if form.long_mounts.contains(&mount.target) || is_contested || !has_short_form(&mount) {
                fields.mounts.push(long_form(&mount));
            } else {
                fields.add_short_form(mount);
            }
        }

        fields
    }

    fn add_short_form(&mut self, mount: Mount) {
        let mut options = Vec::new();
        if mount.read_only {
            options.push("ro".to_string());
        }
        if mount.no_copy {
            options.push("nocopy".into());
        }
        options.extend(mount.propagation.map(|mode| propagation_name(mode).to_string()));
        options.extend(mount.tmpfs_size.map(|bytes| format!("size={bytes}")));
        options.extend(mount.tmpfs);
        let options = options.join(",");

        match mount.source {
            Source::Anonymous => _ = self.anonymous.insert(mount.target, json!({})),
            Source::Memory => _ = self.tmpfs.insert(mount.target, json!(options)),
            Source::Host { path: source, .. } | Source::Named(source) => {
                let separator = if options.is_empty() { "" } else { ":" };
                self.binds.push(format!("{source}:{}{separator}{options}", mount.target));
            }
        }
    }
}

/// The mounts that Docker has a form for. A named volume has its claim's name.
fn stored_mounts(pod: &Object, context: &Context<'_>) -> Vec<Mount> {
    let devices = Process::of(pod).unwrap_or_default().devices;
    let is_device = |volume_mount: &Value| devices.iter().any(|device| volume_mount["name"] == device.volume);

    let volume_mounts = pod.list("/spec/containers/0/volumeMounts").iter();
    volume_mounts
        .filter(|volume_mount| !is_device(volume_mount))
        .filter_map(|volume_mount| stored_mount(pod, volume_mount, context))
        .collect()
}

fn stored_mount(pod: &Object, volume_mount: &Value, context: &Context<'_>) -> Option<Mount> {
    let name = text(&volume_mount["name"]);
    let volume = volume_of(pod, &volume_mount["name"]);
    let claim = volume["persistentVolumeClaim"]["claimName"].as_str();
    let source = match claim {
        Some(_) if containers::anonymous_claim(volume).is_some() => Source::Anonymous,
        Some(claim) => Source::Named(claim.into()),
        None if volume["emptyDir"]["medium"] == "Memory" => Source::Memory,
        None => Source::Host { path: volume["hostPath"]["path"].as_str()?.into(), must_exist: false },
    };

    let listed_in = |annotation| pod.annotation(annotation).unwrap_or("").split(',');
    let tmpfs_options = listed_in(TMPFS).filter_map(|option| option.strip_prefix(name)?.strip_prefix(':'));
    let size = Quantity::parse(text(&volume["emptyDir"]["sizeLimit"])).ok();

    let mut mount = Mount::new(source, text(&volume_mount["mountPath"])).ok()?;
    mount.read_only = volume_mount["readOnly"] == true;
    mount.no_copy = claim.is_some() && !listed_in(FILLED).any(|filled| filled == name);
    mount.sub_path = volume_mount["subPath"].as_str().map(String::from);
    mount.tmpfs_size = size.and_then(|size| size.units().try_into().ok());
    mount.tmpfs = tmpfs_options.map(String::from).collect();
    mount.propagation = [BIDIRECTIONAL, "HostToContainer", "None"]
        .into_iter()
        .find(|mode| volume_mount["mountPropagation"] == *mode);

    // A named volume outlives the container, and keeps its labels and its driver.
    if let Some(claim) = containers::anonymous_claim(volume) {
        let description = (context.volume)(claim);
        let labels = description["Labels"].as_object().into_iter().flatten();
        mount.labels = labels.map(|(key, value)| format!("{key}={}", text(value))).collect();
    }

    Some(mount)
}

/// The recorded `VolumesFrom`, and the mounts that they would pass on now. A container that is gone, or that has a
/// mount which this one lacks, is left out: what came from it is then shown as this container's own.
fn inheritance(own_mounts: &[Mount], form: &RequestForm, context: &Context<'_>) -> (Vec<String>, Vec<Mount>) {
    let has_own_at = |target: &str| own_mounts.iter().any(|own| own.target == target);
    let mut volumes_from = Vec::new();
    let mut inherited_mounts = Vec::new();

    for entry in &form.volumes_from {
        let (reference, mode) = entry.split_once(':').unwrap_or((entry, "rw"));
        let Some(container) = (context.find_container)(reference) else { continue };

        let mounts = inheritable_mounts(&container, mode == "ro");
        if mounts.iter().all(|mount| has_own_at(&mount.target)) {
            volumes_from.push(entry.clone());
            inherited_mounts.extend(mounts);
        }
    }

    (volumes_from, inherited_mounts)
}

fn is_inherited(own: &Mount, inherited: &Mount) -> bool {
    // Only volumes are ever filled from the image.
    let no_copy = own.no_copy || matches!(own.source, Source::Host { .. });
    Mount { no_copy, ..own.clone() } == *inherited
}

fn has_short_form(mount: &Mount) -> bool {
    let source_fits = match &mount.source {
        Source::Anonymous => !mount.read_only && !mount.no_copy && mount.labels.is_empty(),
        Source::Host { path, .. } => !path.contains(':'),
        Source::Named(_) | Source::Memory => true,
    };

    source_fits && mount.sub_path.is_none() && !mount.target.contains(':')
}

fn long_form(mount: &Mount) -> Value {
    let mut item = json!(mount.to_request());
    remove_empty_fields(&mut item);
    item
}

/// Docker omits them. A label's value may be empty.
fn remove_empty_fields(value: &mut Value) {
    let Some(fields) = value.as_object_mut() else { return };

    fields.retain(|name, field| {
        if name != "Labels" {
            remove_empty_fields(field);
        }
        ![Value::Null, json!(false), json!(""), json!({})].contains(field)
    });
}
