//! The `describe` layout for Nodes and Services, in kubectl's field order.
//!
//! It makes no requests: related objects are passed in.

use api::quantity::Quantity;
use api::typed::{Node, Pod};
use serde_json::Value;

use super::page::{Page, conditions, items, labels, name_and_namespace, pairs, plain, text_at, text_or};

/// `pods` are the node's pods that have not terminated.
pub fn node(object: &Value, pods: &[Value]) -> Page {
    let mut page = Page::default();
    name_and_namespace(&mut page, object);
    labels(&mut page, object);
    page.optional_field(0, "CreationTimestamp", &object["metadata"]["creationTimestamp"]);

    let taint = |taint: &Value| {
        let value = text_at(taint, "/value");
        let key = plain(&taint["key"]);
        let key = if value.is_empty() { key } else { format!("{key}={value}") };
        format!("{key}:{}", plain(&taint["effect"]))
    };

    page.list(0, "Taints", items(object, "/spec/taints").iter().map(taint).collect());
    page.field(0, "Unschedulable", (object["spec"]["unschedulable"] == true).to_string());

    conditions(
        &mut page,
        object,
        &[
            ("Type", "type"),
            ("Status", "status"),
            ("LastTransitionTime", "lastTransitionTime"),
            ("Reason", "reason"),
            ("Message", "message"),
        ],
    );

    page.heading(0, "Addresses");
    for address in items(object, "/status/addresses") {
        page.field(1, &plain(&address["type"]), plain(&address["address"]));
    }

    for (label, field) in [("Capacity", "capacity"), ("Allocatable", "allocatable")] {
        page.heading(0, label);
        map_fields(&mut page, &object["status"][field]);
    }

    page.heading(0, "System Info");
    map_fields(&mut page, &object["status"]["nodeInfo"]);
    page.optional_field(0, "PodCIDR", &object["spec"]["podCIDR"]);

    let requested = |pod: &Value, name: &str| {
        let containers = items(pod, "/spec/containers").iter();
        let requests: Vec<String> =
            containers.map(|container| plain(&container["resources"]["requests"][name])).collect();
        let requests: Vec<String> = requests.into_iter().filter(|text| !text.is_empty()).collect();
        if requests.is_empty() { "0".to_string() } else { requests.join("+") }
    };

    let row = |pod: &Value| {
        let namespace = text_at(pod, "/metadata/namespace");
        let name = text_at(pod, "/metadata/name");
        vec![namespace, name, text_at(pod, "/status/phase"), requested(pod, "cpu"), requested(pod, "memory")]
    };

    let rows: Vec<Vec<String>> = pods.iter().map(row).collect();
    let headers = ["Namespace", "Name", "Status", "CPU Requests", "Memory Requests"];
    page.table(0, &format!("Non-terminated Pods ({} in total)", pods.len()), &headers, &rows);
    page.table(0, "Allocated resources", &["Resource", "Requests"], &allocated(object, pods));

    page
}

/// The pods' total request of each resource of the node, as the scheduler counts it.
fn allocated(node: &Value, pods: &[Value]) -> Vec<Vec<String>> {
    let resources = Node::new(node).status().allocatable().iter().filter(|(name, _)| *name != "pods");
    let rows = resources.map(|(name, allocatable)| {
        let requests = pods.iter().map(|pod| api::resources::request(Pod::new(pod).spec(), name).0);
        let total = Quantity(requests.fold(0, i128::saturating_add));
        let percent = total.0.saturating_mul(100) / allocatable.quantity().unwrap_or_default().0.max(1);

        let text = match name {
            "memory" | "ephemeral-storage" if total.0 > 0 => {
                format!("{}Mi", (total.units() + (1 << 20) - 1) >> 20)
            }
            _ => total.to_string(),
        };

        vec![name.to_string(), format!("{text} ({percent}%)")]
    });

    rows.collect()
}

fn map_fields(page: &mut Page, map: &Value) {
    for (key, value) in map.as_object().into_iter().flatten() {
        page.optional_field(1, key, value);
    }
}

/// `slices` are the service's EndpointSlices.
pub fn service(object: &Value, slices: &[Value]) -> Page {
    let mut page = Page::default();
    name_and_namespace(&mut page, object);
    labels(&mut page, object);

    let selector = pairs(&object["spec"]["selector"]);
    page.field(0, "Selector", if selector.is_empty() { "<none>".into() } else { selector.join(",") });
    page.field(0, "Type", text_or(object, "/spec/type", "ClusterIP"));
    page.field(0, "IP", text_or(object, "/spec/clusterIP", "<none>"));

    for port in items(object, "/spec/ports") {
        let name = text_or(port, "/name", "<unset>");
        let protocol = text_or(port, "/protocol", "TCP");
        page.field(0, "Port", format!("{name}  {}/{protocol}", port["port"]));
        page.field(
            0,
            "TargetPort",
            format!("{}/{protocol}", text_or(port, "/targetPort", &port["port"].to_string())),
        );

        if port["nodePort"].as_i64().is_some_and(|number| number > 0) {
            page.field(0, "NodePort", format!("{name}  {}/{protocol}", port["nodePort"]));
        }

        page.field(0, "Endpoints", endpoints(slices, &port["name"]));
    }

    page.optional_field(0, "Session Affinity", &object["spec"]["sessionAffinity"]);
    page.optional_field(0, "External Traffic Policy", &object["spec"]["externalTrafficPolicy"]);
    page
}

/// The ready addresses, with the slices' ports: a named target port can differ between pods.
fn endpoints(slices: &[Value], name: &Value) -> String {
    let mut targets = Vec::new();
    for slice in slices {
        let has_name = |port: &&Value| text_at(port, "/name") == plain(name);
        let Some(port) = items(slice, "/ports").iter().find(has_name) else { continue };
        let ready =
            items(slice, "/endpoints").iter().filter(|endpoint| endpoint["conditions"]["ready"] != false);
        let addresses = ready.flat_map(|endpoint| items(endpoint, "/addresses"));
        targets.extend(addresses.map(|address| format!("{}:{}", plain(address), port["port"])));
    }

    targets.sort();
    match targets.len() {
        0 => "<none>".into(),
        1..=3 => targets.join(","),
        count => format!("{} + {} more...", targets[..3].join(","), count - 3),
    }
}
