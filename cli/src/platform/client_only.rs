//! The counterpart of `node.rs` in a build that is only a client, as on macOS. See there for what each function does.

use std::fs::File;
use std::io::{self, BufRead, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;

use api::skein_v1::Drill;
use api::skein_v1::doctor::Finding;
use portable::archive::{self, Listing};
use portable::ignore::Ignore;

use super::{CLIENT_ONLY, NodePaths, ResetPreview, needs_node};

pub const CAN_BE_NODE: bool = false;

fn unavailable<T>(what: &str) -> io::Result<T> {
    Err(io::Error::other(needs_node(what)))
}

pub fn run_helper() -> Option<ExitCode> {
    None
}

pub fn supported_clusters() -> String {
    CLIENT_ONLY.into()
}

pub fn running_drill(_run: &Path) -> Option<Drill> {
    None
}

pub fn end_drill(_run: &Path) -> io::Result<()> {
    unavailable("ending a drill without an agent")
}

pub async fn check_machine(_reason: String) -> io::Result<Vec<(String, Vec<Finding>)>> {
    unavailable("checking this machine")
}

pub async fn check_peer(_mesh: SocketAddr) -> io::Result<Vec<Finding>> {
    unavailable("checking an address")
}

pub async fn preview_reset(_paths: NodePaths) -> io::Result<ResetPreview> {
    unavailable("'skein node reset'")
}

pub async fn reset(_paths: NodePaths) -> io::Result<()> {
    unavailable("'skein node reset'")
}

pub fn memory_file() -> io::Result<File> {
    unavailable("'skein compose'")
}

pub fn extract(archive: impl BufRead, directory: &Path, name: &Path, keeps_owners: bool) -> io::Result<()> {
    archive::extract(archive, directory, name, keeps_owners)
}

pub fn export(source: &Path, name: &Path, to: impl Write) -> io::Result<()> {
    let mut listing = Listing::default();
    listing.add(source, name, &Ignore::default())?;
    listing.write(to)
}

pub fn unpack_context(file: File, directory: &Path) -> io::Result<bool> {
    archive::extract_if_archive(file, directory)
}

pub async fn download(url: &str, to: &mut File) -> io::Result<()> {
    let mut curl = tokio::process::Command::from(crate::curl::command(url));
    curl.stdout(to.try_clone()?);

    let process = curl
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| io::Error::other(format!("a URL needs the program curl: install it ({error})")))?;
    let output = process.wait_with_output().await?;

    if output.status.success() {
        Ok(())
    } else {
        Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_string()))
    }
}
