//! Benchmark of one replica on real files with a million objects of 1 KB: memory use, how long a snapshot
//! blocks the replica, and startup time. It fails if memory use exceeds twice the size of the data. The test
//! runs the same with fewer objects.
//!
//! Usage: `cargo run --release -p raft-store --example million [DIRECTORY [OBJECTS [fill | killed | again]]]`
//!
//! - `fill` keeps the files.
//! - `killed` keeps them as they are right after the last write, including the log that follows the snapshot.
//! - `again` starts from the kept files.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a benchmark: it measures time and fails like a test"
)]

use std::path::{Path, PathBuf};
use std::process;
use std::time::Instant;

use raft_store::{
    ClusterId, Command, Config, Effect, FileDisk, Input, Key, Millis, NodeId, Op, Outcome, ProposalId,
    Replica, SessionId, Transaction,
};

const OBJECTS_PER_WRITE: u64 = 500;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let directory =
        arguments.first().map_or_else(|| std::env::temp_dir().join("skein-million"), PathBuf::from);
    let objects: u64 = arguments.get(1).and_then(|text| text.parse().ok()).unwrap_or(1_000_000);

    let mode = arguments.get(2).map(String::as_str);
    if mode == Some("again") {
        return reopen(&directory, objects);
    }

    let _ = std::fs::remove_dir_all(&directory);
    let replica = fill(&directory, objects);

    if mode == Some("killed") {
        return;
    }

    settle(&directory, objects, replica);
    if mode == Some("fill") {
        return;
    }

    // Reopen in separate processes, as a starting agent would.
    for _ in 0..3 {
        let executable = std::env::current_exe().unwrap();
        let status =
            process::Command::new(executable).arg(&directory).args([&objects.to_string(), "again"]).status();
        assert!(status.unwrap().success());
    }

    std::fs::remove_dir_all(&directory).unwrap();
}

fn config() -> Config {
    Config::new(NodeId(1), ClusterId([7; 16]), 1)
}

struct Clock {
    began: Instant,
    longest_ms: u128,
}

impl Clock {
    fn now(&self) -> Millis {
        Millis(u64::try_from(self.began.elapsed().as_millis()).unwrap())
    }

    fn advance(&mut self, replica: &mut Replica<FileDisk>) -> Vec<Effect> {
        let began = Instant::now();
        let effects = replica.advance(self.now()).unwrap();
        self.longest_ms = self.longest_ms.max(began.elapsed().as_millis());
        effects
    }
}

fn fill(directory: &Path, objects: u64) -> (Replica<FileDisk>, Clock) {
    let mut replica = Replica::create_first(FileDisk::open(directory).unwrap(), config()).unwrap();
    let mut clock = Clock { began: Instant::now(), longest_ms: 0 };
    clock.advance(&mut replica);
    propose(&mut replica, &mut clock, 1, Command::OpenSession { session: SessionId(1) });

    for first in (0..objects).step_by(OBJECTS_PER_WRITE as usize) {
        let ops = (first..(first + OBJECTS_PER_WRITE).min(objects)).map(put).collect();
        let transaction = Transaction { compares: Vec::new(), ops };
        let sequence = first / OBJECTS_PER_WRITE + 1;
        let command = Command::Transact { session: SessionId(1), sequence, epoch: None, transaction };
        propose(&mut replica, &mut clock, sequence + 1, command);
    }

    println!("{objects} objects of 1 KB written in {:.1} s", clock.began.elapsed().as_secs_f64());
    (replica, clock)
}

/// Runs idle rounds until the background work has finished.
fn settle(directory: &Path, objects: u64, (mut replica, mut clock): (Replica<FileDisk>, Clock)) {
    let files = || std::fs::read_dir(directory).unwrap().flatten().map(|entry| entry.file_name());
    let started = Instant::now();
    let mut rounds = 0;
    while started.elapsed().as_secs() < 60 && rounds < 100 {
        replica.handle(clock.now(), Input::Tick);
        clock.advance(&mut replica);
        // After the snapshot is written, the segments that it covers are deleted, one per round.
        rounds += u32::from(!files().any(|name| name == "snap.new"));
    }

    println!("the longest advance took {} ms", clock.longest_ms);
    let (current_mb, peak_mb) = memory();
    println!("resident memory afterwards {current_mb} MB, peak {peak_mb} MB");
    check_memory_limit(objects, peak_mb);
}

/// Checks that memory use is at most twice the objects' size, plus an allowance for the log and the history,
/// which have their own limits.
fn check_memory_limit(objects: u64, peak_mb: u64) {
    let allowed_mb = 2 * objects / 1_000 + 50;
    assert!(
        peak_mb <= allowed_mb,
        "{peak_mb} MB for {objects} objects of 1 KB; the limit is {allowed_mb} MB"
    );
}

fn put(number: u64) -> Op {
    let value: Vec<u8> = (0..1024u64).map(|at| (at ^ number.rotate_left(at as u32 % 64)) as u8).collect();
    Op::Put { key: Key::from(format!("stream/million/{number:08}")), value: value.into() }
}

fn propose(replica: &mut Replica<FileDisk>, clock: &mut Clock, id: u64, command: Command) {
    replica.handle(clock.now(), Input::Tick);
    replica.handle(clock.now(), Input::Propose { id: ProposalId(id), command });

    let effects = clock.advance(replica);
    let is_applied = effects.iter().any(|effect| {
        matches!(effect, Effect::Answer { outcome: Outcome::Applied { .. }, id: ProposalId(answered_id) } if *answered_id == id)
    });
    assert!(is_applied, "{effects:?}");
}

fn reopen(directory: &Path, objects: u64) {
    let started = Instant::now();
    let mut replica = Replica::open(FileDisk::open(directory).unwrap(), config()).unwrap();
    let open_ms = started.elapsed().as_millis();
    let mut clock = Clock { began: started, longest_ms: 0 };

    // As in an agent, the store is opened on the main thread, and the replica then runs on its own thread and heap.
    let replica_thread = std::thread::Builder::new().name("replica".into());
    let replica_thread = replica_thread.spawn(move || {
        clock.advance(&mut replica);
        replica
    });
    let replica = replica_thread.unwrap().join().unwrap();
    assert_eq!(replica.view().len() as u64, objects);

    println!("opened after {open_ms} ms, serving all objects after {} ms", started.elapsed().as_millis());
    let (current_mb, peak_mb) = memory();
    println!("resident memory after startup {current_mb} MB, peak {peak_mb} MB; {} ms of CPU time", cpu_ms());
    check_memory_limit(objects, peak_mb);
}

/// This process's user and system CPU time in milliseconds, from clock ticks of 10 ms.
fn cpu_ms() -> u64 {
    let text = std::fs::read_to_string("/proc/self/stat").unwrap();
    let fields = text.rsplit(')').next().unwrap().split_whitespace();
    // `utime` and `stime` are the 12th and 13th fields after the command's name.
    fields.skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap() * 10).sum()
}

/// The current and peak resident memory, in MB.
fn memory() -> (u64, u64) {
    let text = std::fs::read_to_string("/proc/self/status").unwrap();
    let field_mb = |name: &str| {
        let line = text.lines().find(|line| line.starts_with(name)).unwrap();
        line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() / 1024
    };
    (field_mb("VmRSS:"), field_mb("VmHWM:"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_take_at_most_twice_their_bytes() {
        let directory = tempfile::tempdir().unwrap();
        settle(directory.path(), 150_000, fill(directory.path(), 150_000));
        reopen(directory.path(), 150_000);
    }
}
