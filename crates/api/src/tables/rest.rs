//! Table cells for the access control, networking and scaling kinds.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{age_cell, join, or_none, selector};
use crate::object::Object;

pub fn endpoints(object: &Object, now: Timestamp) -> Vec<Value> {
    let mut targets: Vec<String> = Vec::new();
    for subset in object.list("/subsets") {
        let list = |field: &str| subset[field].as_array().cloned().unwrap_or_default();
        for address in list("addresses") {
            let ip = address["ip"].as_str().unwrap_or("");
            match list("ports").as_slice() {
                [] => targets.push(ip.to_string()),
                ports => targets.extend(ports.iter().map(|port| format!("{ip}:{}", port["port"]))),
            }
        }
    }

    let hidden_count = targets.len().saturating_sub(3);
    targets.truncate(3);

    let mut text = targets.join(",");
    if hidden_count > 0 {
        text.push_str(&format!(" + {hidden_count} more..."));
    }

    vec![json!(object.name()), or_none(text), age_cell(object, now)]
}

fn number_or(value: &Value, none: &str) -> Value {
    match value {
        Value::Null => json!(none),
        Value::String(text) => json!(text),
        other => json!(other.to_string()),
    }
}

pub fn disruption_budget(object: &Object, now: Timestamp) -> Vec<Value> {
    vec![
        json!(object.name()),
        number_or(&object.0["spec"]["minAvailable"], "N/A"),
        number_or(&object.0["spec"]["maxUnavailable"], "N/A"),
        json!(object.int("/status/disruptionsAllowed")),
        age_cell(object, now),
    ]
}

pub fn autoscaler(object: &Object, now: Timestamp) -> Vec<Value> {
    let reference = &object.0["spec"]["scaleTargetRef"];
    let text = |value: &Value| value.as_str().unwrap_or("").to_string();
    let amount = |value: &Value| match (value["averageUtilization"].as_i64(), value["averageValue"].as_str())
    {
        (Some(percent), _) => format!("{percent}%"),
        (None, value) => value.unwrap_or("<unknown>").into(),
    };

    let targets = object.list("/spec/metrics").iter().enumerate().map(|(index, metric)| {
        let source = if metric["type"] == "ContainerResource" { "containerResource" } else { "resource" };
        let current = amount(&object.0["status"]["currentMetrics"][index][source]["current"]);
        format!("{}: {current}/{}", text(&metric[source]["name"]), amount(&metric[source]["target"]))
    });

    vec![
        json!(object.name()),
        json!(format!("{}/{}", text(&reference["kind"]), text(&reference["name"]))),
        or_none(targets.collect::<Vec<_>>().join(", ")),
        number_or(&object.0["spec"]["minReplicas"], "<unset>"),
        number_or(&object.0["spec"]["maxReplicas"], "<unset>"),
        json!(object.int("/status/currentReplicas").to_string()),
        age_cell(object, now),
    ]
}

pub fn network_policy(object: &Object, now: Timestamp) -> Vec<Value> {
    let pods = selector(object.0.pointer("/spec/podSelector/matchLabels"));
    vec![json!(object.name()), pods, age_cell(object, now)]
}

pub fn ingress(object: &Object, now: Timestamp) -> Vec<Value> {
    let hosts = object.list("/spec/rules").iter().filter_map(|rule| rule["host"].as_str());
    let hosts = join(hosts.map(String::from));
    let addresses = object.list("/status/loadBalancer/ingress").iter();
    let addresses = addresses.filter_map(|ingress| ingress["ip"].as_str().or(ingress["hostname"].as_str()));
    vec![
        json!(object.name()),
        or_none(object.text("/spec/ingressClassName").to_string()),
        json!(if hosts.is_empty() { "*" } else { &hosts }),
        json!(join(addresses.map(String::from))),
        json!(if object.list("/spec/tls").is_empty() { "80" } else { "80, 443" }),
        age_cell(object, now),
    ]
}

pub fn ingress_class(object: &Object, now: Timestamp) -> Vec<Value> {
    let parameters = match object.text("/spec/parameters/name") {
        "" => String::new(),
        name => format!("{}/{name}", object.text("/spec/parameters/kind")),
    };
    vec![
        json!(object.name()),
        json!(object.text("/spec/controller")),
        or_none(parameters),
        age_cell(object, now),
    ]
}

pub fn runtime_class(object: &Object, now: Timestamp) -> Vec<Value> {
    vec![json!(object.name()), json!(object.text("/handler")), age_cell(object, now)]
}

pub fn role(object: &Object, _now: Timestamp) -> Vec<Value> {
    vec![json!(object.name()), json!(object.text("/metadata/creationTimestamp"))]
}

pub fn role_binding(object: &Object, now: Timestamp) -> Vec<Value> {
    let subjects_of_kind = |kind: &str| {
        let subjects = object.list("/subjects").iter().filter(|subject| subject["kind"] == kind);
        let names = subjects.map(|subject| match subject["namespace"].as_str() {
            Some(namespace) => format!("{namespace}/{}", subject["name"].as_str().unwrap_or("")),
            None => subject["name"].as_str().unwrap_or("").to_string(),
        });
        json!(join(names))
    };

    vec![
        json!(object.name()),
        json!(format!("{}/{}", object.text("/roleRef/kind"), object.text("/roleRef/name"))),
        age_cell(object, now),
        subjects_of_kind("User"),
        subjects_of_kind("Group"),
        subjects_of_kind("ServiceAccount"),
    ]
}

pub fn priority_class(object: &Object, now: Timestamp) -> Vec<Value> {
    vec![
        json!(object.name()),
        json!(object.int("/value")),
        json!(object.0.get("globalDefault") == Some(&json!(true))),
        age_cell(object, now),
        json!(object.text("/preemptionPolicy")),
    ]
}

pub fn lease(object: &Object, now: Timestamp) -> Vec<Value> {
    vec![json!(object.name()), json!(object.text("/spec/holderIdentity")), age_cell(object, now)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_of_endpoints_is_cut() {
        let addresses: Vec<Value> = (1..=3).map(|last| json!({"ip": format!("10.0.0.{last}")})).collect();
        let subset = json!({"addresses": addresses, "ports": [{"port": 80}, {"port": 443}]});
        let object = Object(json!({"metadata": {"name": "a"}, "subsets": [subset]}));
        let cell = endpoints(&object, Timestamp::UNIX_EPOCH)[1].clone();
        assert_eq!(cell, "10.0.0.1:80,10.0.0.1:443,10.0.0.2:80 + 3 more...");
    }
}
