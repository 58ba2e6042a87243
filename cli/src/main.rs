//! Entry point of the `skein` binary, which joins the commands and, on Linux, a node's code.
//!
//! `build.rs` sets `cfg(node)` for Linux with the default feature `node` (docs/decisions/0345-client-only-build.md).

#[cfg(node)]
mod agent_command;
#[cfg(node)]
mod allocator;
mod console;
#[cfg(test)]
mod conventions;
#[cfg(node)]
mod logging;
#[cfg(node)]
mod node;
#[cfg(node)]
#[cfg(test)]
mod reference;
#[cfg(node)]
mod runtime_program;
#[cfg(node)]
mod sys;

use std::process::ExitCode;

use commands::binary::{self, Binary};
use commands::platform::Platform;

/// The commit that this binary was built from, if `build.rs` found one.
const COMMIT: Option<&str> = option_env!("SKEIN_BUILD_COMMIT");

#[cfg(node)]
const PLATFORM: &dyn Platform = &node::Node;
#[cfg(not(node))]
const PLATFORM: &dyn Platform = &commands::platform::ClientOnly;

const BINARY: Binary = Binary { commit: COMMIT, console: console::ASSETS, platform: PLATFORM };

fn main() -> ExitCode {
    // The helpers must start before any thread exists.
    #[cfg(node)]
    if let Some(code) = node::run_helper() {
        return code;
    }

    binary::install(BINARY);
    commands::main()
}
