//! The default seccomp profile.
//!
//! It is a **deny list**: the system calls below fail with EPERM, and all others are allowed. Docker uses an
//! allow list, which also blocks calls added in the future, but it has about 400 entries to maintain and
//! breaks programs whenever libc adopts a new call. The risk from new calls is small here: containers have no
//! CAP_SYS_ADMIN by default, and without it cannot create user namespaces, where most kernel escapes start.
//! The profile denies:
//!
//! - namespaces and mounts (`unshare`, `setns`, `clone` with any CLONE_NEW flag, `mount` and its successors);
//! - kernel administration (modules, kexec, reboot, swap, clock, raw ports, syslog, accounting, quotas);
//! - resources that are not namespaced (keyrings, file handles, NUMA placement of other processes, VSOCK);
//! - large attack surfaces with a history of escapes (`bpf`, `perf_event_open`, `userfaultfd`, `io_uring`,
//!   AF_ALG sockets), as Docker and containerd do.
//!
//! `ptrace` and `process_vm_*` are allowed: debuggers need them, and they reach only processes in the same
//! container with the same IDs. `clone3` fails with ENOSYS because a filter cannot read its flags; libc then
//! falls back to `clone`. `ioctl(TIOCSTI)` is denied because it injects input into the caller's terminal. As
//! in Docker, granting a capability allows the calls that need it.
//!
//! A filter cannot read the address family in `socketcall` on 32-bit x86 either, so libseccomp extends the rules for
//! `socket` to every socket that is created that way. The direct 32-bit `socket` call works. With
//! `allows_socketcall`, those rules are left out. Keeping them for direct calls would protect nothing, because any
//! x86 program can use `socketcall`.

use libcontainer::oci_spec::OciSpecError;
use libcontainer::oci_spec::runtime::{
    Arch, Capabilities, Capability as Cap, LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArgBuilder,
    LinuxSeccompBuilder, LinuxSeccompOperator, LinuxSyscall, LinuxSyscallBuilder,
};

use super::to_strings;

const EPERM: u32 = 1;
const ENOSYS: u32 = 38;

/// Denied unless the container has one of the capabilities.
const DENIED_SYSCALLS: &[(&[Cap], &[&str])] = &[
    (
        &[Cap::SysAdmin],
        &[
            "mount",
            "umount",
            "umount2",
            "pivot_root",
            "move_mount",
            "open_tree",
            "fsopen",
            "fsconfig",
            "fsmount",
            "fspick",
            "mount_setattr",
            "setns",
            "unshare",
            "swapon",
            "swapoff",
            "quotactl",
            "quotactl_fd",
            "lookup_dcookie",
            "fanotify_init",
        ],
    ),
    (&[Cap::SysBoot], &["reboot", "kexec_load", "kexec_file_load"]),
    (
        &[Cap::SysModule],
        &["init_module", "finit_module", "delete_module", "create_module", "query_module", "get_kernel_syms"],
    ),
    (&[Cap::SysTime], &["settimeofday", "clock_settime", "clock_settime64", "stime"]),
    (&[Cap::SysRawio], &["iopl", "ioperm"]),
    (&[Cap::SysPacct], &["acct"]),
    (&[Cap::SysTtyConfig], &["vhangup"]),
    (&[Cap::Syslog, Cap::SysAdmin], &["syslog"]),
    (&[Cap::SysNice], &["mbind", "set_mempolicy", "move_pages", "migrate_pages"]),
    (&[Cap::SysPtrace], &["kcmp", "pidfd_getfd", "process_madvise", "userfaultfd"]),
    (&[Cap::DacReadSearch], &["open_by_handle_at"]),
    (&[Cap::Bpf, Cap::SysAdmin], &["bpf"]),
    (&[Cap::Perfmon, Cap::SysAdmin], &["perf_event_open"]),
    (
        &[],
        &[
            "add_key",
            "keyctl",
            "request_key",
            "io_uring_setup",
            "io_uring_enter",
            "io_uring_register",
            "nfsservctl",
            "sysfs",
            "_sysctl",
            "uselib",
            "ustat",
            "vm86",
            "vm86old",
        ],
    ),
];

/// CLONE_NEWNS, NEWCGROUP, NEWUTS, NEWIPC, NEWUSER, NEWPID, NEWNET.
const NAMESPACE_FLAGS: [u64; 7] =
    [0x0002_0000, 0x0200_0000, 0x0400_0000, 0x0800_0000, 0x1000_0000, 0x2000_0000, 0x4000_0000];
const AF_ALG: u64 = 38;
const AF_VSOCK: u64 = 40;
const TIOCSTI: u64 = 0x5412;
const TIOCLINUX: u64 = 0x541c;

pub(super) fn profile(
    capabilities: &Capabilities,
    allows_socketcall: bool,
) -> Result<LinuxSeccomp, OciSpecError> {
    let mut rules = Vec::new();
    for (unlocked_by, names) in DENIED_SYSCALLS {
        if !unlocked_by.iter().any(|capability| capabilities.contains(capability)) {
            rules.push(deny(names, EPERM).build());
        }
    }

    if !capabilities.contains(&Cap::SysAdmin) {
        rules.push(deny(&["clone3"], ENOSYS).build());
        rules.extend(NAMESPACE_FLAGS.map(|flag| deny_when("clone", 0, flag, flag)));
    }

    if !(allows_socketcall && architectures().contains(&Arch::ScmpArchX86)) {
        rules.extend([AF_ALG, AF_VSOCK].map(|family| deny_when("socket", 0, 0xffff_ffff, family)));
    }
    rules.extend([TIOCSTI, TIOCLINUX].map(|request| deny_when("ioctl", 1, 0xffff_ffff, request)));

    LinuxSeccompBuilder::default()
        .default_action(LinuxSeccompAction::ScmpActAllow)
        .architectures(architectures())
        .syscalls(rules.into_iter().collect::<Result<Vec<_>, _>>()?)
        .build()
}

fn deny(names: &[&str], errno: u32) -> LinuxSyscallBuilder {
    LinuxSyscallBuilder::default()
        .names(to_strings(names))
        .action(LinuxSeccompAction::ScmpActErrno)
        .errno_ret(errno)
}

/// Denied when `argument & mask == value`. The mask also clears the upper half, which the kernel ignores.
fn deny_when(name: &str, argument: usize, mask: u64, value: u64) -> Result<LinuxSyscall, OciSpecError> {
    let condition = LinuxSeccompArgBuilder::default().index(argument).value(mask).value_two(value);
    deny(&[name], EPERM).args([condition.op(LinuxSeccompOperator::ScmpCmpMaskedEq).build()?]).build()
}

/// The 32-bit system calls of a 64-bit host are filtered too. A call from any other architecture is fatal.
fn architectures() -> &'static [Arch] {
    match std::env::consts::ARCH {
        "x86_64" => &[Arch::ScmpArchX86_64, Arch::ScmpArchX86, Arch::ScmpArchX32],
        "aarch64" => &[Arch::ScmpArchAarch64, Arch::ScmpArchArm],
        _ => &[],
    }
}
