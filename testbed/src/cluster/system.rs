//! The operating systems and sizes of virtual machines. `testbed/vm/image.sh` builds their disks.

use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::DriverKind;
use crate::testbed::OUTSIDE_ADDRESS;

/// Without the features that are slow to emulate. With the first two, the kernel and libc copy memory byte by byte.
const X86_CPU: &str = "max,-erms,-fsrm,-la57,-pku";
/// A Raspberry Pi 4's CPU. `max` has pointer authentication, which is very slow to emulate.
const ARM_CPU: &str = "cortex-a72 -machine virt";
/// Turns off self-tests and hardening that are slow to emulate, and that no test depends on.
const KERNEL_SHORTCUTS: &str = "cryptomgr.notests mitigations=off init_on_alloc=0";

/// The nodes' systems and hardware.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args, Serialize, Deserialize)]
pub struct Machines {
    /// With --driver qemu: the nodes' systems, in order and separated by commas; the last applies to all further
    /// nodes [default: debian-12].
    #[arg(long = "system", value_name = "SYSTEM", value_enum, value_delimiter = ',')]
    systems: Vec<System>,
    #[command(flatten)]
    pub size: MachineSize,
    /// With --driver namespaces: give every node eth1 in 10.78.0.0/24, and form the cluster on that network.
    #[arg(long = "second-interface")]
    #[serde(default)]
    pub has_second_interface: bool,
    /// Give every node its own copy of the skein binary, which 'skein upgrade' can replace. Virtual machines always have one.
    #[arg(long = "upgradable")]
    #[serde(default)]
    pub is_upgradable: bool,
}

/// The hardware of every virtual machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::Args, Serialize, Deserialize)]
pub struct MachineSize {
    /// With --driver qemu: CPUs per node [default: 1].
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=64))]
    cpus: Option<u8>,
    /// With --driver qemu: memory per node, in MiB [default: 1024].
    #[arg(long = "memory", value_name = "MIB", value_parser = parse_memory)]
    memory_mib: Option<u32>,
}

/// Settings that cannot take effect.
#[derive(Debug, thiserror::Error)]
pub enum InvalidMachines {
    #[error("--{0} needs --driver qemu")]
    NeedsQemu(&'static str),
    #[error("--second-interface needs --driver namespaces")]
    SecondInterfaceWithQemu,
    #[error("an arm64 machine needs --bare, and then the package of 'make package ARCH=arm64'")]
    NeedsBare,
}

fn parse_memory(text: &str) -> Result<u32, &'static str> {
    let mib = text.parse().ok().filter(|mib| (256..=1_048_576).contains(mib));
    mib.ok_or("give a number of MiB from 256 to 1048576, such as 2048")
}

impl Machines {
    pub fn validate(&self, driver: DriverKind, is_bare: bool) -> Result<(), InvalidMachines> {
        let flags = [
            ("bare", is_bare),
            ("system", !self.systems.is_empty()),
            ("cpus", self.size.cpus.is_some()),
            ("memory", self.size.memory_mib.is_some()),
        ];
        for (flag, is_set) in flags {
            if is_set && driver != DriverKind::Qemu {
                return Err(InvalidMachines::NeedsQemu(flag));
            }
        }

        if self.has_second_interface && driver == DriverKind::Qemu {
            return Err(InvalidMachines::SecondInterfaceWithQemu);
        }
        if !is_bare && self.systems.iter().any(|system| system.is_arm()) {
            return Err(InvalidMachines::NeedsBare);
        }
        Ok(())
    }

    /// The systems in use. There is at least one.
    pub fn systems(&self) -> &[System] {
        if self.systems.is_empty() { &[System::Debian12] } else { &self.systems }
    }

    /// The system of the node with this index.
    pub fn system_of(&self, node: usize) -> System {
        let systems = self.systems();
        systems[node.min(systems.len() - 1)]
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
pub enum System {
    /// With systemd-networkd.
    #[value(name = "debian-12")]
    Debian12,
    /// With NetworkManager, systemd-resolved and AppArmor.
    #[value(name = "debian-13")]
    Debian13,
    /// Always emulated; needs --bare.
    #[value(name = "debian-12-arm64")]
    Debian12Arm64,
    /// Debian 12's kernel without systemd. Starts in seconds, also without KVM.
    Minimal,
    /// The same with Debian 13's kernel and programs.
    #[value(name = "minimal-13")]
    Minimal13,
    /// The same with Debian unstable's kernel, as of the day on which the disk is built.
    MinimalUnstable,
}

impl System {
    pub fn name(self) -> String {
        clap::ValueEnum::to_possible_value(&self).map(|value| value.get_name().into()).unwrap_or_default()
    }

    pub fn is_arm(self) -> bool {
        self == System::Debian12Arm64
    }

    pub fn is_minimal(self) -> bool {
        matches!(self, System::Minimal | System::Minimal13 | System::MinimalUnstable)
    }

    /// Holds the base disk, its kernel and initrd, and root's ssh key.
    pub fn directory(self, cache: &Path) -> PathBuf {
        if self == System::Debian12 { cache.into() } else { cache.join(self.name()) }
    }

    /// QEMU's program and its package.
    pub fn emulator(self) -> (&'static str, &'static str) {
        if self.is_arm() {
            ("qemu-system-aarch64", "qemu-system-arm")
        } else {
            ("qemu-system-x86_64", "qemu-system-x86")
        }
    }

    /// The kernel parameters of a node.
    pub fn boot_parameters(self, name: &str, address: Ipv4Addr) -> String {
        if self.is_minimal() {
            // Boot messages and the calibration of timers are slow to emulate.
            let shortcuts = "quiet no_timer_check tsc=reliable";
            return format!(
                "{KERNEL_SHORTCUTS} {shortcuts} ip={address}::{OUTSIDE_ADDRESS}:255.255.255.0:{name}:eth0:off"
            );
        }

        format!(
            "{KERNEL_SHORTCUTS} root=LABEL=root rw net.ifnames=0 systemd.hostname={name} \
             ip={address}::{OUTSIDE_ADDRESS}:255.255.255.0::eth0:off:{OUTSIDE_ADDRESS} systemd.wants=systemd-network-generator.service"
        )
    }

    /// QEMU's arguments for a machine that boots with these kernel parameters.
    pub fn machine_arguments(self, cache: &Path, size: MachineSize, parameters: &str) -> Vec<OsString> {
        let model = if self.is_arm() { ARM_CPU } else { X86_CPU };
        let cpus = size.cpus.unwrap_or(1);
        let memory_mib = size.memory_mib.unwrap_or(1024);
        let hardware = format!("-cpu {model} -smp {cpus} -m {memory_mib} -nodefaults -display none");

        let console = if self.is_arm() { "ttyAMA0" } else { "ttyS0" };
        let directory = self.directory(cache);
        // A disk that is derived from this system's may need more parameters.
        let extra_parameters = std::fs::read_to_string(directory.join("parameters")).unwrap_or_default();
        let boot = [
            "-kernel".into(),
            directory.join("kernel").into(),
            "-initrd".into(),
            directory.join("initrd").into(),
            "-append".into(),
            format!("console={console} {parameters} {extra_parameters}").trim_end().into(),
        ];

        hardware.split(' ').map(OsString::from).chain(boot).collect()
    }
}
