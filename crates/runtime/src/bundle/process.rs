//! The `process` section of the OCI configuration: command, environment, directory, user, capabilities and
//! limits.
//!
//! As in Kubernetes, `command` replaces the image's entrypoint and arguments, `args` replaces only the
//! arguments, and the pod's environment overrides the image's.

use std::os::fd::OwnedFd;

use libcontainer::oci_spec::OciSpecError;
use libcontainer::oci_spec::runtime::{Process, ProcessBuilder, User, UserBuilder};

use super::{BundleError, BundleInput, capabilities, limits, user};
use crate::spec::{ContainerSpec, ExecSpec, Security};
use images::ImageConfig;

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// A terminal type that every terminal supports.
const DEFAULT_TERM: &str = "TERM=xterm";

pub(super) fn process(input: &BundleInput) -> Result<Process, BundleError> {
    let spec = input.spec;
    let image = input.image;
    let security = &spec.security;
    let user = user::resolve(input.root, security, &image.user)?;

    // The kernel reads the highest ID as "unchanged", which would leave the process as root.
    if security.non_root && matches!(user.uid, 0 | u32::MAX) {
        return Err(BundleError::Root);
    }

    let mut process = ProcessBuilder::default()
        .terminal(spec.tty)
        .user(oci_user(&user)?)
        .args(command(spec, image)?)
        .env(environment(spec, image, input.hostname, &user.home)?)
        .cwd(working_dir(spec, image))
        .capabilities(capabilities::process_sets(&capabilities::capabilities(security, input.host)?)?)
        .rlimits(limits::rlimits(&spec.resources, input.host)?)
        .build()?;

    // Absent, not false: only then does an older shim install the seccomp filter while it still has the privilege to.
    process.set_no_new_privileges((security.no_new_privileges && !security.privileged).then_some(true));

    let score = spec.resources.oom_score_adj.map(|score| score.clamp(input.host.oom_score_adj_min, 1000));
    process.set_oom_score_adj(score);
    process.set_apparmor_profile(input.apparmor_profile.clone());

    Ok(process)
}

fn oci_user(user: &user::User) -> Result<User, OciSpecError> {
    UserBuilder::default()
        .uid(user.uid)
        .gid(user.gid)
        .additional_gids(user.groups.clone())
        .umask(0o022_u32)
        .build()
}

/// Turns the container's own process into the one for an `exec`.
pub(crate) fn exec_process(mut process: Process, exec: &ExecSpec) -> Result<Process, BundleError> {
    if exec.args.is_empty() {
        return Err(BundleError::NoCommand);
    }

    process.set_args(Some(reject_nul_bytes("args", &exec.args)?.to_vec())).set_terminal(Some(exec.tty));
    let env = process.env_mut().get_or_insert_default();
    if exec.tty && !env.iter().any(|line| line.starts_with("TERM=")) {
        env.push(DEFAULT_TERM.to_owned());
    }

    merge_env(env, &exec.env)?;
    if let Some(cwd) = &exec.cwd {
        process.set_cwd(cwd.into());
    }

    Ok(process)
}

/// Runs a process as another user, who is looked up in the container's root.
pub(crate) fn exec_as(
    process: &mut Process,
    root: &OwnedFd,
    user: &str,
    added_groups: Vec<String>,
) -> Result<(), BundleError> {
    let user = user::resolve(root, &Security { added_groups, ..Security::default() }, user)?;
    process.set_user(oci_user(&user)?);
    merge_env(process.env_mut().get_or_insert_default(), &[("HOME".into(), user.home)])
}

pub(super) fn command(spec: &ContainerSpec, image: &ImageConfig) -> Result<Vec<String>, BundleError> {
    let no_args = Vec::new();
    let (entrypoint, arguments) = match (&spec.command, &spec.args) {
        (Some(command), args) => (command, args.as_ref().unwrap_or(&no_args)),
        (None, Some(args)) => (&image.entrypoint, args),
        (None, None) => (&image.entrypoint, &image.command),
    };

    let command_line: Vec<String> = entrypoint.iter().chain(arguments).cloned().collect();
    if command_line.is_empty() {
        return Err(BundleError::NoCommand);
    }

    Ok(reject_nul_bytes("command", &command_line)?.to_vec())
}

fn environment(
    spec: &ContainerSpec,
    image: &ImageConfig,
    hostname: &str,
    home: &str,
) -> Result<Vec<String>, BundleError> {
    let mut env =
        vec![format!("PATH={DEFAULT_PATH}"), format!("HOSTNAME={hostname}"), format!("HOME={home}")];

    let split_variable =
        |line: &String| line.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));

    if spec.tty {
        env.push(DEFAULT_TERM.to_owned());
    }

    merge_env(&mut env, &image.env.iter().filter_map(split_variable).collect::<Vec<_>>())?;
    merge_env(&mut env, &spec.env)?;
    Ok(env)
}

/// For duplicate names, the last value wins and keeps the position of the first.
fn merge_env(env: &mut Vec<String>, additions: &[(String, String)]) -> Result<(), BundleError> {
    for (name, value) in additions {
        let line = format!("{name}={value}");
        if line.contains('\0') {
            return Err(BundleError::ZeroByte { what: "env" });
        }

        let has_same_name =
            |old: &&mut String| old.split_once('=').is_some_and(|(old_name, _)| old_name == name);
        match env.iter_mut().find(has_same_name) {
            Some(old) => *old = line,
            None => env.push(line),
        }
    }

    Ok(())
}

fn reject_nul_bytes<'a>(what: &'static str, words: &'a [String]) -> Result<&'a [String], BundleError> {
    if words.iter().any(|word| word.contains('\0')) {
        return Err(BundleError::ZeroByte { what });
    }
    Ok(words)
}

pub(crate) fn working_dir(spec: &ContainerSpec, image: &ImageConfig) -> String {
    let directory = spec.working_dir.as_deref().filter(|dir| !dir.is_empty()).unwrap_or(&image.working_dir);
    if directory.starts_with('/') { directory.to_owned() } else { format!("/{directory}") }
}
