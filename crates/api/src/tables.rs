//! The table columns and cells that `get` prints for each kind.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::duration::{age, human};
use crate::kind::{Column, Kind};
use crate::object::Object;

pub(crate) mod admission;
pub(crate) mod inert;
pub(crate) mod policies;
pub(crate) mod rest;
pub(crate) mod signing_request;
pub mod storage;
pub(crate) mod workload;
pub use workload::{
    controller_revision, cron_job, daemon_set, deployment, job, pod, pod_status, replica_set, stateful_set,
};

const fn column(name: &'static str) -> Column {
    Column { name, format: "", kind: "string", wide: false }
}

const fn number(name: &'static str) -> Column {
    Column { name, format: "", kind: "integer", wide: false }
}

const fn flag(name: &'static str) -> Column {
    Column { name, format: "", kind: "boolean", wide: false }
}

const fn wide(name: &'static str) -> Column {
    Column { name, format: "", kind: "string", wide: true }
}

const NAME: Column = Column { name: "Name", format: "name", kind: "string", wide: false };
const AGE: Column = column("Age");

pub const NAMESPACE: &[Column] = &[NAME, column("Status"), AGE];
pub const NODE: &[Column] = &[
    NAME,
    column("Status"),
    column("Roles"),
    AGE,
    column("Version"),
    wide("Internal-IP"),
    wide("External-IP"),
    wide("OS-Image"),
    wide("Kernel-Version"),
    wide("Container-Runtime"),
];
pub const POD: &[Column] = &[
    NAME,
    column("Ready"),
    column("Status"),
    column("Restarts"),
    AGE,
    wide("IP"),
    wide("Node"),
    wide("Nominated Node"),
    wide("Readiness Gates"),
];
pub const SERVICE: &[Column] = &[
    NAME,
    column("Type"),
    column("Cluster-IP"),
    column("External-IP"),
    column("Port(s)"),
    AGE,
    wide("Selector"),
];
pub const CONFIG_MAP: &[Column] = &[NAME, number("Data"), AGE];
pub const EVENT: &[Column] = &[
    column("Last Seen"),
    column("Type"),
    column("Reason"),
    column("Object"),
    wide("Subobject"),
    wide("Source"),
    column("Message"),
    wide("First Seen"),
    wide("Count"),
    Column { name: "Name", format: "name", kind: "string", wide: true },
];
pub const DEPLOYMENT: &[Column] = &[
    NAME,
    column("Ready"),
    number("Up-to-date"),
    number("Available"),
    AGE,
    wide("Containers"),
    wide("Images"),
    wide("Selector"),
];
pub const REPLICA_SET: &[Column] = &[
    NAME,
    number("Desired"),
    number("Current"),
    number("Ready"),
    AGE,
    wide("Containers"),
    wide("Images"),
    wide("Selector"),
];
pub const POD_TEMPLATE: &[Column] = &[NAME, column("Containers"), column("Images"), column("Pod Labels")];
pub const JOB: &[Column] = &[
    NAME,
    column("Status"),
    column("Completions"),
    column("Duration"),
    AGE,
    wide("Containers"),
    wide("Images"),
    wide("Selector"),
];
pub const ENDPOINT_SLICE: &[Column] =
    &[NAME, column("AddressType"), column("Ports"), column("Endpoints"), AGE];
pub const NAME_AND_AGE: &[Column] = &[NAME, AGE];
pub const SECRET: &[Column] = &[NAME, column("Type"), number("Data"), AGE];
pub const CLAIM: &[Column] = &[
    NAME,
    column("Status"),
    column("Volume"),
    column("Capacity"),
    column("Access Modes"),
    column("StorageClass"),
    column("VolumeAttributesClass"),
    AGE,
    wide("VolumeMode"),
];
pub const VOLUME: &[Column] = &[
    NAME,
    column("Capacity"),
    column("Access Modes"),
    column("Reclaim Policy"),
    column("Status"),
    column("Claim"),
    column("StorageClass"),
    column("VolumeAttributesClass"),
    column("Reason"),
    AGE,
    wide("VolumeMode"),
];
pub const STORAGE_CLASS: &[Column] = &[
    NAME,
    column("Provisioner"),
    column("ReclaimPolicy"),
    column("VolumeBindingMode"),
    column("AllowVolumeExpansion"),
    AGE,
];
pub const CSI_DRIVER: &[Column] = &[
    NAME,
    flag("AttachRequired"),
    flag("PodInfoOnMount"),
    flag("StorageCapacity"),
    column("TokenRequests"),
    flag("RequiresRepublish"),
    column("Modes"),
    AGE,
];
pub const STATEFUL_SET: &[Column] = &[NAME, column("Ready"), AGE, wide("Containers"), wide("Images")];
pub const DAEMON_SET: &[Column] = &[
    NAME,
    number("Desired"),
    number("Current"),
    number("Ready"),
    number("Up-to-date"),
    number("Available"),
    column("Node Selector"),
    AGE,
    wide("Containers"),
    wide("Images"),
    wide("Selector"),
];
pub const CONTROLLER_REVISION: &[Column] = &[NAME, column("Controller"), number("Revision"), AGE];
pub const CRON_JOB: &[Column] = &[
    NAME,
    column("Schedule"),
    column("Timezone"),
    flag("Suspend"),
    number("Active"),
    column("Last Schedule"),
    AGE,
    wide("Containers"),
    wide("Images"),
    wide("Selector"),
];
pub const ENDPOINTS: &[Column] = &[NAME, column("Endpoints"), AGE];
pub const DISRUPTION_BUDGET: &[Column] =
    &[NAME, column("Min Available"), column("Max Unavailable"), number("Allowed Disruptions"), AGE];
