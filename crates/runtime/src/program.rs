//! The runtime's program: every process that supervises or enters a container.
//!
//! It is linked on its own, with only the code that [`main`] reaches. So it starts quickly, each shim has few private
//! pages, and its sealed copy is small (docs/decisions/0011-runtime-shim-memory.md).

use std::process::ExitCode;

use crate::{JOBS, helper, nfs, oci, shim, sys};

/// No thread may exist yet.
pub fn main() -> ExitCode {
    sys::use_builtin_name_services();

    // The agent disables transparent huge pages for itself, and containers must not inherit that.
    let _ = nix::sys::prctl::set_thp_disable(false);

    // The agent passes only valid UTF-8. The parsers reject anything else as an unknown argument.
    let mut args = std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned());

    match args.next().unwrap_or_default().as_str() {
        "shim" => shim::main(args),
        "oci" => oci::main(args),
        "nfs-helper" => nfs::main(args),
        helper::COMMAND => helper::child::main(&args.next().unwrap_or_default(), JOBS),
        other => {
            eprintln!("skein: the runtime has no command {other:?}");
            ExitCode::from(2)
        }
    }
}
