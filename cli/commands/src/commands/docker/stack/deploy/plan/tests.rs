//! Tests what a deploy removes, and how its plan reads.

use docker_compat::stack::{Context, translate};

use super::*;

fn stack(services: Value) -> Stack {
    let context = Context {
        name: "s",
        node: Some("host1"),
        image: &|_| None,
        read: &|_| Ok(Vec::new()),
        existing: &[],
        replicated_size: None,
        read_shipment: None,
        reserves_devices: false,
        replicates_mounts: false,
        availability: Default::default(),
    };
    let project =
        json!({"services": services, "volumes": {"data": {}}, "secrets": {"key": {"file": "/key"}}});

    translate(project, &context).unwrap()
}

fn plain() -> Value {
    json!({"image": "app"})
}

fn writer() -> Value {
    json!({"image": "app", "volumes": [{"type": "volume", "source": "data", "target": "/data"}]})
}

fn plan(before: Value, after: Value) -> Plan {
    let before = stack(before);
    let owned: Vec<Object> = before.objects().skip(before.shared.len()).cloned().collect();

    Plan { removals: Removals::of(&stack(after), &owned), ..Plan::default() }
}

#[test]
fn deletions_come_first_and_unchanged_objects_last() {
    let database = json!({"image": "db", "secrets": [{"source": "key"}]});
    let after = json!({"api": plain(), "web": plain(), "worker": plain()});
    let mut plan = plan(json!({"db": database, "web": plain(), "api": plain()}), after.clone());

    let after = stack(after);
    for (service, change) in after.services.iter().zip([Change::Unchanged, Change::Restarts, Change::Created])
    {
        plan.add(&service.workload, change);
    }
    plan.note_open_images(&after, &["api"]);

    assert_eq!(plan.removals.services, ["db"]);
    assert_eq!(
        plan.lines(),
        [
            "deployment.apps/s-db deleted (dry run)",
            "secret/s-key deleted (dry run)",
            "deployment.apps/s-worker created (dry run)",
            "deployment.apps/s-web changed (dry run): its pods restart",
            "deployment.apps/s-api unchanged (dry run): its pods restart if the build or pull gives another image",
        ]
    );
}

#[test]
fn joined_service_counts_as_deleted() {
    let client = json!({"image": "app", "network_mode": "service:vpn"});
    let plan = plan(json!({"vpn": plain(), "client": client}), json!({"vpn": plain()}));

    assert_eq!(plan.removals.services, ["client"]);
    assert_eq!(plan.lines(), ["the container of service client deleted (dry run)"]);
}

#[test]
fn service_stops_first_only_if_another_takes_over_its_volume() {
    let split = plan(json!({"app": writer()}), json!({"app": plain(), "db": writer()}));
    assert_eq!(
        split.lines(),
        ["deployment.apps/s-app stopped first (dry run): service db takes over its volume s_data"]
    );

    for (before, after) in [
        (json!({"app": writer()}), json!({"app": writer(), "db": writer()})),
        (json!({"app": writer(), "db": writer()}), json!({"app": plain(), "db": writer()})),
    ] {
        assert_eq!(plan(before, after).lines(), [""; 0]);
    }
}

#[test]
fn only_a_new_template_restarts_pods() {
    let workload = |replicas: i64, image: &str| json!({"spec": {"replicas": replicas, "template": image}});
    let change = |before, after| Change::of(&Applied { before: Some(before), after });

    assert_eq!(change(workload(1, "a"), workload(1, "a")), Change::Unchanged);
    assert_eq!(change(workload(1, "a"), workload(2, "a")), Change::Changed);
    assert_eq!(change(workload(0, "a"), workload(0, "b")), Change::Changed);
    assert_eq!(change(workload(1, "a"), workload(1, "b")), Change::Restarts);
}
