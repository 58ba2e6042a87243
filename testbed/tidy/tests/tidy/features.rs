//! `scripts/release.sh` builds skein together with the testbed, so that no crate is compiled twice. Cargo then unifies
//! their dependencies' features, which must not change skein.

use std::collections::BTreeSet;
use std::process::Command;

use crate::{assert_none, root};

/// Each crate in skein with its features, when these packages are built together.
fn crates_of_skein(packages: &[&str]) -> BTreeSet<String> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(["tree", "--offline", "--edges", "normal,build", "--prefix", "none", "--format", "{p} {f}"]);
    for package in packages {
        command.args(["--package", package]);
    }

    let output = command.current_dir(root()).output().expect("cargo can be run");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    // An empty line separates the packages' trees.
    let trees = String::from_utf8_lossy(&output.stdout);
    let tree =
        trees.split("\n\n").find(|tree| tree.starts_with("cli ")).expect("cargo prints the tree of cli");
    tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn the_testbed_adds_no_feature_to_skein() {
    let alone = crates_of_skein(&["cli"]);
    let together = crates_of_skein(&["cli", "testbed"]);
    assert!(alone.len() > 100, "{alone:?}");

    assert_none(
        "crates that the testbed's dependencies change in skein:",
        together.difference(&alone).cloned().collect(),
    );
}
