//! The changes that CDI devices make to a container, validated and completed from the node.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Edits {
    pub env: Vec<(String, String)>,
    pub nodes: Vec<DeviceNode>,
    pub mounts: Vec<DeviceMount>,
    pub hooks: Vec<Hook>,
    pub groups: Vec<u32>,
}

impl Edits {
    /// Appends what these edits lack.
    pub fn merge(&mut self, other: &Edits) {
        append_missing(&mut self.env, &other.env);
        append_missing(&mut self.nodes, &other.nodes);
        append_missing(&mut self.mounts, &other.mounts);
        append_missing(&mut self.hooks, &other.hooks);
        append_missing(&mut self.groups, &other.groups);
    }
}

fn append_missing<T: Clone + PartialEq>(list: &mut Vec<T>, additions: &[T]) {
    for addition in additions {
        if !list.contains(addition) {
            list.push(addition.clone());
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DeviceNumber {
    pub is_block: bool,
    pub major: u32,
    pub minor: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceNode {
    pub source: PathBuf,
    pub target: String,
    pub number: DeviceNumber,
    pub mode: u32,
    /// A subset of `rwm`.
    pub permissions: String,
    /// The owner defaults to the container's user.
    pub uid: Option<u32>,
    pub gid: Option<u32>,
}

/// A bind mount, such as of a driver's library.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceMount {
    pub source: PathBuf,
    pub target: String,
    pub is_directory: bool,
    pub read_only: bool,
    pub is_private: bool,
    /// Further mount flags, such as `noexec`.
    pub flags: Vec<String>,
}

/// A program that the OCI runtime calls.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hook {
    #[serde(rename = "hookName")]
    pub stage: HookStage,
    pub path: PathBuf,
    pub args: Option<Vec<String>>,
    pub env: Option<Vec<String>>,
    #[serde(rename = "timeout")]
    pub timeout_seconds: Option<std::num::NonZeroU32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum HookStage {
    Prestart,
    CreateRuntime,
    CreateContainer,
    StartContainer,
    Poststart,
    Poststop,
}
