//! Maps Docker names of containers and volumes, which may contain capitals and `_`, to valid object names.
//!
//! The mapping must not change: existing objects are looked up by it.

use serde_json::Value;

use super::NAME;
use crate::names::{NameForm, problem};

/// The name itself if it is a valid object name. Otherwise a normalized form plus a hash, so that `Web` and
/// `web` stay distinct.
pub fn of_object(name: &str) -> Result<String, String> {
    if problem(NameForm::Subdomain, name).is_none() {
        return Ok(name.into());
    }

    let is_plain = |c: char| c.is_ascii_alphanumeric();
    if !name.starts_with(is_plain) || !name.chars().all(|c| is_plain(c) || "_.-".contains(c)) {
        return Err(format!(
            "invalid name {name:?}: it must start with a letter or digit, and contain only letters, digits, '_', '.' and '-'"
        ));
    }

    // FNV-1a
    let hash =
        name.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));

    Ok(format!("{:.54}-{hash:08x}", name.to_lowercase().replace(['_', '.'], "-")))
}

/// The display name of a pod or a claim.
pub fn display_name(object: &Value) -> &str {
    let metadata = &object["metadata"];
    metadata["annotations"][NAME].as_str().or(metadata["name"].as_str()).unwrap_or("")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinct_names_map_to_distinct_objects() {
        assert_eq!(["a", "A"].map(|name| of_object(name).unwrap()), ["a", "a-c40bf6cc"]);
        assert!(crate::names::is_label(&of_object(&"My_db.".repeat(50)).unwrap()));
        assert!(["", "_a", "a b", "a/b", "ä"].iter().all(|bad| of_object(bad).is_err()));
    }
}
