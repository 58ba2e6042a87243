//! Downloads the manifest that `-f URL` names.

use std::io::{ErrorKind, Read};
use std::process::Stdio;

use crate::commands::CommandError;

const MAX_BYTES: u64 = 64 << 20;
const TIMEOUT_SECONDS: &str = "120";

pub fn is_url(text: &str) -> bool {
    text.starts_with("https://") || text.starts_with("http://")
}

/// Returns a name for messages, and the content.
pub fn fetch(url: &str) -> Result<(String, Vec<u8>), CommandError> {
    let name = without_credentials(url);
    let failure = |reason: &str| CommandError::Failed(format!("cannot download {name}: {reason}"));

    let mut command = crate::curl::command(url);
    command.args(["--max-time", TIMEOUT_SECONDS]).stdout(Stdio::piped());

    let mut curl = command.spawn().map_err(|error| match error.kind() {
        ErrorKind::NotFound => {
            let advice = portable::packages::Package::Named("curl").advice();
            failure(&format!("curl is not installed; {advice}, or download the file first"))
        }
        _ => failure(&format!("cannot start curl: {error}")),
    })?;

    // Dropping the pipe at the limit ends curl.
    let mut bytes = Vec::new();
    if let Some(body) = curl.stdout.take() {
        body.take(MAX_BYTES + 1).read_to_end(&mut bytes)?;
    }
    let ending = curl.wait_with_output()?;

    if bytes.len() as u64 > MAX_BYTES {
        return Err(failure("it has more than 64 MiB"));
    }
    if !ending.status.success() {
        return Err(failure(String::from_utf8_lossy(&ending.stderr).lines().next().unwrap_or("curl failed")));
    }

    Ok((name, bytes))
}

/// Omits the login and the query, which may hold a token.
fn without_credentials(url: &str) -> String {
    let url = url.split(['?', '#']).next().unwrap_or(url);
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let host = authority.rsplit('@').next().unwrap_or(authority);

    format!("{scheme}://{host}{path}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_show_no_login_or_query() {
        assert_eq!(without_credentials("https://me:pw@a.test/b@1.yaml?token=c"), "https://a.test/b@1.yaml");
        assert_eq!(without_credentials("http://a.test"), "http://a.test");
    }
}
