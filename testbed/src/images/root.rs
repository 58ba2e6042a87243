//! Builds a Debian root with debootstrap, on a tmpfs in a private mount namespace. The tmpfs avoids dpkg's
//! sync of every file, and the namespace keeps debootstrap's mounts off the machine.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::mirror::Mirror;
use super::{ImageError, file_error};
use crate::namespace::on_new_thread;

/// Builds the root in `directory`, passes it to `action`, and then discards it.
pub fn with_debian<T: Send>(
    directory: &Path,
    suite: &str,
    packages: &str,
    mirror: &Mirror,
    action: impl FnOnce(&Path) -> Result<T, ImageError> + Send,
) -> Result<T, ImageError> {
    fs::create_dir_all(directory).map_err(|error| file_error(directory, error))?;
    let log = directory.with_extension("log");
    let result = on_new_thread(|| {
        mount_private_tmpfs(directory).map_err(|error| file_error(directory, error.into()))?;
        debootstrap(directory, suite, packages, mirror, &log)?;
        action(directory)
    });

    fs::remove_dir(directory).map_err(|error| file_error(directory, error))?;
    result.map_err(|error| file_error(directory, error))?
}

fn mount_private_tmpfs(directory: &Path) -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    let nothing = None::<&str>;
    mount(nothing, "/", nothing, MsFlags::MS_REC | MsFlags::MS_PRIVATE, nothing)?;
    mount(Some("tmpfs"), directory, Some("tmpfs"), MsFlags::empty(), Some("mode=755,size=1500m"))
}

fn debootstrap(
    directory: &Path,
    suite: &str,
    packages: &str,
    mirror: &Mirror,
    log: &Path,
) -> Result<(), ImageError> {
    let output = fs::File::create(log).map_err(|error| file_error(log, error))?;
    let mut command = Command::new("debootstrap");
    command
        .args(["--variant=minbase", &format!("--include={packages}"), suite])
        .arg(directory)
        .arg(&mirror.url);
    command.env("DEBIAN_FRONTEND", "noninteractive").env("LC_ALL", "C");

    if let Some(proxy) = &mirror.proxy {
        command.env("http_proxy", proxy).env("https_proxy", proxy);
    }

    command
        .stdin(Stdio::null())
        .stderr(output.try_clone().map_err(|error| file_error(log, error))?)
        .stdout(output);
    let status = command.status().map_err(ImageError::NoDebootstrap)?;
    if status.success() {
        return Ok(());
    }

    let text = fs::read_to_string(log).unwrap_or_default();
    let mut tail: Vec<&str> = text.lines().rev().take(15).collect();
    tail.reverse();

    Err(ImageError::Debootstrap { mirror: mirror.url.clone(), tail: tail.join("\n") })
}
