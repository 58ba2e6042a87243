//! Runs fixed scripts as root on a machine, with the system's `ssh`.
//!
//! Of a cluster file, only the host, user and port reach a command line, and only that of the local `ssh`. Everything
//! else, and every token, travels in API requests on standard input.

use std::cell::RefCell;
use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::time::Duration;

use portable::packages::{BACKUP_PROGRAMS, REPLICATION_PROGRAMS};
use tokio::io::AsyncWriteExt;

use super::machines::System;
use super::model::Machine;
use super::packages::Package;
use crate::client::tunnel::{FACT_PREFIX, Program, Tunnel};
use crate::client::{self, Client};
use crate::commands::cluster::upgrade::Pace;
use crate::output;

const SSH: &str = "ssh";
const PRELUDE: &str = include_str!("ssh/prelude.sh");
const PROBE: &str = include_str!("ssh/probe.sh");
const UPLOAD: &str = include_str!("ssh/upload.sh");
const TOOLS: &str = include_str!("ssh/tools.sh");
const UPGRADE: &str = include_str!("ssh/upgrade.sh");
const RESET: &str = include_str!("ssh/reset.sh");
const UNINSTALL: &str = include_str!("ssh/uninstall.sh");
const INSTALLER: &str = include_str!("../../../../../../scripts/install.sh");
const DIAL: &str = r#"exec skein cluster dial-stdio --socket "$(agent_flag run /run/skein)/agent.sock""#;
const AS_ROOT: &str = r#"[ "$(id -u)" = 0 ] || set -- sudo -n "$@"; exec "$@""#;

/// They bound the wait for a dead machine, and undo what a configuration sets for interactive logins.
const OPTIONS: [&str; 6] = [
    "-T",
    "-oConnectTimeout=30",
    "-oServerAliveInterval=15",
    "-oRemoteCommand=none",
    "-oClearAllForwardings=yes",
    "-oControlPersist=no",
];
/// Much shorter than `ssh/probe.sh` waits for a line.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// Longer than `ssh/probe.sh` waits for an installation.
const PROBE_TIMEOUT: Duration = Duration::from_mins(6);
const SCRIPT_TIMEOUT: Duration = Duration::from_mins(60);
/// An upgrade has a timeout for each node.
const UPGRADE_TIMEOUT: Duration = Duration::from_hours(24);

#[derive(Clone, Copy)]
pub struct Options<'a> {
    pub config: Option<&'a Path>,
    /// Whether ssh may ask about a host key, or for a passphrase.
    pub may_prompt: bool,
    pub takes_lock: bool,
}

/// A connection, which the later commands share. It holds the machine's lock until it is dropped.
pub struct Session {
    /// The arguments of ssh that end with the host.
    destination: Vec<OsString>,
    probe: RefCell<Program>,
    _socket_directory: tempfile::TempDir,
}

impl Session {
    /// `None` if another apply has the lock.
    pub async fn open(machine: &Machine, options: Options<'_>) -> io::Result<Option<(Session, System)>> {
        // On macOS, the default directory is too long for a socket's path.
        let directory = tempfile::Builder::new().prefix("skein-ssh.").tempdir_in("/tmp")?;
        let destination = destination(machine, options.config, &directory.path().join("socket"));

        let mut arguments: Vec<OsString> = vec!["-oControlMaster=yes".into()];
        if !options.may_prompt {
            arguments.push("-oBatchMode=yes".into());
        }
        arguments.extend_from_slice(&destination);

        let mut parameters = vec![if options.takes_lock { "lock" } else { "read" }];
        parameters.extend(BACKUP_PROGRAMS.iter().chain(&REPLICATION_PROGRAMS).map(|(program, _)| program));
        arguments.push(remote_command(PROBE, &parameters).into());

        let (mut probe, mut input) = Program::start(SSH, &arguments)?;
        let lines = tokio::time::timeout(PROBE_TIMEOUT, probe.preamble()).await??;
        if lines.iter().any(|line| line == "skein: locked") {
            return Ok(None);
        }

        client::spawn(async move {
            while input.write_all(b"\n").await.is_ok() {
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            }
        });

        let session = Session { destination, probe: RefCell::new(probe), _socket_directory: directory };
        Ok(Some((session, System::from_lines(&lines))))
    }

    pub fn is_open(&self) -> bool {
        self.probe.borrow_mut().is_running()
    }

    /// A client of the machine's agent, with the rights of root.
    pub fn client(&self) -> Client {
        Client::tunnel(Tunnel::new(SSH, self.arguments(DIAL, &[])))
    }

    pub async fn install(&self, package: &Package) -> io::Result<()> {
        let script_bytes = INSTALLER.len().to_string();
        let parameters = [script_bytes.as_str(), package.format.extension(), package.checksum.as_str()];
        self.run(UPLOAD, &parameters, &[INSTALLER.as_bytes(), &package.content]).await
    }

    pub async fn start_agent(&self) -> io::Result<()> {
        self.run("systemctl enable --quiet skein; systemctl start skein", &[], &[]).await
    }

    /// Sets [`System::is_creating`] durably.
    pub async fn set_creating(&self, is_creating: bool) -> io::Result<()> {
        let command = if is_creating { "touch" } else { "rm -f" };
        self.run(&format!("{command} $creating; sync /var/lib"), &[], &[]).await
    }

