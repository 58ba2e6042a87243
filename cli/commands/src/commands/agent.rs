//! `skein agent`, whose flags and code come from the platform.

use std::process::ExitCode;

use clap::{ArgMatches, Args, Command, FromArgMatches};

use crate::commands::CommandError;
use crate::platform;

#[derive(Debug)]
pub struct Agent(ArgMatches);

impl Agent {
    pub fn run(self) -> Result<ExitCode, CommandError> {
        platform::current().run_agent(&self.0)
    }
}

impl Args for Agent {
    fn augment_args(command: Command) -> Command {
        platform::current().agent_flags(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Agent::augment_args(command)
    }
}

impl FromArgMatches for Agent {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Agent, clap::Error> {
        Ok(Agent(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0 = matches.clone();
        Ok(())
    }
}
