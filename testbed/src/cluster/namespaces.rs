//! The namespace driver: each node is a testbed host whose data directory is a file system of fixed size.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::signal::Signal;
use scenario::fault::Percent;

use super::driver::{self, Driver};
use super::error::{ClusterError, file_error};
use crate::formation::AGENT_SOCKET;
use crate::host::{Host, SKEIN_PATH};
use crate::process::Output;
use crate::testbed::Testbed;
use crate::wire::Bind;

/// The file is sparse, and `fill-disk` allocates blocks without writing them.
const DISK_BYTES: u64 = 16 << 30;
/// Where a node sees its sync delay, in a file named after it.
const SETTINGS_DIRECTORY: &str = "/run/testbed";
/// An upgradable node's binary, below its /srv, which survives a reboot.
const OWN_BINARY: &str = ".bin/skein";

pub struct Namespaces {
    testbed: Arc<Testbed>,
    /// The agents' proxy variables. Empty if pulls are not allowed.
    proxy_environment: Vec<String>,
    is_upgradable: bool,
}

/// The directory of settings that all nodes can read.
pub fn settings_bind(directory: &Path) -> Bind {
    Bind { source: directory.join("settings"), target: SETTINGS_DIRECTORY.into(), writable: false }
}

/// The command line that enters all namespaces of a host, without the capabilities that reach beyond it.
pub fn shell_command(init: i32, name: &str, command: &[String]) -> Vec<String> {
    let init = init.to_string();
    let prompt = format!("debian_chroot={name}");
    let path = format!("PATH={}", crate::init::PATH);
    let env = ["env", "-u", "SKEIN_SOCKET", &path, &prompt];
    let enter = ["nsenter", "--target", &init, "--all", "--"];
    let limits = ["setpriv", "--bounding-set=-sys_time,-sys_boot,-sys_module"];
    let program = if command.is_empty() { vec!["bash".to_owned()] } else { command.to_vec() };

    [&env[..], &enter, &limits].concat().into_iter().map(str::to_owned).chain(program).collect()
}

impl Namespaces {
    pub fn new(
        testbed: Arc<Testbed>,
        proxy: Vec<String>,
        is_upgradable: bool,
    ) -> Result<Namespaces, ClusterError> {
        let directory = settings_bind(testbed.directory()).source;
        fs::create_dir(&directory).map_err(file_error(&directory))?;
        Ok(Namespaces { testbed, proxy_environment: proxy, is_upgradable })
    }

    /// Gives a new node the binary of a running one, because an upgraded cluster may refuse the original. It is never
    /// a link, through which the node could write to the user's file.
    fn copy_binary(&self, host: &Host) -> Result<(), ClusterError> {
        let binary_of = |host: &Host| host.srv_path().join(OWN_BINARY);
        let target = binary_of(host);
        if target.exists() {
            return Ok(());
        }

        let source = match self.testbed.hosts().iter().find(|other| other.is_up()) {
            Some(other) => binary_of(other),
            None => self.testbed.skein().ok_or(ClusterError::NoSkein)?.to_path_buf(),
        };

        let partial = target.with_extension("partial");
        fs::create_dir_all(target.with_file_name("")).map_err(file_error(&target))?;
        fs::copy(source, &partial).map_err(file_error(&partial))?;
        fs::rename(&partial, &target).map_err(file_error(&target))
    }
}

