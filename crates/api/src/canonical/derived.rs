//! The defaults that earlier releases did not set. Unlike those of [`crate::defaults`], controllers do not add them
//! to copies of stored templates.

use serde_json::{Map, Value, json};

use crate::decode::ensure_map;
use crate::defaults::{default_pull_policy, pull_policy_of};
use crate::service_accounts::DEFAULT_LIFETIME_S;

type Fields = Map<String, Value>;

/// Completes a value whose own fields are already canonical.
pub fn fill(type_name: &str, map: &mut Fields) {
    match type_name {
        "core.v1.Pod" => default_host_ports(map),
        "core.v1.EphemeralContainer" => {
            default_pull_policy(map);
            set_default(map, "terminationMessagePath", "/dev/termination-log");
            set_default(map, "terminationMessagePolicy", "File");
        }
        "core.v1.ImageVolumeSource" => {
            let policy = pull_policy_of(map.get("reference").and_then(Value::as_str).unwrap_or(""));
            set_default(map, "pullPolicy", policy);
        }
        "meta.v1.ObjectMeta" => {
            if let Some(Value::Array(owners)) = map.get_mut("ownerReferences") {
                let mut seen = std::collections::BTreeSet::new();
                owners.retain(|owner| seen.insert(owner.to_string()));
            }
        }
        "apps.v1.StatefulSetOrdinals" => set_default(map, "start", 0),
        "apps.v1.RollingUpdateDaemonSet" => set_default(map, "maxSurge", 0),
        "core.v1.GRPCAction" => set_default(map, "service", ""),
        "core.v1.ResourceFieldSelector" => set_default(map, "divisor", "0"),
        "core.v1.ServiceAccountTokenProjection" => set_default(map, "expirationSeconds", DEFAULT_LIFETIME_S),
        "core.v1.ServiceSpec" => default_service(map),
        "core.v1.Event" => {
            for field in ["reportingComponent", "reportingInstance"].iter() {
                set_default(map, field, "");
            }
        }
        "apps.v1.StatefulSetSpec" => {
            set_default(map, "serviceName", "");
            for claim in objects(map.get_mut("volumeClaimTemplates")) {
                claim.insert("apiVersion".into(), json!("v1"));
                claim.insert("kind".into(), json!("PersistentVolumeClaim"));
                if let Some(status) = ensure_map(claim, "status") {
                    set_default(status, "phase", "Pending");
                }
            }
        }
        "batch.v1.Job" => {
            let labels = map.get("spec").and_then(|spec| spec.pointer("/template/metadata/labels")).cloned();
            if let (Some(metadata), Some(labels)) = (ensure_map(map, "metadata"), labels) {
                set_default(metadata, "labels", labels);
            }

            if let Some(spec) = ensure_map(map, "spec") {
                set_default(spec, "manualSelector", false);
            }
        }
        "autoscaling.v2.HorizontalPodAutoscalerBehavior" => default_scaling_behavior(map),
        "resource.v1.ExactDeviceRequest" | "resource.v1.DeviceSubRequest"
            if map.get("allocationMode").is_none_or(|mode| mode == "ExactCount") =>
        {
            set_default(map, "count", 1);
        }
        "resource.v1.ResourcePool" => set_default(map, "generation", 0),
        _ => {}
    }
}

fn set_default(map: &mut Fields, field: &str, default: impl Into<Value>) {
    map.entry(field).or_insert_with(|| default.into());
}

fn objects(list: Option<&mut Value>) -> impl Iterator<Item = &mut Fields> {
    list.and_then(Value::as_array_mut).into_iter().flatten().filter_map(Value::as_object_mut)
}

/// On the host's network, a container's port is a port of the host.
fn default_host_ports(pod: &mut Fields) {
    let Some(spec) = pod.get_mut("spec").filter(|spec| spec["hostNetwork"] == true) else { return };
    for list in ["containers", "initContainers"] {
        for port in objects(spec.get_mut(list)).flat_map(|container| objects(container.get_mut("ports"))) {
            if let Some(number) = port.get("containerPort").cloned() {
                set_default(port, "hostPort", number);
            }
        }
    }
}

fn default_service(spec: &mut Fields) {
    if spec.get("type").is_some_and(|kind| kind == "LoadBalancer") {
        set_default(spec, "allocateLoadBalancerNodePorts", true);
    }

    if spec.get("sessionAffinity").is_none_or(|affinity| affinity == "None") {
        spec.remove("sessionAffinityConfig");
    } else if let Some(client) =
        ensure_map(spec, "sessionAffinityConfig").and_then(|config| ensure_map(config, "clientIP"))
    {
        set_default(client, "timeoutSeconds", 10_800);
    }
}

fn default_scaling_behavior(map: &mut Fields) {
    let policy = |unit: &str, value: i64| json!({"type": unit, "value": value, "periodSeconds": 15});
    if let Some(up) = ensure_map(map, "scaleUp") {
        set_default(up, "stabilizationWindowSeconds", 0);
        set_default(up, "selectPolicy", "Max");
        set_default(up, "policies", [policy("Pods", 4), policy("Percent", 100)]);
    }

    if let Some(down) = ensure_map(map, "scaleDown") {
        set_default(down, "selectPolicy", "Max");
        set_default(down, "policies", [policy("Percent", 100)]);
    }
}
