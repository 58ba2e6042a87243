//! Validated names for use in paths, cgroups and command arguments. A valid name cannot escape its directory
//! or be mistaken for an option.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidId {
    #[error("invalid {kind} {text:?}: must be 1 to {max} lowercase letters, digits and '-'")]
    Name { kind: &'static str, text: String, max: usize },
}

macro_rules! name {
    ($(#[$doc:meta])* $type:ident, $kind:literal, $max:literal) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $type(String);

        impl $type {
            pub fn new(text: impl Into<String>) -> Result<Self, InvalidId> {
                let text = text.into();
                if is_name(&text, $max) {
                    Ok(Self(text))
                } else {
                    Err(InvalidId::Name { kind: $kind, text, max: $max })
                }
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl TryFrom<String> for $type {
            type Error = InvalidId;
            fn try_from(text: String) -> Result<Self, InvalidId> {
                Self::new(text)
            }
        }

        impl From<$type> for String {
            fn from(id: $type) -> String {
                id.0
            }
        }

        impl FromStr for $type {
            type Err = InvalidId;
            fn from_str(text: &str) -> Result<Self, InvalidId> {
                Self::new(text)
            }
        }
    };
}

name!(
    /// A pod's UID, which names its directories, cgroup and namespaces.
    PodUid,
    "pod uid",
    63
);
name!(
    /// A container's name within its pod.
    ContainerName,
    "container name",
    63
);
name!(
    /// A volume's name within its pod.
    VolumeName,
    "volume name",
    63
);
name!(
    /// The ID of a Docker-style container.
    DockerId,
    "container ID",
    64
);

fn is_name(text: &str, max: usize) -> bool {
    let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    !text.is_empty()
        && text.len() <= max
        && text.bytes().all(is_allowed)
        && !text.starts_with('-')
        && !text.ends_with('-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_leave_their_directory() {
        for bad in ["", ".", "..", "a/b", "-a", "a-", "A", "a.b", "a b", "a\0", &"a".repeat(64)] {
            assert!(ContainerName::new(bad).is_err(), "{bad:?}");
        }
        assert!(PodUid::new("3f1c-0").is_ok());
    }
}
