//! Makes Compose build `dockerfile_inline`. Without BuildKit it ignores that key, and builds `Dockerfile` instead.
//!
//! Each text becomes a temporary file, which an additional Compose file names.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{ChildStdin, Command, Stdio};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::arguments::{Arguments, ENV_FILE, FILE};
use super::services::keys;
use crate::commands::CommandError;

const INLINE_KEY: &str = "dockerfile_inline";
/// The option that selects all services. A command can name one whose profile is not enabled.
const ALL_PROFILES: &str = "--profile=*";

/// A Compose project that can be read several times.
pub struct Project<'a> {
    compose: &'a Command,
    pub arguments: Arguments,
    /// A copy of standard input, if a file is read from there.
    input: Option<File>,
    /// Copies of the other pipes.
    pipes: Vec<File>,
    dockerfiles: Option<Scratch>,
}

impl<'a> Project<'a> {
    /// Copies the files that are pipes into memory.
    pub fn open(compose: &'a Command, mut arguments: Arguments) -> Result<Project<'a>, CommandError> {
        let mut input = None;
        let mut pipes = Vec::new();

        if arguments.first_file().is_some_and(is_pipe) {
            arguments.fix_project_directory();
        }

        let options = arguments.options.iter_mut().filter(|option| [FILE, ENV_FILE].contains(&&*option.name));
        for path in options.filter_map(|option| option.value.as_mut()) {
            if matches!(path.as_str(), "-" | "/dev/stdin") && input.is_none() {
                input = Some(copy_to_memory(io::stdin())?);
            } else if is_pipe(path) {
                let copy = copy_to_memory(File::open(&*path)?)?;
                *path = format!("/dev/fd/{}", copy.as_raw_fd());
                pipes.push(copy);
            }
        }

        Ok(Project { compose, arguments, input, pipes, dockerfiles: None })
    }

    /// Compose, with the global options.
    pub fn program(&self) -> io::Result<Command> {
        let mut command = Command::new(self.compose.get_program());
        command.args(self.compose.get_args()).args(self.arguments.option_words());

        for (name, value) in self.compose.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        for pipe in &self.pipes {
            fcntl(pipe, FcntlArg::F_SETFD(FdFlag::empty()))?;
        }
        if let Some(input) = &self.input {
            // Unlike a duplicate, this starts at the beginning.
            command.stdin(File::open(format!("/proc/self/fd/{}", input.as_raw_fd()))?);
        }

        Ok(command)
    }

    /// The user's command.
    pub fn command(&self) -> io::Result<Command> {
        let mut command = self.program()?;
        command.args(&self.arguments.command);
        Ok(command)
    }

    /// All services, or at least the command's: one of a disabled profile may be incomplete. `None` if the project is
    /// invalid.
    pub fn model(&self, requested: &[String]) -> io::Result<Option<Value>> {
        match read_model(self.program()?.arg(ALL_PROFILES), &[])? {
            None => self.model_of(requested),
            model => Ok(model),
        }
    }

    /// These services with their dependencies, or all that are enabled.
    pub fn model_of(&self, requested: &[String]) -> io::Result<Option<Value>> {
        read_model(&mut self.program()?, requested)
    }

    /// Gives Compose the inline Dockerfiles as files, and the `changes` of each service, which `model` has already.
    pub fn override_builds(
        &mut self,
        mut model: Value,
        requested: &[String],
        changes: &Value,
    ) -> Result<(), CommandError> {
        let services = inline_services(&model);
        if services.is_empty() && changes.is_null() {
            return Ok(());
        }

        let scratch = Scratch::new()?;
        let directory = scratch.directory.path();
        if !services.is_empty() {
            let overrides = write_dockerfiles(&mut model, &services, directory)?;
            self.add_override(&directory.join("compose.yaml"), &overrides)?;
        }
        if !changes.is_null() {
            self.add_override(&directory.join("built.yaml"), &json!({"services": changes}).to_string())?;
        }
        self.dockerfiles = Some(scratch);

        // Nothing else may have changed, as it would if Compose finds the project's files in another way.
        if self.model(requested)? != Some(model) {
            let names: BTreeSet<&str> = services.iter().map(String::as_str).chain(keys(changes)).collect();
            return Err(CommandError::Failed(format!(
                "cannot apply the build settings or {INLINE_KEY} of {}: name the project's files with -f",
                Vec::from_iter(names).join(", ")
            )));
        }
        Ok(())
    }

    fn add_override(&mut self, path: &Path, text: &str) -> io::Result<()> {
        self.arguments.add_file(path);
        fs::write(path, text)
    }
}

fn read_model(compose: &mut Command, services: &[String]) -> io::Result<Option<Value>> {
    let output = compose.args(["config", "--format", "json"]).args(services).output()?;
    Ok(if output.status.success() { serde_json::from_slice(&output.stdout).ok() } else { None })
}

fn inline_services(model: &Value) -> Vec<String> {
    let services = model["services"].as_object().into_iter().flatten();
    services
        .filter(|(_, service)| service["build"][INLINE_KEY].is_string())
        .map(|(name, _)| name.clone())
        .collect()
}

/// Moves the texts from the model to files, and returns the Compose file that makes the same change.
fn write_dockerfiles(model: &mut Value, services: &[String], directory: &Path) -> io::Result<String> {
    let mut overrides = String::from("services:\n");

    for (index, name) in services.iter().enumerate() {
        let build = &mut model["services"][name]["build"];
        let text = build.as_object_mut().and_then(|keys| keys.remove(INLINE_KEY)).unwrap_or_default();
        let path = directory.join(format!("{index}.Dockerfile"));

        // Compose prints each dollar sign twice.
        fs::write(&path, text.as_str().unwrap_or("").replace("$$", "$"))?;
        build["dockerfile"] = json!(path.to_string_lossy());

        let keys = format!("dockerfile: {}, {INLINE_KEY}: !reset null", build["dockerfile"]);
        overrides.push_str(&format!("  {}:\n    build: {{{keys}}}\n", json!(name)));
    }

    Ok(overrides)
}

fn is_pipe(path: &str) -> bool {
    fs::metadata(path).is_ok_and(|file| file.file_type().is_fifo())
}

/// The contents may be secret, so they do not touch a disk.
fn copy_to_memory(mut source: impl io::Read) -> io::Result<File> {
    let mut copy = crate::platform::current().memory_file()?;
    io::copy(&mut source, &mut copy)?;
    Ok(copy)
}

/// A temporary directory that is removed even though Compose replaces this process: a shell waits for the end of a pipe
/// that Compose inherits.
struct Scratch {
    directory: TempDir,
    _pipe: Option<ChildStdin>,
}

impl Scratch {
    fn new() -> io::Result<Scratch> {
        let directory = tempfile::tempdir()?;

        // In a process group of its own, it survives Ctrl-C.
        let mut shell = Command::new("sh");
        shell.args(["-c", r#"read -r line; rm -rf -- "$0""#]).arg(directory.path()).process_group(0);
        let pipe = shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?.stdin;

        if let Some(pipe) = &pipe {
            fcntl(pipe, FcntlArg::F_SETFD(FdFlag::empty()))?;
        }
        Ok(Scratch { directory, _pipe: pipe })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn model() -> Value {
        json!({"services": {
            "file": {"build": {"dockerfile": "Dockerfile"}},
            "text": {"build": {INLINE_KEY: "RUN echo $$HOME $$$$"}},
        }})
    }

    #[test]
    fn an_inline_text_becomes_the_dockerfile_of_its_service() {
        let directory = tempfile::tempdir().unwrap();
        let mut model = model();
        let services = inline_services(&model);
        let overrides = write_dockerfiles(&mut model, &services, directory.path()).unwrap();

        let path = directory.path().join("0.Dockerfile");
        assert_eq!(fs::read_to_string(&path).unwrap(), "RUN echo $HOME $$");
        assert_eq!(model["services"]["text"]["build"], json!({"dockerfile": path}));
        assert_eq!(
            overrides,
            format!(
                "services:\n  \"text\":\n    build: {{dockerfile: {path:?}, dockerfile_inline: !reset null}}\n"
            )
        );
    }

    #[test]
    fn a_project_that_keeps_its_inline_text_is_refused() {
        let mut compose = Command::new("sh");
        compose.args(["-c", r#"echo "$0""#, &model().to_string()]);
        let arguments = Arguments::parse(&["-fa.yaml".into(), "up".into()]).unwrap();

        let error = Project::open(&compose, arguments)
            .unwrap()
            .override_builds(model(), &[], &Value::Null)
            .unwrap_err();
        assert!(error.to_string().contains("dockerfile_inline of text"), "{error}");
    }
}
