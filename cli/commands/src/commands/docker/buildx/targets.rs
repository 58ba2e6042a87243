//! Builds several images that may be each other's contexts, as described by the targets of a bake file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use api::skein_v1::IMAGE_CONTEXT_PREFIX;
use serde::Deserialize;
use serde_json::Value;

use super::run_builder;
use super::settings::read_json;
use crate::client::Client;
use crate::commands::CommandError;
use crate::output;

/// Starts a context that is another target's image.
pub const TARGET_PREFIX: &str = "target:";

pub type Targets = BTreeMap<String, Target>;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct Target {
    pub context: Option<String>,
    pub contexts: BTreeMap<String, String>,
    pub dockerfile: Option<String>,
    pub dockerfile_inline: Option<String>,
    pub args: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    pub extra_hosts: BTreeMap<String, String>,
    pub annotations: Vec<String>,
    pub entitlements: Vec<String>,
    pub no_cache_filter: Vec<String>,
    pub output: Vec<String>,
    pub platforms: Vec<String>,
    pub secret: Vec<String>,
    pub ssh: Vec<String>,
    pub tags: Vec<String>,
    pub call: Option<String>,
    pub network: Option<String>,
    pub target: Option<String>,
    pub no_cache: bool,
    pub pull: bool,
    /// Only warn if other platforms or SSH agents are unavailable, as for a stack.
    #[serde(skip)]
    pub best_effort: bool,
    /// The keys that have no effect.
    #[serde(flatten)]
    pub unsupported: BTreeMap<String, Value>,
}

impl Target {
    fn dependencies(&self) -> impl Iterator<Item = &str> {
        self.contexts.values().filter_map(|source| source.strip_prefix(TARGET_PREFIX))
    }

    fn has_dependencies(&self) -> bool {
        self.dependencies().next().is_some()
    }

    /// The arguments of `skein build`, except for an inline Dockerfile.
    pub fn arguments(&self, targets: &Targets) -> Result<Vec<String>, String> {
        let mut arguments = self.plain_flags();
        for (name, source) in &self.contexts {
            arguments.push(format!("--build-context={name}={}", resolve_context(source, targets)?));
        }

        // Compose ends an ID without a path with '=', and joins the addresses of a host with commas.
        arguments.extend(self.ssh.iter().map(|agent| format!("--ssh={}", agent.trim_end_matches('='))));
        for (name, addresses) in &self.extra_hosts {
            arguments.extend(addresses.split(',').map(|address| format!("--add-host={name}={address}")));
        }

        if let Some(call) = self.call.as_deref() {
            arguments.push(format!("--call={}", if call == "lint" { "check" } else { call }));
        }

        let context = self.context.as_deref().unwrap_or(".");
        if let (Some(file), None) = (&self.dockerfile, &self.dockerfile_inline) {
            let directory = if Path::new(context).is_dir() { context } else { "" };
            arguments.push(format!("--file={}", Path::new(directory).join(file).display()));
        }

        arguments.extend(["--".into(), context.into()]);
        Ok(arguments)
    }

    fn plain_flags(&self) -> Vec<String> {
        let mut flags = Vec::new();
        for (flag, values) in [
            ("allow", self.entitlements.as_slice()),
            ("annotation", self.annotations.as_slice()),
            ("network", self.network.as_slice()),
            ("no-cache-filter", self.no_cache_filter.as_slice()),
            ("output", self.output.as_slice()),
            ("platform", self.platforms.as_slice()),
            ("secret", self.secret.as_slice()),
            ("tag", self.tags.as_slice()),
            ("target", self.target.as_slice()),
        ] {
            flags.extend(values.iter().map(|value| format!("--{flag}={value}")));
        }

        for (flag, pairs) in [("build-arg", &self.args), ("label", &self.labels)] {
            flags.extend(pairs.iter().map(|(name, value)| format!("--{flag}={name}={value}")));
        }

        for (flag, is_set) in [
            ("--no-cache", self.no_cache),
            ("--pull", self.pull && !self.has_dependencies()),
            ("--best-effort", self.best_effort),
        ] {
            if is_set {
                flags.push(flag.into());
            }
        }
        flags
    }
}

