//! Fetches the repositories that a Dockerfile adds.
//!
//! The Dockerfile chooses the URL, and its steps can send the files anywhere. Git therefore gets only the credentials that were passed to
//! the build, as in BuildKit, and cannot read local repositories.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use api::skein_v1::{GIT_COMMIT, GIT_FILES, GitSource};
use base64::prelude::{BASE64_STANDARD, Engine};
use tempfile::TempDir;

use super::context::{clone, git_parts, run_git};
use crate::commands::CommandError;

/// What Git inherits, besides the proxies.
const INHERITED_VARIABLES: [&str; 6] =
    ["PATH", "TMPDIR", "GIT_EXEC_PATH", "GIT_SSL_CAINFO", "SSL_CERT_FILE", "SSL_CERT_DIR"];
/// Uses the known hosts, but neither the configuration nor the key files.
const SSH_COMMAND: &str =
    "ssh -F /dev/null -o BatchMode=yes -o IdentityFile=/dev/null/none -o ConnectTimeout=30";

/// Returns the directory of the source's context.
pub fn fetch(
    source: &GitSource,
    secrets: &BTreeMap<String, Vec<u8>>,
    ssh_agent: Option<&Path>,
) -> Result<TempDir, CommandError> {
    let failure = |message: &str| CommandError::Failed(message.into());
    let (url, reference, subdirectory) =
        git_parts(&source.url).ok_or_else(|| failure("invalid URL of a Git repository"))?;
    if ssh_agent.is_none() && (url.starts_with("git@") || url.starts_with("ssh://")) {
        return Err(failure("this repository needs an SSH key: add --ssh default"));
    }

    let context =
        tempfile::Builder::new().prefix("skein-git-").permissions(Permissions::from_mode(0o700)).tempdir()?;
    let work = tempfile::tempdir_in(context.path())?;
    let repository = work.path().canonicalize()?.join("repository");
    fs::create_dir(&repository)?;

    let variables = environment(&url, secrets, ssh_agent);
    let git = |arguments: &[&str]| {
        // The user's umask must not decide the modes in the image.
        let mut command = Command::new("/bin/sh");
        command.args(["-c", r#"umask 022; exec git "$@""#, "sh"]).env_clear().envs(&variables);
        run_git(command, &repository, arguments)
    };

    clone(&url, reference, git).map_err(|error| match split_http_url(&url) {
        Some(_) => failure(&format!("{error}\nA private repository needs --secret id=GIT_AUTH_TOKEN")),
        None => error,
    })?;
    fs::write(context.path().join(GIT_COMMIT), git(&["rev-parse", "HEAD"])?.trim())?;

    if source.keeps_git_directory {
        if let Some(HttpUrl { scheme, host, path }) = split_http_url(&url) {
            git(&["remote", "set-url", "origin", &format!("{scheme}://{host}/{path}")])?;
        }

        // For `git describe`.
        if fs::read_to_string(repository.join(".git/FETCH_HEAD"))?.contains("\t\ttag '") {
            git(&[
                "update-ref",
                &format!("refs/tags/{}", reference.trim_start_matches("refs/tags/")),
                "FETCH_HEAD",
            ])?;
        }
    } else {
        fs::remove_dir_all(repository.join(".git"))?;
    }

    let files = repository.join(subdirectory.trim_start_matches('/')).canonicalize().ok();
    let files = files.filter(|path| path.starts_with(&repository) && path.is_dir());
    let files = files.ok_or_else(|| failure(&format!("the repository has no directory {subdirectory}")))?;
    fs::rename(files, context.path().join(GIT_FILES))?;

    Ok(context)
}

/// Without its user and password.
struct HttpUrl<'a> {
    scheme: &'a str,
    host: &'a str,
    path: &'a str,
}

fn split_http_url(url: &str) -> Option<HttpUrl<'_>> {
    let (scheme, rest) = url.split_once("://").filter(|(scheme, _)| matches!(*scheme, "http" | "https"))?;
    let (authority, path) = rest.split_once('/')?;
    Some(HttpUrl { scheme, host: authority.rsplit('@').next()?, path })
}

fn environment(
    url: &str,
    secrets: &BTreeMap<String, Vec<u8>>,
    ssh_agent: Option<&Path>,
) -> BTreeMap<OsString, OsString> {
    let is_inherited =
        |name: &str| INHERITED_VARIABLES.contains(&name) || name.to_lowercase().ends_with("_proxy");
    let mut variables: BTreeMap<_, _> =
        std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_inherited)).collect();
    let mut set = |name: &str, value: &str| variables.insert(name.into(), value.into());

    // Hides `.gitconfig` and `.netrc`.
    set("HOME", "/dev/null");
    set("GIT_CONFIG_NOSYSTEM", "1");
    set("GIT_TERMINAL_PROMPT", "0");
    set("GIT_HTTP_LOW_SPEED_LIMIT", "1");
    set("GIT_HTTP_LOW_SPEED_TIME", "60");
    set("GIT_ALLOW_PROTOCOL", if ssh_agent.is_some() { "http:https:git:ssh" } else { "http:https:git" });

    if let Some(socket) = ssh_agent {
        set("SSH_AUTH_SOCK", &socket.to_string_lossy());
        set("GIT_SSH_COMMAND", SSH_COMMAND);
    }

    if let Some(HttpUrl { scheme, host, .. }) = split_http_url(url)
        && let Some(authorization) = authorization(host, secrets)
    {
        set("GIT_CONFIG_COUNT", "1");
        set("GIT_CONFIG_KEY_0", &format!("http.{scheme}://{host}/.extraHeader"));
        set("GIT_CONFIG_VALUE_0", &format!("Authorization: {authorization}"));
    }

    variables
}

/// A secret for the host precedes one for all hosts.
fn authorization(host: &str, secrets: &BTreeMap<String, Vec<u8>>) -> Option<String> {
    let secret =
        |name: String| secrets.get(&name).map(|bytes| String::from_utf8_lossy(bytes).trim().to_string());
    let basic = |token| format!("Basic {}", BASE64_STANDARD.encode(format!("x-access-token:{token}")));

    [format!(".{host}"), String::new()].iter().find_map(|suffix| {
        secret(format!("GIT_AUTH_HEADER{suffix}"))
            .or_else(|| secret(format!("GIT_AUTH_TOKEN{suffix}")).map(basic))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hosts_secret_goes_only_to_that_host() {
        let mut secrets = BTreeMap::from([("GIT_AUTH_TOKEN.a.test".to_string(), b"t\n".to_vec())]);
        assert_eq!(authorization("b.test", &secrets), None);

        secrets.insert("GIT_AUTH_HEADER".into(), b"Bearer h".to_vec());
        assert_eq!(authorization("a.test", &secrets).unwrap(), "Basic eC1hY2Nlc3MtdG9rZW46dA==");
        assert_eq!(authorization("b.test", &secrets).unwrap(), "Bearer h");
    }
}
