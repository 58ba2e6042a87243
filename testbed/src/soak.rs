//! Finds leaks: repeats [`operations`] on agents that never restart, and takes a [`census`] of each node in between.

pub mod census;
mod cluster;
mod judgment;
pub mod operations;
mod plot;
mod trend;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use crate::short_timers::Divisor;
use crate::{HostError, TestbedError, clock, images};
use census::{Census, Resource};
pub use cluster::{Cluster, DiskSize, replace_disk};
use judgment::Run;
use trend::Sample;

const NODES: usize = 3;
/// The most censuses of a run, whatever its duration.
const MAX_SAMPLES: u32 = 240;
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(240);
/// A rare failure should not cost the hours of a run, so the run continues and fails at its end.
const MAX_FAILED_ROUNDS: usize = 10;
/// Events then last for two minutes, and the heap levels off within 7.5.
const DIVISOR: Divisor = Divisor::new(30);

#[derive(Debug, clap::Args)]
pub struct SoakArgs {
    /// Duration, such as 0.25. Heap and disk usage are checked only from 2.5 hours on, or from 0.25 with --short-timers.
    #[arg(long = "hours", value_name = "HOURS", default_value = "2.5", value_parser = parse_hours)]
    duration: Duration,
    /// Shorten the agents' housekeeping timers, so that heap and disk usage level off within minutes.
    #[arg(long)]
    short_timers: bool,
    /// Operations per hour, if the machine is fast enough. What is retained for a period is flat only at a steady rate.
    #[arg(long, value_name = "COUNT", default_value = "26000", value_parser = clap::value_parser!(u32).range(1000..))]
    rate: u32,
    /// Directory for the hosts' data and logs, and for the plots [default: .cache/soak].
    #[arg(long)]
    directory: Option<PathBuf>,
}

fn parse_hours(text: &str) -> Result<Duration, &'static str> {
    match text.parse() {
        Ok(hours @ 0.01..=10_000.0) => Ok(Duration::from_secs_f64(hours * 3600.0)),
        _ => Err("give a number from 0.01 to 10000"),
    }
}

#[derive(Debug, thiserror::Error)]
pub enum SoakError {
    #[error(transparent)]
    Testbed(#[from] TestbedError),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("cannot form the cluster: {0}")]
    Formation(String),
    #[error("the operation {operation} failed on {node}:\n{output}")]
    Operation { operation: &'static str, node: String, output: String },
    #[error("the census of {node} has no {resource}; it needs skein 0.5.0 or later")]
    IncompleteCensus { node: String, resource: &'static str },
    #[error("{0} rounds failed: see the errors above")]
    FailedRounds(usize),
    #[error("the run had too few rounds to show a trend: raise --hours")]
    TooShort,
    #[error("these resources grew during the second half of the run: {}", .0.join("; "))]
    Growth(Vec<String>),
}

/// Each resource's samples, by node.
type Series = BTreeMap<Resource, BTreeMap<String, Vec<Sample>>>;

/// The censuses of all nodes at one time.
struct Snapshot {
    elapsed: Duration,
    nodes: BTreeMap<String, Census>,
}

pub fn run(args: &SoakArgs) -> Result<(), SoakError> {
    let directory = args.directory.clone().unwrap_or_else(|| images::cache().join("soak"));
    let divisor = args.short_timers.then_some(DIVISOR);
    let mut cluster = Cluster::start_with(NODES, &directory.join("cluster"), divisor)?;
    cluster.join_through_each_node()?;

    let plot_path = directory.join("resources.html");
    println!("soak: updating the plots in {}", plot_path.display());

    let started = clock::now();
    let mut snapshots = Vec::new();
    let mut next_census = Duration::ZERO;
    let mut next_maintenance = Duration::ZERO;
    let mut operation_count = 0;
    let mut failed_rounds = 0;

    while started.elapsed() < args.duration {
        let outcome = if started.elapsed() >= next_maintenance {
            next_maintenance = started.elapsed() + MAINTENANCE_INTERVAL;
            cluster.run_maintenance()
        } else {
            cluster.run_round()
        };

        match outcome {
            Ok(count) => operation_count += count,
            Err(error) if failed_rounds == MAX_FAILED_ROUNDS => return Err(error),
            Err(error) => {
                eprintln!("soak: {error}");
                failed_rounds += 1;
            }
        }

        let due = Duration::from_hours(1).mul_f64(operation_count as f64 / f64::from(args.rate));
        std::thread::sleep(due.saturating_sub(started.elapsed()));

        let elapsed = started.elapsed();
        if elapsed >= next_census {
            next_census = elapsed + args.duration / MAX_SAMPLES;
            snapshots.push(Snapshot { elapsed, nodes: cluster.census()? });

            let series = series(&snapshots);
            fs::write(&plot_path, plot::page(&series, args.duration))?;
            fs::write(directory.join("resources.tsv"), plot::table(&series))?;
            println!("soak: {operation_count} operations in {} s", elapsed.as_secs());
        }
    }

    check(&series(&snapshots), Run { duration: args.duration, divisor })?;
    if failed_rounds > 0 {
        return Err(SoakError::FailedRounds(failed_rounds));
    }

    Ok(())
}

/// A resource that a census does not list has the amount 0.
fn series(snapshots: &[Snapshot]) -> Series {
    let mut series = Series::new();
    for resource in snapshots.iter().flat_map(|snapshot| snapshot.nodes.values()).flat_map(Census::resources)
    {
        series.entry(resource.clone()).or_default();
    }

    for (resource, samples_by_node) in &mut series {
        for Snapshot { elapsed, nodes } in snapshots {
            for (node, census) in nodes {
                let sample = Sample { elapsed: *elapsed, amount: census.amount(resource) };
                samples_by_node.entry(node.clone()).or_default().push(sample);
            }
        }
    }

    series
}

fn check(series: &Series, run: Run) -> Result<(), SoakError> {
    let judgment = judgment::of(series, run)?;

    for line in judgment.skip_lines(run) {
        println!("{line}");
    }
    if !judgment.grown.is_empty() {
        return Err(SoakError::Growth(judgment.grown));
    }

    println!(
        "soak: none of {} resources grew during the second half of the run",
        series.len() - judgment.skipped.len()
    );
    Ok(())
}
