//! Runs the `restic` program, version 0.14 or newer.
//!
//! Secrets reach it through its environment. It runs under the host name `skein-CLUSTER`, which marks the
//! repository's locks that belong to this cluster. Commands that only read take no lock.

mod cache;
pub mod check;
mod errors;

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use agent_disks::volumes;
use agent_disks::volumes::jobs::Resolve;
use api::skein_v1::BackupRepository;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{ChildStdin, ChildStdout, Command};
use tracing::debug;

use super::catalog::{SKEIN_TAG, Snapshot};
use super::directory::Tunnel;
use super::volume_jobs::CONFINED_RESTIC;
use super::{BackupError, file_error, from_json, on_disk, sys};
use cache::Scratch;
use errors::{ErrorOutput, is_missing_bucket};

/// The directory of restic's cache and temporary files, below the data directory.
pub const RESTIC_DIRECTORY: &str = "restic";
const MIN_VERSION: (u32, u32) = (0, 14);
/// The first version that restores sparse files.
const MIN_SPARSE_VERSION: (u32, u32) = (0, 15);
/// restic is stopped if it reads and writes less than [`PROGRESS_BYTES`] in this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// The same for commands that move little data.
const SHORT_STALL_TIMEOUT: Duration = Duration::from_secs(45);
/// More than an idle restic transfers to refresh its lock.
const PROGRESS_BYTES: u64 = 64 << 10;
/// The longest output that is read into memory.
const MAX_OUTPUT_BYTES: u64 = 256 << 20;
/// The agent's variables that restic needs to reach a server.
const INHERITED_VARIABLES: [&str; 9] = [
    "PATH",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];

/// The exit code of a command that did only part of its work.
const EXIT_INCOMPLETE: i32 = 3;

/// The outcomes of a command that count as success.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Accept {
    OnlyComplete,
    /// Also a backup that lacks only files that were deleted while it ran.
    VanishedFiles,
}

/// Access to one repository from this node.
pub struct Restic {
    repository: BackupRepository,
    /// Leads to the repository if it is a directory on another node.
    tunnel: Option<Tunnel>,
    directory: PathBuf,
    scratch: Scratch,
    ca_file: Option<tempfile::NamedTempFile>,
    version: (u32, u32),
    node: String,
    cluster: String,
}

/// A snapshot that was written.
#[derive(Debug, Clone, Deserialize, serde::Serialize)]
pub struct Saved {
    #[serde(rename = "snapshot_id")]
    pub snapshot: String,
    #[serde(rename = "total_bytes_processed", default)]
    pub bytes: u64,
}

/// The version of the installed restic, if it is recent enough.
pub async fn version(node: &str) -> Result<(u32, u32), BackupError> {
    let output = Command::new("restic").arg("version").kill_on_drop(true).output().await;
    let text = String::from_utf8_lossy(&output.map(|output| output.stdout).unwrap_or_default()).into_owned();
    // The output starts with `restic MAJOR.MINOR.PATCH`.
    let mut numbers = text.split([' ', '.']).skip(1).map(|number| number.parse::<u32>().ok());
    let version = numbers.next().flatten().zip(numbers.next().flatten());

    match version {
        Some(version) if version >= MIN_VERSION => Ok(version),
        Some((major, minor)) => {
            Err(BackupError::OldRestic { node: node.into(), version: format!("{major}.{minor}") })
        }
        None => Err(BackupError::NoRestic { node: node.into() }),
    }
}

async fn resolve(path: &Path) -> Result<PathBuf, BackupError> {
    volumes::run_job(Resolve(path.into())).await.map_err(file_error(path))
}

impl Restic {
    pub async fn new(
        data: &Path,
        (cluster, node): (&str, &str),
        repository: BackupRepository,
        tunnel: Option<Tunnel>,
    ) -> Result<Restic, BackupError> {
        let version = version(node).await?;
        let directory = data.join(RESTIC_DIRECTORY);

        let scratch = on_disk(&directory, Scratch::prepare).await?;

        let write = |pem: &String| {
            let file = tempfile::NamedTempFile::new_in(&scratch.temporary)?;
            std::fs::write(&file, pem).map(|()| file)
        };
        let ca = Some(&repository.credentials.ca_certificate).filter(|pem| !pem.is_empty());
        let ca_file = ca.map(write).transpose().map_err(file_error(&scratch.temporary))?;

        Ok(Restic {
            repository,
            tunnel,
            directory,
            scratch,
            ca_file,
            version,
            node: node.into(),
            cluster: cluster.into(),
        })
    }

