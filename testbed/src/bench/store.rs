//! Compares the store with etcd, each on three hosts with syncs and TLS, on the same disk and with the same
//! load generator. Rounds alternate between the two, so background load affects both equally.

mod catch_up;
mod disk;
pub(super) mod etcd;
mod grpc;
mod kills;
pub(super) mod load;
mod observers;
mod restart;
pub mod skein;
pub mod stream;
pub(super) mod table;

use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;

use super::{BenchError, Cluster, proc_kilobytes};
use crate::{Host, Testbed};
use load::{Client, Workload};

/// The valid arguments, apart from client counts.
pub(super) const ARGUMENTS: [&str; 8] =
    ["writes", "reads", "local", "memory", "kills", "restart", "observers", "ours"];
/// The default numbers of concurrent clients.
const DEFAULT_CLIENT_COUNTS: [usize; 4] = [1, 16, 64, 256];
/// Length of one round.
const ROUND_LENGTH: Duration = Duration::from_secs(4);
/// Rounds per result, of which the median is reported. A single client's writes mostly wait for the disk, whose speed
/// varies within half a minute, so they get `SINGLE_CLIENT_ROUNDS` rounds to give both systems the same conditions.
const ROUNDS: usize = 3;
const SINGLE_CLIENT_ROUNDS: usize = 9;

/// The connection settings and credentials for clients.
pub struct ClientSettings {
    pub tls: std::sync::Arc<rustls::ClientConfig>,
    /// The name to verify in the server's certificate, if it is not the server's address.
    pub server_name: Option<&'static str>,
    pub port: u16,
}

/// A system under test, skein or etcd, on three hosts.
pub(super) trait System {
    fn name(&self) -> &'static str;
    fn testbed(&self) -> &Testbed;
    /// Starts a stopped member.
    fn start_member(&self, index: usize) -> Result<(), BenchError>;
    /// The number of new keys that the load generator has written.
    fn written_keys(&self) -> &AtomicU64;
    /// Connects to one host. Must be called in the external network's namespace.
    fn connect(&self, host: usize) -> impl Future<Output = Result<Client, BenchError>>;
    /// The index of the leader's host.
    fn leader(&self) -> Result<usize, BenchError>;

    fn host(&self, index: usize) -> &Host {
        &self.testbed().hosts()[index]
    }

    fn kill(&self, index: usize) -> Result<(), BenchError> {
        Ok(self.host(index).kill_agent(Signal::SIGKILL)?)
    }

    /// The PIDs of the running members, in this machine's PID namespace.
    fn pids(&self) -> Vec<i32> {
        let pid = |host: &Host| host.machine_pid(host.agent_pid().ok()??).ok()?;
        self.testbed().hosts().iter().filter_map(pid).collect()
    }

    /// A memory field of each member's proc_pid_status(5), in megabytes.
    fn memory_megabytes(&self, field: &str) -> Vec<f64> {
        let megabytes = |pid| proc_kilobytes(&format!("/proc/{pid}/status"), field) / 1000.0;
        self.pids().into_iter().map(megabytes).collect()
    }
}

