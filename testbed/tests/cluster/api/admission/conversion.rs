//! A custom kind with a conversion webhook: `spec.size` of v1 is `spec.replicas` of v2.

use serde_json::{Value, json};

use super::assert_fails;
use super::server::Server;
use crate::api::custom_resources::{DEFINITIONS, definition};
use crate::support::shell::sh;
use crate::support::world::World;

/// The webhook's response.
pub fn convert(request: &Value) -> Value {
    let desired_version = &request["desiredAPIVersion"];
    let (from, to) =
        if desired_version == "pools.test/v2" { ("size", "replicas") } else { ("replicas", "size") };
    let convert = |object: &Value| json!({"apiVersion": desired_version, "kind": "Pool", "metadata": object["metadata"], "spec": {to: object["spec"][from]}, "status": object["status"]});
    let converted: Vec<Value> = request["objects"].as_array().unwrap().iter().map(convert).collect();
    json!({"uid": request["uid"], "result": {"status": "Success"}, "convertedObjects": converted})
}

pub fn versions_are_converted_by_the_webhook(world: &World, server: &Server) {
    let version = |name: &str, field: &str| {
        let object = |properties: Value| json!({"type": "object", "properties": properties});
        let status = object(json!({"selector": {"type": "string"}}));
        let schema = object(json!({"spec": object(json!({field: {"type": "integer"}})), "status": status}));
        let scale = json!({"specReplicasPath": format!(".spec.{field}"), "statusReplicasPath": ".status.size", "labelSelectorPath": ".status.selector"});

        json!({
            "name": name, "served": true, "storage": name == "v1", "schema": {"openAPIV3Schema": schema},
            "selectableFields": [{"jsonPath": format!(".spec.{field}")}], "subresources": {"scale": scale},
        })
    };

    let client = json!({"caBundle": server.ca_bundle, "service": {"namespace": "default", "name": "hook", "path": "/convert"}});
    let mut pools = definition("pools.test", "v1", "Pool", "pools");
    pools["spec"]["versions"] = json!([version("v1", "size"), version("v2", "replicas")]);
    pools["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": {"clientConfig": client, "conversionReviewVersions": ["v1"]}});
    world.api(0).post(DEFINITIONS, &pools).unwrap();

    let api = world.api(1);
    let [v1, v2] = ["v1", "v2"].map(|name| format!("/apis/pools.test/{name}/namespaces/default/pools"));
    api.post(
        &v1,
        &json!({"metadata": {"name": "a"}, "spec": {"size": 1}, "status": {"selector": "app=pool"}}),
    )
    .unwrap();

    api.post(&v2, &json!({"metadata": {"name": "b"}, "spec": {"replicas": 2}})).unwrap();
    assert_eq!(api.get(&format!("{v1}/b")).unwrap()["spec"], json!({"size": 2}));
    assert_eq!(
        api.merge(&format!("{v2}/b"), &json!({"spec": {"replicas": 5}})).unwrap()["spec"],
        json!({"replicas": 5})
    );

    let selected = api.get(&format!("{v2}?fieldSelector=spec.replicas%3D5")).unwrap();
    assert_eq!(
        (selected["items"].as_array().unwrap().len(), &selected["items"][0]["metadata"]["name"]),
        (1, &json!("b"))
    );

    world.write_kubeconfig();
    let watch = format!(
        "kubectl --kubeconfig /srv/kubeconfig get --raw '{v2}?watch=1&timeoutSeconds=1&fieldSelector=spec.replicas=1'"
    );
    let event: Value = serde_json::from_str(&sh(world, 0, &watch)).unwrap();
    assert_eq!((&event["type"], &event["object"]["spec"]), (&json!("ADDED"), &json!({"replicas": 1})));

    let target = json!({"apiVersion": "pools.test/v2", "kind": "Pool", "name": "a"});
    let autoscaler = json!({"metadata": {"name": "pool"}, "spec": {"scaleTargetRef": target, "minReplicas": 3, "maxReplicas": 3}});
    api.post("/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers", &autoscaler).unwrap();
    world.until("the autoscaler scales a custom kind", || {
        api.get(&format!("{v1}/a")).unwrap()["spec"]["size"] == 3
    });
    sh(world, 0, "skein delete hpa pool");

    // A broken webhook affects only the other version, and the definition can still be deleted.
    let path = format!("{DEFINITIONS}/pools.pools.test");
    api.merge(
        &path,
        &json!({"spec": {"conversion": {"webhook": {"clientConfig": {"service": {"path": "/other-uid"}}}}}}),
    )
    .unwrap();

    assert_fails(api.get(&v2), "conversion webhook for pools.pools.test failed");
    assert_eq!(api.get(&v1).unwrap()["items"].as_array().unwrap().len(), 2);

    api.delete(&path).unwrap();
    world.until("the definition is gone", || {
        api.get(&path).is_err_and(|error| error.to_string().contains("not found"))
    });
}
