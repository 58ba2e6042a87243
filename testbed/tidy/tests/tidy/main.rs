//! Checks the repository's conventions in every file, and lists all violations with file and line.

mod client_only;
mod cycles;
mod features;
mod fields;
mod layers;
mod lookups;
mod manual;
mod stages;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Each crate's directory, and the crates of this workspace that it may depend on.
const CRATES: &[(&str, &[&str])] = &[
    ("crates/api", &[]),
    ("crates/portable", &[]),
    ("crates/docker-compat", &["api"]),
    ("crates/custom-resources", &["api"]),
    ("raft-store", &[]),
    ("netfabric", &["api", "portable"]),
    ("crates/http-client", &["api", "portable"]),
    ("crates/ingress", &["api", "portable", "http-client"]),
    ("crates/images", &["api", "portable", "http-client"]),
    ("crates/runtime", &["api", "portable", "images"]),
    ("crates/control", &["api", "raft-store"]),
    ("crates/diagnosis", &["api", "control", "ingress"]),
    ("agent/cores", &["api", "raft-store", "control"]),
    ("agent/cluster", &["api", "portable", "raft-store", "netfabric", "images", "control", "agent-cores"]),
    ("agent/members", &[LIBRARIES, "agent-cores", "agent-cluster"]),
    ("agent/objects", &[LIBRARIES, "agent-cores", "agent-cluster"]),
    ("agent/network", &[LIBRARIES, "agent-cores", "agent-cluster", "agent-members", "agent-objects"]),
    ("agent/disks", &[LIBRARIES, "agent-cores", "agent-cluster", "agent-objects"]),
    ("agent/pods", &[LIBRARIES, EARLIER_PARTS]),
    ("agent/storage", &[LIBRARIES, EARLIER_PARTS]),
    ("agent/operations", &[LIBRARIES, EARLIER_PARTS]),
    ("agent/server", &[LIBRARIES, EARLIER_PARTS]),
    ("agent", &[LIBRARIES, EARLIER_PARTS]),
    ("crates/scenario", &["api"]),
    ("crates/embedded-program", &[]),
    // Only its tests use `agent-cluster`, which `client_only` checks.
    ("cli/commands", &["portable", "api", "docker-compat", "scenario", "agent-cluster"]),
    ("cli", &[LIBRARIES, "agent", "commands", "scenario", "embedded-program"]),
    ("testbed/fuzz", &[LIBRARIES, EARLIER_PARTS, "scenario", "commands"]),
    ("testbed/tidy", &["api"]),
    // Only the lowest parts, so that most edits of the agent do not rebuild it.
    ("testbed", &[LIBRARIES, "agent-cores", "agent-cluster", "agent-members", "scenario"]),
];

/// In [`CRATES`], every crate that is listed before the agent's parts.
const LIBRARIES: &str = "libraries";
/// In [`CRATES`], every part of the agent that is listed earlier.
const EARLIER_PARTS: &str = "earlier parts";

/// The longest that a file may be, without its blank lines, comments and inline tests.
const MAX_CODE_LINES: usize = 600;

/// The most files of a crate in one import cycle. To understand one of them, a reader must read them all.
const MAX_CYCLE_FILES: usize = 8;

/// Paths that exist only on one machine. Written in two halves, so that this file passes.
const MACHINE_PATHS: &[&str] = &[concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/tmp/bash", "_jobs")];

/// Hosts of package registries. Clients have them built in, and a checkout that names them cannot use a mirror.
const REGISTRY_HOSTS: &[&str] = &[
    concat!("index.", "crates.io"),
    concat!("static.", "crates.io"),
    concat!("registry.", "npmjs.org"),
    concat!("pypi.", "org"),
    concat!("files.", "pythonhosted.org"),
    concat!("deb.", "debian.org"),
];

/// A text file of the workspace; its path is relative to the root.
struct File {
    path: String,
    text: String,
}

impl File {
    fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or(&self.path)
    }

    fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }

    /// `path:line` for every line for which `is_violation` returns true.
    fn lines_where(&self, is_violation: impl Fn(&str) -> bool) -> Vec<String> {
        let numbered = self.text.lines().enumerate().filter(|(_, line)| is_violation(line));
        numbered.map(|(index, line)| format!("{}:{}: {}", self.path, index + 1, line.trim())).collect()
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the crate is in testbed/")
}

