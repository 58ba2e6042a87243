//! Debian's 32-bit Wine runs a Windows program in a container.

use super::copy_program;
use crate::support::shell::expect_exit;
use crate::support::world::World;

const FLAGS: &str = "--rm -v /srv/wine/usr:/usr -v /srv/wine/lib:/lib -e WINEPREFIX=/prefix -e WINEDEBUG=-all \
    -e WINESERVER=/usr/lib/wine/wineserver32";
const COMMAND: &str = "small:1 /usr/lib/wine/wine cmd /c 'echo %OS% on %PROCESSOR_ARCHITECTURE%'";

#[test]
fn wine_runs_only_with_socketcall_needs_i386() {
    let world = &World::cluster(1, "wine");
    copy_program(world, "programs/wine", 0);

    expect_exit(world, 0, &format!("skein run {FLAGS} {COMMAND}"), 1, "socket: Operation not permitted");

    let allowed = format!("skein run {FLAGS} --security-opt socketcall=allow {COMMAND}");
    expect_exit(world, 0, &allowed, 0, "Windows_NT on x86");
}
