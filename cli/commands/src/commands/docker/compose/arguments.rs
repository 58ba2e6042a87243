//! Splits Compose's command line into its global options and its command, and finds the files that it selects.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

pub const FILE: &str = "--file";
pub const ENV_FILE: &str = "--env-file";
const PROJECT_DIRECTORY: &str = "--project-directory";
/// The global options that take a value, besides those above.
const VALUE_OPTIONS: [&str; 10] = [
    "--ansi",
    "--context",
    "--host",
    "--insecure-registry",
    "--log-level",
    "--parallel",
    "--profile",
    "--progress",
    "--project-name",
    "--workdir",
];
const SHORT_OPTIONS: [(&str, &str); 3] = [("-f", FILE), ("-p", "--project-name"), ("-H", "--host")];
const BUILDING_COMMANDS: [&str; 6] = ["build", "create", "run", "scale", "up", "watch"];
/// In Compose's order of preference.
const DEFAULT_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_FILES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

pub struct GlobalOption {
    pub name: String,
    pub value: Option<String>,
}

pub struct Arguments {
    pub options: Vec<GlobalOption>,
    /// The command and its arguments.
    pub command: Vec<OsString>,
}

impl Arguments {
    /// `None` if there is no command, which is for Compose to report.
    pub fn parse(words: &[OsString]) -> Option<Arguments> {
        let mut options = Vec::new();
        let mut words = words.iter();

        loop {
            let command = words.as_slice();
            let word = words.next()?.to_str()?;
            if !word.starts_with('-') {
                return Some(Arguments { options, command: command.to_vec() });
            }

            let (name, mut value) = split_option(word);
            let takes_value =
                [FILE, ENV_FILE, PROJECT_DIRECTORY].contains(&name) || VALUE_OPTIONS.contains(&name);
            if takes_value && value.is_none() {
                value = Some(words.next()?.to_str()?);
            }
            options.push(GlobalOption { name: name.into(), value: value.map(String::from) });
        }
    }

    pub fn may_build(&self) -> bool {
        BUILDING_COMMANDS.iter().any(|name| self.command[0] == *name)
    }

    pub fn option_words(&self) -> impl Iterator<Item = String> {
        self.options.iter().map(|option| match &option.value {
            Some(value) => format!("{}={value}", option.name),
            None => option.name.clone(),
        })
    }

    pub fn has(&self, name: &str) -> bool {
        self.options.iter().any(|option| option.name == name)
    }

    pub fn value(&self, name: &str) -> Option<&str> {
        self.options.iter().rfind(|option| option.name == name)?.value.as_deref()
    }

    pub fn first_file(&self) -> Option<&str> {
        self.options.iter().find(|option| option.name == FILE)?.value.as_deref()
    }

    /// Names the directory of the first file as the project's, so that the file can be replaced with a copy.
    pub fn fix_project_directory(&mut self) {
        if self.value(PROJECT_DIRECTORY).is_some() {
            return;
        }

        let Some(file) = self.first_file() else { return };
        let directory = Path::new(file).with_file_name(".").display().to_string();
        self.options.push(GlobalOption { name: PROJECT_DIRECTORY.into(), value: Some(directory) });
    }

    /// Adds a file after the project's own. Those must then be named too, since Compose no longer looks for them.
    pub fn add_file(&mut self, path: &Path) {
        // Compose takes the directory of the first file that is not standard input.
        if self.first_file() == Some("-") && self.value(FILE) == Some("-") {
            self.fix_project_directory();
        }

        let mut files = if self.value(FILE).is_some() { Vec::new() } else { self.implicit_files() };
        files.push(path.into());

        for file in files {
            self.options.push(GlobalOption { name: FILE.into(), value: Some(file.display().to_string()) });
        }
    }

    fn implicit_files(&self) -> Vec<PathBuf> {
        if let Some(paths) = std::env::var_os("COMPOSE_FILE").filter(|paths| !paths.is_empty()) {
            return std::env::split_paths(&paths).collect();
        }

        let directory = std::path::absolute(self.value(PROJECT_DIRECTORY).unwrap_or("."));
        directory.map(|directory| default_files(&directory)).unwrap_or_default()
    }
}

/// The long name of an option, and its value if that is in the same word.
fn split_option(word: &str) -> (&str, Option<&str>) {
    for (short_name, name) in SHORT_OPTIONS {
        if let Some(rest) = word.strip_prefix(short_name) {
            let value = rest.strip_prefix('=').unwrap_or(rest);
            return (name, (!rest.is_empty()).then_some(value));
        }
    }

    word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)))
}

/// The nearest Compose file in a directory or above it, and the override file beside that.
fn default_files(directory: &Path) -> Vec<PathBuf> {
    for directory in directory.ancestors() {
        let find =
            |names: [&str; 4]| names.into_iter().map(|name| directory.join(name)).find(|path| path.exists());
        if let Some(file) = find(DEFAULT_FILES) {
            return [file].into_iter().chain(find(OVERRIDE_FILES)).collect();
        }
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Option<Arguments> {
        Arguments::parse(&line.split(' ').map(OsString::from).collect::<Vec<_>>())
    }

    #[test]
    fn the_command_follows_the_global_options_in_any_form() {
        let mut arguments = parse("-p up -fa.yaml --dry-run --profile=x -f - run web -f up").unwrap();
        assert!(arguments.may_build());
        assert_eq!(arguments.command, ["run", "web", "-f", "up"]);

        arguments.add_file(Path::new("/b.json"));
        let words: Vec<String> = arguments.option_words().collect();
        assert_eq!(
            words.join(" "),
            "--project-name=up --file=a.yaml --dry-run --profile=x --file=- --file=/b.json"
        );

        assert!(!parse("-p build logs -f").unwrap().may_build());
        assert!(parse("--help").is_none() && parse("-f").is_none());
    }

    #[test]
    fn the_default_files_are_the_nearest_ones() {
        let root = tempfile::tempdir().unwrap();
        let files =
            ["compose.yml", "compose.override.yaml", "docker-compose.yml"].map(|name| root.path().join(name));
        for file in &files {
            std::fs::write(file, "").unwrap();
        }

        assert_eq!(default_files(&root.path().join("web/src")), files[..2]);
    }
}
