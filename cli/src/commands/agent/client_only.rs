//! `skein agent` in a build that is only a client: it takes any flags, and says that it needs a node.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Args;

use crate::commands::CommandError;
use crate::platform;

#[derive(Debug, Args)]
pub struct Agent {
    /// The agent's flags; see 'skein agent --help' on a Linux node.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAGS")]
    _flags: Vec<OsString>,
}

impl Agent {
    pub fn run(self) -> Result<ExitCode, CommandError> {
        Err(CommandError::Failed(platform::needs_node("'skein agent'")))
    }
}
