//! The variables of an uploaded file. Compose gets them as a file: in its environment, one such as `LD_PRELOAD` would
//! control the process.

use std::collections::BTreeMap;

use super::UploadError;

/// Compose takes its own settings from that file too.
const RESERVED_PREFIXES: [&str; 2] = ["COMPOSE_", "DOCKER_"];
const PROFILES: &str = "COMPOSE_PROFILES";

pub struct Variables(BTreeMap<String, String>);

impl Variables {
    /// Reads lines of `NAME=VALUE`. A value is literal, except for a pair of quotes around it.
    pub fn parse(text: &str) -> Result<Variables, UploadError> {
        let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n");

        let mut values = BTreeMap::new();
        for (index, line) in text.lines().map(str::trim).enumerate() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }

            let error = |message| UploadError::Variable { line: index + 1, message };
            let Some((name, value)) = line.split_once('=').filter(|(name, _)| is_name(name)) else {
                return Err(error("expected NAME=VALUE, with a name of letters, digits and '_'"));
            };
            if name != PROFILES && RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
                return Err(error(
                    "names that start with COMPOSE_ or DOCKER_ are reserved: rename it, or use 'skein stack deploy'",
                ));
            }

            // In a .env file, this starts a comment.
            let quoted = between_quotes(value);
            if quoted.is_none() && (value.contains(" #") || value.contains("\t#")) {
                return Err(error(
                    "move the comment to its own line, or quote the value if '#' is part of it",
                ));
            }

            values.insert(name.into(), quoted.unwrap_or(value).into());
        }

        Ok(Variables(values))
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub fn longest_value_bytes(&self) -> usize {
        self.0.values().map(String::len).max().unwrap_or(0)
    }

    pub fn to_env_file(&self) -> String {
        let lines = self.0.iter().map(|(name, value)| {
            let escaped = value.replace('\\', r"\\").replace('"', r#"\""#).replace('$', "$$");
            format!("{name}=\"{escaped}\"\n")
        });

        lines.collect::<Vec<_>>().concat()
    }
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

fn between_quotes(value: &str) -> Option<&str> {
    ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote))
}
