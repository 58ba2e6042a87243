//! A stand-in for the `skein` binary in this crate's tests, with only the subcommands that the runtime calls.

use std::process::ExitCode;

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1);
    match args.next().as_deref() {
        Some("oci") => runtime::oci::main(args),
        Some("shim") => runtime::shim::main(args),
        Some(runtime::helper::COMMAND) => {
            runtime::helper::child::main(&args.next().unwrap_or_default(), runtime::JOBS)
        }
        _ => ExitCode::from(2),
    }
}