    /// `launcher` is the command line up to restic's own arguments.
    fn command_with(&self, launcher: &[&str], arguments: &[&str]) -> Command {
        let BackupRepository { location, credentials } = &self.repository;
        let mut command = Command::new(launcher[0]);
        command.args(&launcher[1..]).args(["--quiet", "--cleanup-cache"]);

        if !self.scratch.has_space {
            command.arg("--no-cache");
        }
        if let Some(file) = &self.ca_file {
            command.arg("--cacert").arg(file.path());
        }

        command.args(arguments).env_clear();
        command.envs(INHERITED_VARIABLES.iter().filter_map(|name| Some((name, std::env::var_os(name)?))));

        let variables = [
            ("RESTIC_REPOSITORY", self.tunnel.as_ref().map_or(location, |tunnel| &tunnel.location).as_str()),
            ("RESTIC_PASSWORD", &credentials.password),
            ("AWS_ACCESS_KEY_ID", &credentials.access_key_id),
            ("AWS_SECRET_ACCESS_KEY", &credentials.secret_access_key),
            ("AWS_DEFAULT_REGION", &credentials.region),
            // restic's memory grows with its threads.
            ("GOMAXPROCS", "2"),
        ];

        command.envs(variables.into_iter().filter(|(_, value)| !value.is_empty()));
        command.env("RESTIC_CACHE_DIR", &self.scratch.cache).env("TMPDIR", &self.scratch.temporary);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        sys::prepare(&mut command, format!("skein-{}", self.cluster));

        command
    }

    fn command(&self, arguments: &[&str]) -> Command {
        self.command_with(&["restic"], arguments)
    }

    /// A command that reads or writes a directory which a container controls.
    fn confined_command(&self, directory: &Path, arguments: &[&str]) -> Command {
        let launcher =
            [volumes::EXECUTABLE, runtime::helper::COMMAND, CONFINED_RESTIC, &directory.to_string_lossy()];
        self.command_with(&launcher, arguments)
    }

    /// Runs a command while `exchange` serves its input and output.
    async fn run_with<T, F: Future<Output = io::Result<T>>>(
        &self,
        command: Command,
        stall_timeout: Duration,
        accept: Accept,
        exchange: impl FnOnce(ChildStdin, ChildStdout) -> F,
    ) -> Result<T, BackupError> {
        self.run_observed(command, &mut ErrorOutput::default(), stall_timeout, accept, exchange).await
    }

    /// Like [`Restic::run_with`], and leaves what restic has reported in `error_output`.
    async fn run_observed<T, F: Future<Output = io::Result<T>>>(
        &self,
        mut command: Command,
        error_output: &mut ErrorOutput,
        stall_timeout: Duration,
        accept: Accept,
        exchange: impl FnOnce(ChildStdin, ChildStdout) -> F,
    ) -> Result<T, BackupError> {
        let failed = |why: String| self.failure(why);
        let program = command.as_std().get_program().display().to_string();
        let mut child =
            command.spawn().map_err(|error| failed(format!("cannot start {program}: {error}")))?;
        let (Some(pid), Some(input), Some(output), Some(stderr)) =
            (child.id(), child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            return Err(failed("it has no pipes".into()));
        };

        // It would inherit the agent's protection from the OOM killer.
        let _ = std::fs::write(format!("/proc/{pid}/oom_score_adj"), "0");
        debug!(pid, "started restic");

        let exit = async {
            if error_output.read(stderr).await.is_break() {
                let _ = child.start_kill();
            }
            child.wait().await
        };
        let completion = tokio::select! {
            completion = async { tokio::join!(exchange(input, output), exit) } => Some(completion),
            () = wait_until_stalled(pid, stall_timeout) => None,
        };
        let Some((exchange_result, status)) = completion else {
            error_output
                .add(&format!("no progress for {} s: is the repository reachable?", stall_timeout.as_secs()));
            return Err(failed(error_output.text()));
        };
        debug!(pid, ?status, "restic has exited");

        let status = status.map_err(|error| failed(error.to_string()))?;
        let only_files_vanished = status.code() == Some(EXIT_INCOMPLETE) && !error_output.has_unreadable_file;
        let is_done = status.success() || (accept == Accept::VanishedFiles && only_files_vanished);
        match exchange_result {
            Ok(value) if is_done => Ok(value),
            _ if !is_done && !error_output.lines.is_empty() => Err(failed(error_output.text())),
            Ok(_) => Err(failed(status.to_string())),
            Err(error) => Err(failed(format!("{error} ({status})"))),
        }
    }

