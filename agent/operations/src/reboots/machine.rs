//! Reports this machine's boot, and reboots it.
//!
//! It reboots only on a request that names its boot and that a quorum confirms, never because its replica has a
//! record. It only runs a program, so the init system stops the pods gracefully ([`crate::node::shutdown`]).

use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::config::Config;
use agent_cluster::mesh::wire::{BootReport, Response};
use agent_members::members::probe::Pings;
use api::skein_v1::obstacles::Operation;
use control::obstacles::Survey;
use images::files;
use serde::{Deserialize, Serialize};
use tokio::process::Command;
use tokio::sync::Mutex;
use tracing::warn;

use crate::drills;
use crate::obstacles::{self, package_work};
use crate::reboot_record::Record;

/// The kernel gives the machine's own PID namespace this fixed number.
const INITIAL_PID_NAMESPACE: &str = "pid:[4026531836]";
/// Written by package updates on Debian and Ubuntu, and on SUSE.
const SENTINELS: [&str; 2] = ["/run/reboot-required", "/run/reboot-needed"];
pub(super) const REQUIREMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Held from an order's confirmation until it is saved. A report after a cancellation is therefore final.
static ORDER_LOCK: Mutex<()> = Mutex::const_new(());

#[derive(Debug, thiserror::Error)]
enum MachineError {
    #[error(
        "it runs in a container or a testbed's namespaces, and must not reboot the host: start its agent with --reboot-command"
    )]
    Container,
    #[error("it does not run systemd: start its agent with --reboot-command")]
    NoSystemd,
    #[error("its --reboot-command {} does not exist", .0.display())]
    NoProgram(PathBuf),
    #[error("cannot tell whether it requires a reboot: 'needs-restarting -r' failed: {0}")]
    Requirement(String),
    #[error("no quorum has confirmed an order for its current boot")]
    NotOrdered,
    #[error("it finds that {0}")]
    Obstacle(String),
    #[error("it cannot save the order: {0}")]
    Save(#[from] io::Error),
}

/// It is saved before the program starts, so that a restarted agent does not run it again.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct AcceptedOrder {
    run_id: String,
    boot_id: String,
    failure: Option<String>,
}

fn order_path(config: &Config) -> PathBuf {
    config.run.join("reboot.json")
}

fn accepted_order(config: &Config, run_id: &str) -> Option<AcceptedOrder> {
    let order: AcceptedOrder = files::read_json(&order_path(config)).ok()??;
    (order.run_id == run_id && order.boot_id == boot_id()).then_some(order)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Environment {
    Container,
    Systemd,
    OtherInit,
}

impl Environment {
    fn detect() -> Environment {
        let namespace = std::fs::read_link("/proc/self/ns/pid").unwrap_or_default();

        if namespace != Path::new(INITIAL_PID_NAMESPACE) {
            Environment::Container
        } else if Path::new("/run/systemd/system").exists() {
            Environment::Systemd
        } else {
            Environment::OtherInit
        }
    }
}

/// A container shares the kernel's boot ID, so the start time of its first process is added.
fn boot_id() -> String {
    let kernel_id = drills::local::boot_id();
    if Environment::detect() != Environment::Container {
        return kernel_id;
    }

    // It is the 20th field after the program's name.
    let status = std::fs::read_to_string("/proc/1/stat").unwrap_or_default();
    let start_time = status.rsplit_once(')').and_then(|(_, fields)| fields.split_whitespace().nth(19));
    format!("{kernel_id}+{}", start_time.unwrap_or_default())
}

fn reboot_command(config: &Config, environment: Environment) -> Result<Command, MachineError> {
    match (&config.reboot_command, environment) {
        (Some(program), _) if program.is_file() => Ok(Command::new(program)),
        (Some(program), _) => Err(MachineError::NoProgram(program.clone())),
        (None, Environment::Container) => Err(MachineError::Container),
        (None, Environment::OtherInit) => Err(MachineError::NoSystemd),
        (None, Environment::Systemd) => {
            let mut command = Command::new("systemctl");
            command.arg("reboot");
            Ok(command)
        }
    }
}

fn describe_failure(output: &Output) -> String {
    let errors = String::from_utf8_lossy(&output.stderr);
    format!("{:.300} ({})", errors.trim().lines().next_back().unwrap_or("no message"), output.status)
}

/// Whether a kernel was installed in this range of Unix times. Packages keep the modification time of their build.
fn has_new_kernel(directory: &Path, since_boot: RangeInclusive<i64>) -> bool {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let kernels = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("vmlinuz-"));

    kernels.filter_map(|kernel| kernel.metadata().ok()).any(|metadata| since_boot.contains(&metadata.ctime()))
}

async fn is_required() -> Result<bool, MachineError> {
    if SENTINELS.iter().any(|path| Path::new(path).exists()) {
        return Ok(true);
    }

    // The monotonic clock counts from the boot. A time in the future would require a reboot again and again.
    let now_s = clock::wall().as_second();
    let booted_s = now_s - (clock::millis() / 1_000).cast_signed();
    if Environment::detect() != Environment::Container && has_new_kernel(Path::new("/boot"), booted_s..=now_s)
    {
        return Ok(true);
    }

    let mut command = Command::new("needs-restarting");
    command.arg("-r").env("LC_ALL", "C").stdin(Stdio::null()).kill_on_drop(true);
    let result = tokio::time::timeout(REQUIREMENT_TIMEOUT, command.output()).await;

    match result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
        Ok(output) if output.status.success() => Ok(false),
        // Its errors have the same exit status.
        Ok(output) if String::from_utf8_lossy(&output.stdout).contains("Reboot is required") => Ok(true),
        Ok(output) => Err(MachineError::Requirement(describe_failure(&output))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(MachineError::Requirement(error.to_string())),
    }
}

