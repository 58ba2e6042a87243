//! Chooses a container's AppArmor profile, and loads the default one.
//!
//! The kernel attaches a profile to an unconfined process by the path of its program, also inside a container. The
//! default profile exists only to prevent that, so a container runs without it if it cannot be loaded. A profile
//! that the user has named is never dropped. All calls block.
//!
//! Unlike Docker's, the default profile denies nothing, so a container behaves the same on nodes with and
//! without AppArmor. Capabilities, seccomp and masked paths confine it on both. There is thus no second
//! barrier for `CAP_SYS_ADMIN`. The flag `unconfined` would not do, because the kernel still attaches other
//! profiles. Privileged containers stay unconfined: with `no_new_privs`, only then can a nested runtime
//! switch profiles.
//!
//! The profile is checked before each start and `exec`, because `aa-remove-unknown` unloads profiles that
//! have no file in `/etc/apparmor.d`. None is installed there: the rules belong to the binary, which `skein
//! upgrade` replaces alone.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use parking_lot::Mutex;

use crate::spec::{AppArmorProfile, Security};
use crate::thread::on_own_thread;

pub const DEFAULT_PROFILE: &str = "skein-default";

const DEFAULT_RULES: &str = include_str!("apparmor.profile");
/// Pinning the policy's ABI keeps newer kernels from denying operations that the rules cannot name yet.
const ABI_PATH: &str = "/etc/apparmor.d/abi/3.0";
/// The agent's PATH may lack the directories of system programs.
const PARSER_PATHS: [&str; 3] = ["apparmor_parser", "/usr/sbin/apparmor_parser", "/sbin/apparmor_parser"];

#[derive(Debug, thiserror::Error)]
pub enum AppArmorError {
    #[error(
        "cannot apply the AppArmor profile {0:?}: AppArmor is not enabled on this node; enable it, or remove the setting"
    )]
    Disabled(String),
    #[error(
        "the AppArmor profile {0:?} is not loaded on this node: load it with 'apparmor_parser -r FILE', or remove the setting"
    )]
    NotLoaded(String),
    #[error("the agent may not apply the AppArmor profile {name:?}: {source}")]
    Refused { name: String, source: io::Error },
    #[error("apparmor_parser is not installed: {}", portable::packages::Package::AppArmor.advice())]
    NoParser,
    #[error("securityfs is not mounted at /sys/kernel/security, as is usual inside a container")]
    NoInterface,
    #[error("apparmor_parser failed: {0}")]
    Parser(String),
}

pub fn is_enabled() -> bool {
    libcontainer::apparmor::is_enabled().unwrap_or(false)
}

/// The profile that a new container runs under, or `None` if it is unconfined.
pub(crate) fn profile_for(security: &Security) -> Result<Option<String>, AppArmorError> {
    match &security.apparmor {
        AppArmorProfile::Unconfined => Ok(None),
        // As in Docker. Nested runtimes and programs of the node rely on being unconfined.
        AppArmorProfile::Default if security.privileged => Ok(None),
        AppArmorProfile::Default => Ok(default_if_available()),
        AppArmorProfile::Named(name) if name == DEFAULT_PROFILE => Ok(default_if_available()),
        AppArmorProfile::Named(name) if !is_enabled() => Err(AppArmorError::Disabled(name.clone())),
        AppArmorProfile::Named(name) => check_usable(name).map(|()| Some(name.clone())),
    }
}

/// The profile of an exec process, given that of its container, which may have been unloaded since.
pub(crate) fn profile_for_exec(container_profile: Option<&str>) -> Result<Option<String>, AppArmorError> {
    match container_profile {
        None => Ok(None),
        Some(DEFAULT_PROFILE) => Ok(default_if_available()),
        Some(name) => check_usable(name).map(|()| Some(name.to_owned())),
    }
}

/// `skein doctor` reports why the profile is unavailable.
fn default_if_available() -> Option<String> {
    let is_available = is_enabled() && ensure_default().is_ok();
    is_available.then(|| DEFAULT_PROFILE.to_owned())
}

/// Makes the default profile usable. The first call replaces the rules that another release has loaded. Later calls
/// load it only if it is missing, as it is after `aa-remove-unknown`.
pub fn ensure_default() -> Result<(), AppArmorError> {
    static HAS_TRIED: Mutex<bool> = Mutex::new(false);

    let mut has_tried = HAS_TRIED.lock();
    let is_first = !std::mem::replace(&mut *has_tried, true);
    if !is_first && check_usable(DEFAULT_PROFILE).is_ok() {
        return Ok(());
    }

    let load_result = load_default();

    // An agent that may not load profiles can still use one that its host has loaded.
    let result = check_usable(DEFAULT_PROFILE).or_else(|error| load_result.and(Err(error)));
    if is_first && let Err(error) = &result {
        tracing::warn!(%error, "containers run without an AppArmor profile, so this node's profiles may apply to their programs");
    }
    result
}

/// Requests the profile for the next `execve` of a thread that never calls it. Unlike the list of profiles, this
/// needs no securityfs, and also shows whether the agent's own profile allows the change.
fn check_usable(name: &str) -> Result<(), AppArmorError> {
    let request = || {
        let mut attribute = fs::File::options().write(true).open("/proc/thread-self/attr/apparmor/exec")?;
        attribute.write_all(format!("exec {name}").as_bytes())
    };

    on_own_thread(request).map_err(|source| match source.kind() {
        io::ErrorKind::NotFound => AppArmorError::NotLoaded(name.to_owned()),
        _ => AppArmorError::Refused { name: name.to_owned(), source },
    })
}

fn load_default() -> Result<(), AppArmorError> {
    if !Path::new("/sys/kernel/security/apparmor").exists() {
        return Err(AppArmorError::NoInterface);
    }

    let abi = if Path::new(ABI_PATH).exists() { format!("abi \"{ABI_PATH}\",\n") } else { String::new() };
    let policy = abi + DEFAULT_RULES;

    for parser in PARSER_PATHS {
        match run_parser(parser, &policy) {
            Ok(output) if output.status.success() => return Ok(()),
            Ok(output) => {
                let message = String::from_utf8_lossy(&output.stderr);
                return Err(AppArmorError::Parser(message.trim().replace('\n', "; ")));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(AppArmorError::Parser(error.to_string())),
        }
    }
    Err(AppArmorError::NoParser)
}

fn run_parser(parser: &str, policy: &str) -> io::Result<std::process::Output> {
    let mut child = Command::new(parser)
        .args(["--replace", "--skip-cache", "--quiet"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;

    if let Some(mut input) = child.stdin.take() {
        // If the parser has exited early, its own message says why.
        let _ = input.write_all(policy.as_bytes());
    }
    child.wait_with_output()
}
