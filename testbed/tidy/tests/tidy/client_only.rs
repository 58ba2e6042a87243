//! Keeps the client-only build of `skein` possible without compiling it. `.ci/run long client` compiles and runs it.

use super::{CRATES, assert_none, dependencies, packages_of};

/// Our crates that compile on macOS.
const PORTABLE_CRATES: &[&str] = &["api", "cli", "commands", "docker-compat", "portable", "scenario"];
/// Parts of the names of other crates that need Linux.
const LINUX_CRATES: &[&str] = &["netlink", "libcontainer", "seccomp", "procfs", "pathrs"];

#[test]
fn the_client_depends_on_nothing_that_needs_linux() {
    let ours = dependencies();
    assert_eq!(ours.len(), CRATES.len());

    let needs_linux = |name: &String| {
        let is_ours = ours.contains_key(name) && !PORTABLE_CRATES.contains(&name.as_str());
        is_ours || LINUX_CRATES.iter().any(|part| name.contains(part))
    };
    assert!(packages_of("cli", &[]).iter().any(needs_linux) || !cfg!(target_os = "linux"));

    for flags in [&["--target", "aarch64-apple-darwin"][..], &["--no-default-features"]] {
        let violations = packages_of("cli", flags).into_iter().filter(needs_linux);
        assert_none(&format!("dependencies of cli with {flags:?} that need Linux:"), violations.collect());
    }
}