fn resolve_context(source: &str, targets: &Targets) -> Result<String, String> {
    let Some(name) = source.strip_prefix(TARGET_PREFIX) else { return Ok(source.into()) };

    let tag = targets.get(name).and_then(|target| target.tags.last());
    let tag = tag.ok_or_else(|| format!("{name} is the context of another build: give it a tag"))?;
    Ok(format!("{IMAGE_CONTEXT_PREFIX}{tag}"))
}

/// The names, each after the names that it depends on.
pub fn in_dependency_order<'a>(
    names: impl IntoIterator<Item = &'a str>,
    dependencies: impl Fn(&str) -> Vec<&'a str>,
) -> Result<Vec<&'a str>, String> {
    let mut ordered = Vec::new();
    for name in names {
        let mut path = vec![name];
        while let Some(current) = path.pop() {
            if path.contains(&current) {
                return Err(format!("the dependencies of {current} form a cycle: remove one of them"));
            }

            if let Some(next) = dependencies(current).into_iter().find(|other| !ordered.contains(other)) {
                path.extend([current, next]);
            } else if !ordered.contains(&current) {
                ordered.push(current);
            }
        }
    }

    Ok(ordered)
}

/// Builds one target after the other, and returns the metadata of each.
pub async fn build(
    client: &Client,
    targets: &Targets,
    names: &[&str],
    progress: &str,
) -> Result<BTreeMap<String, Value>, CommandError> {
    let dependencies = |name: &str| targets.get(name).into_iter().flat_map(Target::dependencies).collect();
    let names = in_dependency_order(names.iter().copied(), dependencies).map_err(CommandError::Failed)?;
    if let Some(name) = names.iter().find(|name| !targets.contains_key(**name)) {
        return Err(CommandError::NotFound(format!("there is no target {name} to build: check its name")));
    }

    let mut results = BTreeMap::new();
    for name in names {
        if progress != "quiet" {
            eprintln!("Building {name}");
        }
        if targets[name].pull && targets[name].has_dependencies() {
            output::warn(&format!(
                "{name}: pull has no effect, because it would replace the image of another target"
            ));
        }
        for key in targets[name].unsupported.keys() {
            output::warn(&format!("{name}: {key} is not supported and has no effect"));
        }

        let metadata = build_one(client, &targets[name], targets, progress).await;
        results
            .insert(name.into(), metadata.map_err(|error| CommandError::Failed(format!("{name}: {error}")))?);
    }

    Ok(results)
}

async fn build_one(
    client: &Client,
    target: &Target,
    targets: &Targets,
    progress: &str,
) -> Result<Value, CommandError> {
    let directory = tempfile::tempdir()?;
    let metadata_path = directory.path().join("metadata.json");
    let mut arguments = vec![format!("--progress={progress}")];
    if target.call.as_deref().is_none_or(|call| call == "build") {
        arguments.push(format!("--metadata-file={}", metadata_path.display()));
    }

    if let Some(text) = &target.dockerfile_inline {
        let path = directory.path().join("dockerfile_inline");
        std::fs::write(&path, text)?;
        arguments.push(format!("--file={}", path.display()));
    }

    arguments.extend(target.arguments(targets).map_err(CommandError::Failed)?);
    run_builder(client, "build", arguments.into_iter().map(OsString::from).collect()).await?;

    Ok(read_json(&metadata_path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_come_first_and_cycles_are_refused() {
        let dependencies = |name: &str| match name {
            "app" => vec!["tools", "base"],
            "tools" => vec!["base"],
            "loop" => vec!["loop"],
            _ => Vec::new(),
        };

        assert_eq!(in_dependency_order(["app", "base"], dependencies).unwrap(), ["base", "tools", "app"]);
        assert!(in_dependency_order(["loop"], dependencies).unwrap_err().contains("cycle"));
    }
}
