//! Finds, before the next backup would, that this node lacks restic or the repository's directory.

use std::path::Path;
use std::time::SystemTime;

use agent_cluster::cluster::Cluster;

use super::restic;
use super::settings::Settings;

/// Runs restic only after its file has changed.
#[derive(Default)]
pub struct ResticCheck {
    /// The times of the files named `restic` in the search path, and the result for them.
    last: Option<(Vec<SystemTime>, Option<String>)>,
}

impl ResticCheck {
    /// Any node can become the leader, so each needs restic while backups are configured.
    pub async fn problem(&mut self, cluster: &Cluster) -> Option<String> {
        Settings::from_view(&cluster.store.view()).ok()?;

        let search_path = std::env::var_os("PATH").unwrap_or_default();
        let files = std::env::split_paths(&search_path)
            .filter_map(|directory| directory.join("restic").metadata().ok());
        let times: Vec<SystemTime> = files.filter_map(|file| file.modified().ok()).collect();

        // A failure may have had a passing cause.
        let is_known = |(known_times, problem): &(Vec<SystemTime>, Option<String>)| {
            *known_times == times && (problem.is_none() || times.is_empty())
        };
        if !self.last.as_ref().is_some_and(is_known) {
            let problem = restic::version(cluster.name()).await.err().map(|error| error.to_string());
            self.last = Some((times, problem));
        }

        self.last.as_ref()?.1.clone()
    }
}

/// `None` also if another node has the repository.
pub async fn repository_problem(cluster: &Cluster) -> Option<String> {
    let settings = Settings::from_view(&cluster.store.view()).ok()?;
    let node = settings.node.filter(|node| node == cluster.name())?;

    directory_problem(&settings.location, &node).await
}

pub(super) async fn directory_problem(location: &str, node: &str) -> Option<String> {
    let error = tokio::fs::metadata(Path::new(location).join("config")).await.err()?;

    Some(format!(
        "there is no repository in {location} on {node} ({error}): mount its disk. If the backups are lost, start a new \
         repository with 'skein backup configure --repository {location} --node {node} --password-file FILE'"
    ))
}
