//! The QEMU driver: each node is a Debian virtual machine on a tap port of the switch, and is controlled over
//! ssh. Killing QEMU is a power cut: the guest's page cache is lost.

mod child;
mod prerequisites;
mod supervisor;

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::prctl::set_thp_disable;
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use scenario::fault::Percent;
use serde_json::json;

use super::driver::{self, Driver, TIMEOUT};
use super::error::{ClusterError, file_error, io_error};
use super::{Machines, System, forward};
use crate::formation::AGENT_SOCKET;
use crate::host::Host;
use crate::process::{self, Output};
use crate::testbed::{OUTSIDE_ADDRESS, Testbed};
use crate::{clock, namespace, slowdown, sys};
use child::OwnedChild;
use supervisor::Supervisor;

const BOOT_TIMEOUT: Duration = Duration::from_secs(600);
/// A minimal machine reaches sshd in about ten seconds.
const MINIMAL_BOOT_TIMEOUT: Duration = Duration::from_secs(120);

pub struct Qemu {
    testbed: Arc<Testbed>,
    /// Holds the systems' base disks.
    cache: PathBuf,
    config: Machines,
    has_kvm: bool,
    /// The agents' proxy variables.
    proxy_environment: Vec<String>,
    /// skein is not installed.
    is_bare: bool,
    /// Progress messages count from here.
    created_at: Instant,
    machines: Mutex<BTreeMap<String, Machine>>,
}

/// Dropping it cuts the power.
struct Machine {
    qemu: OwnedChild,
    /// The shared ssh connection, which also forwards the agent's socket.
    ssh: Option<OwnedChild>,
}

impl Qemu {
    /// Builds the base disks that are missing or outdated, which takes minutes.
    pub fn new(
        testbed: Arc<Testbed>,
        cache: &Path,
        config: Machines,
        proxy: Vec<String>,
        is_bare: bool,
    ) -> Result<Qemu, ClusterError> {
        let systems = config.systems();
        prerequisites::check_programs(systems)?;
        prerequisites::build_disks(systems, cache, testbed.directory())?;
        let cache = cache.canonicalize().map_err(file_error(cache))?;

        let native_system = systems.iter().find(|system| !system.is_arm());
        let has_kvm = native_system.is_some_and(|system| prerequisites::boots_with_kvm(*system, &cache));
        if has_kvm {
            print_progress("Accelerator: KVM.");
        } else if systems.iter().any(|system| system.is_minimal()) || is_bare {
            print_progress("Accelerator: none. KVM is not usable, so the machines are emulated.");
        } else {
            print_progress(
                "Accelerator: none. KVM is not usable, so the machines are emulated and take minutes to start.\n\
                 With --system minimal, they take seconds.",
            );
        }

        let created = clock::now();
        Ok(Qemu {
            testbed,
            cache,
            config,
            has_kvm,
            proxy_environment: proxy,
            is_bare,
            created_at: created,
            machines: Mutex::default(),
        })
    }

    fn system(&self, host: &Host) -> System {
        let index = self.testbed.hosts().iter().position(|other| other.name() == host.name());
        self.config.system_of(index.unwrap_or(0))
    }

    fn supervisor(&self, host: &Host) -> Supervisor {
        Supervisor::for_system(self.system(host))
    }

