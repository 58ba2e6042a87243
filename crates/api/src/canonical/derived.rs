//! The defaults that earlier releases did not set. Unlike those of [`crate::defaults`], controllers do not add them
//! to copies of stored templates.

use serde_json::{Map, Value, json};

use crate::decode::ensure_map;
use crate::defaults::pull_policy;
use crate::service_accounts::DEFAULT_LIFETIME_S;

type Fields = Map<String, Value>;

/// Completes a value whose own fields are already canonical.
pub fn fill(type_name: &str, map: &mut Fields) {
    match type_name {
        "core.v1.Pod" => host_ports(map),
        "core.v1.EphemeralContainer" => {
            pull_policy(map);
            or(map, "terminationMessagePath", "/dev/termination-log");
            or(map, "terminationMessagePolicy", "File");
        }
        "meta.v1.ObjectMeta" => {
            if let Some(Value::Array(owners)) = map.get_mut("ownerReferences") {
                let mut seen = std::collections::BTreeSet::new();
                owners.retain(|owner| seen.insert(owner.to_string()));
            }
        }
        "apps.v1.StatefulSetOrdinals" => or(map, "start", 0),
        "apps.v1.RollingUpdateDaemonSet" => or(map, "maxSurge", 0),
        "core.v1.GRPCAction" => or(map, "service", ""),
        "core.v1.ResourceFieldSelector" => or(map, "divisor", "0"),
        "core.v1.ServiceAccountTokenProjection" => or(map, "expirationSeconds", DEFAULT_LIFETIME_S),
        "core.v1.ServiceSpec" => service(map),
        "core.v1.Event" => {
            for field in ["reportingComponent", "reportingInstance"].iter() {
                or(map, field, "");
            }
        }
        "apps.v1.StatefulSetSpec" => {
            or(map, "serviceName", "");
            for claim in objects(map.get_mut("volumeClaimTemplates")) {
                claim.insert("apiVersion".into(), json!("v1"));
                claim.insert("kind".into(), json!("PersistentVolumeClaim"));
                if let Some(status) = ensure_map(claim, "status") {
                    or(status, "phase", "Pending");
                }
            }
        }
        "batch.v1.Job" => {
            let labels = map.get("spec").and_then(|spec| spec.pointer("/template/metadata/labels")).cloned();
            if let (Some(metadata), Some(labels)) = (ensure_map(map, "metadata"), labels) {
                or(metadata, "labels", labels);
            }

            if let Some(spec) = ensure_map(map, "spec") {
                or(spec, "manualSelector", false);
            }
        }
        "autoscaling.v2.HorizontalPodAutoscalerBehavior" => behavior(map),
        _ => {}
    }
}

fn or(map: &mut Fields, field: &str, default: impl Into<Value>) {
    map.entry(field).or_insert_with(|| default.into());
}

fn objects(list: Option<&mut Value>) -> impl Iterator<Item = &mut Fields> {
    list.and_then(Value::as_array_mut).into_iter().flatten().filter_map(Value::as_object_mut)
}

/// On the host's network, a container's port is a port of the host.
fn host_ports(pod: &mut Fields) {
    let Some(spec) = pod.get_mut("spec").filter(|spec| spec["hostNetwork"] == true) else { return };
    for list in ["containers", "initContainers"] {
        for port in objects(spec.get_mut(list)).flat_map(|container| objects(container.get_mut("ports"))) {
            if let Some(number) = port.get("containerPort").cloned() {
                or(port, "hostPort", number);
            }
        }
    }
}

fn service(spec: &mut Fields) {
    if spec.get("type").is_some_and(|kind| kind == "LoadBalancer") {
        or(spec, "allocateLoadBalancerNodePorts", true);
    }

    if spec.get("sessionAffinity").is_none_or(|affinity| affinity == "None") {
        spec.remove("sessionAffinityConfig");
    } else if let Some(client) =
        ensure_map(spec, "sessionAffinityConfig").and_then(|config| ensure_map(config, "clientIP"))
    {
        or(client, "timeoutSeconds", 10_800);
    }
}

fn behavior(map: &mut Fields) {
    let policy = |unit: &str, value: i64| json!({"type": unit, "value": value, "periodSeconds": 15});
    if let Some(up) = ensure_map(map, "scaleUp") {
        or(up, "stabilizationWindowSeconds", 0);
        or(up, "selectPolicy", "Max");
        or(up, "policies", [policy("Pods", 4), policy("Percent", 100)]);
    }

    if let Some(down) = ensure_map(map, "scaleDown") {
        or(down, "selectPolicy", "Max");
        or(down, "policies", [policy("Percent", 100)]);
    }
}