    /// Installs packages of the machine's distribution.
    pub async fn install_tools(&self, names: &[&str]) -> io::Result<()> {
        self.run(TOOLS, names, &[]).await
    }

    /// Runs `skein upgrade` on the machine, and shows its output.
    pub async fn upgrade_cluster(&self, packages: &[&Package], pace: Pace) -> io::Result<()> {
        let timeout = format!("--timeout={}", pace.timeout);
        let mut parameters = vec![timeout.as_str()];
        parameters.extend(pace.allow_degraded.then_some("--allow-degraded"));

        let show = |line: &str| {
            let is_message = !line.starts_with(FACT_PREFIX);
            if is_message {
                println!("  {}", output::one_line(line));
            }
            is_message
        };

        let archive = archive(packages)?;
        tokio::time::timeout(UPGRADE_TIMEOUT, self.exchange(UPGRADE, &parameters, &[&archive], show)).await?
    }

    /// Sets [`System::leaving`] durably.
    pub async fn mark_leaving(&self, cluster: &str, name: &str) -> io::Result<()> {
        let script =
            r#"cat >"$leaving.new"; sync "$leaving.new"; mv "$leaving.new" "$leaving"; sync "$data/member""#;
        self.run(script, &[], &[format!("{cluster} {name}").as_bytes()]).await
    }

    pub async fn reset(&self) -> io::Result<()> {
        self.run(RESET, &[], &[]).await
    }

    pub async fn uninstall(&self) -> io::Result<()> {
        self.run(UNINSTALL, &[], &[]).await
    }

    async fn run(&self, script: &str, parameters: &[&str], input: &[&[u8]]) -> io::Result<()> {
        tokio::time::timeout(SCRIPT_TIMEOUT, self.exchange(script, parameters, input, |_| false)).await?
    }

    async fn exchange(
        &self,
        script: &str,
        parameters: &[&str],
        input: &[&[u8]],
        show: impl Fn(&str) -> bool,
    ) -> io::Result<()> {
        let script = format!("{script}\necho skein: ready");
        let (mut program, mut stdin) = Program::start(SSH, &self.arguments(&script, parameters))?;

        let send = async move {
            for part in input {
                // A script that stops reading has its own error.
                let _ = stdin.write_all(part).await;
            }
        };

        let ((), result) = futures_util::future::join(send, program.preamble_showing(show)).await;
        result.map(drop)
    }

    fn arguments(&self, script: &str, parameters: &[&str]) -> Vec<OsString> {
        let mut arguments: Vec<OsString> = vec!["-oControlMaster=no".into(), "-oBatchMode=yes".into()];
        arguments.extend_from_slice(&self.destination);
        arguments.push(remote_command(script, parameters).into());
        arguments
    }
}

/// The input of `ssh/upgrade.sh`. It uses none of the user's file names.
fn archive(packages: &[&Package]) -> io::Result<Vec<u8>> {
    let mut builder = tar::Builder::new(Vec::new());
    let mut add = |name: &str, content: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(1);
        builder.append_data(&mut header, name, content)
    };

    let mut checksums = String::new();
    for (index, package) in packages.iter().enumerate() {
        let name = format!("skein-{index}{}", package.format.extension());
        add(&name, &package.content)?;
        checksums += &format!("{}  {name}\n", package.checksum);
    }
    add("checksums", checksums.as_bytes())?;

    builder.into_inner()
}

fn destination(machine: &Machine, config: Option<&Path>, socket: &Path) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = OPTIONS.map(OsString::from).into();
    let values = [
        ("-S", Some(OsString::from(socket))),
        ("-F", config.map(OsString::from)),
        ("-l", machine.user.as_ref().map(|user| user.to_string().into())),
        ("-p", machine.port.map(|port| port.0.to_string().into())),
        ("--", Some(machine.ssh_host().into())),
    ];

    for (flag, value) in values {
        if let Some(value) = value {
            arguments.extend([flag.into(), value]);
        }
    }

    arguments
}

/// The line for the user's login shell. It has no comments, because sudo logs it.
fn remote_command(script: &str, parameters: &[&str]) -> String {
    let lines = PRELUDE.lines().chain(script.lines()).map(str::trim);
    let code: Vec<&str> = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let code = code.join("\n");

    let words = ["sh", "-c", AS_ROOT, "sh", "bash", "-c", &code, "skein-apply"];
    let quoted = words.iter().chain(parameters).map(|word| format!("'{}'", word.replace('\'', r"'\''")));
    quoted.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::fields::Field;
    use super::*;

    #[test]
    fn only_the_destination_comes_from_the_file() {
        let entry = json!({"name": "a", "host": "b", "user": "c", "port": 2222, "interface": "$(d)"});
        let arguments = destination(&Machine::read(&entry).unwrap(), None, Path::new("socket"));

        assert_eq!(arguments[OPTIONS.len()..], ["-S", "socket", "-l", "c", "-p", "2222", "--", "b"]);
    }

    #[test]
    fn no_script_depends_on_how_a_login_shell_unquotes() {
        for script in [PROBE, UPLOAD, TOOLS, UPGRADE, RESET, UNINSTALL, DIAL] {
            assert!(!remote_command(script, &[]).contains('\\'), "{script}");
        }
    }
}