pub const AUTOSCALER: &[Column] = &[
    NAME,
    column("Reference"),
    column("Targets"),
    column("MinPods"),
    column("MaxPods"),
    column("Replicas"),
    AGE,
];
pub const INGRESS: &[Column] =
    &[NAME, column("Class"), column("Hosts"), column("Address"), column("Ports"), AGE];
pub const INGRESS_CLASS: &[Column] = &[NAME, column("Controller"), column("Parameters"), AGE];
pub const RUNTIME_CLASS: &[Column] = &[NAME, column("Handler"), AGE];
pub const NETWORK_POLICY: &[Column] = &[NAME, column("Pod-Selector"), AGE];
pub const ROLE: &[Column] = &[NAME, Column { name: "Created At", format: "", kind: "date", wide: false }];
pub const ROLE_BINDING: &[Column] =
    &[NAME, column("Role"), AGE, wide("Users"), wide("Groups"), wide("ServiceAccounts")];
pub const PRIORITY_CLASS: &[Column] =
    &[NAME, number("Value"), flag("Global-Default"), AGE, column("PreemptionPolicy")];
pub const LEASE: &[Column] = &[NAME, column("Holder"), AGE];
pub const IMAGE: &[Column] =
    &[NAME, column("Reference"), column("Digest"), column("Size"), number("Holders"), AGE, wide("Hosts")];

pub const NETWORK: &[Column] = &[NAME, column("CIDR"), number("VNI"), AGE];
pub const ADDRESS_POOL: &[Column] = &[NAME, column("Addresses"), AGE];
pub const ISSUER: &[Column] = &[NAME, column("Server"), AGE, wide("Ready")];
pub const CERTIFICATE: &[Column] = &[NAME, column("Ready"), column("Secret"), AGE, wide("Status")];
pub const USER: &[Column] = &[NAME, column("Role"), AGE];
pub const REPOSITORY: &[Column] = &[NAME, column("Read by"), column("Written by"), AGE];

/// The column definitions of a kind's table.
pub fn definitions(kind: &Kind) -> Value {
    let columns = kind.columns.iter();
    columns
        .map(|c| {
            json!({"name": c.name, "type": c.kind, "format": c.format, "description": c.name, "priority": i32::from(c.wide)})
        })
        .collect()
}

/// Which part of the object a row carries (`includeObject` of the request).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Include {
    None,
    Metadata,
    Object,
}

/// A row of the table.
pub fn row(kind: &Kind, cells: Vec<Value>, object: &Object, include: Include) -> Value {
    let included_object = match include {
        Include::None => Value::Null,
        Include::Metadata => json!({
            "kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": object.0["metadata"],
        }),
        Include::Object => crate::conversion::in_version_of(kind, object.clone()).0,
    };

    json!({"cells": cells, "object": included_object})
}

/// A whole table.
pub fn table(definitions: Value, rows: Vec<Value>, metadata: Value) -> Value {
    json!({"kind": "Table", "apiVersion": "meta.k8s.io/v1", "metadata": metadata, "columnDefinitions": definitions, "rows": rows})
}

pub(crate) fn age_cell(object: &Object, now: Timestamp) -> Value {
    json!(age(object.0.pointer("/metadata/creationTimestamp").and_then(Value::as_str), now))
}

pub(crate) fn or_none(text: String) -> Value {
    json!(if text.is_empty() { "<none>".to_string() } else { text })
}

pub(crate) fn join(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(",")
}

/// Cells for kinds that have only the name and age columns.
pub fn name_and_age(object: &Object, now: Timestamp) -> Vec<Value> {
    vec![json!(object.name()), age_cell(object, now)]
}

