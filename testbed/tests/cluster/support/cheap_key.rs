//! Spares restic the half second of CPU time in which each of its commands derives a key from the password.

use std::time::Duration;

use testbed::Host;

const SCRIPT: &str = include_str!("cheap_key.sh");
const TIMEOUT: Duration = Duration::from_secs(120);

/// Replaces the key file of a repository in a host's directory, which nothing may be using. The password stays the same.
pub fn install(host: &Host, repository: &str, password: &str) {
    let command = host.command(["bash", "-c", SCRIPT, "cheap_key", repository, password]);
    command.timeout(TIMEOUT).run_ok().unwrap();
}