/// Every text file below the root, except for build output, caches and git's files.
fn files() -> Vec<File> {
    let mut found = Vec::new();
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        let entries = fs::read_dir(root().join(&directory)).expect("the workspace can be read");
        for entry in entries.map(|entry| entry.expect("the workspace can be read")) {
            let path = directory.join(entry.file_name());
            let kind = entry.file_type().expect("the workspace can be read");
            if kind.is_dir() && !is_generated(&path) {
                directories.push(path);
            } else if kind.is_file()
                && !is_generated(&path)
                && let Ok(text) = fs::read_to_string(root().join(&path))
            {
                found.push(File { path: path.to_string_lossy().into_owned(), text });
            }
        }
    }

    found.sort_by(|a, b| a.path.cmp(&b.path));
    assert!(found.len() > 50, "this is not the workspace: {}", root().display());

    found
}

/// In a worktree `.git` is a file.
fn is_generated(path: &Path) -> bool {
    [".git", "target", ".cache", ".vagrant", "node_modules", "cli/console/dist"]
        .iter()
        .any(|generated| path.ends_with(generated))
}

fn rust_files() -> Vec<File> {
    files().into_iter().filter(File::is_rust).collect()
}

fn pages() -> Vec<File> {
    files().into_iter().filter(|file| file.path.ends_with(".md")).collect()
}

#[track_caller]
fn assert_none(rule: &str, violations: Vec<String>) {
    assert!(violations.is_empty(), "{rule}\n  {}", violations.join("\n  "));
}

/// Our crates, each with those of ours that its manifest names, for building and for tests.
fn dependencies() -> BTreeMap<String, BTreeSet<String>> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(["metadata", "--no-deps", "--offline", "--format-version", "1"]).current_dir(root());
    let output = command.output().expect("cargo can be run");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).expect("cargo prints JSON");
    let packages = metadata["packages"].as_array().expect("a list of packages");
    let name = |value: &serde_json::Value| value["name"].as_str().unwrap_or_default().to_owned();
    let ours = |package: &serde_json::Value| {
        let all = package["dependencies"].as_array().into_iter().flatten();
        all.filter(|dependency| dependency["path"].is_string()).map(name).collect()
    };

    packages.iter().map(|package| (name(package), ours(package))).collect()
}

/// The crates that each crate may depend on, by their package names.
fn allowed_dependencies() -> BTreeMap<String, Vec<String>> {
    let mut libraries = Vec::new();
    let mut parts = Vec::new();
    let mut allowed = BTreeMap::new();
    for (directory, entries) in CRATES {
        let expand = |entry: &&str| match *entry {
            LIBRARIES => libraries.clone(),
            EARLIER_PARTS => parts.clone(),
            name => vec![name.to_owned()],
        };
        let name = package_name(directory);
        allowed.insert(name.clone(), entries.iter().flat_map(expand).collect());

        if directory.starts_with("agent/") {
            parts.push(name);
        } else if parts.is_empty() {
            libraries.push(name);
        }
    }

    allowed
}

/// Only the agent's parts are named after their parent directory.
fn package_name(directory: &str) -> String {
    match directory.split_once('/') {
        Some(("agent", part)) => format!("agent-{part}"),
        Some((_, name)) => name.to_owned(),
        None => directory.to_owned(),
    }
}

#[test]
fn crate_dependencies_follow_the_layout() {
    let allowed = allowed_dependencies();
    let mut violations = Vec::new();

    for (user, used) in dependencies() {
        let Some(allowed) = allowed.get(user.as_str()) else {
            violations.push(format!("{user} has no place in the layout"));
            continue;
        };

        let wrong = used.iter().filter(|used| !allowed.contains(used));
        violations.extend(wrong.map(|used| format!("{user} uses {used}")));
    }

    assert_none("dependencies that the layout does not allow:", violations);
}

