//! Another scheduler assigns a pod through the subresource `binding`.

use serde_json::json;

use crate::support::world::{World, pod};

pub fn bound_pod_runs_on_its_node(world: &World) {
    let mut pod = pod("bound", "true", "Never");
    pod["spec"]["schedulerName"] = json!("other");
    world.apply(0, &pod);

    let node = world.host(1).name();
    let binding = json!({"metadata": {"name": "bound"}, "target": {"kind": "Node", "name": node}});
    world.api(0).post("/api/v1/namespaces/default/pods/bound/binding", &binding).unwrap();
    world.until("the pod succeeds", || world.pod_phase(0, "bound") == "Succeeded");

    let pod = world.get(0, "pod", "bound");
    let mut conditions = pod["status"]["conditions"].as_array().unwrap().iter();
    assert!(conditions.any(|condition| condition["type"] == "PodScheduled" && condition["status"] == "True"));
    assert_eq!(pod["spec"]["nodeName"], node);

    world.run(0, &["skein", "delete", "pod", "bound"]);
}
