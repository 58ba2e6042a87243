//! The commands of `skein`: parses the command line, runs the command and prints any error.
//!
//! The crate does not depend on the agent, so that the two compile side by side, and it needs no Linux. What only a node
//! can do comes from the binary, as a [`platform::Platform`].

// First, for its macros.
#[macro_use]
mod output;
pub mod binary;
mod client;
mod commands;
mod curl;
pub mod platform;
mod terminal;

use std::process::ExitCode;

pub use commands::CommandError;
pub use commands::durations::lifetime as parse_lifetime;
pub use commands::help::{GROUPS, command as definition};
use commands::parser::{self, ParseError};
#[doc(hidden)]
pub use commands::{cluster_file_fuzzing, fuzzing};
pub use output::warn;

/// The exit code for an invalid command line, as in clap.
const EXIT_USAGE: u8 = 2;

/// Runs the command of this process's arguments. Call [`binary::install`] first.
pub fn main() -> ExitCode {
    if commands::buildx::is_invoked() {
        return commands::buildx::main();
    }

    commands::completion::complete_if_requested();

    let arguments = || std::env::args_os().skip(1).collect();
    let command = match parser::parse(arguments()) {
        Ok(command) => command,
        // Lets scripts distinguish an invalid flag from the container's exit code.
        Err(ParseError::Clap(error))
            if error.use_stderr() && std::env::args_os().nth(1).is_some_and(|word| word == "run") =>
        {
            let _ = error.print();
            return ExitCode::from(commands::NOTHING_RAN);
        }
        Err(ParseError::Clap(error)) => error.exit(),
        Err(ParseError::Hint(hint)) => {
            output::error(&hint);
            return ExitCode::from(EXIT_USAGE);
        }
    };

    let report_failure = |error: &dyn std::fmt::Display| {
        output::error(error);
        ExitCode::FAILURE
    };
    let client = match command.target.client() {
        Ok(client) => client,
        Err(error) => return report_failure(&error),
    };

    // The same arguments are valid with any default.
    let command = client
        .namespace()
        .and_then(|namespace| parser::parse_in(namespace, arguments()).ok())
        .unwrap_or(command);
    match (commands::run(command, client), output::failure()) {
        (Err(CommandError::InvalidValue(message)), _) => {
            output::error(&message);
            ExitCode::from(EXIT_USAGE)
        }
        (Err(error), _) => report_failure(&error),
        (Ok(_), Some(failure)) => report_failure(&failure),
        (Ok(code), None) => code,
    }
}
