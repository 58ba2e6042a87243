//! Keeps the client-only build of `skein` possible without compiling it. `.ci/run long client` compiles and runs it.

use std::collections::BTreeSet;
use std::process::Command;

use super::{CRATES, File, assert_none, dependencies, is_word, root, rust_files};

/// Our crates that compile on macOS.
const PORTABLE_CRATES: &[&str] = &["api", "cli", "docker-compat", "portable", "scenario"];
/// Parts of the names of other crates that need Linux.
const LINUX_CRATES: &[&str] = &["netlink", "libcontainer", "seccomp", "procfs", "pathrs"];
/// The files that only `cfg(node)` compiles.
const NODE_FILES: &[&str] = &["cli/src/platform/node.rs", "cli/src/commands/agent.rs", "cli/src/sys.rs"];
/// The files that may test that setting.
const GATES: &[&str] = &["cli/src/main.rs", "cli/src/platform.rs", "cli/src/commands.rs"];

fn packages_of_cli(flags: &[&str]) -> BTreeSet<String> {
    let mut command = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".into()));
    command.args(["tree", "--locked", "--package", "cli", "--edges", "normal", "--prefix", "none"]);
    let output = command.args(flags).current_dir(root()).output().expect("cargo can be run");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let tree = String::from_utf8_lossy(&output.stdout);
    tree.lines().filter_map(|line| line.split(' ').next()).map(String::from).collect()
}

#[test]
fn the_client_depends_on_nothing_that_needs_linux() {
    let ours = dependencies();
    assert_eq!(ours.len(), CRATES.len());

    let needs_linux = |name: &String| {
        let is_ours = ours.contains_key(name) && !PORTABLE_CRATES.contains(&name.as_str());
        is_ours || LINUX_CRATES.iter().any(|part| name.contains(part))
    };
    assert!(packages_of_cli(&[]).iter().any(needs_linux) || !cfg!(target_os = "linux"));

    for flags in [&["--target", "aarch64-apple-darwin"][..], &["--no-default-features"]] {
        let violations = packages_of_cli(flags).into_iter().filter(needs_linux);
        assert_none(&format!("dependencies of cli with {flags:?} that need Linux:"), violations.collect());
    }
}

/// Whether a line has a path into `agent`, `runtime` or `images`. The command line has modules of two of these names.
fn names_node_crate(line: &str) -> bool {
    let code = line.split("//").next().unwrap_or_default();
    let paths = ["agent::", "runtime::", "images::registry", "images::build", "images::files"];

    let mut matches = paths.iter().flat_map(|path| code.match_indices(path));
    matches.any(|(at, _)| {
        let before = &code[..at];
        let is_in_text = before.matches('"').count() % 2 == 1;
        let is_first_segment = !before.trim_end_matches("::").ends_with(is_word);
        is_first_segment && !is_in_text && !code[at..].starts_with("agent::Agent")
    })
}

#[test]
fn only_the_platform_module_uses_the_crates_of_a_node() {
    assert!(names_node_crate("use agent::clock;") && names_node_crate("::images::registry::download(url)"));
    assert!(!names_node_crate("use tokio::runtime::Handle;") && !names_node_crate("images::Pull::run()"));

    let mut violations = Vec::new();
    for file in rust_files() {
        if !file.path.starts_with("cli/src/") || file.name() == "tests.rs" {
            continue;
        }

        let code = file.text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let file = File { path: file.path.clone(), text: code.into() };
        if !NODE_FILES.contains(&file.path.as_str()) {
            violations.extend(file.lines_where(names_node_crate));
        }
        if !GATES.contains(&file.path.as_str()) {
            violations.extend(file.lines_where(|line| line.contains("#[cfg") && line.contains("(node)")));
        }
    }

    assert_none("use `api`, `portable` or a function of cli/src/platform.rs:", violations);
}
