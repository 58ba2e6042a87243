//! The format of one CDI file. An unknown field is an error, because a device may not work without it. Errors are
//! messages for the node's administrator.

use std::path::{Component, Path, PathBuf};

use api::document::yaml;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::edits::{DeviceMount, DeviceNode, DeviceNumber, Edits, Hook, HookStage};

/// Mount options that are passed on.
const MOUNT_FLAGS: [&str; 6] = ["nodev", "noexec", "noatime", "nodiratime", "relatime", "strictatime"];

/// What the node has at a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostFile {
    Device { number: DeviceNumber, mode: u32 },
    Directory,
    Other,
}

pub type LookUp<'a> = &'a dyn Fn(&Path) -> Option<HostFile>;

#[derive(Deserialize)]
#[serde(
    rename_all = "camelCase",
    deny_unknown_fields,
    expecting = "a mapping with cdiVersion, kind and devices"
)]
pub(super) struct Spec {
    cdi_version: String,
    pub kind: String,
    pub devices: Vec<DeviceSpec>,
    pub container_edits: Option<EditsSpec>,
    #[serde(rename = "annotations")]
    _annotations: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, expecting = "a device with name and containerEdits")]
pub(super) struct DeviceSpec {
    pub name: String,
    pub container_edits: EditsSpec,
    #[serde(rename = "annotations")]
    _annotations: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, expecting = "a mapping of container edits")]
pub(super) struct EditsSpec {
    env: Option<Vec<String>>,
    device_nodes: Option<Vec<NodeSpec>>,
    mounts: Option<Vec<MountSpec>>,
    hooks: Option<Vec<Hook>>,
    #[serde(alias = "additionalGIDs")]
    additional_gids: Option<Vec<u32>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, expecting = "a device node with a path")]
struct NodeSpec {
    path: String,
    host_path: Option<String>,
    #[serde(rename = "type")]
    kind: Option<NodeKind>,
    major: Option<u32>,
    minor: Option<u32>,
    file_mode: Option<u32>,
    permissions: Option<String>,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Deserialize)]
enum NodeKind {
    #[serde(rename = "b")]
    Block,
    #[serde(rename = "c", alias = "u")]
    Character,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, expecting = "a mount with hostPath and containerPath")]
struct MountSpec {
    host_path: String,
    container_path: String,
    #[serde(rename = "type")]
    kind: Option<String>,
    options: Option<Vec<String>>,
}

impl Spec {
    /// Reads YAML or JSON.
    pub fn parse(text: &str) -> Result<Spec, String> {
        let mut value = only_document(text.trim_start_matches('\u{feff}'))?;

        // An index is often written without quotes.
        let devices = value.get_mut("devices").and_then(Value::as_array_mut).into_iter().flatten();
        for name in devices.filter_map(|device| device.get_mut("name")).filter(|name| name.is_u64()) {
            *name = name.to_string().into();
        }

        let spec: Spec = serde_json::from_value(value).map_err(|error| error.to_string())?;
        spec.check()?;
        Ok(spec)
    }

    fn check(&self) -> Result<(), String> {
        let version = self.cdi_version.trim_start_matches('v');
        let numbers: Vec<Option<u32>> = version.split('.').map(|number| number.parse().ok()).collect();
        if !matches!(numbers[..], [Some(0), Some(3..), Some(_)] | [Some(1), Some(_), Some(_)]) {
            return Err(format!("unsupported cdiVersion {version:?}: use 0.3.0 to 1.x"));
        }

        if !api::devices::is_kind(&self.kind) {
            return Err(format!("invalid kind {:?}: use VENDOR/CLASS, such as example.com/gpu", self.kind));
        }
        if self.devices.is_empty() {
            return Err("it has no devices".into());
        }

        match self.devices.iter().find(|device| !api::devices::is_name(&device.name)) {
            Some(device) => Err(format!(
                "invalid device name {:?}: use letters and digits, with '_', '-', '.' or ':' between them",
                device.name
            )),
            None => Ok(()),
        }
    }
}

fn only_document(text: &str) -> Result<Value, String> {
    let mut values = Vec::new();
    for result in yaml::read(text) {
        let (_, document) = result.map_err(|error| error.to_string())?;
        if let Some(field) = document.duplicate_fields.first() {
            return Err(format!("duplicate field {field}"));
        }
        if !document.value.is_null() {
            values.push(document.value);
        }
    }

    match values.pop() {
        None => Err("it is empty".into()),
        Some(value) if values.is_empty() => Ok(value),
        Some(_) => Err("it has several documents: give each its own file".into()),
    }
}