/// Handles `ReportBoot`.
pub async fn report(config: &Config, run_id: &str, checks_requirement: bool) -> BootReport {
    let requirement = if checks_requirement { is_required().await.map(Some) } else { Ok(None) };
    let is_required = requirement.as_ref().ok().copied().flatten();
    let error = requirement.err().or(reboot_command(config, Environment::detect()).err());

    let _order_guard = ORDER_LOCK.lock().await;
    let order = accepted_order(config, run_id);
    let is_rebooting = order.is_some();
    let failure = match order {
        Some(order) => order.failure,
        None => error.map(|error| error.to_string()),
    };

    BootReport { boot_id: boot_id(), is_required, is_rebooting, failure }
}

/// Handles `Reboot`.
pub async fn reboot(cluster: &Cluster, pings: &Pings, ordered_boot: &str) -> Response {
    match accept(cluster, pings, ordered_boot).await {
        Ok(()) => Response::Done,
        Err(error) => Response::Refused(error.to_string()),
    }
}

async fn accept(cluster: &Cluster, pings: &Pings, ordered_boot: &str) -> Result<(), MachineError> {
    let config = &cluster.config;
    let command = reboot_command(config, Environment::detect())?;
    let boot_id = boot_id();

    let _order_guard = ORDER_LOCK.lock().await;
    let view = cluster.store.linearizable_view().await.ok_or(MachineError::NotOrdered)?;
    let record = Record::of(&view).ok_or(MachineError::NotOrdered)?;
    if ordered_boot != boot_id || !record.orders(cluster.name(), &boot_id, cluster.identity.epoch) {
        return Err(MachineError::NotOrdered);
    }
    if accepted_order(config, &record.run.id).is_some() {
        return Ok(());
    }

    // The request may have been delayed since the leader's check.
    if !record.run.options.allow_quorum_loss {
        let name = cluster.name().to_owned();
        let quorum_loss = move |survey: &Survey<'_>| survey.quorum(&name).obstacle();
        let loss = obstacles::ask(cluster, pings, &view, Operation::Reboot, quorum_loss).await;

        if let Some(loss) = loss.map_err(|_| MachineError::NotOrdered)? {
            return Err(MachineError::Obstacle(loss.message));
        }
    }
    if let Some(work) = package_work::find().await {
        return Err(MachineError::Obstacle(work));
    }

    warn!(boot_id, initiator = record.run.initiator(), "rebooting this node");
    let order = AcceptedOrder { run_id: record.run.id, boot_id, failure: None };
    files::write_json(&order_path(config), &order)?;
    clock::spawn(execute(command, order, order_path(config)));

    Ok(())
}

async fn execute(mut command: Command, order: AcceptedOrder, path: PathBuf) {
    let reason = match command.stdin(Stdio::null()).output().await {
        // The shutdown may kill the program that has started it.
        Ok(output) if output.status.code().is_none_or(|code| code == 0) => return,
        Ok(output) => describe_failure(&output),
        Err(error) => error.to_string(),
    };
    warn!(reason, "the reboot command failed");

    // From systemd 257 on, an inhibitor that has just been taken fails the command. The leader repeats its order.
    if package_work::find().await.is_some() && std::fs::remove_file(&path).is_ok() {
        return;
    }

    let failure = Some(format!("its reboot command failed: {reason}"));
    if let Err(error) = files::write_json(&path, &AcceptedOrder { failure, ..order }) {
        warn!(%error, "cannot save the failure of the reboot command");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_kernel_installed_during_this_boot_is_new() {
        let directory = tempfile::tempdir().unwrap();
        let now_s = clock::wall().as_second();
        let is_new = |from_s: i64, to_s: i64| has_new_kernel(directory.path(), now_s + from_s..=now_s + to_s);

        std::fs::write(directory.path().join("grubenv"), "").unwrap();
        assert!(!is_new(-600, 600));

        std::fs::write(directory.path().join("vmlinuz-6.12.9"), "").unwrap();
        assert!(is_new(-600, 600));
        assert!(!is_new(600, 900) && !is_new(-900, -600));
    }

    #[test]
    fn only_a_machine_with_systemd_has_a_default_command() {
        let config = Config::default();

        assert!(matches!(reboot_command(&config, Environment::Container), Err(MachineError::Container)));
        assert!(matches!(reboot_command(&config, Environment::OtherInit), Err(MachineError::NoSystemd)));
        assert_eq!(
            reboot_command(&config, Environment::Systemd).unwrap().as_std().get_program(),
            "systemctl"
        );
    }

    #[test]
    fn a_missing_command_is_not_replaced_by_the_default() {
        let config = Config { reboot_command: Some("/no/such/program".into()), ..Config::default() };
        assert!(matches!(reboot_command(&config, Environment::Systemd), Err(MachineError::NoProgram(_))));
    }

    #[test]
    fn an_accepted_order_counts_only_in_its_run_and_boot() {
        let directory = tempfile::tempdir().unwrap();
        let config = Config { run: directory.path().into(), ..Config::default() };

        for (run_id, boot_id, counts) in
            [("1", boot_id(), true), ("2", boot_id(), false), ("1", "earlier".into(), false)]
        {
            let order = AcceptedOrder { run_id: run_id.into(), boot_id, failure: None };
            files::write_json(&order_path(&config), &order).unwrap();
            assert_eq!(accepted_order(&config, "1").is_some(), counts);
        }
    }
}
