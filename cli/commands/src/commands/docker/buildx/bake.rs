//! `docker buildx bake`, as far as Compose uses it: one definition in JSON, without variables or inheritance.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use clap::Parser;
use nix::unistd::{dup, dup2_stderr};
use serde::Deserialize;
use serde_json::json;

use super::targets::{self, Targets};
use crate::client::Client;
use crate::commands::CommandError;
use crate::output;

const MAX_DEFINITION_BYTES: u64 = 16 << 20;
const REMEDY: &str = "skein bakes only a --file in JSON, as Compose writes it: use 'docker compose build' or 'docker build', \
    or a builder from 'docker buildx create'";

/// Build the targets of a definition in JSON.
#[derive(Debug, Parser)]
#[command(name = "docker buildx bake", no_binary_name = true)]
struct Bake {
    /// Targets or groups.
    #[arg(default_value = "default")]
    targets: Vec<String>,
    /// The definition, or '-' for standard input.
    #[arg(short, long)]
    file: Option<PathBuf>,
    /// Write the digest of each image to this file.
    #[arg(long)]
    metadata_file: Option<PathBuf>,
    /// Style of the progress output.
    #[arg(long, default_value = "auto", overrides_with = "progress")]
    progress: String,
    /// Accepted for compatibility: a definition may read the user's files and use the node's network.
    #[arg(long)]
    allow: Vec<String>,
    /// Accepted for compatibility: images have no attestations.
    #[arg(long, alias = "sbom")]
    provenance: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Definition {
    #[serde(default)]
    group: BTreeMap<String, Group>,
    target: Targets,
}

#[derive(Debug, Deserialize)]
struct Group {
    targets: Option<Vec<String>>,
}

impl Definition {
    fn read(source: impl Read) -> Result<Definition, String> {
        let source = io::BufReader::new(source.take(MAX_DEFINITION_BYTES));
        let mut definition: Definition =
            serde_json::from_reader(source).map_err(|error| error.to_string())?;

        for target in definition.target.values_mut() {
            if let Some(key) =
                ["inherits", "matrix"].into_iter().find(|key| target.unsupported.contains_key(*key))
            {
                return Err(format!("{key} is not supported"));
            }

            // Compose escapes what bake would take for a variable.
            for text in target.args.values_mut().chain(&mut target.dockerfile_inline) {
                *text = text.replace("$${", "${");
            }
        }

        Ok(definition)
    }

    /// Replaces each group with its members.
    fn expand<'a>(&'a self, names: &'a [String]) -> Vec<&'a str> {
        let members = |name: &'a String| match self.group.get(name) {
            Some(group) => group.targets.as_deref().unwrap_or_default(),
            None => std::slice::from_ref(name),
        };

        // Compose lists them in a random order.
        let mut names: Vec<&str> = names.iter().flat_map(members).map(String::as_str).collect();
        names.sort_unstable();
        names
    }
}

pub async fn run(client: &Client, arguments: &[OsString]) -> Result<(), CommandError> {
    let bake = Bake::parse_from(arguments);
    let definition = match &bake.file {
        None => return Err(CommandError::Failed(REMEDY.into())),
        Some(path) if path == Path::new("-") => Definition::read(io::stdin()),
        Some(path) => Definition::read(
            File::open(path).map_err(|cause| CommandError::File { path: path.clone(), cause })?,
        ),
    };
    let definition =
        definition.map_err(|why| CommandError::Failed(format!("invalid definition: {why}\n  {REMEDY}")))?;

    // Compose shows text on standard error only after a failure, but passes standard output on.
    let standard_error = dup(io::stderr()).map_err(io::Error::from)?;
    let mut progress = bake.progress.as_str();
    if progress == "rawjson" {
        dup2_stderr(io::stdout()).map_err(io::Error::from)?;
        progress = "plain";
    }

    if bake.provenance.iter().any(|value| value != "false") {
        output::warn("--provenance and --sbom have no effect: images get no attestations");
    }

    let results =
        targets::build(client, &definition.target, &definition.expand(&bake.targets), progress).await;
    dup2_stderr(standard_error).map_err(io::Error::from)?;
    let metadata = json!(results?).to_string();

    match bake.metadata_file {
        Some(path) => std::fs::write(&path, metadata).map_err(|cause| CommandError::File { path, cause }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FROM_COMPOSE: &str = r#"{"group": {"default": {"targets": ["b", "a"]}}, "target": {
        "a": {"context": "/p", "contexts": {"b": "target:b"}, "args": {"M": "$${x}"}, "tags": ["p-a"], "ssh": ["default="],
            "secret": ["id=f,type=env,env=T"], "shm-size": "1048576", "extra-hosts": {"h": "1.2.3.4"}, "output": ["type=docker"]},
        "b": {"context": "/p", "dockerfile": "/p/sub/D", "tags": ["p-b"]}}}"#;

    #[test]
    fn a_target_becomes_the_arguments_of_a_build() {
        let definition = Definition::read(FROM_COMPOSE.as_bytes()).unwrap();
        let line = |name: &str| definition.target[name].arguments(&definition.target).unwrap().join(" ");

        assert_eq!(definition.expand(&["default".into()]), ["a", "b"]);
        assert_eq!(line("b"), "--tag=p-b --file=/p/sub/D -- /p");
        assert_eq!(
            line("a"),
            "--output=type=docker --secret=id=f,type=env,env=T --tag=p-a --build-arg=M=${x} \
            --build-context=b=docker-image://p-b --ssh=default --add-host=h=1.2.3.4 -- /p"
        );
        assert!(definition.target["a"].unsupported.keys().eq(["shm-size"]));
    }

    #[test]
    fn truncated_definitions_and_those_that_need_evaluation_are_refused() {
        let truncated = (0..FROM_COMPOSE.len()).map(|length| &FROM_COMPOSE[..length]);
        let others =
            [r#"{"variable": {}, "target": {}}"#, r#"{"target": {"a": {"inherits": ["b"]}}}"#, "target a {}"];

        for text in truncated.chain(others) {
            assert!(Definition::read(text.as_bytes()).is_err(), "{text}");
        }
    }
}
