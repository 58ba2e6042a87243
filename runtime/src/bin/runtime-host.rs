//! A stand-in for the `skein` binary in this crate's tests, with only the `shim` and `oci` subcommands.

use std::process::ExitCode;

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1);
    match args.next().as_deref() {
        Some("oci") => runtime::oci::main(args),
        Some("shim") => runtime::shim::main(args),
        _ => ExitCode::from(2),
    }
}