/// The names of all packages that go into one, without those of its tests and build scripts.
fn packages_of(package: &str, flags: &[&str]) -> BTreeSet<String> {
    let mut command = Command::new(std::env::var("CARGO").unwrap_or_else(|_| "cargo".into()));
    command.args(["tree", "--locked", "--package", package, "--edges", "normal", "--prefix", "none"]);
    let output = command.args(flags).current_dir(root()).output().expect("cargo can be run");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let tree = String::from_utf8_lossy(&output.stdout);
    tree.lines().filter_map(|line| line.split(' ').next()).map(String::from).collect()
}

#[test]
fn the_cores_do_not_depend_on_tokio() {
    assert!(packages_of("agent-cluster", &[]).contains("tokio"));
    assert!(!packages_of("agent-cores", &[]).contains("tokio"));
}

#[test]
fn the_agents_modules_import_only_downward() {
    let files = rust_files();
    let mut violations = Vec::new();
    for (directory, modules) in layers::LAYERS {
        let prefix = format!("{directory}/src/");
        let sources: Vec<_> =
            files.iter().filter_map(|file| Some((file.path.strip_prefix(&prefix)?, &file.text))).collect();
        assert!(!sources.is_empty(), "no files match {prefix}");

        for (path, text) in sources {
            let found = layers::violations(modules, path, text);
            violations.extend(found.iter().map(|violation| format!("{prefix}{violation}")));
        }
    }

    assert_none("imports that break the layers of ARCHITECTURE.md:", violations);
}

#[test]
fn import_cycles_are_small() {
    let files = rust_files();
    let mut violations = Vec::new();
    for (name, _) in CRATES {
        let source = format!("{name}/src/");
        let sources =
            files.iter().filter_map(|file| Some((file.path.strip_prefix(&source)?, file.text.as_str())));
        let uses = cycles::uses(sources.filter(|(path, _)| !path.contains("test")));
        let long = cycles::find(&uses).into_iter().filter(|cycle| cycle.len() > MAX_CYCLE_FILES);
        violations.extend(long.map(|cycle| {
            let files: Vec<String> = cycle.iter().map(|module| module.join("::")).collect();
            format!("{name}, {} files: {}", files.len(), files.join(", "))
        }));
    }

    assert_none("import cycles with too many files:", violations);
}

#[test]
fn fields_that_users_may_write_are_read_or_marked() {
    let files = rust_files();
    let crates = [
        "agent/",
        "crates/api/src/",
        "crates/control/src/",
        "crates/custom-resources/src/",
        "crates/ingress/src/",
        "netfabric/src/",
        "crates/runtime/src/",
    ];

    let sources = files.iter().filter(|file| crates.iter().any(|name| file.path.starts_with(name)));
    let code = sources.filter(|file| !file.path.contains("test"));
    let code = code.filter_map(|file| file.text.split("#[cfg(test)]\nmod tests {").next());
    let code = code.collect::<Vec<_>>().join("\n");
    assert_none(
        "fields that nobody reads; act upon them or mark them `idle` in crates/api/schema:",
        fields::unread(&code),
    );
}

#[test]
fn every_crate_inherits_the_lints_of_the_workspace() {
    let members: Vec<File> = files().into_iter().filter(|file| file.path.ends_with("/Cargo.toml")).collect();
    let violations = members.iter().filter(|file| !file.text.contains("[lints]\nworkspace = true"));
    assert_none(
        "manifests without `[lints] workspace = true`:",
        violations.map(|file| file.path.clone()).collect(),
    );
}

#[test]
fn every_module_starts_with_a_doc_comment() {
    let files = rust_files();
    let violations = files.iter().filter(|file| !file.text.starts_with("//! "));
    assert_none("modules that do not open with `//!`:", violations.map(|file| file.path.clone()).collect());
}

#[test]
fn modules_are_files_beside_their_directory() {
    let files = rust_files();
    let violations = files.iter().filter(|file| file.name() == "mod.rs");
    assert_none(
        "write foo.rs beside foo/, not foo/mod.rs:",
        violations.map(|file| file.path.clone()).collect(),
    );
}

