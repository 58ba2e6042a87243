//! Image references: `[REGISTRY/]PATH[:TAG][@DIGEST]`. The grammar and the expansion of short names are those
//! of Docker, containerd and Kubernetes.

use std::fmt;

/// The name of the built-in registry, which every node serves.
pub const OWN_REGISTRY: &str = "registry.skein:5000";
/// The port in that name. A node may listen on another one, and then translates this one.
pub const OWN_REGISTRY_PORT: u16 = 5000;

/// The maximum length of a path, and of a registry name.
const MAX_NAME_LENGTH: usize = 255;
const MAX_TAG_LENGTH: usize = 128;

/// A valid, fully qualified image reference: `nginx` is `docker.io/library/nginx:latest`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    registry: String,
    path: String,
    tag: Option<String>,
    digest: Option<String>,
}

/// Why an image reference is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReferenceError {
    #[error("the name is empty; use a name such as team/app:1.2")]
    Empty,
    #[error("the registry {0} must be a host name or an IP address, with an optional port")]
    Registry(String),
    #[error(
        "the path component {0} must consist of lowercase letters and digits, separated by one '.', one or two '_' or any number of '-'"
    )]
    Path(String),
    #[error("the repository name has {0} characters; the limit is {MAX_NAME_LENGTH}")]
    Long(usize),
    #[error("a name of 64 hexadecimal digits would be mistaken for an image ID")]
    Id,
    #[error(
        "the tag {0} must consist of 1 to {MAX_TAG_LENGTH} letters, digits, '_', '.' and '-', and must not start with '.' or '-'"
    )]
    Tag(String),
    #[error("the digest {0} must be sha256: followed by 64 lowercase hexadecimal digits")]
    Digest(String),
}

impl Reference {
    pub fn parse(text: &str) -> Result<Reference, ReferenceError> {
        let (name_and_tag, digest) = split(text, text.find('@'));
        let last_component_start = name_and_tag.rfind('/').map_or(0, |at| at + 1);
        let (name, tag) = split(
            name_and_tag,
            name_and_tag[last_component_start..].find(':').map(|at| last_component_start + at),
        );

        // The first component is a registry if it contains `.`, `:` or a capital letter, or is `localhost`.
        let is_registry = |first: &str| {
            first.contains(['.', ':']) || first == "localhost" || first.chars().any(char::is_uppercase)
        };
        let (registry, path) = match name.split_once('/').filter(|(first, _)| is_registry(first)) {
            Some(("index.docker.io", path)) => ("docker.io", path),
            Some(parts) => parts,
            None => ("docker.io", name),
        };

        let path = if registry == "docker.io" && !path.contains('/') {
            format!("library/{path}")
        } else {
            path.to_string()
        };

        if name.is_empty() {
            return Err(ReferenceError::Empty);
        } else if is_sha256_hex(name) {
            return Err(ReferenceError::Id);
        } else if path.len().max(registry.len()) > MAX_NAME_LENGTH {
            return Err(ReferenceError::Long(path.len().max(registry.len())));
        } else if !is_registry_name(registry) {
            return Err(ReferenceError::Registry(quoted(registry)));
        }

        if let Some(part) = path.split('/').find(|part| !is_path_part(part)) {
            return Err(ReferenceError::Path(quoted(part)));
        }
        if let Some(tag) = tag.filter(|tag| !is_tag(tag)) {
            return Err(ReferenceError::Tag(quoted(tag)));
        }
        if let Some(digest) =
            digest.filter(|digest| !digest.strip_prefix("sha256:").is_some_and(is_sha256_hex))
        {
            return Err(ReferenceError::Digest(quoted(digest)));
        }

        let tag = tag.map(String::from);
        let digest = digest.map(String::from);
        Ok(Reference { registry: registry.into(), path, tag, digest })
    }
}

impl Reference {
    /// A host name or address, with an optional port.
    pub fn registry(&self) -> &str {
        &self.registry
    }

    pub fn path(&self) -> &str {
        &self.path
    }

    /// The tag, or `latest` if there is none.
    pub fn tag(&self) -> &str {
        self.tag.as_deref().unwrap_or("latest")
    }

    /// The content digest, if the reference has one.
    pub fn digest(&self) -> Option<&str> {
        self.digest.as_deref()
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.registry, self.path)?;
        match (&self.tag, &self.digest) {
            (None, None) => write!(f, ":latest"),
            (Some(tag), None) => write!(f, ":{tag}"),
            (None, Some(digest)) => write!(f, "@{digest}"),
            (Some(tag), Some(digest)) => write!(f, ":{tag}@{digest}"),
        }
    }
}

