//! Checks that code reads fields and kinds through `api::typed`, not by strings.

use super::{File, assert_none, rust_files};

/// The prefixes of the paths that are checked.
const TYPED: &[&str] = &[
    "crates/api/src/validate",
    "crates/control/src/",
    "agent/pods/src/builds",
    "agent/disks/src/disks",
    "agent/disks/src/images",
    "agent/network/src/ingress",
    "agent/network/src/network",
    "agent/operations/src/node",
    "agent/objects/src/objects",
    "agent/pods/src/pods",
    "agent/cores/src/pods",
    "agent/disks/src/volumes",
    "agent/storage/src/volume_moves",
];

/// Files below those paths that work on objects of any kind, or on JSON that has no schema.
const GENERIC: &[&str] = &[
    // Compares the fields that a kind's row names.
    "crates/api/src/validate/values.rs",
    // List metadata and continue tokens.
    "agent/objects/src/objects/list.rs",
    // The stored form of an encrypted object.
    "agent/objects/src/objects/sealed.rs",
    // AdmissionReview, which is exchanged with webhooks and never stored.
    "agent/objects/src/objects/webhooks/review.rs",
];

#[test]
fn no_field_or_kind_is_looked_up_by_a_string() {
    assert!(
        is_lookup(r#"spec["replicas"]"#) && is_lookup("pod.text(path)") && !is_lookup(r#"for name in ["a"]"#)
    );
    assert!(is_lookup("Kind::by_name(name)") && !is_lookup("roster.by_name(name)"));

    let files = rust_files();
    for path in GENERIC {
        assert!(files.iter().any(|file| file.path == *path), "{path} does not exist");
    }

    let mut found = Vec::new();
    for prefix in TYPED {
        let matching: Vec<&File> = files.iter().filter(|file| file.path.starts_with(prefix)).collect();
        assert!(!matching.is_empty(), "no files match {prefix}");

        for file in matching {
            let is_test = file.path.contains("/tests/") || file.name() == "tests.rs";
            if is_test || GENERIC.contains(&file.path.as_str()) {
                continue;
            }

            let code = file.text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
            found.extend(File { path: file.path.clone(), text: code.into() }.lines_where(is_lookup));
        }
    }

    assert_none("use the views and constants of api::typed:", found);
}

fn is_lookup(line: &str) -> bool {
    let calls = [
        ".pointer(",
        ".pointer_mut(",
        ".text(",
        ".int(",
        ".list(",
        ".set(&[",
        ".0[",
        ".0.get(\"",
        "Kind::by_name(",
        ".kind.kind =",
    ];

    let indexes = |(at, _)| line[..at].ends_with(|c: char| c.is_alphanumeric() || "_])?".contains(c));
    calls.iter().any(|call| line.contains(call)) || line.match_indices("[\"").any(indexes)
}
