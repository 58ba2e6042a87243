//! The fuzz target for cluster files: no input may cause a panic, and an export means what was read.

use api::manifest::fuzzing::Target;

use super::file;

pub const TARGETS: &[Target] = &[("cluster-file", || vec![EXAMPLE.into()], check)];

pub(super) const EXAMPLE: &str = include_str!("../../../../../../examples/cluster/cluster.yaml");

fn check(bytes: &[u8]) -> Result<bool, String> {
    let Ok(document) = file::parse(&String::from_utf8_lossy(bytes)) else { return Ok(false) };

    let text = file::to_yaml(&document);
    if file::parse(&text) == Ok(document) {
        Ok(true)
    } else {
        Err(format!("the export has another meaning: {text}"))
    }
}