    /// Starts QEMU. The guest sees the file `payload` as the read-only disk /dev/vdb.
    fn launch(&self, host: &Host, payload: Option<&Path>) -> Result<OwnedChild, ClusterError> {
        let port = host.port();
        let switch = self.testbed.switch();
        switch.unplug(&port);
        let tap = format!("tuntap add {port} mode tap\nlink set {port} master br0\nlink set {port} up\n");
        namespace::ip(switch.namespace(), &tap)?;

        let system = self.system(host);
        let parameters = system.boot_parameters(host.name(), host.address());
        let accelerator = if self.has_kvm && !system.is_arm() {
            "kvm"
        } else if prerequisites::supports_threads(system) {
            "tcg,thread=multi,tb-size=256"
        } else {
            "tcg,thread=single,tb-size=256"
        };

        let mut qemu = OwnedChild::command(system.emulator().0);
        qemu.current_dir(host.directory());
        qemu.args(system.machine_arguments(&self.cache, self.config.size, &parameters));
        qemu.args(["-accel", accelerator]);
        qemu.args(["-device", "virtio-rng-pci", "-qmp", "unix:qmp.sock,server=on,wait=off"]);

        qemu.args(["-drive", "file=disk,format=qcow2,if=virtio,id=disk"]);
        if let Some(payload) = payload {
            let file = payload.display().to_string().replace(',', ",,");
            qemu.args(["-drive", &format!("file={file},format=raw,if=virtio,readonly=on")]);
        }

        let mac = driver::hardware_address(host);
        qemu.args(["-netdev", &format!("tap,id=net,ifname={port},script=no,downscript=no")]);
        qemu.args(["-device", &format!("virtio-net-pci,romfile=,netdev=net,mac={mac}")]);

        for log in ["console", "agent"] {
            qemu.args(["-chardev", &format!("file,id={log},path={log}.log,append=on")]);
            qemu.args(["-serial", &format!("chardev:{log}")]);
        }

        let log = host.directory().join("qemu.log");
        qemu.stderr(fs::File::create(&log).map_err(file_error(&log))?);

        // The allocator disables transparent huge pages. QEMU would inherit that, and emulate more slowly.
        set_thp_disable(false).map_err(|errno| io_error("enable huge pages")(errno.into()))?;

        sys::join_network(&mut qemu, switch.namespace().try_clone().map_err(io_error("enter the switch"))?);
        OwnedChild::spawn(qemu).map_err(io_error("start QEMU"))
    }

    /// An emulated machine sometimes hangs before sshd starts, so a minimal one gets a second attempt.
    fn boot(&self, host: &Host, payload: Option<&Path>) -> Result<(), ClusterError> {
        let attempt = |timeout| {
            let machine = Machine { qemu: self.launch(host, payload)?, ssh: None };
            self.machines.lock().insert(host.name().to_owned(), machine);
            self.connect(host, timeout)
        };

        if self.system(host).is_minimal() {
            let result = attempt(MINIMAL_BOOT_TIMEOUT);
            if result.is_ok() || !self.is_on(host) {
                return result;
            }

            self.report(host, "sshd has not started: booting again (see console.log)");
            self.power_off(host)?;
        }

        attempt(BOOT_TIMEOUT)
    }

    /// Waits for sshd and opens the shared connection.
    fn connect(&self, host: &Host, timeout: Duration) -> Result<(), ClusterError> {
        // A key exchange takes an emulated machine a second, so the shared connection itself is what is retried.
        // ssh creates the forwarded socket once it has logged in.
        let forwarded_socket = host.directory().join("agent.sock");
        let mut ssh = self.start_ssh(host)?;
        let outcome = clock::poll(timeout, Duration::from_millis(100), || {
            if !self.is_on(host) {
                return Some(Err(self.boot_failure(host)));
            }
            if ssh.is_running() {
                return forwarded_socket.exists().then_some(Ok(()));
            }

            match self.start_ssh(host) {
                Ok(new_ssh) => ssh = new_ssh,
                Err(error) => return Some(Err(error)),
            }

            None
        });
        outcome.unwrap_or_else(|| Err(self.boot_failure(host)))?;

        if let Some(machine) = self.machines.lock().get_mut(host.name()) {
            machine.ssh = Some(ssh);
        }
        Ok(())
    }

    fn start_ssh(&self, host: &Host) -> Result<OwnedChild, ClusterError> {
        for socket in ["ssh.sock", "agent.sock"] {
            let _ = fs::remove_file(host.directory().join(socket));
        }

        let mut ssh = OwnedChild::command("ssh");
        ssh.args(["-M", "-N", "-L", &format!("./agent.sock:{AGENT_SOCKET}")]);
        ssh.args(self.ssh_arguments(host));
        ssh.current_dir(host.directory()).stderr(Stdio::null());

        self.testbed.outside().enter(&mut ssh).map_err(io_error("enter the outside namespace"))?;
        OwnedChild::spawn(ssh).map_err(io_error("start ssh"))
    }

    /// A guest that reboots by itself ends the shared connection. If this attempt fails, the next call makes another.
    fn reconnect_if_closed(&self, host: &Host) {
        let mut machines = self.machines.lock();

        if let Some(Machine { ssh: Some(ssh), .. }) = machines.get_mut(host.name())
            && !ssh.is_running()
            && let Ok(new_ssh) = self.start_ssh(host)
        {
            *ssh = new_ssh;
        }
    }

