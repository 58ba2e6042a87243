//! What virtual machines need on this machine: programs, base disks, and KVM if it works.

use std::fs;
use std::io;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::cluster::error::{ClusterError, file_error};
use crate::cluster::{MachineSize, System};
use crate::process;

/// `image.sh` builds the disks, and reads the other scripts from its own directory.
const SCRIPTS: [(&str, &str); 2] = [
    ("image.sh", include_str!("../../../vm/image.sh")),
    ("minimal.sh", include_str!("../../../vm/minimal.sh")),
];
const KVM_TIMEOUT: Duration = Duration::from_secs(8);

pub fn check_programs(systems: &[System]) -> Result<(), ClusterError> {
    let emulators = systems.iter().map(|system| system.emulator());
    let tools = [("qemu-img", "qemu-utils"), ("ssh", "openssh-client")];

    for (program, package) in emulators.chain(tools) {
        let output = Command::new(program).arg("-h").output();
        output.map_err(|source| ClusterError::MissingProgram { program, package, source })?;
    }
    Ok(())
}

/// Builds the base disks that are missing or outdated. That takes minutes, so the script writes to standard error.
pub fn build_disks(systems: &[System], cache: &Path, scratch: &Path) -> Result<(), ClusterError> {
    for (name, text) in SCRIPTS {
        let path = scratch.join(name);
        fs::write(&path, text).map_err(file_error(&path))?;
    }

    let script = scratch.join("image.sh");
    for system in systems {
        let mut build = Command::new("bash");
        build.arg(&script).arg(system.directory(cache)).arg(system.name());
        build.stdin(Stdio::null()).stdout(io::stderr());

        if !build.status().map_err(file_error(&script))?.success() {
            let name = system.name();
            return Err(ClusterError::Unexpected(format!(
                "cannot build the disk of {name}: see the messages above"
            )));
        }
    }
    Ok(())
}

/// Nested virtualization often offers /dev/kvm but cannot run a guest. This boots one as far as its first
/// process, whose exit makes the kernel panic and QEMU quit.
pub fn boots_with_kvm(system: System, cache: &Path) -> bool {
    let mut qemu = Command::new(system.emulator().0);
    qemu.args(["-accel", "kvm", "-no-reboot", "-serial", "stdio"]);
    qemu.args(system.machine_arguments(cache, MachineSize::default(), "quiet panic=-1 rdinit=/bin/true"));

    let output = process::run(qemu, "qemu".to_owned(), &[], KVM_TIMEOUT);
    output.is_ok_and(|output| output.success() && output.stdout.contains("kill init! exitcode=0x00000000"))
}

/// Whether QEMU can emulate each CPU in a thread of its own. Before 8.1, a CPU may then run code that another has
/// just patched, and the guest's kernel panics with "Oops: int3".
pub fn supports_threads(system: System) -> bool {
    let output = Command::new(system.emulator().0).arg("--version").output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());

    text.ok().and_then(|text| parse_version(&text)).is_some_and(|version| version >= (8, 1))
}

/// The major and minor version in the output of `--version`.
fn parse_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.strip_prefix("QEMU emulator version ")?.split('.');
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;

    Some((major, minor))
}

#[cfg(test)]
mod tests {
    use super::parse_version;

    #[test]
    fn qemu_version_is_parsed() {
        assert_eq!(parse_version("QEMU emulator version 7.2.22 (Debian 1:7.2+dfsg-7)\n"), Some((7, 2)));
        assert_eq!(parse_version("QEMU emulator version 10.0.2\n"), Some((10, 0)));
        assert_eq!(parse_version("command not found"), None);
    }
}
