//! Runs one command on this machine against a fresh cluster, as an external client. The cluster stops when
//! the command exits, and its exit code is passed on.

use std::path::Path;
use std::process::{Command, ExitStatus};

use crate::bench::{BenchConfig, BenchError, Cluster};
use crate::small_image;

/// Runs a command with an administrator's kubeconfig in `KUBECONFIG`, and the small image on every host.
pub fn run(directory: &Path, command: &[String]) -> Result<ExitStatus, BenchError> {
    let cluster = Cluster::start(&BenchConfig::with_small_image(directory)?)?;
    let kubeconfig = cluster.testbed.directory().join("kubeconfig");
    std::fs::write(&kubeconfig, cluster.host(0).run_ok(["skein", "kubeconfig"])?)?;
    let mut child = Command::new("env");
    child.args(command).env("KUBECONFIG", kubeconfig).env("IMAGE", small_image::NAME);
    Ok(cluster.testbed.outside().within(|| child.status())??)
}
