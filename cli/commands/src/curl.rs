//! The command line for downloads with curl, which knows each system's proxy settings and certificate authorities.

use std::process::{Command, Stdio};

/// How long a connection attempt may take, and how long a download may stall.
const IDLE_TIMEOUT_SECONDS: &str = "60";

/// A command that writes the content of a URL to its standard output, and any error to a pipe.
pub fn command(url: &str) -> Command {
    // A redirect must not leave TLS.
    let protocols = if url.starts_with("https://") { "=https" } else { "=http,https" };

    // `--disable` skips the user's .curlrc, which could change the output. It must come first.
    let mut command = Command::new("curl");
    command.args(["--disable", "--silent", "--show-error", "--fail", "--globoff", "--location"]);
    command.args(["--connect-timeout", IDLE_TIMEOUT_SECONDS, "--speed-time", IDLE_TIMEOUT_SECONDS]);
    command.args(["--proto", protocols, "--proto-redir", protocols, "--url", url]);
    command.stdin(Stdio::null()).stderr(Stdio::piped());

    command
}
