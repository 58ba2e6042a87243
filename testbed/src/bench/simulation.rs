//! Runs the agents' own gossip, controller and scheduler cores at a size that no machine can host, with simulated
//! nodes, network and time. A wrong result ends the run with an error.

mod gossip;
mod leader;

use std::path::Path;

use super::{BenchError, proc_kilobytes};

const DEFAULT_NODE_COUNT: usize = 5_000;
const PODS_PER_NODE: usize = 30;

/// Measures the named parts, or both. A number replaces the default node count.
pub(super) fn run(directory: &Path, arguments: &[String]) -> Result<(), BenchError> {
    let mut nodes = DEFAULT_NODE_COUNT;
    let mut parts = Vec::new();
    for argument in arguments {
        match (argument.parse(), argument.as_str()) {
            (Ok(count @ 10..), _) => nodes = count,
            (_, part @ ("gossip" | "leader")) => parts.push(part),
            _ => return Err(BenchError::Unknown(format!("simulation {argument}"))),
        }
    }

    let is_wanted = |part| parts.is_empty() || parts.contains(&part);
    let to_bench_error = |reason| BenchError::Io(std::io::Error::other(reason));

    if is_wanted("leader") {
        let store = tempfile::tempdir_in(directory)?;
        let initial_kilobytes = proc_kilobytes("/proc/self/status", "VmRSS:");
        leader::run(store.path(), nodes, nodes * PODS_PER_NODE, |when| {
            let megabytes = (proc_kilobytes("/proc/self/status", "VmRSS:") - initial_kilobytes) / 1e3;
            println!("  memory of the controllers and the store, {when}: {megabytes:.0} MB");
        })
        .map_err(to_bench_error)?;
    }

    if is_wanted("gossip") {
        gossip::run(nodes).map_err(to_bench_error)?;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn simulation_of_small_cluster_converges() {
        super::run(tempfile::tempdir().unwrap().path(), &["10".into()]).unwrap();
    }
}
