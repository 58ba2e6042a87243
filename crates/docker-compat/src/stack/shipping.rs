//! Replaces read-only bind mounts of the project's files with Secrets, so that their services can run on any node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use api::Object;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use super::keys::Keys;
use super::{Context, STACK, digest};

/// The annotation of a Secret with the path that it was read from, relative to the project's folder.
const SOURCE_ANNOTATION: &str = "skein.dev/shipped-from";
/// The name of a single file within its Secret's volume.
const SINGLE_FILE: &str = "file";

/// Reads the source of a bind mount, or says why it cannot be shipped.
pub type ReadShipment<'a> = &'a dyn Fn(&Path) -> Result<Shipment, String>;

/// The source of a bind mount.
#[derive(Debug)]
pub struct Shipment {
    /// Relative to the project's folder, so that it is the same wherever the project is checked out.
    pub path: String,
    pub content: Content,
}

#[derive(Debug)]
pub enum Content {
    File(File),
    /// The files by their paths within the directory.
    Directory(BTreeMap<String, File>),
}

#[derive(Debug)]
pub struct File {
    pub bytes: Vec<u8>,
    pub mode: u32,
}

/// The shipped sources, by their paths on this machine.
#[derive(Default)]
pub(super) struct Shipped(BTreeMap<PathBuf, StoredSource>);

struct StoredSource {
    /// The `secret` of a pod's volume.
    volume_source: Value,
    is_file: bool,
}

struct BindMount<'a> {
    service: &'a str,
    source: &'a Path,
    is_read_only: bool,
    /// Another mount of the service lies within this one, and needs a mount point there.
    contains_a_mount: bool,
}

pub(super) fn translate(project: &Keys, context: &Context<'_>, objects: &mut Vec<Object>) -> Shipped {
    let mut shipped = Shipped::default();
    let Some(read) = context.read_shipment else { return shipped };

    let mounts = bind_mounts(project.peek("services"));
    for source in mounts.iter().filter(|mount| mount.is_read_only).map(|mount| mount.source) {
        if shipped.0.contains_key(source) {
            continue;
        }

        match check_mounts(source, &mounts).and_then(|()| read(source)) {
            Ok(shipment) => {
                let stored_source = store(shipment, context.name, objects);
                shipped.0.insert(source.into(), stored_source);
            }
            Err(why) => {
                project.warn(format!("{} is not shipped, and stays a bind mount: {why}", source.display()))
            }
        }
    }

    shipped
}

fn bind_mounts(services: &Value) -> Vec<BindMount<'_>> {
    fn path<'a>(volume: &'a Value, key: &str) -> &'a Path {
        Path::new(volume[key].as_str().unwrap_or_default())
    }

    let mut mounts = Vec::new();
    for (service, keys) in services.as_object().into_iter().flatten() {
        let volumes = keys["volumes"].as_array().map(Vec::as_slice).unwrap_or_default();
        for volume in volumes.iter().filter(|volume| volume["type"] == "bind") {
            let target = path(volume, "target");
            let mut other_targets =
                volumes.iter().map(|other| path(other, "target")).filter(|other| *other != target);

            mounts.push(BindMount {
                service,
                source: path(volume, "source"),
                is_read_only: volume["read_only"] == true,
                contains_a_mount: other_targets.any(|other| other.starts_with(target)),
            });
        }
    }

    mounts
}

/// Checks that a copy of `source` would serve its mounts as well as the original.
fn check_mounts(source: &Path, mounts: &[BindMount<'_>]) -> Result<(), String> {
    for mount in mounts {
        let overlaps = mount.source.starts_with(source) || source.starts_with(mount.source);
        if overlaps && !mount.is_read_only {
            return Err(format!("service {} can write to {}", mount.service, mount.source.display()));
        }
        if mount.source == source && mount.contains_a_mount {
            return Err(format!("service {} has another mount inside it", mount.service));
        }
    }

    Ok(())
}

/// Adds the shipment's Secret to `objects`.
fn store(shipment: Shipment, stack: &str, objects: &mut Vec<Object>) -> StoredSource {
    let name = format!("{}-file-{}", super::object_name(stack), digest(&shipment.path));
    let is_file = matches!(shipment.content, Content::File(_));
    let files = match shipment.content {
        Content::File(file) => BTreeMap::from([(SINGLE_FILE.to_owned(), file)]),
        Content::Directory(files) => files,
    };

    let mut secret = Object(json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}}));
    secret.set_label(STACK, stack);
    secret.set_annotation(SOURCE_ANNOTATION, &shipment.path);

    // A key cannot hold every path. It does not depend on the other files, so that running pods keep finding theirs.
    let mut items = Vec::new();
    for (path, file) in files {
        let key = digest(&path);
        secret.set(&["data", &key], json!(BASE64_STANDARD.encode(&file.bytes)));
        items.push(json!({"key": key, "path": path, "mode": file.mode}));
    }

    objects.push(secret);
    StoredSource { volume_source: json!({"secretName": name, "items": items}), is_file }
}

impl Shipped {
    /// Replaces the `hostPath` of a pod's volume if it is shipped. Returns whether it was.
    pub fn replace(&self, volume: &mut Value, mount: &mut Value) -> bool {
        let source = volume["hostPath"]["path"].as_str().and_then(|path| self.0.get(Path::new(path)));
        let Some(source) = source.filter(|_| mount["readOnly"] == true) else { return false };

        *volume = json!({"name": volume["name"], "secret": source.volume_source});
        if source.is_file {
            mount["subPath"] = json!(SINGLE_FILE);
        }

        true
    }
}
