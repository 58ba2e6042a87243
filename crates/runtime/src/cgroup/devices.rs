//! Restricts an unprivileged container to the standard devices and those it was given, whichever device nodes it
//! can reach.
//!
//! On cgroup v1, libcontainer configures the `devices` controller. On v2 that takes an eBPF program, for which
//! libcontainer would need libbpf, so the program is assembled and attached here.

use std::fs::File;
use std::os::fd::OwnedFd;

use libcontainer::oci_spec::runtime::LinuxDeviceType;

use super::{CgroupError, Cgroups, directory_in, write_control_file};
use crate::bundle::GrantedDevice;
use crate::ids::{ContainerName, PodUid};
use crate::sys;

/// The character devices that may be opened, by major and minor number. `None` matches any.
const STANDARD_DEVICES: [(i32, Option<i32>); 9] = [
    (1, Some(3)),    // null
    (1, Some(5)),    // zero
    (1, Some(7)),    // full
    (1, Some(8)),    // random
    (1, Some(9)),    // urandom
    (5, Some(0)),    // tty
    (5, Some(2)),    // ptmx
    (10, Some(200)), // net/tun, which only works with NET_ADMIN
    (136, None),     // pts/*
];

/// How this host restricts access to devices.
pub(crate) enum DeviceFilter {
    Controller,
    Program(OwnedFd),
    Unavailable,
}

impl Cgroups {
    pub fn device_filter(&self) -> DeviceFilter {
        if !self.is_v2 {
            // libcontainer creates no container without the controller.
            return DeviceFilter::Controller;
        }

        sys::load_device_program(&assemble_program(&[])).map(DeviceFilter::Program).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot load the eBPF device filter: only privileged containers can use device nodes in host paths");
            DeviceFilter::Unavailable
        })
    }

    /// Call it after the container is created and before it is started.
    pub fn restrict_devices(
        &self,
        filter: &DeviceFilter,
        uid: &PodUid,
        name: &ContainerName,
        granted: &[GrantedDevice],
    ) -> Result<(), CgroupError> {
        let hierarchy = self.hierarchy("devices").ok_or(CgroupError::NotMounted)?;

        let path = directory_in(&hierarchy.mount, &self.container_path(uid, name));
        let attach = |program: &OwnedFd| sys::attach_device_program(program, File::open(&path)?);
        let filter_error = |source| CgroupError::DeviceFilter { path: path.clone(), source };
        // The console is device 5:1.
        let has_console =
            granted.iter().any(|granted| (granted.device.major(), granted.device.minor()) == (5, 1));

        match filter {
            DeviceFilter::Controller if has_console => Ok(()),
            // libcontainer also allows the host's console.
            DeviceFilter::Controller => write_control_file(&path.join("devices.deny"), "c 5:1 rwm"),
            DeviceFilter::Program(standard_program) if granted.is_empty() => {
                attach(standard_program).map_err(filter_error)
            }
            DeviceFilter::Program(_) => sys::load_device_program(&assemble_program(granted))
                .and_then(|custom_program| attach(&custom_program))
                .map_err(filter_error),
            DeviceFilter::Unavailable => Ok(()),
        }
    }
}

/// The program returns 1 to allow an access. Its argument points to three 32-bit words: the access in the upper
/// half and the device type in the lower half, the major number, and the minor number.
fn assemble_program(granted: &[GrantedDevice]) -> Vec<[u8; 8]> {
    const LOAD_WORD: u8 = 0x61;
    const SET: u8 = 0xb7;
    const AND: u8 = 0x57;
    const SHIFT_RIGHT: u8 = 0x77;
    const SKIP_IF_EQUAL: u8 = 0x15;
    const SKIP_UNLESS_EQUAL: u8 = 0x55;
    const SKIP_IF_ANY_BIT: u8 = 0x45;
    const EXIT: u8 = 0x95;

    const ACCESS_MKNOD: i32 = 1;
    const TYPE_BLOCK: i32 = 1;
    const TYPE_CHARACTER: i32 = 2;

    // Register numbers.
    let result = 0;
    let argument = 1;
    let access = 2;
    let kind = 3;
    let major = 4;
    let minor = 5;

    let load = |register: u8, offset| instruction(LOAD_WORD, argument << 4 | register, offset, 0);
    let exit_with = |value| [instruction(SET, result, 0, value), instruction(EXIT, 0, 0, 0)];

    let mut code = vec![load(access, 0), load(kind, 0), load(major, 4), load(minor, 8)];
    code.extend([instruction(SHIFT_RIGHT, access, 0, 16), instruction(AND, kind, 0, 0xffff)]);

    // Creating a node gives no access to its device.
    code.push(instruction(SKIP_UNLESS_EQUAL, access, 2, ACCESS_MKNOD));
    code.extend(exit_with(1));

    for GrantedDevice { device, permissions, .. } in granted {
        let device_kind = if device.typ() == LinuxDeviceType::B { TYPE_BLOCK } else { TYPE_CHARACTER };
        // The bits of BPF_DEVCG_ACC_READ and BPF_DEVCG_ACC_WRITE.
        let denied = [('r', 2), ('w', 4)].into_iter().filter(|(letter, _)| !permissions.contains(*letter));
        // On a mismatch, each jump skips the rest of this device's instructions.
        code.extend([
            instruction(SKIP_UNLESS_EQUAL, kind, 5, device_kind),
            instruction(SKIP_UNLESS_EQUAL, major, 4, i32::try_from(device.major()).unwrap_or(-1)),
            instruction(SKIP_UNLESS_EQUAL, minor, 3, i32::try_from(device.minor()).unwrap_or(-1)),
            instruction(SKIP_IF_ANY_BIT, access, 2, denied.map(|(_, bit)| bit).sum()),
        ]);
        code.extend(exit_with(1));
    }

    // All standard devices are character devices.
    code.push(instruction(SKIP_IF_EQUAL, kind, 2, TYPE_CHARACTER));
    code.extend(exit_with(0));

    for (allowed_major, allowed_minor) in STANDARD_DEVICES {
        code.push(instruction(
            SKIP_UNLESS_EQUAL,
            major,
            2 + i16::from(allowed_minor.is_some()),
            allowed_major,
        ));
        if let Some(number) = allowed_minor {
            code.push(instruction(SKIP_UNLESS_EQUAL, minor, 2, number));
        }
        code.extend(exit_with(1));
    }

    code.extend(exit_with(0));
    code
}

/// The little-endian encoding, where `registers` has the source in its upper half and the destination in its lower.
fn instruction(opcode: u8, registers: u8, offset: i16, value: i32) -> [u8; 8] {
    let [a, b] = offset.to_le_bytes();
    let [c, d, e, f] = value.to_le_bytes();
    [opcode, registers, a, b, c, d, e, f]
}
