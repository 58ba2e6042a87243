//! Reads a project, and the variables of its secrets, through the installed Compose.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Args;
use docker_compat::stack::Source;
use serde_json::{Value, json};

use crate::commands::CommandError;
use crate::commands::docker::compose;

/// The files that Compose looks for, in the working directory and then in its parents.
const DEFAULT_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];

#[derive(Debug, Args)]
pub struct Project {
    /// Compose file, or '-' for standard input (repeatable) [default: compose.yaml].
    #[arg(short = 'c', short_alias = 'f', long, alias = "file", value_name = "FILE")]
    compose_file: Vec<PathBuf>,
    /// File with the variables of the Compose file (repeatable) [default: .env].
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Also deploy the services of this profile (repeatable).
    #[arg(long)]
    profile: Vec<String>,
}

impl Project {
    /// The directory of the first Compose file, in which Compose resolves relative paths.
    pub fn folder(&self) -> Result<PathBuf, CommandError> {
        let working_directory = std::env::current_dir()?;
        let listed_files = std::env::var_os("COMPOSE_FILE").filter(|list| !list.is_empty());
        let listed_file = listed_files.and_then(|list| std::env::split_paths(&list).next());

        // For '-', this yields the working directory.
        if let Some(file) = self.compose_file.first().or(listed_file.as_ref()) {
            let path = working_directory.join(file);
            return Ok(path.parent().unwrap_or(&working_directory).into());
        }

        let has_project = |directory: &&Path| DEFAULT_FILES.iter().any(|name| directory.join(name).exists());
        Ok(working_directory.ancestors().find(has_project).unwrap_or(&working_directory).into())
    }

    pub fn load(&self, name: &str) -> Result<Value, CommandError> {
        let mut command = self.compose(name)?;
        for file in &self.compose_file {
            command.arg("--file").arg(file);
        }
        for profile in &self.profile {
            command.arg("--profile").arg(profile);
        }

        print_project(command)
    }

    /// The variables of a project's secrets and configs that only `.env` or `--env-file` sets.
    pub fn file_variables(&self, name: &str, project: &Value) -> Result<Variables, CommandError> {
        let sections = ["secrets", "configs"].into_iter().filter_map(|key| project[key].as_object());
        let names =
            sections.flat_map(|section| section.values()).filter_map(|file| file["environment"].as_str());
        let names: Vec<&str> = names.filter(|name| std::env::var_os(name).is_none()).collect();
        if names.is_empty() {
            return Ok(Variables::default());
        }

        // Compose reads those files itself, for a service that takes over just these variables.
        let mut query = tempfile::NamedTempFile::new()?;
        write!(query, "{}", json!({"services": {"query": {"image": "none", "environment": names}}}))?;

        let mut command = self.compose(name)?;
        command.arg("--project-directory").arg(self.folder()?).arg("--file").arg(query.path());
        let response = print_project(command)?;

        let values = response["services"]["query"]["environment"].as_object().into_iter().flatten();
        let values =
            values.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.replace("$$", "$"))));
        Ok(Variables(values.collect()))
    }

    fn compose(&self, name: &str) -> Result<Command, CommandError> {
        let mut command = compose::program()?;
        command.args(["--project-name", name]);
        for file in &self.env_file {
            command.arg("--env-file").arg(file);
        }

        Ok(command)
    }
}

fn print_project(mut command: Command) -> Result<Value, CommandError> {
    let output = command
        .args(["config", "--format", "json"])
        .stdin(Stdio::inherit())
        .stderr(Stdio::inherit())
        .output()?;
    if !output.status.success() {
        return Err(CommandError::Failed("Compose could not read the project: see its message above".into()));
    }

    from_json(&output.stdout)
}

/// Reads the output of `compose config`.
pub fn from_json(output: &[u8]) -> Result<Value, CommandError> {
    serde_json::from_str(&String::from_utf8_lossy(output)).map_err(|error| {
        CommandError::Failed(format!("Compose printed invalid JSON ({error}): install version 2 or later"))
    })
}

/// Variables that are not in this process's environment.
#[derive(Default)]
pub struct Variables(BTreeMap<String, String>);

impl Variables {
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// The content of a secret or config.
    pub fn read(&self, source: Source<'_>) -> Result<Vec<u8>, String> {
        match source {
            Source::File(path) => std::fs::read(path).map_err(|error| format!("{path}: {error}")),
            Source::Variable(name) => {
                let value = std::env::var_os(name).or_else(|| self.get(name).map(Into::into));
                value.map(|value| value.into_encoded_bytes()).ok_or_else(|| {
                    format!(
                        "environment variable {name} is not set: put it in .env or an --env-file, or preserve it with 'sudo -E'"
                    )
                })
            }
        }
    }
}
