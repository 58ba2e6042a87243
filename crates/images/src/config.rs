//! The part of an image's configuration that says how to run it. Labels, history and other metadata are not
//! parsed.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::Digest;
use crate::manifest::ManifestError;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageConfig {
    /// Empty if the config does not specify one.
    pub architecture: String,
    pub user: String,
    pub env: Vec<String>,
    pub entrypoint: Vec<String>,
    pub command: Vec<String>,
    pub working_dir: String,
    pub stop_signal: Option<i32>,
    /// Directories that must exist, even if no layer contains them.
    pub volumes: Vec<String>,
    /// The digests of the uncompressed layers, lowest first.
    pub diff_ids: Vec<Digest>,
}

#[derive(Deserialize)]
struct Document {
    #[serde(default)]
    architecture: serde_json::Value,
    #[serde(default)]
    config: Option<Process>,
    rootfs: RootFs,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Process {
    user: Option<String>,
    env: Option<Vec<String>>,
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    working_dir: Option<String>,
    stop_signal: Option<String>,
    volumes: Option<BTreeMap<String, IgnoredAny>>,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Vec<Digest>,
}

impl ImageConfig {
    pub(crate) fn parse(digest: &Digest, bytes: &[u8]) -> Result<Self, ManifestError> {
        let document: Document = serde_json::from_slice(bytes)
            .map_err(|source| ManifestError::Malformed { digest: *digest, source })?;
        let process = document.config.unwrap_or_default();
        Ok(Self {
            architecture: document.architecture.as_str().unwrap_or_default().into(),
            user: process.user.unwrap_or_default(),
            env: process.env.unwrap_or_default(),
            entrypoint: process.entrypoint.unwrap_or_default(),
            command: process.cmd.unwrap_or_default(),
            working_dir: process.working_dir.unwrap_or_default(),
            stop_signal: process.stop_signal.as_deref().and_then(parse_signal),
            volumes: process.volumes.unwrap_or_default().into_keys().collect(),
            diff_ids: document.rootfs.diff_ids,
        })
    }
}

/// The first real-time signal, as programs in containers see it (glibc's value).
const SIGRTMIN: i32 = 34;
const SIGRTMAX: i32 = 64;

/// `SIGQUIT`, `QUIT`, `3` or `SIGRTMIN+3`.
pub(crate) fn parse_signal(text: &str) -> Option<i32> {
    if let Ok(number) = text.parse::<i32>() {
        return (1..=64).contains(&number).then_some(number);
    }

    let name = text.to_ascii_uppercase();
    let name = if name.starts_with("SIG") { name } else { format!("SIG{name}") };
    if let Some(offset) = name.strip_prefix("SIGRTMIN") {
        let offset = if offset.is_empty() { 0 } else { offset.strip_prefix('+')?.parse().ok()? };
        return (0..=SIGRTMAX - SIGRTMIN).contains(&offset).then_some(SIGRTMIN + offset);
    }

    name.parse::<nix::sys::signal::Signal>().ok().map(|signal| signal as i32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nulls_and_absent_fields_are_empty() {
        let text = br#"{"config":{"Env":null,"Cmd":["a"],"StopSignal":"quit","Volumes":{"/data":{}}},"rootfs":{"diff_ids":[]}}"#;
        let config = ImageConfig::parse(&Digest::of(text), text).unwrap();
        assert_eq!(config.command, ["a"]);
        assert_eq!((config.stop_signal, config.volumes), (Some(3), vec!["/data".to_owned()]));

        let signals = ["SIGRTMIN+3", "rtmin", "RTMIN+31", "RTMIN-1", "RTMIN+"].map(parse_signal);
        assert_eq!(signals, [Some(37), Some(34), None, None, None]);
    }
}
