//! Details that programs written for Kubernetes rely on, and that a comparison with kube-apiserver's JSON cannot show.

use serde_json::{Value, json};

use crate::support::world::{World, pod};

pub fn events_have_the_sources_of_kubernetes(world: &World) {
    world.apply(0, &pod("sourced", "true", "Never"));

    let has_event = |source: &str, reason: &str| {
        let selector =
            format!("involvedObject.name=sourced,source={source},reason={reason}").replace('=', "%3D");
        let list = world.api(0).get(&format!("/api/v1/namespaces/default/events?fieldSelector={selector}"));
        list.unwrap()["items"][0].is_object()
    };
    world.until("both report", || {
        has_event("kubelet", "Started") && has_event("default-scheduler", "Scheduled")
    });
    assert!(has_event("skein", "Started"));
    assert!(!has_event("kubelet", "Scheduled"));

    world.run(0, &["skein", "delete", "pod", "sourced"]);
}

pub fn listed_metadata_has_no_type_if_protobuf_is_preferred(world: &World) {
    let get = |path: &str, form: &str| -> Value {
        let form = format!("as={form};g=meta.k8s.io;v=v1");
        let accept = format!("Accept: application/vnd.kubernetes.protobuf;{form},application/json;{form}");
        let url = format!("http://skein/api/v1/namespaces{path}");
        let text =
            world.run(0, &["curl", "-s", "--unix-socket", "/run/skein/agent.sock", "-H", &accept, &url]);

        serde_json::from_str(&text).unwrap()
    };

    let single = get("/kube-system", "PartialObjectMetadata");
    let list = get("?fieldSelector=metadata.name%3Dkube-system", "PartialObjectMetadataList");
    assert_eq!(list["items"], json!([{"metadata": single["metadata"]}]));
}
