//! Reads the data of ConfigMaps and Secrets from literals, files, directories and env files.
//!
//! Derives the key of each entry, and rejects duplicate keys.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde_json::{Map, Value, json};

use crate::commands::CommandError;

#[derive(Debug, Args)]
pub struct Sources {
    /// Add a literal value: KEY=VALUE.
    #[arg(long, value_name = "KEY=VALUE")]
    from_literal: Vec<String>,
    /// Add a file, or every file in a directory, with the file name as key; KEY=FILE sets the key.
    #[arg(long, value_name = "FILE")]
    from_file: Vec<String>,
    /// Add the NAME=VALUE lines of a file.
    #[arg(long, value_name = "FILE")]
    from_env_file: Vec<PathBuf>,
}

/// Keys and their values.
type Entries = Vec<(String, Vec<u8>)>;

impl Sources {
    pub fn read(&self) -> Result<Entries, CommandError> {
        let mut entries = Entries::new();
        for text in &self.from_literal {
            let (key, value) = text.split_once('=').ok_or_else(|| {
                CommandError::Failed(format!("invalid --from-literal {text:?}: use KEY=VALUE"))
            })?;
            entries.push((key.into(), value.into()));
        }

        for text in &self.from_file {
            match text.split_once('=') {
                Some((key, path)) => entries.push((key.into(), read(Path::new(path))?)),
                None => entries.extend(files(Path::new(text))?),
            }
        }

        for path in &self.from_env_file {
            let bytes = read(path)?;
            let text = String::from_utf8_lossy(&bytes);
            let lines = text.lines().map(str::trim_start);
            for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
                // A name without a value takes it from the local environment.
                let from_environment = |name: &str| std::env::var(name).unwrap_or_default();
                let (key, value) = line
                    .split_once('=')
                    .map_or_else(|| (line, from_environment(line)), |(key, value)| (key, value.into()));
                entries.push((key.into(), value.into_bytes()));
            }
        }

        let mut keys: Vec<&String> = entries.iter().map(|(key, _)| key).collect();
        keys.sort();

        match keys.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => Err(CommandError::Failed(format!("duplicate key {:?}", pair[0]))),
            None => Ok(entries),
        }
    }

    /// Values that are not text go into `binaryData`.
    pub fn config_map(&self, name: &str) -> Result<Value, CommandError> {
        let mut data = Map::new();
        let mut binary = Map::new();
        for (key, bytes) in self.read()? {
            match String::from_utf8(bytes) {
                Ok(text) => data.insert(key, json!(text)),
                Err(error) => binary.insert(key, json!(base64(error.as_bytes()))),
            };
        }

        let mut object = json!({"kind": "ConfigMap", "metadata": {"name": name}, "data": data});
        if !binary.is_empty() {
            object["binaryData"] = json!(binary);
        }

        Ok(object)
    }
}

pub fn secret(name: &str, secret_type: &str, entries: Entries) -> Value {
    let data: Map<String, Value> =
        entries.into_iter().map(|(key, bytes)| (key, json!(base64(&bytes)))).collect();
    json!({"kind": "Secret", "metadata": {"name": name}, "type": secret_type, "data": data})
}

pub fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

pub fn read(path: &Path) -> Result<Vec<u8>, CommandError> {
    std::fs::read(path).map_err(|cause| CommandError::File { path: path.into(), cause })
}

/// The entries for a file, or for the files in a directory, keyed by file name.
fn files(path: &Path) -> Result<Entries, CommandError> {
    let file_error = |cause| CommandError::File { path: path.into(), cause };
    let mut paths = vec![path.to_path_buf()];
    if path.is_dir() {
        let children: Result<Vec<PathBuf>, _> = std::fs::read_dir(path)
            .map_err(file_error)?
            .map(|entry| entry.map(|entry| entry.path()))
            .collect();
        paths = children.map_err(file_error)?;
        paths.retain(|path| path.is_file());
        paths.sort();
    }

    let entry = |path: PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Ok((name, read(&path)?))
    };

    paths.into_iter().map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn literals_files_and_variables_become_entries() {
        let directory = tempfile::tempdir().unwrap();
        let path_of = |name: &str| directory.path().join(name);
        std::fs::create_dir(path_of("d")).unwrap();
        std::fs::write(path_of("d/b.txt"), "b").unwrap();
        std::fs::write(path_of("d/a.bin"), [0xff, 0]).unwrap();
        std::fs::write(path_of("env"), "# note\nA=1=2\n\n").unwrap();

        let mut sources = Sources {
            from_literal: vec!["x=y=z".into()],
            from_file: vec![path_of("d").display().to_string(), format!("k={}", path_of("env").display())],
            from_env_file: vec![path_of("env")],
        };

        let map = sources.config_map("m").unwrap();
        assert_eq!(map["data"], json!({"x": "y=z", "b.txt": "b", "k": "# note\nA=1=2\n\n", "A": "1=2"}));
        assert_eq!(map["binaryData"], json!({"a.bin": "/wA="}));

        let object = secret("s", "Opaque", sources.read().unwrap());
        assert_eq!(object["data"]["x"], "eT16");

        sources.from_literal.push("A=3".into());
        assert!(sources.read().unwrap_err().to_string().contains("duplicate key \"A\""));

        sources.from_literal = vec!["x".into()];
        assert!(sources.read().unwrap_err().to_string().contains("use KEY=VALUE"));
    }
}
