//! The `skein` command: its output, its compatibility with Docker and kubectl, and the guide that introduces it.

pub mod compatibility;
pub mod custom_commands;
pub mod getting_started;
pub mod git_guide;
pub mod interactive_commands;
pub mod manifest_files;
pub mod output;
pub mod prune;
pub mod stack_commands;
pub mod why;