    async fn run(&self, command: Command, stall: Duration) -> Result<Vec<u8>, BackupError> {
        self.run_with(command, stall, Accept::OnlyComplete, |_, output| read_all(output)).await
    }

    /// Checks the credentials, and creates the repository if there is none.
    pub async fn open_or_create(&self) -> Result<(), BackupError> {
        match self.run(self.command(&["cat", "config", "--no-lock"]), SHORT_STALL_TIMEOUT).await {
            Err(BackupError::Restic { why, .. })
                if why.contains("Is there a repository") || is_missing_bucket(&why) =>
            {
                self.run(self.command(&["init"]), SHORT_STALL_TIMEOUT).await.map(drop)
            }
            opened => opened.map(drop),
        }
    }

    /// Removes all locks of this cluster, and those of others that have not been refreshed for 30 minutes.
    ///
    /// restic takes a lock of its own host name as stale if no process has the lock's PID, and sends SIGHUP to find
    /// out. In an empty PID namespace, it finds none and signals none.
    pub async fn unlock(&self) -> Result<(), BackupError> {
        let launcher = ["unshare", "--pid", "--fork", "--kill-child", "restic"];
        self.run(self.command_with(&launcher, &["unlock"]), SHORT_STALL_TIMEOUT).await.map(drop)
    }

    /// The snapshots that any cluster has written. restic omits those that it cannot read, and still succeeds.
    pub async fn snapshots(&self) -> Result<Vec<Snapshot>, BackupError> {
        let command = self.command(&["snapshots", "--json", "--no-lock", "--tag", SKEIN_TAG]);
        let listed: Option<Vec<Snapshot>> = from_json(&self.run(command, SHORT_STALL_TIMEOUT).await?)?;
        Ok(listed.unwrap_or_default())
    }

    /// Like [`Restic::snapshots`], but fails if one cannot be read. Without its manifest, a backup's other snapshots
    /// would look like leftovers and be removed.
    pub async fn snapshots_for_removal(&self) -> Result<Vec<Snapshot>, BackupError> {
        let mut unread_ids = self.snapshot_ids().await?;

        let command = self.command(&["snapshots", "--json", "--no-lock"]);
        let listed: Option<Vec<Snapshot>> = from_json(&self.run(command, SHORT_STALL_TIMEOUT).await?)?;
        let mut snapshots = listed.unwrap_or_default();
        for snapshot in &snapshots {
            unread_ids.remove(&snapshot.id);
        }

        if let Some(id) = unread_ids.first() {
            return Err(self.failure(format!(
                "cannot read snapshot {id}, so nothing is removed: if this lasts, run 'restic check' on the repository"
            )));
        }

        snapshots.retain(Snapshot::is_ours);
        Ok(snapshots)
    }

    /// The IDs of all snapshots, whether they can be read or not.
    async fn snapshot_ids(&self) -> Result<BTreeSet<String>, BackupError> {
        let output = self.run(self.command(&["list", "snapshots", "--no-lock"]), SHORT_STALL_TIMEOUT).await?;
        Ok(String::from_utf8_lossy(&output).lines().map(String::from).collect())
    }

    fn failure(&self, why: String) -> BackupError {
        BackupError::Restic { node: self.node.clone(), why }
    }

    fn backup_command(&self, tags: &[String], confined: Option<&Path>) -> Command {
        let arguments = ["backup", "--json", "--host", &self.node];
        let mut command = match confined {
            Some(directory) => self.confined_command(directory, &arguments),
            None => self.command(&arguments),
        };
        command.args(tags.iter().map(|tag| format!("--tag={tag}")));

        command
    }

    /// Saves a directory as the only entry of a snapshot. `options` are further arguments of `restic backup`.
    pub async fn save(&self, path: &Path, tags: &[String], options: &[&str]) -> Result<Saved, BackupError> {
        let path = resolve(path).await?;
        let mut command = self.backup_command(tags, Some(&path));
        command.args(options);
        command.arg("--").arg(path.file_name().unwrap_or(OsStr::new("/")));
        let output = self
            .run_with(command, STALL_TIMEOUT, Accept::VanishedFiles, |_, output| read_all(output))
            .await?;

        // restic may have seen only the symlink that a relocation leaves.
        if resolve(&path).await? != path {
            return Err(self.failure("the volume's directory was moved during the backup: try again".into()));
        }
        parse_summary(&output)
    }

