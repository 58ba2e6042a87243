//! Reads a Compose file that the web console has received. It must not reach this machine's files or environment.
//!
//! Compose has no such mode. So the keys that name files are refused first, and Compose then runs in a private
//! directory with an empty environment.

pub mod fuzzing;
mod references;
#[cfg(test)]
mod tests;
mod tree;
mod variables;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;
use std::time::Duration;

use docker_compat::stack::Source;
use serde_json::Value;

use super::project;
use crate::commands::CommandError;
use crate::commands::docker::compose;
use crate::output;
use variables::Variables;

/// Of the file and its variables together.
const MAX_BYTES: usize = 1 << 20;
/// The most that variables may add to the file.
const MAX_EXPANDED_BYTES: usize = 32 << 20;
const COMPOSE_TIMEOUT: Duration = Duration::from_secs(60);
const COMPOSE_FILE: &str = "compose.yaml";
const VARIABLES_FILE: &str = "variables.env";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UploadError {
    #[error("the file and its variables are larger than 1 MiB: use 'skein stack deploy'")]
    TooLarge,
    #[error("the file's aliases or variables expand to too much text: use 'skein stack deploy'")]
    ExcessiveExpansion,
    #[error("line {line} of the file: {message}")]
    Syntax { line: usize, message: String },
    #[error("line {line} of the variables: {message}")]
    Variable { line: usize, message: &'static str },
    #[error("the text is not a Compose file: it must be a mapping with the key 'services'")]
    NotAProject,
    #[error("the console does not accept the top-level key {0:?}: correct it, or use 'skein stack deploy'")]
    UnknownSection(String),
    #[error(
        "the console does not read files on its machine: remove {}, or run 'skein stack deploy' where the files are",
        .0.join(", ")
    )]
    NeedsFiles(Vec<String>),
}

impl From<UploadError> for CommandError {
    fn from(error: UploadError) -> CommandError {
        CommandError::Failed(error.to_string())
    }
}

/// A Compose file that names no other file, and the values of its variables.
pub struct Upload {
    canonical_text: String,
    variables: Variables,
}

impl Upload {
    pub fn new(text: &str, variables: &str) -> Result<Upload, UploadError> {
        if text.len() + variables.len() > MAX_BYTES {
            return Err(UploadError::TooLarge);
        }

        check_encoding(text)?;
        let root = tree::parse(text)?;
        references::check_file(&root)?;

        let canonical_text = root.to_string();
        let variables = Variables::parse(variables)?;
        let substitutions = canonical_text.matches('$').count();
        if substitutions.saturating_mul(variables.longest_value_bytes()) > MAX_EXPANDED_BYTES {
            return Err(UploadError::ExcessiveExpansion);
        }

        Ok(Upload { canonical_text, variables })
    }

    /// The project, as `compose config` prints it.
    pub(super) async fn load(&self, name: &str) -> Result<Value, CommandError> {
        let directory = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir()?;
        fs::write(directory.path().join(COMPOSE_FILE), &self.canonical_text)?;
        fs::write(directory.path().join(VARIABLES_FILE), self.variables.to_env_file())?;

        let program = portable::clock::blocking(compose::program_without_environment).await;
        let mut command = tokio::process::Command::from(program.map_err(std::io::Error::other)??);
        command.args(["--project-name", name, "--file", COMPOSE_FILE, "--env-file", VARIABLES_FILE]);
        command.args(["config", "--format", "json", "--no-path-resolution"]);
        command.current_dir(directory.path()).stdin(Stdio::null()).kill_on_drop(true);

        let result = tokio::time::timeout(COMPOSE_TIMEOUT, command.output()).await.map_err(|_| {
            CommandError::Timeout("Compose timed out while reading the file: use 'skein stack deploy'".into())
        })??;

        let prefix = format!("{}/", directory.path().display());
        let errors = print_warnings(&String::from_utf8_lossy(&result.stderr).replace(&prefix, ""));
        if !result.status.success() {
            return Err(CommandError::Failed(format!("Compose could not read the file: {errors}")));
        }

        let project = project::from_json(&result.stdout)?;
        references::check_mounts(&project)?;
        for key in references::unset_variables(&project) {
            output::warn(&format!("{key} has no value and is left out: add it to the variables"));
        }

        Ok(project)
    }

    /// The content of a secret or config.
    pub(super) fn read(&self, source: Source<'_>) -> Result<Vec<u8>, String> {
        match source {
            Source::File(path) => Err(UploadError::NeedsFiles(vec![path.into()]).to_string()),
            Source::Variable(name) => self.variables.get(name).map(Vec::from).ok_or_else(|| {
                format!("variable {name} is not set: add it to the variables, or use 'skein stack deploy'")
            }),
        }
    }
}

/// The browser reads every file as UTF-8, and replaces what is not. UTF-16 also shows in its zero bytes.
fn check_encoding(text: &str) -> Result<(), UploadError> {
    match text.lines().position(|line| line.contains([char::REPLACEMENT_CHARACTER, '\0'])) {
        Some(index) => Err(UploadError::Syntax {
            line: index + 1,
            message: "invalid character: save the file as UTF-8".into(),
        }),
        None => Ok(()),
    }
}

/// Prints each warning in Compose's log once, and returns the other lines.
fn print_warnings(log: &str) -> String {
    let mut warnings = std::collections::BTreeSet::new();
    let mut other_lines = Vec::new();
    for line in log.lines() {
        match line.split_once(" level=warning msg=") {
            Some((_, quoted)) => {
                warnings.insert(serde_json::from_str(quoted).unwrap_or_else(|_| quoted.to_string()));
            }
            None => other_lines.push(line),
        }
    }

    for warning in warnings {
        output::warn(&warning);
    }

    other_lines.join("\n")
}