impl Driver for Namespaces {
    fn power_on(&self, host: &Host) -> Result<(), ClusterError> {
        let disk = host.disk_path();
        if !disk.exists() {
            driver::create_directory(host)?;
            fs::File::create(&disk).and_then(|file| file.set_len(DISK_BYTES)).map_err(file_error(&disk))?;
            let options = ["-q", "-m", "0", "-E", "lazy_itable_init=1,lazy_journal_init=1,nodiscard"];
            driver::run_tool(host, "mkfs.ext4", "e2fsprogs", |mkfs| mkfs.args(options).arg(&disk))?;
        }

        if self.is_upgradable {
            self.copy_binary(host)?;
        }

        host.wait_for_disk_release()?;
        host.boot()?;
        host.run_ok(["ip", "link", "set", "eth0", "address", &driver::hardware_address(host)])?;

        // Both change only the node's private root.
        if self.is_upgradable {
            host.run_ok(["umount", "--lazy", SKEIN_PATH])?;
            host.run_ok(["ln", "-sf", &format!("/srv/{OWN_BINARY}"), SKEIN_PATH])?;
        }

        if !self.proxy_environment.is_empty() {
            host.run_ok(["rm", "/etc/skein/certs.d/_default/hosts.toml"])?;
        }

        Ok(())
    }

    fn power_off(&self, host: &Host) -> Result<(), ClusterError> {
        Ok(host.cut_power()?)
    }

    fn is_on(&self, host: &Host) -> bool {
        host.is_up()
    }

    /// Signals every process of the node's PID namespace but its init. Unlike processes in a frozen cgroup,
    /// stopped ones still die with the testbed.
    fn set_paused(&self, host: &Host, paused: bool) -> Result<(), ClusterError> {
        host.run(["sh", "-c", if paused { "kill -STOP -1" } else { "kill -CONT -1" }])?;
        Ok(())
    }

    fn start_agent(&self, host: &Host) -> Result<(), ClusterError> {
        let delay_path = format!("{SETTINGS_DIRECTORY}/{}", host.name());
        let cgroup_parent = host.cgroup_parent();
        let mut argv = vec!["env"];
        argv.extend(self.proxy_environment.iter().map(String::as_str));
        argv.extend(["/usr/local/bin/testbed", "delay-syncs", &delay_path]);

        // The process that delays syncs keeps this command line, and outlives the agent. `skein upgrade` of every
        // release would take it for the agent if the line contained "skein agent".
        if self.is_upgradable {
            argv.extend(["sh", "-c", r#"exec "$0" agent "$@""#, SKEIN_PATH]);
        } else {
            argv.extend([SKEIN_PATH, "agent"]);
        }
        argv.extend(["--cgroup-parent", &cgroup_parent]);

        host.run_ok(["rm", "-f", AGENT_SOCKET])?;
        host.start_program_as_agent(argv.into_iter().map(str::to_owned).collect(), true)?;

        Ok(())
    }

    fn stop_agent(&self, host: &Host) -> Result<(), ClusterError> {
        host.stop_agent(Signal::SIGTERM).or_else(|_| host.stop_agent(Signal::SIGKILL))?;
        Ok(())
    }

    fn slow_cpu(&self, host: &Host, share: Option<Percent>) -> Result<(), ClusterError> {
        Ok(host.limit_cpu(share)?)
    }

    fn slow_disk(&self, host: &Host, delay: Duration) -> Result<(), ClusterError> {
        let path = settings_bind(self.testbed.directory()).source.join(host.name());
        fs::write(&path, delay.as_millis().to_string()).map_err(file_error(&path))
    }

    fn run(
        &self,
        host: &Host,
        argv: &[&str],
        stdin: &[u8],
        timeout: Duration,
    ) -> Result<Output, ClusterError> {
        Ok(host.command(argv).stdin(stdin).timeout(timeout).run()?)
    }

    fn shell(&self, host: &Host, command: &[String]) -> Result<Vec<String>, ClusterError> {
        Ok(shell_command(host.init_pid()?, host.name(), command))
    }

    fn socket(&self, host: &Host) -> Option<PathBuf> {
        Some(format!("/proc/{}/root{AGENT_SOCKET}", host.init_pid().ok()?).into())
    }

    fn slowdown(&self) -> u32 {
        1
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for host in self.testbed.hosts() {
            let _ = fs::remove_file(host.disk_path());
        }
    }
}
