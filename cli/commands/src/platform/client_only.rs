//! The platform of a build that is only a client, as on macOS.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufRead, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;

use api::skein_v1::Drill;
use api::skein_v1::doctor::Finding;
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use portable::archive::{self, Listing};
use portable::ignore::Ignore;

use super::{CLIENT_ONLY, NodePaths, Pending, Platform, ResetPreview, needs_node};
use crate::CommandError;

pub struct ClientOnly;

fn unavailable<T>(what: &str) -> io::Result<T> {
    Err(io::Error::other(needs_node(what)))
}

impl Platform for ClientOnly {
    fn can_be_node(&self) -> bool {
        false
    }

    /// Takes any flags, so that the error is about the build and not about them.
    fn agent_flags(&self, command: Command) -> Command {
        let flags = Arg::new("flags")
            .value_name("FLAGS")
            .help("The agent's flags; see 'skein agent --help' on a Linux node");
        let flags = flags.action(ArgAction::Append).value_parser(value_parser!(OsString));

        command.arg(flags.num_args(1..).trailing_var_arg(true).allow_hyphen_values(true))
    }

    fn run_agent(&self, _flags: &ArgMatches) -> Result<ExitCode, CommandError> {
        Err(CommandError::Failed(needs_node("'skein agent'")))
    }

    fn supported_clusters(&self) -> String {
        CLIENT_ONLY.into()
    }

    fn running_drill(&self, _run: &Path) -> Option<Drill> {
        None
    }

    fn end_drill(&self, _run: &Path) -> io::Result<()> {
        unavailable("ending a drill without an agent")
    }

    fn check_machine(&self, _reason: String) -> Pending<'_, Vec<(String, Vec<Finding>)>> {
        Box::pin(async move { unavailable("checking this machine") })
    }

    fn check_peer(&self, _mesh: SocketAddr) -> Pending<'_, Vec<Finding>> {
        Box::pin(async move { unavailable("checking an address") })
    }

    fn preview_reset(&self, _paths: NodePaths) -> Pending<'_, ResetPreview> {
        Box::pin(async move { unavailable("'skein node reset'") })
    }

    fn reset(&self, _paths: NodePaths) -> Pending<'_, ()> {
        Box::pin(async move { unavailable("'skein node reset'") })
    }

    fn memory_file(&self) -> io::Result<File> {
        unavailable("'skein compose'")
    }

    fn extract(
        &self,
        archive: &mut dyn BufRead,
        directory: &Path,
        name: &Path,
        keeps_owners: bool,
    ) -> io::Result<()> {
        archive::extract(archive, directory, name, keeps_owners)
    }

    fn export(&self, source: &Path, name: &Path, to: &mut dyn Write) -> io::Result<()> {
        let mut listing = Listing::default();
        listing.add(source, name, &Ignore::default())?;
        listing.write(to)
    }

    fn unpack_context(&self, file: File, directory: &Path) -> io::Result<bool> {
        archive::extract_if_archive(file, directory)
    }

    fn download<'a>(&self, url: &'a str, to: &'a mut File) -> Pending<'a, ()> {
        Box::pin(async move {
            let mut curl = tokio::process::Command::from(crate::curl::command(url));
            curl.stdout(to.try_clone()?);

            let process = curl.kill_on_drop(true).spawn().map_err(|error| {
                io::Error::other(format!(
                    "a URL needs the program curl: {} ({error})",
                    portable::packages::Package::Named("curl").advice()
                ))
            })?;
            let output = process.wait_with_output().await?;

            if output.status.success() {
                Ok(())
            } else {
                Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_string()))
            }
        })
    }
}
