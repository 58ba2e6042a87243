//! Converts HorizontalPodAutoscalers to and from autoscaling/v1, which supports only CPU utilization. Fields
//! that v1 cannot express are preserved.

use serde_json::{Map, Value, json};

const CPU_TARGET_FIELD: &str = "targetCPUUtilizationPercentage";
/// Status fields that autoscaling/v1 lacks.
const V2_STATUS_FIELDS: [&str; 2] = ["conditions", "currentMetrics"];

/// Converts a document from autoscaling/v1 to v2. `before` is the v2 object that it updates.
pub fn to_storage_version(mut document: Value, before: Option<&Value>) -> Value {
    document["apiVersion"] = json!("autoscaling/v2");
    let Some(spec) = document.get_mut("spec").and_then(Value::as_object_mut) else { return document };

    let old = before.and_then(|before| before["spec"].as_object());
    let mut metrics: Vec<Value> = old.map(|old| non_cpu_metrics(old).cloned().collect()).unwrap_or_default();
    if let Some(percent) = spec.remove(CPU_TARGET_FIELD).filter(|percent| !percent.is_null()) {
        let target = json!({"type": "Utilization", "averageUtilization": percent});
        metrics.insert(0, json!({"type": "Resource", "resource": {"name": "cpu", "target": target}}));
    }

    if !metrics.is_empty() {
        spec.insert("metrics".into(), json!(metrics));
    }
    if let Some(behavior) = old.and_then(|old| old.get("behavior")) {
        spec.insert("behavior".into(), behavior.clone());
    }

    document
}

/// Converts a document from autoscaling/v2 to v1.
pub fn from_storage_version(mut document: Value) -> Value {
    document["apiVersion"] = json!("autoscaling/v1");

    if let Some(spec) = document.get_mut("spec").and_then(Value::as_object_mut) {
        let percent = metrics(spec).find_map(cpu_utilization);
        if let Some(percent) = percent {
            spec.insert(CPU_TARGET_FIELD.into(), percent);
        }

        for field in ["metrics", "behavior"].iter() {
            spec.remove(*field);
        }
    }

    if let Some(status) = document.get_mut("status").and_then(Value::as_object_mut) {
        let cpu = status.get("currentMetrics").and_then(Value::as_array).into_iter().flatten();
        let mut cpu = cpu.map(|metric| &metric["resource"]).filter(|resource| resource["name"] == "cpu");
        if let Some(percent) = cpu.find_map(|cpu| cpu["current"].get("averageUtilization").cloned()) {
            status.insert("currentCPUUtilizationPercentage".into(), percent);
        }

        for field in V2_STATUS_FIELDS.iter() {
            status.remove(*field);
        }
    }

    document
}

fn metrics(spec: &Map<String, Value>) -> impl Iterator<Item = &Value> {
    spec.get("metrics").and_then(Value::as_array).into_iter().flatten()
}

fn non_cpu_metrics(spec: &Map<String, Value>) -> impl Iterator<Item = &Value> {
    metrics(spec).filter(|metric| cpu_utilization(metric).is_none())
}

fn cpu_utilization(metric: &Value) -> Option<Value> {
    let resource = metric.get("resource").filter(|resource| resource["name"] == "cpu")?;
    resource.pointer("/target/averageUtilization").cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversion_between_versions_loses_nothing() {
        let old = json!({"apiVersion": "autoscaling/v1", "spec": {"maxReplicas": 3, CPU_TARGET_FIELD: 80}});
        let mut new = to_storage_version(old.clone(), None);
        assert_eq!(new["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 80);
        assert_eq!(from_storage_version(new.clone()), old);

        let memory = json!({"type": "Resource", "resource": {"name": "memory", "target": {"type": "Utilization", "averageUtilization": 50}}});
        new["spec"]["metrics"].as_array_mut().unwrap().push(memory);
        new["spec"]["behavior"] = json!({"scaleDown": {"selectPolicy": "Disabled"}});
        assert_eq!(to_storage_version(from_storage_version(new.clone()), Some(&new)), new);
    }
}