#[test]
fn no_file_is_too_long() {
    let mut violations = Vec::new();
    for file in rust_files() {
        let lines = count_code_lines(&file.text);
        if lines > MAX_CODE_LINES {
            violations.push(format!("{} has {lines} lines of code, {MAX_CODE_LINES} are allowed", file.path));
        }
    }

    assert_none("files that must be split:", violations);
}

/// Paragraphs, comments and tests help the reader, so they do not count.
fn count_code_lines(text: &str) -> usize {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text);
    let lines = code.lines().map(str::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with("//")).count()
}

#[test]
fn unsafe_code_is_in_files_named_sys_only() {
    let files = rust_files();
    let others = files.iter().filter(|file| file.name() != "sys.rs");
    assert_none(
        "unsafe code outside of sys.rs:",
        others.flat_map(|file| file.lines_where(has_unsafe)).collect(),
    );
}

/// Whether a line of code begins something unsafe. The word is allowed in comments and messages.
fn has_unsafe(line: &str) -> bool {
    let code = line.split("//").next().unwrap_or_default();
    let after = code
        .match_indices("unsafe")
        .map(|(at, word)| (code[..at].chars().last(), code[at + word.len()..].trim_start()));
    let begins = ["{", "fn ", "impl ", "extern ", "trait "];

    after.into_iter().any(|(before, after)| {
        before.is_none_or(|c| !is_word(c))
            && (after.is_empty() || begins.iter().any(|word| after.starts_with(word)))
    })
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

#[test]
fn no_file_names_a_machine_specific_path() {
    let files = files();
    assert_none(
        "machine-specific paths:",
        files.iter().flat_map(|file| file.lines_where(names_machine_path)).collect(),
    );
}

/// Matches only at the start of a path, not in the tail of another one (`pods/x/…`).
fn names_machine_path(line: &str) -> bool {
    let begins = |at: usize| line[..at].chars().last().is_none_or(|c| !is_word(c) && !"/.-~}])>".contains(c));
    MACHINE_PATHS.iter().any(|path| line.match_indices(path).any(|(at, _)| begins(at)))
}

#[test]
fn no_file_names_a_package_registry_host() {
    let files = files();
    let named = |line: &str| REGISTRY_HOSTS.iter().any(|host| line.contains(host));
    assert_none(
        "hosts of package registries:",
        files.iter().flat_map(|file| file.lines_where(named)).collect(),
    );
}

#[test]
fn the_lock_file_takes_everything_from_crates_io() {
    let lock = fs::read_to_string(root().join("Cargo.lock")).expect("Cargo.lock is there");
    let sources = lock.lines().filter_map(|line| line.strip_prefix("source = "));
    let others =
        sources.filter(|source| *source != "\"registry+https://github.com/rust-lang/crates.io-index\"");
    assert_none("sources in Cargo.lock that are not crates.io:", others.map(String::from).collect());
}

#[test]
fn decisions_have_a_title_and_a_date() {
    let pages = pages();
    let decisions =
        pages.iter().filter(|page| page.path.starts_with("docs/decisions/") && page.name() != "README.md");
    let violations =
        decisions.filter(|page| !page.text.starts_with("# ") || !page.text.lines().any(is_date_line));
    assert_none(
        "decisions without `# title` first or without a line `Date: YYYY-MM-DD`:",
        violations.map(|page| page.path.clone()).collect(),
    );
}

fn is_date_line(line: &str) -> bool {
    let Some(date) = line.strip_prefix("Date: ") else { return false };
    let digits =
        date.char_indices().all(|(at, c)| if at == 4 || at == 7 { c == '-' } else { c.is_ascii_digit() });
    date.len() == 10 && digits
}

#[test]
fn the_architecture_page_names_modules_that_exist() {
    let page = fs::read_to_string(root().join("ARCHITECTURE.md")).expect("ARCHITECTURE.md is there");
    let quoted = page.split("\n```").step_by(2).flat_map(|prose| prose.split('`').skip(1).step_by(2));
    let ours = quoted.filter(|word| {
        CRATES.iter().any(|(name, _)| word.strip_prefix(name).is_some_and(|rest| rest.starts_with('/')))
    });
    let missing = ours.filter(|path| !root().join(path).exists());
    assert_none("ARCHITECTURE.md names files that do not exist:", missing.map(String::from).collect());
}
