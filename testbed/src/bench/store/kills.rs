//! Kills the leader's process with SIGKILL thirty times, and measures the time until a write started after
//! the kill succeeds at either of the other nodes.

use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::super::BenchError;
use super::{System, load};
use crate::clock;

const KILL_COUNT: usize = 30;
/// The interval between new writes to each survivor. A write sent during the outage may block until its own timeout.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two kills.
const KILL_INTERVAL: Duration = Duration::from_secs(2);

pub fn run<S: System + Sync>(system: &S) -> Result<(), BenchError> {
    let mut times = Vec::new();
    for number in 0..KILL_COUNT {
        let leader = system.leader()?;
        times.push(load::run_outside(system, async move || measure_outage(system, leader, number).await)?);
        std::thread::sleep(KILL_INTERVAL);
    }

    times.sort_unstable();
    let ms = |time: Option<&Duration>| time.map_or(0, Duration::as_millis);
    println!(
        "leader kill -9 to a write that succeeds, {}: median {} ms, worst {} ms of {}",
        system.name(),
        ms(times.get(times.len() / 2)),
        ms(times.last()),
        times.len()
    );

    Ok(())
}

async fn measure_outage<S: System>(
    system: &S,
    leader: usize,
    kill_number: usize,
) -> Result<Duration, BenchError> {
    let mut survivors = Vec::new();
    for index in (0..3).filter(|index| *index != leader) {
        survivors.push(system.connect(index).await?);
    }

    let started_at = clock::now();
    system.kill(leader)?;

    let mut writes = JoinSet::new();
    let outage = loop {
        for client in &survivors {
            let client = client.clone();
            let key = format!("stream/kill/{kill_number}/{}", started_at.elapsed().as_micros());
            let put = async move { client.put(key.as_bytes(), b"after").await.map(|()| clock::now()) };
            clock::spawn_in(&mut writes, put);
        }

        if let Some(completed_at) = first_success(&mut writes).await {
            break completed_at - started_at;
        }
        if started_at.elapsed() > TIMEOUT {
            return Err(timeout_error("a write", system));
        }
    };

    writes.shutdown().await;
    wait_for_recovery(system, leader).await?;
    Ok(outage)
}

/// Waits briefly for the first successful write, and returns its completion time.
async fn first_success(writes: &mut JoinSet<Result<Instant, String>>) -> Option<Instant> {
    let success = async {
        while let Some(outcome) = writes.join_next().await {
            if let Ok(Ok(completed_at)) = outcome {
                return completed_at;
            }
        }
        std::future::pending().await
    };

    tokio::time::timeout(WRITE_INTERVAL, success).await.ok()
}

/// Waits until the killed member accepts writes again.
async fn wait_for_recovery<S: System>(system: &S, killed: usize) -> Result<(), BenchError> {
    let started_at = clock::now();
    while started_at.elapsed() < TIMEOUT {
        if let Ok(client) = system.connect(killed).await
            && client.put(b"stream/back", b"").await.is_ok()
        {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    Err(timeout_error("the killed member", system))
}

fn timeout_error<S: System>(what: &str, system: &S) -> BenchError {
    BenchError::Timeout { what: what.into(), timeout: TIMEOUT, logs: system.testbed().directory().to_owned() }
}
