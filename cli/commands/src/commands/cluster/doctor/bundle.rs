//! `skein doctor --bundle`: gathers diagnostics into an archive.
//!
//! Every source has a timeout, and one that fails is listed in the archive instead. Objects and the agent's log
//! pass through the allow-lists of [`super::redact`]. Secrets and ConfigMaps are never requested.

use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use api::skein_v1::Endpoint;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::future::{LocalBoxFuture, join_all};
use futures_util::{FutureExt, StreamExt};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::time::{Instant, timeout_at};

use super::redact;
use crate::client::{Client, escape};
use crate::commands::CommandError;
use crate::commands::cluster::ClusterStatus;
use crate::commands::kubernetes::resources;
use crate::output;

/// The time for one source, and for doctor's checks, which wait up to 30 seconds for a node.
const TIMEOUT: Duration = Duration::from_secs(15);
const CHECKS_TIMEOUT: Duration = Duration::from_secs(45);
/// The number of nodes that are queried at once.
const MAX_CONCURRENT_NODES: usize = 32;
/// The end of a log file that is read.
const MAX_LOG_BYTES: u64 = 4 << 20;
/// The log of an agent without systemd, as `skein agent` suggests it.
const LOG_FILE: &str = "/var/log/skein.log";
const ARCHIVE_DIRECTORY: &str = "skein-bundle";

/// None prints an environment, a command line or mount options, which can hold passwords.
const COMMANDS: [(&str, &str); 17] = [
    ("kernel", "uname -a"),
    ("os-release", "cat /etc/os-release"),
    ("load", "head -v /proc/uptime /proc/loadavg"),
    ("memory", "cat /proc/meminfo"),
    ("disk-space", "df --local --human-readable --output=target,fstype,size,used,avail,pcent,iavail,ipcent"),
    ("disk-activity", "cat /proc/diskstats"),
    ("addresses", "ip -details -statistics address"),
    ("routes", "ip route show table all"),
    ("routing-rules", "ip rule"),
    ("neighbors", "ip neighbor"),
    ("forwarding-database", "bridge fdb"),
    ("ip-forward", "cat /proc/sys/net/ipv4/ip_forward"),
    ("listeners", "ss --listening --numeric --tcp --udp"),
    ("network-counters", "cat /proc/net/snmp"),
    ("nftables-version", "nft --version"),
    ("nftables-tables", "nft list tables"),
    ("nftables-skein", "nft list table inet skein"),
];

/// A file's text, or why it is missing.
type Content = Result<String, String>;
type File = (String, Content);

/// Writes the bundle. `checks` yields doctor's report.
pub async fn write(
    client: &Client,
    path: &Path,
    checks: impl Future<Output = Content>,
) -> Result<(), CommandError> {
    let file_error = |cause| CommandError::File { path: path.into(), cause };
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));

    if path == Path::new("-") {
        return Err(CommandError::Failed("--bundle needs a file name, such as bundle.tar.gz".into()));
    }

    if path.symlink_metadata().is_ok() {
        let reason = format!("{} exists already: remove it, or choose another name", path.display());
        return Err(CommandError::Failed(reason));
    }

    // Fails before the checks if the directory is not writable.
    drop(tempfile::tempfile_in(directory).map_err(file_error)?);

    let files = gather(client, checks).await;
    let missing_lines: Vec<String> = files
        .iter()
        .filter_map(|(name, content)| Some(format!("{name}: {}\n", content.as_ref().err()?.lines().next()?)))
        .collect();
    let mut texts: Vec<_> = files.into_iter().filter_map(|(name, text)| Some((name, text.ok()?))).collect();
    texts.push(("missing.txt".into(), missing_lines.concat()));

    // Created with mode 0600.
    let mut file = tempfile::NamedTempFile::new_in(directory).map_err(file_error)?;
    write_archive(&mut file, &texts).map_err(file_error)?;
    file.persist_noclobber(path).map_err(|error| file_error(error.error))?;
    println!("Wrote {} with {} files.", path.display(), texts.len());

    if !missing_lines.is_empty() {
        output::warn(&format!(
            "{} could not be gathered: missing.txt in the bundle says why",
            missing_lines.len()
        ));
    }

    println!("It has no secrets, but names and addresses. Review it before you share it.");
    Ok(())
}

async fn gather(client: &Client, checks: impl Future<Output = Content>) -> Vec<File> {
    let mut sources = vec![source("doctor.txt".into(), CHECKS_TIMEOUT, checks)];
    let documents = [
        ("cluster/version.json", "/version".into()),
        ("cluster/status.json", Endpoint::ClusterStatus.path()),
        ("cluster/history.json", Endpoint::History.path()),
        ("cluster/network-check.json", Endpoint::CheckNetwork.path()),
        ("cluster/failover.json", Endpoint::Failover.path()),
    ];
    for (name, path) in documents {
        let text =
            async move { Ok(output::json(&client.poll(&path).await.map_err(|error| error.to_string())?)) };
        sources.push(source(name.into(), TIMEOUT, text));
    }

    for (plural, fields) in redact::KINDS {
        sources.push(source(format!("objects/{plural}.json"), TIMEOUT, objects(client, plural, fields)));
    }

    match client.socket() {
        Some(socket) => {
            sources.push(source("node/agent.log".into(), TIMEOUT, agent_log(socket)));
            sources
                .extend(COMMANDS.map(|(name, line)| source(format!("node/{name}.txt"), TIMEOUT, run(line))));
        }
        None => {
            let reason = "the agent's log and the network and disk state are gathered only as root on a node";
            sources.push(source("node/".into(), TIMEOUT, std::future::ready(Err(reason.into()))));
        }
    }

    let (mut files, metrics) = tokio::join!(join_all(sources), metrics(client));
    files.extend(metrics);

    let version_text = format!("{}\ngathered at {}\n", crate::commands::version(), portable::clock::wall());
    files.push(("version.txt".into(), Ok(version_text)));
    files
}