    fn boot_failure(&self, host: &Host) -> ClusterError {
        let logs = host.directory();
        ClusterError::Unexpected(format!("{} did not boot: see the logs in {}", host.name(), logs.display()))
    }

    fn set_name_server(&self, host: &Host) -> Result<(), ClusterError> {
        // A link belongs to systemd-resolved, which gets the same server from NetworkManager.
        let script = "[ -L /etc/resolv.conf ] || cat >/etc/resolv.conf";
        self.run_script(host, script, &format!("nameserver {OUTSIDE_ADDRESS}\n"))
    }

    /// Installs the binary that is attached as the second disk, which is much faster than a copy through ssh.
    fn install(&self, host: &Host, binary: &Path) -> Result<(), ClusterError> {
        let size = fs::metadata(binary).map_err(file_error(binary))?.len();
        // The disk is padded to a whole sector.
        let copy = format!(
            "cd /usr/local/bin && dd if=/dev/vdb of=skein bs=4M iflag=direct status=none \
             && truncate -s {size} skein && chmod +x skein"
        );
        self.run_script(host, &copy, "")?;

        let names = self.testbed.hosts().iter().map(|host| format!("{} {}\n", host.address(), host.name()));
        self.run_script(host, "cat >>/etc/hosts", &names.collect::<String>())?;

        let supervisor = self.supervisor(host);
        self.run_script(
            host,
            &supervisor.enable_script(),
            &supervisor.service_definition(&self.proxy_environment),
        )
    }

    fn run_script(&self, host: &Host, script: &str, stdin: &str) -> Result<(), ClusterError> {
        self.run_ok(host, &["sh", "-c", script], stdin.as_bytes(), BOOT_TIMEOUT).map(drop)
    }

    /// For an ssh that runs in the node's directory and in the outside namespace.
    fn ssh_arguments(&self, host: &Host) -> Vec<String> {
        let options = "-F none -S ssh.sock -o LogLevel=ERROR -o BatchMode=yes -o IdentitiesOnly=yes \
            -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o ConnectTimeout=20 -i";
        let key_and_destination = [
            self.system(host).directory(&self.cache).join("key").display().to_string(),
            format!("root@{}", host.address()),
        ];

        options.split_whitespace().map(str::to_owned).chain(key_and_destination).collect()
    }
}

impl Driver for Qemu {
    fn power_on(&self, host: &Host) -> Result<(), ClusterError> {
        let is_new = !host.disk_path().exists();
        if is_new {
            driver::create_directory(host)?;
            driver::run_tool(host, "qemu-img", "qemu-utils", |create| {
                create.args(["create", "-q", "-f", "qcow2", "-F", "raw", "-b"]);
                create.arg(self.system(host).directory(&self.cache).join("disk")).arg(host.disk_path())
            })?;
        }

        let needs_skein = is_new && !self.is_bare;
        let binary =
            if needs_skein { Some(self.testbed.skein().ok_or(ClusterError::NoSkein)?) } else { None };

        self.report(host, &format!("booting {}", self.system(host).name()));
        self.boot(host, binary)?;
        self.report(host, "booted");

        if let Some(binary) = binary {
            self.install(host, binary)?;
        }
        if is_new {
            self.set_name_server(host)?;
            // The power may be cut at any time from now on.
            self.run_script(host, "sync", "")?;
        }
        Ok(())
    }

    fn power_off(&self, host: &Host) -> Result<(), ClusterError> {
        let machine = self.machines.lock().remove(host.name());
        drop(machine);
        Ok(())
    }

    fn is_on(&self, host: &Host) -> bool {
        let mut machines = self.machines.lock();
        let is_on = machines.get_mut(host.name()).is_some_and(|machine| machine.qemu.is_running());
        if !is_on {
            // The guest may have powered itself off.
            machines.remove(host.name());
        }

        is_on
    }

    /// Unlike QEMU's own `stop`, a signal lets the guest's clock run on.
    fn set_paused(&self, host: &Host, paused: bool) -> Result<(), ClusterError> {
        let machines = self.machines.lock();
        let Some(machine) = machines.get(host.name()) else { return Ok(()) };
        let signal = if paused { Signal::SIGSTOP } else { Signal::SIGCONT };
        machine.qemu.signal(signal).map_err(io_error("signal QEMU"))
    }

    fn start_agent(&self, host: &Host) -> Result<(), ClusterError> {
        self.run_ok(host, self.supervisor(host).start_command(), &[], BOOT_TIMEOUT).map(drop)
    }