pub fn namespace(object: &Object, now: Timestamp) -> Vec<Value> {
    let phase = object.text("/status/phase");
    vec![json!(object.name()), json!(if phase.is_empty() { "Active" } else { phase }), age_cell(object, now)]
}

pub fn node(object: &Object, now: Timestamp) -> Vec<Value> {
    let ready = object.list("/status/conditions").iter().find(|condition| condition["type"] == "Ready");
    let mut status = match ready.and_then(|condition| condition["status"].as_str()) {
        Some("True") if crate::fitness::start_failure(object).is_some() => {
            format!("Ready,{}", crate::fitness::CANNOT_START_PODS)
        }
        Some("True") => "Ready".to_string(),
        // The host still responds; only its agent is down.
        Some(_) if ready.is_some_and(|ready| ready["reason"] == "AgentAway") => {
            "NotReady,AgentAway".to_string()
        }
        Some("False") if let Some(cause) = crate::fitness::Cause::of(object) => {
            format!("NotReady,{}", cause.reason())
        }
        Some(_) => "NotReady".to_string(),
        None => "Unknown".to_string(),
    };

    if object.0.pointer("/spec/unschedulable") == Some(&json!(true)) {
        status.push_str(",SchedulingDisabled");
    }

    let address = |address_type: &str| {
        let entry = object.list("/status/addresses").iter().find(|address| address["type"] == address_type);
        or_none(entry.and_then(|address| address["address"].as_str()).unwrap_or("").to_string())
    };

    let role_prefix = "node-role.kubernetes.io/";
    let labels = object.labels().into_iter().flatten();
    let roles = join(labels.filter_map(|(key, _)| key.strip_prefix(role_prefix).map(String::from)));
    let info = |name: &str| or_none(object.text(&format!("/status/nodeInfo/{name}")).to_string());
    vec![
        json!(object.name()),
        json!(status),
        or_none(roles),
        age_cell(object, now),
        info("kubeletVersion"),
        address("InternalIP"),
        address("ExternalIP"),
        info("osImage"),
        info("kernelVersion"),
        info("containerRuntimeVersion"),
    ]
}

pub fn service(object: &Object, now: Timestamp) -> Vec<Value> {
    let ports = object.list("/spec/ports").iter().map(|port| {
        let node_port = port["nodePort"]
            .as_i64()
            .filter(|port| *port > 0)
            .map(|port| format!(":{port}"))
            .unwrap_or_default();
        format!("{}{node_port}/{}", port["port"], port["protocol"].as_str().unwrap_or("TCP"))
    });

    let kind = object.text("/spec/type");
    let assigned_addresses = object.list("/status/loadBalancer/ingress").iter();
    let assigned_addresses =
        assigned_addresses.filter_map(|ingress| ingress["ip"].as_str().or(ingress["hostname"].as_str()));
    let external_ips = object.list("/spec/externalIPs").iter().filter_map(Value::as_str);
    let external_address = match kind {
        "ExternalName" => object.text("/spec/externalName").to_string(),
        "LoadBalancer" => match join(assigned_addresses.chain(external_ips).map(String::from)) {
            list if list.is_empty() => "<pending>".into(),
            addresses => addresses,
        },
        _ => join(external_ips.map(String::from)),
    };

    vec![
        json!(object.name()),
        json!(kind),
        or_none(object.text("/spec/clusterIP").to_string()),
        or_none(external_address),
        or_none(join(ports)),
        age_cell(object, now),
        selector(object.0.pointer("/spec/selector")),
    ]
}

pub(crate) fn selector(labels: Option<&Value>) -> Value {
    let pairs = labels.and_then(Value::as_object).into_iter().flatten();
    or_none(join(pairs.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or("")))))
}

pub fn config_map(object: &Object, now: Timestamp) -> Vec<Value> {
    let count = |field: &str| object.0.get(field).and_then(Value::as_object).map_or(0, |map| map.len());
    vec![json!(object.name()), json!(count("data") + count("binaryData")), age_cell(object, now)]
}

/// Events that were written through events.k8s.io have other fields for their times, count and source.
pub fn event(object: &Object, now: Timestamp) -> Vec<Value> {
    let first_set =
        |pointers: &[&str]| pointers.iter().map(|pointer| object.text(pointer)).find(|text| !text.is_empty());
    let age_at = |pointers: &[&str]| json!(age(first_set(pointers), now));

    let mut target = object.text("/involvedObject/kind").to_lowercase();
    if let Some(name) = first_set(&["/involvedObject/name"]) {
        target = format!("{target}/{name}");
    }

    let component = first_set(&["/source/component", "/reportingComponent"]).unwrap_or("");
    let instance = first_set(&["/source/host", "/reportingInstance"]);
    vec![
        age_at(&["/series/lastObservedTime", "/lastTimestamp", "/firstTimestamp", "/eventTime"]),
        json!(object.text("/type")),
        json!(object.text("/reason")),
        json!(target),
        json!(object.text("/involvedObject/fieldPath")),
        json!(instance.map_or(component.into(), |instance| format!("{component}, {instance}"))),
        json!(object.text("/message").trim_end()),
        age_at(&["/firstTimestamp", "/eventTime"]),
        json!(object.int("/series/count").max(object.int("/count")).max(1).to_string()),
        json!(object.name()),
    ]
}