fn source<'a>(
    name: String,
    timeout: Duration,
    text: impl Future<Output = Content> + 'a,
) -> LocalBoxFuture<'a, File> {
    async move { (name, with_deadline(deadline(timeout), text).await) }.boxed_local()
}

fn deadline(timeout: Duration) -> Instant {
    Instant::from_std(portable::clock::monotonic() + timeout)
}

async fn with_deadline<T>(
    deadline: Instant,
    work: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    timeout_at(deadline, work).await.unwrap_or_else(|_| Err("timed out".into()))
}

async fn objects(client: &Client, plural: &str, fields: &str) -> Content {
    let kind = resources::kind(plural).map_err(|error| error.to_string())?;
    // Any revision will do, so the node needs no quorum.
    let list = client.poll(&format!("{}?resourceVersion=0", kind.path(None))).await;
    let list = list.map_err(|error| error.to_string())?;
    let items = list["items"].as_array().into_iter().flatten();
    Ok(output::json(&json!(items.map(|item| redact::summary(item, fields)).collect::<Vec<Value>>())))
}

/// The metrics of every node.
async fn metrics(client: &Client) -> Vec<File> {
    let status = async {
        let status = client
            .poll(&Endpoint::ClusterStatus.path())
            .await
            .and_then(crate::client::decode::<ClusterStatus>);
        status.map_err(|error| error.to_string())
    };
    let status = match with_deadline(deadline(TIMEOUT), status).await {
        Ok(status) => status,
        Err(reason) => return vec![("metrics/".into(), Err(reason))],
    };
    let end = deadline(TIMEOUT);
    let local_node = &status.node;

    let pages = futures_util::stream::iter(&status.members).map(|member| async move {
        let name = escape(&member.name);
        let path =
            if member.name == *local_node { String::new() } else { format!("/api/v1/nodes/{name}/proxy") };
        let page = async {
            let bytes =
                client.get_bytes(&format!("{path}/metrics")).await.map_err(|error| error.to_string())?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };

        (format!("metrics/{name}.txt"), with_deadline(end, page).await)
    });

    pages.buffer_unordered(MAX_CONCURRENT_NODES).collect().await
}

async fn run(line: &str) -> Content {
    let mut words = line.split(' ');
    let mut command = tokio::process::Command::new(words.next().unwrap_or_default());
    let output = command.args(words).stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.map_err(|error| format!("{line}: {error}"))?;
    if output.status.success() || !output.stdout.is_empty() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(format!("{line}: {} {}", output.status, String::from_utf8_lossy(&output.stderr)))
    }
}

/// From the file that the running agent logs to, or else the journal, or else the usual file.
async fn agent_log(socket: &Path) -> Content {
    let redact_log = |text: String| Some(redact::log(&text)).filter(|lines| !lines.is_empty());
    if let Some(path) = agent_stderr_path(socket).await
        && let Some(lines) = tail(&path).await.ok().and_then(redact_log)
    {
        return Ok(lines);
    }

    let journal = run("journalctl --unit=skein --lines=10000 --output=cat --no-pager").await;
    match journal.ok().and_then(redact_log) {
        Some(lines) => Ok(lines),
        None => tail(Path::new(LOG_FILE)).await.ok().and_then(redact_log).ok_or_else(|| {
            format!("no log was found in the agent's standard error, in the journal or in {LOG_FILE}")
        }),
    }
}

/// The standard error of the process that listens on the socket.
async fn agent_stderr_path(socket: &Path) -> Option<PathBuf> {
    let pid = tokio::net::UnixStream::connect(socket).await.ok()?.peer_cred().ok()?.pid()?;
    Some(format!("/proc/{pid}/fd/2").into())
}

/// The end of a regular file. Reading a pipe or a terminal would take input from its real reader.
async fn tail(path: &Path) -> io::Result<String> {
    let metadata = tokio::fs::metadata(path).await?;
    if !metadata.is_file() {
        return Err(io::ErrorKind::InvalidInput.into());
    }

    let mut options = std::fs::OpenOptions::new();
    options.read(true).custom_flags(nix::libc::O_NONBLOCK);

    let mut file = tokio::fs::OpenOptions::from(options).open(path).await?;
    file.seek(io::SeekFrom::Start(metadata.len().saturating_sub(MAX_LOG_BYTES))).await?;

    let mut bytes = Vec::new();
    file.take(MAX_LOG_BYTES).read_to_end(&mut bytes).await?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn write_archive(file: impl Write, texts: &[(String, String)]) -> io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    for (name, text) in texts {
        let text = redact::credentials(text);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(portable::clock::wall().as_second().try_into().unwrap_or(0));
        archive.append_data(&mut header, format!("{ARCHIVE_DIRECTORY}/{name}"), text.as_bytes())?;
    }

    archive.into_inner()?.finish()?.flush()
}
