//! Prints the simulator's speed (`make sim-speed`).

use raft_store::*;

use crate::world::World;

/// The workload: five voters, no faults, no checkers, and ten operations a second, of which seven are writes.
const OPERATION_MS: u64 = 100;
const WRITES: u64 = 7;
const SESSION: SessionId = SessionId(1);

fn operation(world: &mut World, number: u64, write_count: &mut u64) {
    let Some(leader) = world.leader() else { return };
    if number % 10 >= WRITES {
        return world.input(leader, Input::Read { id: ReadId(number) });
    }

    *write_count += 1;
    let op = Op::Put { key: format!("key/{}", number % 1_000).into(), value: vec![7u8; 256].into() };
    let transaction = Transaction { compares: vec![], ops: vec![op] };
    let command = Command::Transact { session: SESSION, sequence: *write_count, epoch: None, transaction };
    world.input(leader, Input::Propose { id: ProposalId(number), command });
}

/// Measures the speed without checkers.
fn measure_without_checkers(virtual_ms: u64) -> String {
    let mut world = World::new(1, 0);
    world.uses_production_sizes = true;
    world.ticks_per_batch = 3;

    for id in 1..=5 {
        world.add(id);
    }

    world.run_until(2_000, |w| w.leader().is_some());
    world.grow(&[2, 3, 4, 5], &[]);
    world.skips_checks = true;

    let leader = world.leader().unwrap();
    let command = Command::OpenSession { session: SESSION };
    world.input(leader, Input::Propose { id: ProposalId(1 << 40), command });
    world.run_for(1_000);
    world.outcomes.clear();

    let stopwatch = Stopwatch::now();
    let from = world.now;

    let mut number = 0;
    let mut write_count = 0;
    while world.now < from + virtual_ms {
        operation(&mut world, number, &mut write_count);
        number += 1;
        world.run_for(OPERATION_MS);
    }

    let speedup = stopwatch.speedup(world.now - from);
    world.run_for(1_000);
    assert_eq!(world.outcomes.len() as u64, write_count, "each write is answered");
    assert_eq!(world.reads.len() as u64, number - write_count, "and each read");

    speedup
}

/// Wall-clock time and this thread's CPU time in nanoseconds. On a busy machine, only the CPU time is meaningful.
struct Stopwatch {
    wall: std::time::Instant,
    cpu_ns: u64,
}

impl Stopwatch {
    #[expect(clippy::disallowed_methods, reason = "how long the real machine took, for the report alone")]
    fn now() -> Stopwatch {
        let schedstat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
        let cpu_ns = schedstat.split(' ').next().unwrap().parse().unwrap();
        Stopwatch { wall: std::time::Instant::now(), cpu_ns }
    }

    /// The speedup of `virtual_ms` over real time, by wall-clock time and by CPU time.
    fn speedup(&self, virtual_ms: u64) -> String {
        let now = Stopwatch::now();
        let speedup = |nanos: f64| virtual_ms as f64 * 1e6 / nanos;
        let wall_ns = (now.wall - self.wall).as_nanos() as f64;
        let cpu_ns = (now.cpu_ns - self.cpu_ns) as f64;
        format!("{:.0} by the clock, {:.0} by the core", speedup(wall_ns), speedup(cpu_ns))
    }
}

/// `make sim-speed`.
#[test]
#[ignore = "a measurement: make sim-speed"]
fn how_fast_it_is() {
    println!("times real time, three runs each");
    for _ in 0..3 {
        println!(
            "five voters, 10 operations a second, no faults, no checkers: {}",
            measure_without_checkers(600_000)
        );
    }

    for round in 0..3 {
        let stopwatch = Stopwatch::now();
        let virtual_ms = (0..20).map(|seed| crate::chaos::run(round * 20 + seed, 60_000).now).sum();
        println!(
            "all faults and all checkers, 20 seeds of 60 s and their end: {}",
            stopwatch.speedup(virtual_ms)
        );
    }
}
