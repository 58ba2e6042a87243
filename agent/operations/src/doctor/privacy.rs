//! Checks that the node's other accounts cannot reach skein's data, and that the disks of its volumes respond.

use std::path::Path;

use agent_cluster::clock::blocking;
use agent_cluster::cluster::Cluster;
use agent_disks::volumes::privacy::jobs::{CountExposed, is_exposed};
use agent_disks::volumes::privacy::{DATA_DIRECTORIES, Volumes};
use agent_disks::volumes::{group_by_parent, run_query_job};
use futures_util::future::join_all;

use super::Finding;

pub(super) async fn examine(cluster: &Cluster) -> Vec<Finding> {
    let mut findings = Vec::new();

    // Everything in `pods` is private by itself, so it may be an open mount point.
    let names = DATA_DIRECTORIES.into_iter().filter(|name| *name != "pods");
    let mut directories: Vec<_> = names.map(|name| cluster.config.data.join(name)).collect();
    let exposed_directories = blocking(move || {
        directories.retain(|directory| is_exposed(directory));
        directories
    });
    for directory in exposed_directories.await.unwrap_or_default() {
        findings.push(Finding::of("data", Err(exposure_message("files", &directory))));
    }

    let groups = group_by_parent(Volumes::of(&cluster.store.view(), cluster.name()).private);
    let checks = groups.into_iter().map(|(parent, volumes)| async move {
        let result = match run_query_job(CountExposed { parent: parent.clone(), volumes }).await {
            Ok(0) => Ok(format!("those in {} are private", parent.display())),
            Ok(_) => Err(exposure_message("volumes", &parent)),
            Err(error) => Err(error.to_string()),
        };
        Finding::of("volumes", result)
    });
    findings.extend(join_all(checks).await);
    findings
}

fn exposure_message(what: &str, directory: &Path) -> String {
    let directory = directory.display();
    format!("every local account can reach the {what} in {directory}: run 'chmod o-rwx' on that directory")
}