    /// Saves the chunks as the file `name`, without writing them to this node's disk.
    pub async fn save_file(
        &self,
        name: &str,
        chunks: impl Iterator<Item = Vec<u8>>,
        tags: &[String],
    ) -> Result<Saved, BackupError> {
        let mut command = self.backup_command(tags, None);
        command.args(["--stdin", "--stdin-filename", name]);

        let exchange = |mut input: ChildStdin, output| async move {
            for chunk in chunks {
                input.write_all(&chunk).await?;
            }

            drop(input);
            read_all(output).await
        };

        parse_summary(&self.run_with(command, STALL_TIMEOUT, Accept::OnlyComplete, exchange).await?)
    }

    fn dump_command(&self, snapshot: &str, name: &str) -> Command {
        self.command(&["dump", "--no-lock", "--", snapshot, &format!("/{name}")])
    }

    /// Reads a JSON file that [`Restic::save_file`] saved.
    pub async fn read_json<T: DeserializeOwned>(&self, snapshot: &str, name: &str) -> Result<T, BackupError> {
        from_json(&self.run(self.dump_command(snapshot, name), SHORT_STALL_TIMEOUT).await?)
    }

    /// Returns the first line of a saved file, and writes the rest to `rest`.
    pub async fn split_file(&self, snapshot: &str, name: &str, rest: &Path) -> Result<Vec<u8>, BackupError> {
        let mut file = tokio::fs::File::create(rest).await.map_err(file_error(rest))?;
        let exchange = |_: ChildStdin, output: ChildStdout| async move {
            let mut output = BufReader::new(output);
            let mut line = Vec::new();
            (&mut output).take(MAX_OUTPUT_BYTES).read_until(b'\n', &mut line).await?;
            tokio::io::copy_buf(&mut output, &mut file).await?;
            file.flush().await.map(|()| line)
        };

        self.run_with(self.dump_command(snapshot, name), STALL_TIMEOUT, Accept::OnlyComplete, exchange).await
    }

    /// Restores what [`Restic::save`] saved into the empty directory `parent`, as its only entry.
    pub async fn restore(&self, snapshot: &str, parent: &Path) -> Result<(), BackupError> {
        let parent = resolve(parent).await?;
        let mut command = self.confined_command(&parent, &["restore", "--no-lock"]);
        if self.version >= MIN_SPARSE_VERSION {
            command.arg("--sparse");
        }
        command.arg("--target").arg(&parent).args(["--", snapshot]);

        self.run(command, STALL_TIMEOUT).await?;
        Ok(())
    }

    pub async fn forget(&self, snapshots: &[String]) -> Result<(), BackupError> {
        if snapshots.is_empty() {
            return Ok(());
        }

        for chunk in snapshots.chunks(1_000) {
            let mut command = self.command(&["forget", "--"]);
            command.args(chunk);
            self.run(command, STALL_TIMEOUT).await?;
        }

        // Some versions of restic succeed although they could not delete a snapshot.
        let remaining = self.snapshot_ids().await?;
        match snapshots.iter().find(|id| remaining.contains(*id)) {
            Some(id) => Err(self.failure(format!(
                "snapshot {id} was not removed: check that the repository allows deleting files"
            ))),
            None => Ok(()),
        }
    }

    /// Frees the space of data that no snapshot uses.
    pub async fn prune(&self) -> Result<(), BackupError> {
        self.run(self.command(&["prune"]), STALL_TIMEOUT).await.map(drop)
    }
}

async fn read_all(output: ChildStdout) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    output.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes).await.map(|_| bytes)
}

/// The last line of the output of `restic backup`.
fn parse_summary(output: &[u8]) -> Result<Saved, BackupError> {
    from_json(output.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default())
}

/// Returns once the process has transferred almost nothing for a whole period.
async fn wait_until_stalled(pid: u32, period: Duration) {
    let transferred = || {
        let text = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
        // The `rchar` and `wchar` lines count the bytes read and written.
        let counters = text.lines().filter_map(|line| line.split_once("char: ")?.1.parse::<u64>().ok());
        Some(counters.sum::<u64>())
    };

    let mut previous_total = 0;
    loop {
        tokio::time::sleep(period).await;
        match transferred() {
            Some(total) if total < previous_total + PROGRESS_BYTES => return,
            total => previous_total = total.unwrap_or(previous_total),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_process_that_transfers_nothing_has_stalled() {
        let start = |line| Command::new("sh").args(["-c", line]).kill_on_drop(true).spawn().unwrap();
        let idle = start("exec sleep 60");
        let busy = start("exec cat /dev/zero >/dev/null");
        let period = Duration::from_millis(500);
        tokio::select! {
            () = wait_until_stalled(busy.id().unwrap(), period) => panic!("a busy process has not stalled"),
            () = wait_until_stalled(idle.id().unwrap(), 2 * period) => {}
        }
    }
}
