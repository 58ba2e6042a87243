//! The [runtime's program](runtime::program), which this binary carries so that a node needs only one file.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

static PROGRAM: &[u8] = embedded_program::compile!("src/runtime_main.rs");

/// The path of a sealed copy, which is valid in this process.
pub fn seal() -> io::Result<PathBuf> {
    runtime::seal_embedded(PROGRAM).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot create a sealed copy of the runtime's program: {error}"))
    })
}

/// Replaces this process with that program, and keeps the arguments. Returns only if that fails.
pub fn execute() -> ExitCode {
    let error = match seal() {
        Ok(path) => Command::new(path).arg0("skein").args(std::env::args_os().skip(1)).exec(),
        Err(error) => error,
    };

    eprintln!("skein: {error}");
    ExitCode::FAILURE
}
