//! Debian's 32-bit Wine runs a Windows program in a container.

use super::copy_program;
use crate::support::shell::{expect_exit, sh};
use crate::support::world::World;

const FLAGS: &str = "--rm -v /srv/wine/usr:/usr -v /srv/wine/lib:/lib -e WINEPREFIX=/prefix -e WINEDEBUG=-all \
    -e WINESERVER=/usr/lib/wine/wineserver32";
const COMMAND: &str = "small:1 /usr/lib/wine/wine cmd /c 'echo %OS% on %PROCESSOR_ARCHITECTURE%'";

/// Debian's package does this when it is installed. Wine recognizes its own libraries by this text after their first 64 bytes.
const ADD_ZLIB: &str = "cd /srv/wine/usr/lib/i386-linux-gnu/wine/i386-windows && cp /srv/wine/usr/i686-w64-mingw32/lib/zlib1.dll . &&
    printf 'Wine builtin DLL' | dd of=zlib1.dll bs=32 seek=2 conv=notrunc,sync";

#[test]
fn wine_runs_only_with_socketcall_needs_i386() {
    let world = &World::cluster(1, "wine");
    copy_program(world, "programs/wine", 0);
    sh(world, 0, ADD_ZLIB);

    expect_exit(world, 0, &format!("skein run {FLAGS} {COMMAND}"), 1, "socket: Operation not permitted");

    let allowed = format!("skein run {FLAGS} --security-opt socketcall=allow {COMMAND}");
    expect_exit(world, 0, &allowed, 0, "Windows_NT on x86");
}