pub fn endpoint_slice(object: &Object, now: Timestamp) -> Vec<Value> {
    let ports =
        object.list("/ports").iter().filter_map(|port| port["port"].as_i64()).map(|port| port.to_string());
    let endpoints = object.list("/endpoints").iter();
    let addresses = endpoints.filter_map(|endpoint| endpoint["addresses"][0].as_str().map(String::from));
    let all_addresses: Vec<String> = addresses.collect();
    let hidden_count = all_addresses.len().saturating_sub(3);
    let mut text = all_addresses.iter().take(3).cloned().collect::<Vec<_>>().join(",");
    if hidden_count > 0 {
        text.push_str(&format!(" + {hidden_count} more..."));
    }

    let or_unset = |text: String| json!(if text.is_empty() { "<unset>".to_string() } else { text });
    vec![
        json!(object.name()),
        json!(object.text("/addressType")),
        or_unset(join(ports)),
        or_unset(text),
        age_cell(object, now),
    ]
}

pub fn image(object: &Object, now: Timestamp) -> Vec<Value> {
    let digest = object.text("/spec/digest");
    let holders = object.list("/status/holders");
    let hosts = join(holders.iter().filter_map(|holder| holder.as_str().map(String::from)));
    vec![
        json!(object.name()),
        json!(object.text("/spec/reference")),
        // `sha256:` and twelve digits.
        json!(digest.chars().take(19).collect::<String>()),
        json!(bytes(object.int("/spec/size"))),
        json!(holders.len()),
        age_cell(object, now),
        or_none(hosts),
    ]
}

pub fn network(object: &Object, now: Timestamp) -> Vec<Value> {
    vec![
        json!(object.name()),
        json!(object.text("/spec/cidr")),
        json!(object.int("/spec/vni")),
        age_cell(object, now),
    ]
}

pub fn address_pool(object: &Object, now: Timestamp) -> Vec<Value> {
    let addresses = object.list("/spec/addresses").iter().filter_map(|text| text.as_str().map(String::from));
    vec![json!(object.name()), or_none(join(addresses)), age_cell(object, now)]
}

pub fn issuer(object: &Object, now: Timestamp) -> Vec<Value> {
    let ready = json!(object.text("/status/conditions/0/status"));
    vec![json!(object.name()), json!(object.text("/spec/acme/server")), age_cell(object, now), ready]
}

pub fn certificate(object: &Object, now: Timestamp) -> Vec<Value> {
    let [ready, secret, status] =
        ["/status/conditions/0/status", "/spec/secretName", "/status/conditions/0/message"]
            .map(|path| json!(object.text(path)));
    vec![json!(object.name()), ready, secret, age_cell(object, now), status]
}

pub fn user(object: &Object, now: Timestamp) -> Vec<Value> {
    let role = if object.0["spec"]["administrator"] == true { "administrator" } else { "user" };
    vec![json!(object.name()), json!(role), age_cell(object, now)]
}

/// Shows who can read and write the repository in addition to its owner.
pub fn repository(object: &Object, now: Timestamp) -> Vec<Value> {
    let names = |list| join(object.list(list).iter().filter_map(|name| name.as_str().map(String::from)));
    let readers =
        if object.0["spec"]["public"] == true { "everybody".into() } else { names("/spec/readers") };
    vec![json!(object.name()), or_none(readers), or_none(names("/spec/writers")), age_cell(object, now)]
}

/// A human-readable size, in powers of 1000: `82.4MB`.
pub fn bytes(count: i64) -> String {
    let mut value = count as f64;
    for unit in ["B", "kB", "MB"] {
        if value < 1000.0 {
            return if unit == "B" { format!("{count}B") } else { format!("{value:.1}{unit}") };
        }
        value /= 1000.0;
    }

    format!("{value:.1}GB")
}

/// The human-readable duration between two RFC 3339 times; empty if one is missing.
pub(crate) fn format_span(from: &str, to: &str, now: Timestamp) -> String {
    let Ok(from) = from.parse::<Timestamp>() else { return String::new() };
    let to = to.parse::<Timestamp>().unwrap_or(now);
    human(to.as_second() - from.as_second())
}