    fn stop_agent(&self, host: &Host) -> Result<(), ClusterError> {
        self.run_ok(host, self.supervisor(host).stop_command(), &[], BOOT_TIMEOUT).map(drop)
    }

    fn slow_cpu(&self, host: &Host, share: Option<Percent>) -> Result<(), ClusterError> {
        let pid = self.machines.lock().get(host.name()).map(|machine| machine.qemu.id());
        let result =
            crate::cgroups::limit_cpu(self.testbed.run_id(), host.name(), share, || Vec::from_iter(pid));

        result.map_err(io_error("limit a machine's CPU time"))
    }

    /// Limits the disk to one write per `delay`. QEMU counts whole operations per second, so a longer delay
    /// than a second has the effect of one second.
    fn slow_disk(&self, host: &Host, delay: Duration) -> Result<(), ClusterError> {
        let writes_per_second = 1000_u128.checked_div(delay.as_millis()).map_or(0, |rate| rate.max(1));
        let limits = json!({"device": "disk", "iops_wr": writes_per_second, "iops": 0, "iops_rd": 0, "bps": 0, "bps_rd": 0, "bps_wr": 0});
        let throttle = json!({"execute": "block_set_io_throttle", "arguments": limits});
        let exchange = || {
            let mut monitor = forward::connect_unix(&host.directory().join("qmp.sock"))?;
            monitor.set_read_timeout(Some(TIMEOUT))?;
            writeln!(monitor, "{}\n{throttle}", json!({"execute": "qmp_capabilities"}))?;

            let lines = BufReader::new(monitor).lines().map_while(Result::ok);
            let mut responses =
                lines.filter(|line| line.starts_with("{\"return") || line.starts_with("{\"error"));
            // The first response is to `qmp_capabilities`.
            match responses.nth(1).unwrap_or_else(|| "no answer".to_owned()) {
                response if response.starts_with("{\"return") => Ok(()),
                response => Err(io::Error::other(response)),
            }
        };

        exchange().map_err(io_error("throttle a disk"))
    }

    fn run(
        &self,
        host: &Host,
        argv: &[&str],
        stdin: &[u8],
        timeout: Duration,
    ) -> Result<Output, ClusterError> {
        let ssh_error = io_error("run ssh");
        let timeout = slowdown::stretch(timeout);

        // Killing ssh does not end the command in the guest.
        let seconds = (timeout.as_secs() + 1).to_string();
        let mut ssh = Command::new("ssh");
        ssh.current_dir(host.directory()).args(self.ssh_arguments(host));
        ssh.arg(quote_for_shell(&[&["timeout", "-s", "KILL", &seconds], argv].concat()));
        self.testbed.outside().enter(&mut ssh).map_err(&ssh_error)?;
        process::run(ssh, argv.join(" "), stdin, timeout).map_err(ssh_error)
    }

    fn shell(&self, host: &Host, command: &[String]) -> Result<Vec<String>, ClusterError> {
        self.reconnect_if_closed(host);

        let enter = ["nsenter".to_owned(), format!("--net={}", self.testbed.outside().path())];
        let ssh = [format!("--wd={}", host.directory().display()), "ssh".to_owned()];
        let remote = (!command.is_empty()).then(|| quote_for_shell(command));
        Ok(enter.into_iter().chain(ssh).chain(self.ssh_arguments(host)).chain(remote).collect())
    }

    fn socket(&self, host: &Host) -> Option<PathBuf> {
        self.reconnect_if_closed(host);
        Some(host.directory().join("agent.sock"))
    }

    fn slowdown(&self) -> u32 {
        if self.has_kvm { 2 } else { 10 }
    }

    fn report(&self, host: &Host, progress: &str) {
        let seconds = self.created_at.elapsed().as_secs();
        print_progress(&format!("{seconds:>4} s  {}: {progress}", host.name()));
    }
}

impl Drop for Qemu {
    fn drop(&mut self) {
        self.machines.lock().clear();
        for host in self.testbed.hosts() {
            let _ = fs::remove_file(host.disk_path());
        }
    }
}

/// Nobody may be reading any more, which is no error.
fn print_progress(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// One line for the remote shell.
fn quote_for_shell(argv: &[impl AsRef<str>]) -> String {
    let words = argv.iter().map(|word| format!("'{}'", word.as_ref().replace('\'', r"'\''")));
    words.collect::<Vec<_>>().join(" ")
}
