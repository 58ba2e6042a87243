//! The option that lets 32-bit x86 programs create sockets.

use std::path::Path;

use serde_json::json;

use crate::support::shell::{expect_exit, expect_success};
use crate::support::world::{World, pod};

const OPTION: &str = "--security-opt socketcall=allow";
/// Exists if the kernel is built to run i386 programs.
const I386_SUPPORT: &str = "/proc/sys/abi/vsyscall32";

/// An i386 executable that creates a TCP socket as glibc does, and exits with 1 if that fails.
fn program() -> Vec<u8> {
    const BASE: u32 = 0x0804_8000;
    const HEADER_BYTES: u32 = 52 + 32;
    const CODE: &[u8] = &[
        0x6a, 0, 0x6a, 1, 0x6a, 2, 0x89, 0xe1, // ecx = &[AF_INET, SOCK_STREAM, 0]
        0x6a, 1, 0x5b, 0x6a, 102, 0x58, 0xcd, 0x80, // eax = socketcall(SYS_SOCKET, ecx)
        0xc1, 0xe8, 31, 0x89, 0xc3, 0x6a, 1, 0x58, 0xcd, 0x80, // exit(eax >> 31)
    ];
    let size = HEADER_BYTES + CODE.len() as u32;

    // The ELF header, and one segment that maps the whole file.
    let mut bytes = b"\x7fELF\x01\x01\x01\0\0\0\0\0\0\0\0\0\x02\0\x03\0".to_vec();
    bytes.extend([1, BASE + HEADER_BYTES, 52, 0, 0].map(u32::to_le_bytes).as_flattened());
    bytes.extend([52, 32, 1, 0, 0, 0].map(u16::to_le_bytes).as_flattened());
    bytes.extend([1, 0, BASE, BASE, size, size, 5, 4096].map(u32::to_le_bytes).as_flattened());

    bytes.extend(CODE);
    bytes
}

/// Also where the kernel has no `socketcall`.
pub fn option_is_accepted_on_every_architecture(world: &World) {
    expect_success(world, 0, &format!("skein run --rm {OPTION} small:1 true"));
}

#[test]
fn socketcall_works_only_with_the_option_needs_i386() {
    assert!(Path::new(I386_SUPPORT).exists(), "this kernel runs no i386 programs: it lacks {I386_SUPPORT}");

    let world = &World::cluster(1, "socketcall");
    let context = world.host(0).srv_path().join("i386");
    std::fs::create_dir(&context).unwrap();
    std::fs::write(context.join("socket"), program()).unwrap();
    std::fs::write(context.join("Dockerfile"), "FROM small:1\nCOPY --chmod=755 socket /\nRUN /socket")
        .unwrap();

    expect_success(world, 0, &format!("skein build -t i386:1 {OPTION} /srv/i386"));
    expect_exit(world, 0, "skein build -t i386:1 /srv/i386", 1, "exited with code 1");

    // The rest of the filter stays.
    let script = "sh -c '/socket; socket=$?; busybox unshare -U true; echo socket=$socket unshare=$?'";
    expect_exit(world, 0, &format!("skein run --rm i386:1 {script}"), 0, "socket=1 unshare=1");
    expect_exit(world, 0, &format!("skein run --rm {OPTION} i386:1 {script}"), 0, "socket=0 unshare=1");

    let mut pod = pod("i386", "true", "Never");
    pod["metadata"]["annotations"] = json!({"skein.dev/process": r#"{"allowSocketcall": true}"#});
    pod["spec"]["initContainers"] = json!([{"name": "init", "image": "i386:1", "command": ["/socket"]}]);
    world.apply(0, &pod);
    world.until("the init container has created its socket", || world.pod_phase(0, "i386") == "Succeeded");
}
