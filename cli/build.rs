//! Embeds the web console, the commit and its date, and sets the linker's options.

#[path = "build/console.rs"]
mod console;

use std::path::Path;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

/// `git archive` replaces this with the commit (see `.gitattributes`).
const ARCHIVED: &str = "$Format:%H$";
/// And this with its Unix time.
const ARCHIVED_TIME: &str = "$Format:%ct$";
/// The beginning of 2020, for sources without a date.
const FALLBACK_TIME: u64 = 1_577_836_800;
/// A hardware clock that keeps local time is wrong by less than this.
const TIME_MARGIN: u64 = 86_400;

fn main() -> std::io::Result<()> {
    println!("cargo::rustc-check-cfg=cfg(node)");
    let is_linux = std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "linux");
    if is_linux && std::env::var_os("CARGO_FEATURE_NODE").is_some() {
        configure_node();
    }

    println!("cargo::rerun-if-changed=build.rs");

    let sources = [|| Some(ARCHIVED.to_owned()), from_git, from_cargo_checkout];
    let is_hash = |text: &String| text.len() >= 7 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if let Some(commit) = sources.into_iter().find_map(|find| find().filter(is_hash)) {
        println!("cargo::rustc-env=SKEIN_BUILD_COMMIT={commit:.7}");
    }

    println!("cargo::rustc-env=SKEIN_BUILD_TIME={}", build_time().saturating_sub(TIME_MARGIN));
    console::build()
}

/// Any other build is only a client (src/main.rs).
fn configure_node() {
    println!("cargo::rustc-cfg=node");

    // No module, so cargo does not know this file (src/runtime_program.rs).
    println!("cargo::rerun-if-changed=src/runtime_main.rs");

    // A debug build has several times as many pages to relocate in each process (docs/decisions/0011).
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }

    // See src/sys.rs.
    println!("cargo::rustc-link-arg-bins=-Wl,--wrap=clock_gettime");
}

/// The date of the commit, so that builds are reproducible. A date in the future would make every clock suspect.
#[expect(clippy::disallowed_methods, reason = "the build machine's clock only limits the commit's date")]
fn build_time() -> u64 {
    let is_repository = Path::new("../.git").exists();
    let logged = if is_repository { git(&["log", "-1", "--format=%ct"]) } else { None };
    let committed = logged.as_deref().unwrap_or(ARCHIVED_TIME).parse().unwrap_or(FALLBACK_TIME);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();

    committed.min(now.as_secs())
}

fn from_git() -> Option<String> {
    // Sources that were unpacked inside another repository do not have its commit.
    if !Path::new("../.git").exists() {
        return None;
    }

    let branch = git(&["symbolic-ref", "-q", "HEAD"]);
    for name in ["HEAD", "reftable"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name])?;
        // Cargo reruns on every build if a watched path is missing. A packed branch gets its file with the next commit.
        let levels = if name.starts_with("refs/") { usize::MAX } else { 1 };
        if let Some(existing) = Path::new(&path).ancestors().take(levels).find(|path| path.exists()) {
            println!("cargo::rerun-if-changed={}", existing.display());
        }
    }

    git(&["rev-parse", "HEAD"])
}

/// `cargo install --git` works without git installed, and names the checkout's directory after the commit.
fn from_cargo_checkout() -> Option<String> {
    let root = Path::new("..").canonicalize().ok().filter(|root| root.join(".cargo-ok").exists())?;
    Some(root.file_name()?.to_str()?.to_owned())
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
