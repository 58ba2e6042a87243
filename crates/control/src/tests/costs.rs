//! Bounds on the leader's work and memory. They count reconciliations and allocations, which do not depend on the
//! machine.

use serde_json::json;

use super::fixture::Fixture;

const DEPLOYMENTS: usize = 4;

/// Four nodes, and four Deployments with a Service each.
fn cluster(replicas: usize) -> Fixture {
    let mut fixture = Fixture::new(&["a", "b", "c", "d"]);
    for number in 0..DEPLOYMENTS {
        let name = format!("app-{number}");
        let spec = json!({"selector": {"app": name}, "ports": [{"port": 80}]});
        fixture.create("Service", json!({"metadata": {"name": name}, "spec": spec}));
        fixture.create_deployment(&name, replicas as i64);
    }

    fixture.converge();
    fixture.advance(5);
    assert_eq!(fixture.active_pods().len(), DEPLOYMENTS * replicas);
    fixture
}

fn decoded_pods(fixture: &Fixture) -> usize {
    let objects = fixture.control.cache.all_objects();
    objects.filter(|(_, cached)| cached.pod.is_some() && cached.is_decoded()).count()
}

/// What it takes to process the changes so far, which must require no write.
#[derive(Debug, PartialEq, Eq)]
struct Cost {
    reconciliations: u64,
    allocations: u64,
}

fn cost_of_round(fixture: &mut Fixture) -> Cost {
    let reconciliations_before = fixture.control.reconciliations();
    let allocations = allocation_counter::measure(|| assert!(fixture.plan().is_empty()));

    Cost {
        reconciliations: fixture.control.reconciliations() - reconciliations_before,
        allocations: allocations.count_total,
    }
}

#[test]
fn node_change_that_no_controller_reads_causes_no_reconciliation() {
    let mut fixture = cluster(10);
    fixture.change("Node", "a", |node| {
        node.set_annotation("example.com/note", "changed");
        node.set(&["status", "images"], json!([{"names": ["web:1"], "sizeBytes": 1}]));
    });

    assert_eq!(cost_of_round(&mut fixture).reconciliations, 0);
}

#[test]
fn status_update_of_a_healthy_node_costs_the_same_with_any_number_of_pods() {
    let [few, many] = [4, 40].map(|replicas| {
        let mut fixture = cluster(replicas);
        fixture.change("Node", "a", |node| node.set_annotation("skein.dev/fenced-pods", "{}"));
        cost_of_round(&mut fixture)
    });

    assert!(few.reconciliations > 0);
    assert_eq!(few, many);
}

#[test]
fn new_leader_needs_few_allocations_and_little_memory_for_each_pod() {
    let [few, many] = [10, 60].map(|replicas| {
        let mut fixture = cluster(replicas);
        fixture.control = Fixture::new(&[]).control;

        let allocations = allocation_counter::measure(|| {
            fixture.restart_controllers();
            assert!(fixture.plan().is_empty());
            assert_eq!(decoded_pods(&fixture), 0);

            // The EndpointSlices are freed once they are unused.
            fixture.advance_idle(60);
        });

        (fixture.control.reconciliations(), allocations)
    });

    let added_pods = DEPLOYMENTS as u64 * 50;
    let reconciliations = (many.0 - few.0) / added_pods;
    let allocations = (many.1.count_total - few.1.count_total) / added_pods;
    let bytes = (many.1.bytes_current - few.1.bytes_current) / added_pods as i64;

    println!("for each pod: {reconciliations} reconciliations, {allocations} allocations, {bytes} bytes");
    assert!(reconciliations <= 1 && allocations <= 300 && bytes <= 1_500);
}

#[test]
fn creating_and_scheduling_a_pod_needs_few_allocations() {
    let mut fixture = cluster(1);
    fixture.change("Deployment", "app-0", |app| app.set(&["spec", "replicas"], json!(201)));

    let mut allocations = 0;
    loop {
        let mut batches = Vec::new();
        allocations += allocation_counter::measure(|| batches = fixture.plan()).count_total;

        if let Some(at) =
            fixture.control.next_wake().filter(|at| batches.is_empty() && *at < fixture.millis + 100)
        {
            fixture.millis = at;
        } else if batches.is_empty() {
            break;
        }

        for batch in batches {
            assert!(fixture.apply(batch));
        }
    }

    assert_eq!(fixture.active_pods().len(), 200 + DEPLOYMENTS);
    println!("{} allocations for each pod", allocations / 200);
    assert!(allocations / 200 <= 1_000);
}

#[test]
fn pods_stay_decoded_only_while_a_controller_reads_them() {
    let mut fixture = cluster(10);
    fixture.advance_idle(60);
    assert_eq!(decoded_pods(&fixture), 0);

    // Taints are compared with the tolerations of the node's pods.
    let tolerate = |pod: &mut api::Object| pod.set(&["spec", "tolerations"], json!([{"operator": "Exists"}]));
    for pod in fixture.active_pods() {
        fixture.change("Pod", pod.name(), tolerate);
    }
    fixture.change("Node", "a", |node| {
        node.set(&["spec", "taints"], json!([{"key": "example.com/drill", "effect": "NoExecute"}]));
    });
    fixture.settle();
    assert_eq!(decoded_pods(&fixture), fixture.pods_per_node()["a"]);

    fixture.advance_idle(60);
    assert_eq!(decoded_pods(&fixture), 0);
}
