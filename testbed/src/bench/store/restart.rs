//! Restarts a node with a million objects of 1 KB, in skein and etcd in turn, and measures the time until it
//! serves all of them. The same cluster is then used by `catch_up`.
//!
//! The files are in the page cache, and memory is touched beforehand where possible. On a hypervisor that
//! reclaims free memory, the first access to a 4 KiB page takes 8 µs instead of 2.

use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::super::BenchError;
use super::{System, catch_up, etcd, load, skein};
use crate::clock;

const OBJECT_COUNT: u64 = 1_000_000;
const BATCH_SIZE: u64 = 500;
const MAX_IN_FLIGHT: usize = 4;
/// By default, etcd takes a snapshot every 100,000 entries, and replays the log from there at startup. Each entry has
/// 128 objects here, so this count gives the same number of objects per snapshot as the default.
const SNAPSHOT_FLAG: &str = "--snapshot-count=781";
/// The number of restarts of each system.
const ROUNDS: usize = 3;
/// The pause between restarts, which lets the restarted member finish its work.
const RESTART_INTERVAL: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(120);

pub fn run(directory: &Path, with_etcd: bool) -> Result<(), BenchError> {
    let skein = skein::Skein::start(&directory.join("ours"))?;
    fill(&skein)?;

    let etcd = with_etcd.then(|| etcd::Etcd::start(&directory.join("etcd"), &[SNAPSHOT_FLAG])).transpose()?;
    if let Some(etcd) = &etcd {
        fill(etcd)?;
    }

    for _ in 0..ROUNDS {
        restart(&skein)?;
        if let Some(etcd) = &etcd {
            restart(etcd)?;
        }
    }

    // The rest measures only skein, so stop etcd to avoid interference.
    drop(etcd);
    catch_up::run(&skein, directory)
}

fn fill<S: System + Sync>(system: &S) -> Result<(), BenchError> {
    let leader = system.leader()?;
    let started_at = clock::now();
    load::run_outside(system, async || put_objects(system, leader).await)?;

    let seconds = started_at.elapsed().as_secs_f64();
    let resident_megabytes = system.memory_megabytes("VmRSS:");
    println!(
        "{}: {OBJECT_COUNT} objects of 1 KB written in {seconds:.1} s, resident MB {resident_megabytes:.0?}",
        system.name()
    );

    Ok(())
}

/// Restarts a follower.
fn restart<S: System + Sync>(system: &S) -> Result<(), BenchError> {
    std::thread::sleep(RESTART_INTERVAL);
    let victim = (system.leader()? + 1) % 3;
    let host = system.host(victim);
    let first_touches = [touch_memory(), touch_memory()];
    host.stop_agent(Signal::SIGTERM)?;

    let started_at = clock::now();
    system.start_member(victim)?;

    let response = clock::poll(TIMEOUT, Duration::from_millis(10), || {
        load::run_outside(system, async || {
            let client = system.connect(victim).await?;
            client
                .get(&key(OBJECT_COUNT - 1), true)
                .await
                .map_err(|error| std::io::Error::other(error).into())
        })
        .ok()
    });

    response.ok_or_else(|| BenchError::Timeout {
        what: "the restarted node to respond".into(),
        timeout: TIMEOUT,
        logs: system.testbed().directory().to_owned(),
    })?;

    let elapsed_ms = started_at.elapsed().as_millis();
    let used_cpu_ms =
        host.agent_pid()?.map(|pid| host.machine_pid(pid)).transpose()?.flatten().map_or(0, cpu_ms);
    println!(
        "{}: a restarted node serves all objects after {elapsed_ms} ms, {used_cpu_ms} ms of CPU time (first access to a memory page took \
         {first_touches:.1?} µs in successive samples)",
        system.name()
    );

    Ok(())
}

/// Touches and frees as much memory as a member will use. Returns the µs per page.
fn touch_memory() -> f64 {
    const PAGE_BYTES: usize = 4 << 10;
    const PAGE_COUNT: usize = (2 << 30) / PAGE_BYTES;

    let started_at = clock::now();
    let mut memory = vec![0u8; PAGE_COUNT * PAGE_BYTES];
    for page in memory.chunks_mut(PAGE_BYTES) {
        page[0] = 1;
    }

    std::hint::black_box(&memory);
    started_at.elapsed().as_secs_f64() * 1e6 / PAGE_COUNT as f64
}

/// A process's user and system CPU time in milliseconds, with a resolution of 10 ms. It excludes other processes.
fn cpu_ms(pid: i32) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let fields = text.rsplit(')').next().unwrap_or_default().split_whitespace();
    // The fields `utime` and `stime` of proc_pid_stat(5).
    fields.skip(11).take(2).filter_map(|ticks| ticks.parse::<u64>().ok()).map(|ticks| ticks * 10).sum()
}

fn key(number: u64) -> Vec<u8> {
    format!("stream/million/{number:08}").into_bytes()
}

async fn put_objects<S: System>(system: &S, leader: usize) -> Result<(), BenchError> {
    let client = system.connect(leader).await?;
    let mut writes = tokio::task::JoinSet::new();
    for first_number in (0..OBJECT_COUNT).step_by(BATCH_SIZE as usize) {
        let object = |number: u64| {
            let value =
                (0..1024u64).map(|index| (index ^ number.rotate_left(index as u32 % 64)) as u8).collect();
            (key(number), value)
        };
        let objects = (first_number..first_number + BATCH_SIZE).map(object).collect();
        let client = client.clone();
        clock::spawn_in(&mut writes, async move { client.put_all(objects).await });

        while writes.len() >= MAX_IN_FLIGHT {
            if let Some(outcome) = writes.join_next().await {
                outcome.map_err(std::io::Error::other)?.map_err(std::io::Error::other)?;
            }
        }
    }

    while let Some(outcome) = writes.join_next().await {
        outcome.map_err(std::io::Error::other)?.map_err(std::io::Error::other)?;
    }

    Ok(())
}