/// Runs the named parts: writes, reads, local, memory, kills, restart, observers. The default is all but the last two.
/// `ours` skips etcd, and numbers set the client counts. If `SKEIN_OTHER` names another build of `skein`, its writes
/// and reads are measured instead of etcd's.
pub fn run(directory: &Path, arguments: &[String]) -> Result<(), BenchError> {
    let parse_count = |name: &String| name.parse::<NonZeroUsize>().ok();
    let counts: Vec<usize> = arguments.iter().filter_map(parse_count).map(NonZeroUsize::get).collect();
    let clients = if counts.is_empty() { DEFAULT_CLIENT_COUNTS.to_vec() } else { counts.clone() };

    let arguments: Vec<&String> = arguments.iter().filter(|name| parse_count(name).is_none()).collect();
    if let Some(unknown) = arguments.iter().find(|name| !ARGUMENTS.contains(&name.as_str())) {
        return Err(BenchError::Unknown(format!("store {unknown}")));
    }

    let is_named = |name: &str| arguments.iter().any(|argument| *argument == name);
    let selects_all = arguments.iter().all(|name| *name == "ours");
    let is_selected = |name: &str| selects_all || is_named(name);

    let other_binary = super::other_binary()?;
    if other_binary.is_some() && ["memory", "kills", "restart", "observers"].into_iter().any(is_named) {
        let message =
            "with SKEIN_OTHER, only writes, reads and local can be measured: omit the other arguments";
        return Err(std::io::Error::other(message).into());
    }

    if is_named("restart") {
        return restart::run(directory, !is_named("ours"));
    }
    if is_named("observers") {
        return observers::run(directory, &counts);
    }

    let skein = skein::Skein::start(&directory.join("ours"))?;
    if let Some(other) = other_binary {
        let other = skein::Skein::from_cluster(Cluster::form_with_binary(
            "bench-other",
            &directory.join("other"),
            other,
        )?)?;
        return compare(&is_selected, &clients, &skein, ("other", Some(&other)), directory);
    }

    let etcd = if is_named("ours") { None } else { Some(etcd::Etcd::start(&directory.join("etcd"), &[])?) };
    compare(&is_selected, &clients, &skein, ("etcd", etcd.as_ref()), directory)?;

    if is_selected("memory")
        && let Some(etcd) = &etcd
    {
        // Rounds have a fixed duration, so the faster system has more keys by now.
        match_key_count(&skein, etcd)?;
        match_key_count(etcd, &skein)?;
        print_memory("with equal key counts", &skein);
        print_memory("with equal key counts", etcd);
    }

    if is_selected("kills") {
        kills::run(&skein)?;
        if let Some(etcd) = &etcd {
            kills::run(etcd)?;
        }
    }

    Ok(())
}

fn print_memory<S: System>(when: &str, system: &S) {
    let keys = system.written_keys().load(Ordering::Relaxed);
    let resident = system.memory_megabytes("VmRSS:");
    let anonymous = system.memory_megabytes("RssAnon:");
    println!(
        "resident MB {when}: {} {resident:.0?} (without files {anonymous:.0?}), {keys} keys",
        system.name()
    );
}

/// Writes to `system` with the maximum number of clients until it has as many keys as `other`.
fn match_key_count<A: System + Sync, B: System>(system: &A, other: &B) -> Result<(), BenchError> {
    let keys = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    while keys(system.written_keys()) < keys(other.written_keys()) {
        let before = keys(system.written_keys());
        load::round(
            system,
            Workload::Put,
            *DEFAULT_CLIENT_COUNTS.iter().max().unwrap_or(&1),
            Duration::from_secs(1),
        )?;

        if keys(system.written_keys()) == before {
            let message = format!("{} stopped accepting writes at {before} keys", system.name());
            return Err(BenchError::Io(std::io::Error::other(message)));
        }
    }

    Ok(())
}

/// Compares skein's writes and reads with those of another system.
fn compare<S: System + Sync>(
    is_selected: &dyn Fn(&str) -> bool,
    clients: &[usize],
    skein: &skein::Skein,
    (title, peer_system): (&str, Option<&S>),
    directory: &Path,
) -> Result<(), BenchError> {
    table::print_header(title);

    for (name, workload) in [("writes", Workload::Put), ("reads", Workload::Read), ("local", Workload::Local)]
    {
        if is_selected(name) {
            for &clients in clients {
                let rounds =
                    if (workload, clients) == (Workload::Put, 1) { SINGLE_CLIENT_ROUNDS } else { ROUNDS };
                let row = table::Row {
                    name,
                    clients,
                    rounds,
                    disk: (workload == Workload::Put).then_some(directory),
                };
                let peer_round = peer_system
                    .map(|peer_system| move || load::round(peer_system, workload, clients, ROUND_LENGTH));
                let peer_round = peer_round.as_ref().map(|round| round as table::Round);
                row.compare(&|| load::round(skein, workload, clients, ROUND_LENGTH), title, peer_round)?;
            }

            if is_selected("memory") {
                let when = format!("after {name}");
                print_memory(&when, skein);
                if let Some(peer_system) = peer_system {
                    print_memory(&when, peer_system);
                }
            }
        }
    }

    Ok(())
}
