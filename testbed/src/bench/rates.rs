//! Compares the rates of two servers under the same load generator, in alternating rounds.

use std::io;

use super::{BenchError, median, processes};
use crate::Host;

const ROUNDS: usize = 5;
/// How long each command must generate load.
pub const ROUND_SECONDS: u32 = 2;

pub struct Side {
    pub name: &'static str,
    /// A shell command that prints a rate.
    pub command: String,
    /// The server's processes. If there are any, the rate is one of requests, and their CPU time for each is reported.
    pub pids: Vec<i32>,
}

#[derive(Default)]
struct Samples {
    rates: Vec<f64>,
    microseconds_per_request: Vec<f64>,
}

/// Prints the medians and their ratio. A ratio above 1 favors the first side.
pub fn compare(host: &Host, what: &str, sides: [Side; 2]) -> Result<(), BenchError> {
    compare_hosts([host, host], what, sides)
}

/// Like [`compare`], with a host for each side's command.
pub fn compare_hosts(hosts: [&Host; 2], what: &str, sides: [Side; 2]) -> Result<(), BenchError> {
    let mut samples = [Samples::default(), Samples::default()];

    // The two sides take turns at running first.
    for index in (0..ROUNDS).flat_map(|round| [round % 2, 1 - round % 2]) {
        let side = &sides[index];
        let cpu_seconds = || side.pids.iter().copied().map(processes::cpu_seconds).sum::<f64>();

        let cpu_before = cpu_seconds();
        let rate = run_for_number(hosts[index], &side.command)?;
        let requests = rate * f64::from(ROUND_SECONDS);

        samples[index].rates.push(rate);
        samples[index].microseconds_per_request.push((cpu_seconds() - cpu_before) * 1e6 / requests);
    }

    let [first_name, second_name] = sides.each_ref().map(|side| side.name);
    let [first, second] = samples.each_ref().map(|samples| median(&samples.rates));
    println!("{what}: {first_name} {first:.0}, {second_name} {second:.0}, ratio {:.2}", first / second);

    if sides.iter().all(|side| !side.pids.is_empty()) {
        let [first, second] = samples.each_ref().map(|samples| median(&samples.microseconds_per_request));
        println!(
            "  the server's CPU time per request: {first_name} {first:.1} µs, {second_name} {second:.1} µs, ratio {:.2}",
            second / first
        );
    }

    Ok(())
}

pub fn run_for_number(host: &Host, line: &str) -> Result<f64, BenchError> {
    let output = host.run(["sh", "-c", line])?;
    let no_result = |_| io::Error::other(format!("no result from {line}: {}", output.stderr));
    Ok(output.stdout.trim().parse().map_err(no_result)?)
}
