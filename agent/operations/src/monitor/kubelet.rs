//! What the kubelet reports about its pods, apart from their resource usage.

use agent_cluster::store::object_cache::ObjectCache;
use agent_cluster::store::read_object;
use agent_pods::pods::probes::counts;
use api::Object;
use api::typed::Pod;
use raft_store::View;
use runtime::Runtime;
use runtime::state::{ContainerStatus, PodState};
use serde_json::{Value, json};

use super::page::{Page, labels};

/// The keys of the pods that are assigned to this node, updated from request to request.
pub struct AssignedPods(ObjectCache<()>);

impl AssignedPods {
    pub fn new(node: String) -> AssignedPods {
        let is_assigned = move |pod: &Object| (Pod::of(pod).spec().node_name() == node).then_some(());
        AssignedPods(ObjectCache::of(Pod::KIND, is_assigned))
    }

    /// `/pods`.
    pub fn list(&mut self, view: &View) -> Value {
        self.0.advance_to(view, |_, _, _| {});

        let pods = self.0.entries().filter_map(|(key, ())| read_object(view.get(key)?));
        let items: Vec<Value> = pods.map(|pod| pod.0).collect();
        json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})
    }
}

/// `/metrics/probes`.
pub async fn probes(runtime: &Runtime) -> String {
    let mut rows = Vec::new();
    for PodState { spec, .. } in runtime.pods().await {
        for (series, count) in counts::of_pod(&spec.uid) {
            let series_labels = labels([
                ("container", &series.container),
                ("namespace", &spec.namespace),
                ("pod", &spec.name),
                ("pod_uid", spec.uid.as_str()),
                ("probe_type", series.kind.as_str()),
                ("result", if series.is_success { "successful" } else { "failed" }),
            ]);
            rows.push((series_labels, count as f64));
        }
    }

    let mut page = Page::default();
    page.add("prober_probe_total", "Probes by result", rows);
    page.text()
}

/// The series by which dashboards find a node and count what it runs.
pub async fn add_running(page: &mut Page, runtime: &Runtime, node: &str) {
    let pods = runtime.pods().await;
    let containers = pods.iter().flat_map(|pod| &pod.containers);
    let running =
        containers.filter(|container| matches!(container.status, ContainerStatus::Running(_))).count();
    let sandboxes = pods.iter().filter(|pod| pod.sandboxed).count();

    page.add("kubelet_node_name", "This node's name", [(labels([("node", node)]), 1.0)]);
    page.gauge("kubelet_running_pods", "Pods that have a sandbox", sandboxes as f64);

    let row = (labels([("container_state", "running")]), running as f64);
    page.add("kubelet_running_containers", "Running containers", [row]);
}