impl EditsSpec {
    pub fn resolve(&self, look_up: LookUp<'_>) -> Result<Edits, String> {
        let hooks = self.hooks.clone().unwrap_or_default();
        for hook in &hooks {
            check_hook(hook, look_up)?;
        }

        let env = self.env.iter().flatten().map(|line| split_variable(line));
        let nodes = self.device_nodes.iter().flatten().map(|node| node.resolve(look_up));
        let mounts = self.mounts.iter().flatten().map(|mount| mount.resolve(look_up));

        Ok(Edits {
            env: env.collect::<Result<_, _>>()?,
            nodes: nodes.collect::<Result<_, _>>()?,
            mounts: mounts.collect::<Result<_, _>>()?,
            hooks,
            // The specification ignores group 0.
            groups: self.additional_gids.iter().flatten().copied().filter(|gid| *gid != 0).collect(),
        })
    }
}

impl NodeSpec {
    fn resolve(&self, look_up: LookUp<'_>) -> Result<DeviceNode, String> {
        let target = absolute(&self.path)?;
        let host_path = non_empty(self.host_path.as_deref()).unwrap_or(&self.path);
        let source = absolute(host_path)?;

        let permissions = non_empty(self.permissions.as_deref()).unwrap_or("rwm");
        if permissions.len() > 3 || !permissions.chars().all(|letter| "rwm".contains(letter)) {
            return Err(format!("invalid permissions {permissions:?}: use some of r, w and m"));
        }

        let (number, mode) = match (look_up(&source), self.stated_number(false)) {
            (Some(HostFile::Device { number, mode }), _) => (number, mode),
            (Some(_), _) => return Err(format!("{host_path} is not a device")),
            // A node outside /dev is a bind mount, which needs its source.
            (None, Some(number)) if self.kind.is_some() && target.starts_with("/dev") => (number, 0o666),
            (None, _) => return Err(missing(&source)),
        };

        // Numbers can change with a reboot, and the old ones may now be another driver's.
        if self.stated_number(number.is_block).is_some_and(|stated| stated != number) {
            return Err(format!("{host_path} has another type or number on this node"));
        }

        Ok(DeviceNode {
            source,
            target: self.path.clone(),
            number,
            mode: self.file_mode.unwrap_or(mode) & 0o777,
            permissions: permissions.into(),
            uid: self.uid,
            gid: self.gid,
        })
    }

    /// Generators omit a number that is 0.
    fn stated_number(&self, is_block_by_default: bool) -> Option<DeviceNumber> {
        Some(DeviceNumber {
            is_block: self.kind.map_or(is_block_by_default, |kind| kind == NodeKind::Block),
            major: self.major.filter(|major| *major != 0)?,
            minor: self.minor.unwrap_or(0),
        })
    }
}

impl MountSpec {
    fn resolve(&self, look_up: LookUp<'_>) -> Result<DeviceMount, String> {
        if let Some(kind) = self.kind.as_deref().filter(|kind| !matches!(*kind, "" | "bind" | "none")) {
            return Err(format!("unsupported mount type {kind:?}: only bind mounts are supported"));
        }

        absolute(&self.container_path)?;
        let source = absolute(&self.host_path)?;
        let host_file = look_up(&source).ok_or_else(|| missing(&source))?;

        let mut mount = DeviceMount {
            source,
            target: self.container_path.clone(),
            is_directory: host_file == HostFile::Directory,
            read_only: false,
            is_private: false,
            flags: Vec::new(),
        };
        for option in self.options.iter().flatten() {
            match option.as_str() {
                "ro" | "rw" => mount.read_only = option == "ro",
                "private" | "rprivate" => mount.is_private = true,
                // Every bind mount has these.
                "bind" | "rbind" | "nosuid" | "slave" | "rslave" => {}
                flag if MOUNT_FLAGS.contains(&flag) => mount.flags.push(flag.into()),
                _ => return Err(format!("unsupported mount option {option:?}")),
            }
        }

        Ok(mount)
    }
}

fn check_hook(hook: &Hook, look_up: LookUp<'_>) -> Result<(), String> {
    absolute(&hook.path.to_string_lossy())?;
    for line in hook.env.iter().flatten() {
        split_variable(line)?;
    }

    // Only this stage finds its program in the container.
    if hook.stage != HookStage::StartContainer && look_up(&hook.path).is_none() {
        return Err(missing(&hook.path));
    }
    Ok(())
}

fn split_variable(line: &str) -> Result<(String, String), String> {
    match line.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.into(), value.into())),
        _ => Err(format!("invalid variable {line:?}: use NAME=VALUE")),
    }
}

fn absolute(text: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(text);
    if path.is_absolute()
        && path.parent().is_some()
        && path.components().all(|part| part != Component::ParentDir)
    {
        Ok(path)
    } else {
        Err(format!("invalid path {text:?}: use an absolute path without '..'"))
    }
}

fn non_empty(text: Option<&str>) -> Option<&str> {
    text.filter(|text| !text.is_empty())
}

fn missing(path: &Path) -> String {
    format!("{} does not exist", path.display())
}
