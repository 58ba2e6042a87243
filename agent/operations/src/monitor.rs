//! Observes the node and the cluster: Prometheus metrics, resource usage, autoscaling and the cluster's history.
//!
//! Except in `recent`, nothing is measured until someone asks. No sample is written to the store.

pub mod autoscaler;
pub mod census;
pub mod clients;
mod containers;
pub mod custom_kinds;
pub mod failover;
pub mod history;
mod kubelet;
mod page;
mod problems;
pub mod recent;
mod replicated;
mod state;
pub mod usage;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::credential::Credential;
use agent_cluster::mesh::wire::{Request, Response};
use api::errors::ApiError;
use control::features;
use futures_util::StreamExt;
use parking_lot::Mutex;
use runtime::Runtime;

use crate::problems::{Inspector, proxies};
use usage::{NodeUsage, Sampler};

/// How long a node may take to report. Its first sample takes a second.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The number of nodes that are asked at once.
const MAX_CONCURRENT_REQUESTS: usize = 64;

/// What a node reports about itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Report {
    Metrics,
    /// Container metrics under cAdvisor's names.
    Containers,
    /// The kubelet's resource metrics.
    Resources,
    /// The kubelet's summary, in JSON.
    Summary,
    /// The results of probes, as the kubelet counts them.
    Probes,
    /// The node's pods, as a PodList.
    Pods,
    /// `ok`.
    Health,
    /// A [`NodeUsage`] in JSON, for other nodes.
    Usage,
}

impl Report {
    const PATHS: [(Report, &str); 8] = [
        (Report::Metrics, "metrics"),
        (Report::Containers, "metrics/cadvisor"),
        (Report::Resources, "metrics/resource"),
        (Report::Summary, "stats/summary"),
        (Report::Probes, "metrics/probes"),
        (Report::Pods, "pods"),
        (Report::Health, "healthz"),
        (Report::Usage, "stats/usage"),
    ];

    pub fn from_path(path: &str) -> Option<Report> {
        Report::PATHS.iter().find(|(_, report_path)| *report_path == path).map(|(report, _)| *report)
    }

    fn path(self) -> &'static str {
        Report::PATHS.iter().find(|(report, _)| *report == self).map_or("", |(_, path)| path)
    }

    pub fn media_type(self) -> &'static str {
        match self {
            Report::Summary | Report::Usage | Report::Pods => "application/json",
            Report::Health => "text/plain; charset=utf-8",
            _ => "text/plain; version=0.0.4; charset=utf-8",
        }
    }
}

pub struct Monitor {
    pub cluster: Arc<Cluster>,
    runtime: Arc<Runtime>,
    pub inspector: Arc<Inspector>,
    credential: Credential,
    sampler: Sampler,
    recent: Mutex<recent::RecentUsage>,
    counts: Mutex<state::Counts>,
    assigned_pods: Mutex<kubelet::AssignedPods>,
}

impl Monitor {
    pub fn new(cluster: Arc<Cluster>, inspector: Arc<Inspector>, credential: Credential) -> Monitor {
        let assigned_pods = Mutex::new(kubelet::AssignedPods::new(cluster.name().into()));
        Monitor {
            cluster,
            runtime: inspector.runtime.clone(),
            inspector,
            credential,
            sampler: Sampler::default(),
            recent: Mutex::default(),
            counts: Mutex::default(),
            assigned_pods,
        }
    }

    /// This node's report.
    pub async fn report(&self, report: Report) -> Vec<u8> {
        let name = self.cluster.name();
        let text = match report {
            Report::Metrics => state::page(self).await,
            Report::Containers => containers::cadvisor(&usage::read_with_disks(&self.runtime).await),
            Report::Resources => containers::resources(&usage::read(&self.runtime).await),
            Report::Summary => {
                containers::summary(name, &*self.sampler.sample(&self.runtime).await).to_string()
            }
            Report::Probes => kubelet::probes(&self.runtime).await,
            Report::Pods => self.assigned_pods.lock().list(&self.cluster.store.view()).to_string(),
            Report::Health => "ok".into(),
            Report::Usage => {
                let mut sample = NodeUsage::clone(&*self.sampler.sample(&self.runtime).await);
                sample.disk_bytes = usage::read_disk(self.cluster.config.data.clone()).await;
                serde_json::json!(sample).to_string()
            }
        };

        text.into_bytes()
    }

    /// Handles another node's request.
    pub async fn handle(&self, path: &str) -> Response {
        if let Some(uid) = path.strip_prefix(recent::PATH_PREFIX) {
            return Response::Usage(self.recent.lock().points(uid, clock::millis()).to_string().into_bytes());
        }

        if path == proxies::PATH {
            return proxies::local_report();
        }

        match Report::from_path(path) {
            Some(report) => Response::Usage(self.report(report).await),
            None => Response::Refused(format!("this node's release does not report {path}")),
        }
    }

    /// Any node's report.
    pub async fn report_of(&self, node: &str, report: Report) -> Result<Vec<u8>, ApiError> {
        self.request(node, report.path()).await
    }

    /// The recent usage of a pod on any node, or of the node if `uid` is empty, in JSON.
    pub async fn recent_usage_of(&self, node: &str, uid: &str) -> Result<Vec<u8>, ApiError> {
        self.request(node, &format!("{}{uid}", recent::PATH_PREFIX)).await
    }

    async fn request(&self, node: &str, path: &str) -> Result<Vec<u8>, ApiError> {
        let not_found = || ApiError::NotFound { resource: "nodes".into(), name: node.into() };
        let id = self.cluster.roster.by_name(node).ok_or_else(not_found)?.node_id();
        if id == self.cluster.me()
            && let Response::Usage(bytes) = self.handle(path).await
        {
            return Ok(bytes);
        }

        let unavailable = |why: &str| ApiError::Unavailable(format!("{node} did not report: {why}"));
        if self.cluster.store.view().version() < features::MONITORING {
            return Err(unavailable("metrics of other nodes are available once every node is upgraded"));
        }
        if self.cluster.suspects.borrow().contains(&id) {
            return Err(unavailable("it is unreachable"));
        }

        let request = self.cluster.mesh.request(id, Request::Report(path.into()));
        match tokio::time::timeout(TIMEOUT, request).await {
            Ok(Ok(Response::Usage(bytes))) => Ok(bytes),
            Ok(Ok(Response::Refused(why))) => Err(unavailable(&why)),
            Ok(Err(error)) => Err(unavailable(&error.to_string())),
            Ok(Ok(_)) | Err(_) => Err(unavailable("no valid response arrived in time")),
        }
    }

    /// The usage of those of these nodes that respond.
    pub async fn usage_of(&self, nodes: impl IntoIterator<Item = String>) -> BTreeMap<String, NodeUsage> {
        let nodes: std::collections::BTreeSet<String> = nodes.into_iter().collect();
        let usage = |node: String| async move {
            let bytes = self.report_of(&node, Report::Usage).await.ok()?;
            Some((node, serde_json::from_slice(&bytes).ok()?))
        };
        let responses =
            futures_util::stream::iter(nodes).map(usage).buffer_unordered(MAX_CONCURRENT_REQUESTS);

        responses.filter_map(std::future::ready).collect().await
    }
}
