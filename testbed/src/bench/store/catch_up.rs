//! Measures the catch-up of a voter that needs a snapshot, in a large cluster under write load: leader
//! stability, worst write latency and memory use. It measures the same during a backup. skein only.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::task::JoinSet;

use super::super::BenchError;
use super::{System, load, skein};
use crate::clock;

const WRITER_COUNT: usize = 16;
/// Large enough that the entries which the voter misses during `DOWNTIME` are no longer in the log. The same keys are
/// rewritten, so the size of the state stays constant.
const VALUE_BYTES: usize = 32 << 10;
const KEY_COUNT: u64 = 500;
/// The pause between one writer's writes, for about 10 MB per second in total.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// Longer than `raft_store::timing::PEER_RETENTION_MS`.
const DOWNTIME: Duration = Duration::from_secs(15);
const TIMEOUT: Duration = Duration::from_secs(180);

/// The state that the writers share with the measurement.
#[derive(Default)]
struct WriteLoad {
    stop: AtomicBool,
    slowest_ms: AtomicU64,
    completed: AtomicU64,
}

pub fn run(system: &skein::Skein, directory: &Path) -> Result<(), BenchError> {
    let leader = system.leader()?;
    let follower = (leader + 1) % 3;
    measure(system, "a voter that was down catches up in", || {
        let host = system.host(follower);
        host.stop_agent(Signal::SIGTERM)?;
        std::thread::sleep(DOWNTIME);

        let revision = system.cluster.status(leader)?["revision"].as_u64();
        host.start_agent()?;

        let started_at = clock::now();
        let has_caught_up = || {
            let status = system.cluster.status(follower).ok()?;
            (status["revision"].as_u64() >= revision).then_some(())
        };
        let caught_up = clock::poll(TIMEOUT, Duration::from_millis(20), has_caught_up);
        caught_up.ok_or_else(|| BenchError::Timeout {
            what: "the voter to catch up".into(),
            timeout: TIMEOUT,
            logs: directory.to_owned(),
        })?;

        Ok(started_at.elapsed())
    })?;

    measure(system, "a backup takes", || {
        let started_at = clock::now();
        system.host(leader).command(["skein", "cluster", "backup", "/srv/all"]).timeout(TIMEOUT).run_ok()?;
        let elapsed = started_at.elapsed();
        std::fs::remove_file(system.host(leader).srv_path().join("all"))?;
        Ok(elapsed)
    })
}

/// Runs `work` under write load, and prints its effect on the writers and the members.
fn measure(
    system: &skein::Skein,
    what: &str,
    work: impl FnOnce() -> Result<Duration, BenchError>,
) -> Result<(), BenchError> {
    let leader = system.leader()?;
    let term = || Ok::<_, BenchError>(system.cluster.status(leader)?["term"].clone());
    let initial_term = term()?;

    // Reset each member's peak memory counter (proc_pid_clear_refs(5)).
    for pid in system.pids() {
        std::fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
    }

    let write_load = WriteLoad::default();
    let work_time = clock::threads(|scope| {
        let writer_thread = scope.spawn(|| {
            load::run_outside(system, async || write_until_stopped(system, leader, &write_load).await)
        });
        let work_time = work();
        write_load.stop.store(true, Ordering::Relaxed);

        let write_result = writer_thread.join().map_err(|_| std::io::Error::other("the writers failed"))?;
        write_result.and(work_time)
    })?;

    let longest_ms = write_load.slowest_ms.into_inner();
    let writes = write_load.completed.into_inner();
    let peak_megabytes = system.memory_megabytes("VmHWM:");
    println!(
        "{what} {:.1} s; meanwhile {} MB written, slowest write {longest_ms} ms; term {initial_term} to {}; peak MB {peak_megabytes:.0?}",
        work_time.as_secs_f64(),
        (writes * VALUE_BYTES as u64) >> 20,
        term()?
    );

    Ok(())
}

async fn write_until_stopped(
    system: &skein::Skein,
    leader: usize,
    WriteLoad { stop, slowest_ms, completed }: &WriteLoad,
) -> Result<(), BenchError> {
    let client = system.connect(leader).await?;
    let mut in_flight = JoinSet::new();
    let mut write_number = 0;
    while !stop.load(Ordering::Relaxed) || !in_flight.is_empty() {
        while in_flight.len() < WRITER_COUNT && !stop.load(Ordering::Relaxed) {
            let client = client.clone();
            let key = format!("stream/beside/{:03}", write_number % KEY_COUNT);
            write_number += 1;

            clock::spawn_in(&mut in_flight, async move {
                let started_at = clock::now();
                let outcome = client.put(key.as_bytes(), &[write_number as u8; VALUE_BYTES]).await;
                let latency = started_at.elapsed();
                tokio::time::sleep(WRITE_INTERVAL).await;
                outcome.map(|()| latency)
            });
        }

        if let Some(outcome) = in_flight.join_next().await {
            let latency = outcome.map_err(std::io::Error::other)?.map_err(std::io::Error::other)?;
            slowest_ms.fetch_max(latency.as_millis() as u64, Ordering::Relaxed);
            completed.fetch_add(1, Ordering::Relaxed);
        }
    }

    Ok(())
}
