//! Compiles a second program while rustc compiles the binary that embeds it (docs/decisions/0011-runtime-shim-memory.md).
//!
//! A macro runs inside rustc, at a time when all dependencies are built. So it can start rustc again with the same
//! target, options and libraries, and only another source file. Stable cargo has no other way to depend on a binary.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::{Literal, TokenStream, TokenTree};

/// The options that name the embedding binary's outputs, or the format of its messages.
const REPLACED_OPTIONS: [&str; 6] =
    ["--crate-name", "--out-dir", "--emit", "--error-format", "--json", "--diagnostic-width"];
/// The same for the options that follow `-C`.
const REPLACED_CODEGEN_OPTIONS: [&str; 2] = ["extra-filename=", "incremental="];

/// Expands to the bytes of the executable whose `main` is in this file, relative to the package. The package needs a
/// build script, which must tell cargo about changes of that file.
///
/// The bytes are empty if no binary is linked, as for clippy, rustdoc and unit tests.
#[proc_macro]
pub fn compile(source: TokenStream) -> TokenStream {
    match program(Path::new(source.to_string().trim_matches('"'))) {
        Ok(bytes) => TokenTree::from(Literal::byte_string(&bytes)).into(),
        Err(message) => {
            let message = format!("cannot build the embedded program {source}: {message}");
            format!("compile_error!({message:?})").parse().unwrap_or_default()
        }
    }
}

fn program(source: &Path) -> Result<Vec<u8>, String> {
    let arguments = rustc_arguments()?;
    if !links_binary(&arguments) {
        return Ok(Vec::new());
    }

    let rustc = env::current_exe().map_err(|error| format!("cannot find rustc: {error}"))?;
    let source = directory("CARGO_MANIFEST_DIR")?.join(source);
    let executable = directory("OUT_DIR")?.join("embedded-program");

    let mut command = Command::new(&rustc);
    // Debug information would multiply its size. A profile that strips more overrides this.
    command.arg("-Cstrip=debuginfo").args(shared_arguments(arguments));
    command.arg(source).arg("-o").arg(&executable);

    // It uses the job slot of the rustc that waits for it.
    let output = command.env_remove("CARGO_MAKEFLAGS").output();
    let output = output.map_err(|error| format!("cannot run {}: {error}", rustc.display()))?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }

    fs::read(&executable).map_err(|error| format!("cannot read {}: {error}", executable.display()))
}

fn directory(variable: &str) -> Result<PathBuf, String> {
    env::var_os(variable).map(PathBuf::from).ok_or_else(|| format!("{variable} is not set: build with cargo"))
}

/// Cargo moves the arguments to a file if there are too many.
fn rustc_arguments() -> Result<Vec<String>, String> {
    let mut arguments = Vec::new();

    for argument in env::args().skip(1) {
        if let Some(path) = argument.strip_prefix('@') {
            let text = fs::read_to_string(path).map_err(|error| format!("cannot read {path}: {error}"))?;
            arguments.extend(text.lines().map(String::from));
        } else {
            arguments.push(argument);
        }
    }

    Ok(arguments)
}

fn links_binary(arguments: &[String]) -> bool {
    let lists = arguments.iter().filter_map(|argument| argument.strip_prefix("--emit="));
    let links = lists.flat_map(|list| list.split(',')).any(|output| output == "link");

    links && !arguments.iter().any(|argument| argument == "--test")
}

fn shared_arguments(arguments: Vec<String>) -> Vec<String> {
    let is_replaced_codegen_option =
        |value: &String| REPLACED_CODEGEN_OPTIONS.iter().any(|option| value.starts_with(option));

    let mut shared = Vec::new();
    let mut arguments = arguments.into_iter().peekable();

    while let Some(argument) = arguments.next() {
        let name = argument.split('=').next().unwrap_or_default();
        let is_source = !argument.starts_with('-') && argument.ends_with(".rs");

        if REPLACED_OPTIONS.contains(&argument.as_str())
            || argument == "-C" && arguments.peek().is_some_and(is_replaced_codegen_option)
        {
            // Its value is the next argument.
            arguments.next();
        } else if !is_source && !REPLACED_OPTIONS.contains(&name) {
            shared.push(argument);
        }
    }

    shared
}