/// Splits the text around the separator byte at `at`.
fn split(text: &str, at: Option<usize>) -> (&str, Option<&str>) {
    at.map_or((text, None), |at| (&text[..at], Some(&text[at + 1..])))
}

/// Quotes, escapes and truncates a text for an error message.
fn quoted(text: &str) -> String {
    match text.char_indices().nth(60) {
        Some((at, _)) => format!("{:?}…", &text[..at]),
        None => format!("{text:?}"),
    }
}

fn is_sha256_hex(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

fn is_registry_name(text: &str) -> bool {
    let address = text.strip_prefix('[').and_then(|rest| rest.split_once(']'));
    let (is_valid_host, port) = match address {
        Some((address, port)) => (address.parse::<std::net::Ipv6Addr>().is_ok(), port),
        None => {
            let (host, port) = text.split_at(text.find(':').unwrap_or(text.len()));
            let is_label = |label: &str| {
                let has_valid_ends = !label.is_empty() && !label.starts_with('-') && !label.ends_with('-');
                has_valid_ends && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
            };
            (host.split('.').all(is_label), port)
        }
    };

    let is_port = |port: &str| !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit());
    is_valid_host && (port.is_empty() || port.strip_prefix(':').is_some_and(is_port))
}

fn is_path_part(part: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator = |gap: &str| matches!(gap, "." | "_" | "__") || gap.bytes().all(|b| b == b'-');
    part.starts_with(is_alphanumeric)
        && part.ends_with(is_alphanumeric)
        && part.split(is_alphanumeric).all(is_separator)
}

fn is_tag(tag: &str) -> bool {
    let is_word_byte = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    tag.len() <= MAX_TAG_LENGTH
        && tag.bytes().next().is_some_and(is_word_byte)
        && tag.bytes().all(|b| is_word_byte(b) || matches!(b, b'.' | b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names_have_one_full_form() {
        let digest = format!("sha256:{}", "0a".repeat(32));
        for (short, full) in [
            ("nginx", "docker.io/library/nginx:latest"),
            ("docker.io/nginx", "docker.io/library/nginx:latest"),
            ("index.docker.io/library/nginx:1", "docker.io/library/nginx:1"),
            ("nginx:1.22", "docker.io/library/nginx:1.22"),
            ("team/app", "docker.io/team/app:latest"),
            ("localhost/app", "localhost/app:latest"),
            ("localhost:5000/app:2", "localhost:5000/app:2"),
            ("[fd00::1]:5000/app:2", "[fd00::1]:5000/app:2"),
            ("Host/app", "Host/app:latest"),
            ("x/a__b.c--d/e_f:V_1.0-x", "docker.io/x/a__b.c--d/e_f:V_1.0-x"),
            (&format!("ghcr.io/a/b@{digest}"), &format!("ghcr.io/a/b@{digest}")),
            (&format!("a/b:1@{digest}"), &format!("docker.io/a/b:1@{digest}")),
        ] {
            let parsed = Reference::parse(short).map(|reference| reference.to_string());
            assert_eq!(parsed.as_deref(), Ok(full), "{short}");
            assert_eq!(Reference::parse(full).unwrap().to_string(), full, "it is its own full form");
        }
    }

    #[test]
    fn a_bad_name_is_refused_for_the_part_that_is_wrong() {
        for (name, words) in [
            ("", "the name is empty"),
            (":1", "the name is empty"),
            ("Big Name:1", "path component \"Big Name\""),
            ("Nginx", "path component \"Nginx\""),
            ("../../etc/passwd:1", "registry \"..\""),
            ("a/../b", "path component \"..\""),
            ("a//b", "path component \"\""),
            ("/a", "path component \"\""),
            ("a/", "path component \"\""),
            ("a___b", "path component \"a___b\""),
            ("a..b", "path component \"a..b\""),
            ("-a", "path component \"-a\""),
            ("http://host/a", "registry \"http:\""),
            ("host:x/a", "registry \"host:x\""),
            ("-.io/a", "registry \"-.io\""),
            ("[::x]:1/a", "registry"),
            ("a:", "tag \"\""),
            ("a:.1", "tag \".1\""),
            ("a:b c", "tag \"b c\""),
            ("a:1\n", "tag \"1\\n\""),
            ("a@sha256:00", "digest \"sha256:00\""),
            ("a@", "digest"),
            (&"a".repeat(5000), "has 5008 characters"),
            (&format!("a:{}", "1".repeat(129)), "tag"),
            (&"0a".repeat(32), "64 hexadecimal digits"),
        ] {
            let message =
                Reference::parse(name).map(|reference| reference.to_string()).unwrap_err().to_string();
            assert!(message.contains(words), "{name}: {message}");
            assert!(message.len() < 250, "{message}");
        }
    }
}
