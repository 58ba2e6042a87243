//! Tests that dead nodes, slow or rejected writes and leader changes never cause an extra pod.

use serde_json::json;

use super::fixture::Fixture;
use crate::{BatchResult, Control};

#[test]
fn pods_of_a_dead_node_are_replaced_once() {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    fixture.create_deployment("web", 6);
    fixture.converge();
    fixture.kill_node("b");
    let batches = fixture.plan();
    assert_eq!(batches.len(), 1);

    for batch in batches {
        assert!(fixture.apply(batch));
    }

    assert_eq!(fixture.pods_per_node(), [("a".to_string(), 3), ("c".to_string(), 3)].into());
    assert_eq!((fixture.list("Pod").len(), fixture.event_count("TaintManagerEviction")), (6, 2));

    fixture.settle();
    assert_eq!(fixture.active_pods().len(), 6);
}

#[test]
fn paused_eviction_keeps_pods_in_place_but_not_ready() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.create_deployment("web", 2);
    fixture.converge();
    fixture.eviction_paused = true;
    fixture.kill_node("b");
    fixture.settle();
    assert_eq!(fixture.pods_per_node().len(), 2);
    assert_eq!(fixture.get("Deployment", "web").unwrap().int("/status/readyReplicas"), 1);

    fixture.eviction_paused = false;
    fixture.settle();
    assert_eq!(fixture.pods_per_node(), [("a".to_string(), 2)].into());
}

#[test]
fn rescheduled_container_keeps_its_name() {
    let mut fixture = Fixture::new(&["a", "b"]);
    let annotations = json!({"skein.dev/container": "true", "skein.dev/reschedule": "true"});
    let spec = json!({"nodeName": "a", "containers": [{"name": "c", "image": "x:1"}]});
    fixture.create("Pod", json!({"metadata": {"name": "alone", "annotations": annotations}, "spec": spec}));
    fixture.converge();

    let old_pod = fixture.get("Pod", "alone").unwrap();
    fixture.kill_node("a");
    fixture.converge();
    let new_pod = fixture.get("Pod", "alone").unwrap();
    assert_eq!((old_pod.text("/spec/nodeName"), new_pod.text("/spec/nodeName")), ("a", "b"));
    assert_ne!(old_pod.uid(), new_pod.uid(), "the recovered node must not mistake the new pod for its own");
}

#[test]
fn pod_without_an_owner_stays_on_its_dead_node() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create(
        "Pod",
        json!({"metadata": {"name": "alone"}, "spec": {"containers": [{"name": "c", "image": "x:1"}]}}),
    );
    fixture.converge();
    fixture.kill_node("a");
    fixture.settle();

    let pod = fixture.get("Pod", "alone").unwrap();
    let ready = pod.list("/status/conditions").iter().find(|c| c["type"] == "Ready").unwrap().clone();
    assert_eq!((ready["status"].clone(), ready["reason"].clone()), (json!("False"), json!("NodeLost")));

    fixture.change("Pod", "alone", |pod| {
        pod.set(&["metadata", "deletionTimestamp"], json!("2027-01-01T00:00:00Z"))
    });
    fixture.settle();
    assert!(fixture.get("Pod", "alone").is_none());
}

#[test]
fn nothing_is_planned_twice_while_writes_are_in_flight() {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    fixture.create_deployment("web", 5);

    let batches = fixture.plan();
    for _ in 0..10 {
        fixture.millis += 100;
        assert!(fixture.plan().is_empty());
    }

    fixture.change("Deployment", "web", |web| web.set_annotation("touched", "yes"));
    assert!(fixture.plan().is_empty());

    for batch in batches {
        fixture.apply(batch);
    }

    fixture.converge();
    assert_eq!(fixture.list("Pod").len(), 5);
}

#[test]
fn unobserved_batch_is_not_planned_again() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("web", 3);

    let stale_view = fixture.view();
    let batches = fixture.plan();
    let epoch = fixture.epoch();
    for batch in batches {
        let raft_store::Outcome::Applied { revision, .. } = fixture.transact(batch.transaction, Some(epoch))
        else {
            panic!()
        };
        fixture.control.record_result(batch.id, BatchResult::Applied(revision));
    }

    let now = fixture.now();
    assert!(fixture.control.plan(&stale_view, now, false).is_empty());

    fixture.settle();
    assert_eq!(fixture.list("Pod").len(), 3);
}

#[test]
fn batch_with_an_unknown_outcome_takes_effect_once_whenever_it_is_applied() {
    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Arrival {
        BeforeTheRead,
        BeforeTheNewPlan,
        AfterTheNewPlan,
        Never,
    }

    for arrival in
        [Arrival::BeforeTheRead, Arrival::BeforeTheNewPlan, Arrival::AfterTheNewPlan, Arrival::Never]
    {
        let mut fixture = Fixture::new(&["a", "b"]);
        fixture.create_deployment("web", 4);

        let batch = fixture.plan().pop().unwrap();
        let arrive_at = |moment: Arrival, fixture: &mut Fixture| {
            if moment == arrival {
                fixture.transact(batch.transaction.clone(), Some(fixture.epoch()));
            }
        };

        arrive_at(Arrival::BeforeTheRead, &mut fixture);
        fixture.control.record_result(batch.id, BatchResult::Unknown(fixture.view().revision()));
        let new_plan = fixture.plan();
        assert_eq!(new_plan.is_empty(), arrival == Arrival::BeforeTheRead, "{arrival:?}");

        arrive_at(Arrival::BeforeTheNewPlan, &mut fixture);
        for batch in new_plan {
            assert_eq!(fixture.apply(batch), arrival != Arrival::BeforeTheNewPlan, "{arrival:?}");
        }

        arrive_at(Arrival::AfterTheNewPlan, &mut fixture);
        fixture.converge();
        assert_eq!(
            (fixture.list("Pod").len(), fixture.event_count("SuccessfulDelete")),
            (4, 0),
            "{arrival:?}"
        );
    }
}

#[test]
fn rejected_batch_is_replanned_from_the_new_state() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.create_deployment("web", 4);

    let batches = fixture.plan();
    fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(2)));

    for batch in batches {
        assert!(!fixture.apply(batch));
    }

    fixture.converge();
    assert_eq!(fixture.list("Pod").len(), 2);
}

#[test]
fn one_conflict_does_not_block_other_writes() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.create_deployment("one", 2);
    fixture.create_deployment("two", 2);

    let batches = fixture.plan();
    fixture.change("Deployment", "one", |one| one.set_annotation("touched", "1"));

    for batch in batches {
        fixture.apply(batch);
    }

    let batches = fixture.plan();
    assert_eq!(batches.len(), 2);

    fixture.change("Deployment", "one", |one| one.set_annotation("touched", "2"));
    let mut applied_count = 0;
    for batch in batches {
        applied_count += usize::from(fixture.apply(batch));
    }
    assert_eq!(applied_count, 1);

    fixture.converge();
    assert_eq!(fixture.list("Pod").len(), 4);
}

#[test]
fn batches_of_a_deposed_leader_are_rejected() {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    fixture.create_deployment("web", 3);
    fixture.converge();
    fixture.kill_node("a");

    // The old leader plans and stalls; the new leader, with a different seed, plans and commits.
    let mut old_leader =
        Control::new(&fixture.view(), 77, super::fixture::CA_CERTIFICATE, Default::default());
    let stale_batches = old_leader.plan(&fixture.view(), fixture.now(), false);
    assert!(!stale_batches.is_empty());

    fixture.converge();
    assert_eq!(fixture.list("Pod").len(), 3);

    // Even with a valid epoch, the compares would reject the batch.
    for batch in stale_batches {
        let stale_epoch = raft_store::Epoch(fixture.epoch().0 - 1);
        let outcome = fixture.transact(batch.transaction.clone(), Some(stale_epoch));
        assert!(matches!(outcome, raft_store::Outcome::StaleEpoch { .. }));

        let epoch = fixture.epoch();
        let outcome = fixture.transact(batch.transaction, Some(epoch));
        assert!(matches!(outcome, raft_store::Outcome::CompareFailed { .. }), "{outcome:?}");
    }

    fixture.converge();
    assert_eq!(fixture.list("Pod").len(), 3);
}

#[test]
fn reordered_batches_create_no_extra_pods() {
    for seed in 0..30 {
        let random = crate::step::Random::new(seed);
        let mut fixture = Fixture::new(&["a", "b", "c"]);
        fixture.create_deployment("web", 4);

        let mut in_flight = Vec::new();
        let mut desired_replicas = 4;
        for _ in 0..120 {
            in_flight.extend(fixture.plan());

            match random.next() % 6 {
                0 if desired_replicas < 9 => {
                    desired_replicas += 1;
                    fixture.change("Deployment", "web", |web| {
                        web.set(&["spec", "replicas"], json!(desired_replicas))
                    });
                }
                1 => fixture.run_nodes(),
                _ if !in_flight.is_empty() => {
                    let index = (random.next() % in_flight.len() as u64) as usize;
                    let batch = in_flight.swap_remove(index);
                    fixture.apply(batch);
                }
                _ => fixture.millis += 10,
            }

            assert!(fixture.active_pods().len() <= desired_replicas, "seed {seed}");
        }

        for batch in in_flight {
            fixture.apply(batch);
        }

        fixture.converge();
        assert_eq!(fixture.list("Pod").len(), desired_replicas, "seed {seed}");
    }
}

fn remove_finalizers(pod: &mut api::Object) {
    pod.metadata_mut().remove("finalizers");
}

fn add_finalizer_to_pod_on(fixture: &mut Fixture, node: &str) -> String {
    let on_node = |pod: &api::Object| pod.text("/spec/nodeName") == node;
    let name = fixture.active_pods().iter().find(|pod| on_node(pod)).unwrap().name().to_string();
    fixture.change("Pod", &name, |pod| pod.set(&["metadata", "finalizers"], json!(["example.com/wait"])));
    name
}

#[test]
fn finalizer_keeps_a_replaced_pod_of_a_dead_node() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.create_deployment("web", 4);
    fixture.converge();

    let pod_name = add_finalizer_to_pod_on(&mut fixture, "b");
    fixture.kill_node("b");
    fixture.settle();
    assert_eq!(fixture.pods_per_node(), [("a".to_string(), 4)].into(), "the pod is replaced immediately");
    assert!(fixture.get("Pod", &pod_name).unwrap().is_deleting());
    assert_eq!(fixture.list("Pod").len(), 5);
    assert_eq!(fixture.event_count("TaintManagerEviction"), 2);

    fixture.advance(120);
    assert!(fixture.get("Pod", &pod_name).is_some(), "only the finalizer's owner removes it");

    fixture.change("Pod", &pod_name, remove_finalizers);
    fixture.settle();
    assert!(fixture.get("Pod", &pod_name).is_none());
    assert_eq!(fixture.list("Pod").len(), 4);
}

#[test]
fn finalizer_keeps_a_terminating_ownerless_pod() {
    let mut fixture = Fixture::new(&["a"]);
    let body =
        json!({"metadata": {"name": "alone"}, "spec": {"containers": [{"name": "c", "image": "x:1"}]}});
    fixture.create("Pod", body);
    fixture.converge();

    fixture.change("Pod", "alone", |pod| {
        pod.set(&["metadata", "finalizers"], json!(["example.com/wait"]));
        pod.set(&["metadata", "deletionTimestamp"], json!("2027-01-01T00:00:00Z"));
    });
    fixture.kill_node("a");
    fixture.settle();
    assert!(fixture.get("Pod", "alone").is_some());

    fixture.change("Pod", "alone", remove_finalizers);
    fixture.settle();
    assert!(fixture.get("Pod", "alone").is_none());
}

#[test]
fn finalizer_keeps_a_replaced_job_pod() {
    let mut fixture = Fixture::new(&["a", "b"]);
    let template = json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]}});
    fixture.create(
        "Job",
        json!({"metadata": {"name": "j"}, "spec": {"completions": 2, "parallelism": 2, "template": template}}),
    );
    fixture.converge();

    let pod_name = add_finalizer_to_pod_on(&mut fixture, "b");
    fixture.kill_node("b");
    fixture.settle();
    assert_eq!(fixture.pods_per_node(), [("a".to_string(), 2)].into());
    assert!(fixture.get("Pod", &pod_name).unwrap().is_deleting());

    fixture.change("Pod", &pod_name, remove_finalizers);
    fixture.settle();
    assert_eq!(fixture.list("Pod").len(), 2);
}

fn transaction_bytes(transaction: &raft_store::Transaction) -> usize {
    let keys: usize = transaction.compares.iter().map(|compare| compare.key.0.len()).sum();
    let ops = transaction.ops.iter().map(|op| match op {
        raft_store::Op::Put { key, value } | raft_store::Op::PutFor { key, value, .. } => {
            key.0.len() + value.0.len()
        }
        raft_store::Op::Delete { key } => key.0.len(),
    });

    keys + ops.sum::<usize>()
}

fn large_pod(index: usize) -> serde_json::Value {
    let argument = "x".repeat(100_000);
    let container = json!({"name": "c", "image": "x:1", "args": [argument]});
    json!({"metadata": {"name": format!("p{index}"), "labels": {"app": "fat"}}, "spec": {"containers": [container]}})
}

#[test]
fn batches_are_limited_in_bytes() {
    let mut fixture = Fixture::new(&["a", "b"]);
    for index in 0..60 {
        fixture.create("Pod", large_pod(index));
    }

    let mut rounds = 0;
    loop {
        let batches = fixture.plan();
        if batches.is_empty() {
            break;
        }

        rounds += 1;
        assert!(rounds < 100);

        for batch in batches {
            assert!(
                transaction_bytes(&batch.transaction) <= 2 << 20,
                "{}",
                transaction_bytes(&batch.transaction)
            );
            assert!(fixture.apply(batch));
        }
    }

    assert_eq!(fixture.pods_per_node().values().sum::<usize>(), 60);
    assert_eq!(fixture.pods_per_node().len(), 2, "all pods are scheduled: {:?}", fixture.pods_per_node());
}

#[test]
fn large_pods_stay_below_the_command_size_limit() {
    let mut fixture = Fixture::new(&["a", "b"]);
    let spec = large_pod(0)["spec"].clone();
    fixture.create(
        "Deployment",
        json!({
            "metadata": {"name": "fat"},
            "spec": {"replicas": 80, "selector": {"matchLabels": {"app": "fat"}},
                "template": {"metadata": {"labels": {"app": "fat"}}, "spec": spec}},
        }),
    );

    for _ in 0..200 {
        let batches = fixture.plan();
        for batch in batches {
            assert!(
                transaction_bytes(&batch.transaction) <= 3 << 20,
                "{}",
                transaction_bytes(&batch.transaction)
            );
            assert!(fixture.apply(batch));
        }
    }

    assert_eq!(fixture.active_pods().len(), 80);
}

#[test]
fn large_dependents_are_orphaned_in_steps() {
    let mut fixture = Fixture::new(&["a"]);
    let owner = fixture.create("ConfigMap", json!({"metadata": {"name": "owner"}}));
    let reference = json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": owner.uid()}]);
    for index in 0..40 {
        let data = json!({"k": "x".repeat(200_000)});
        fixture.create(
            "ConfigMap",
            json!({"metadata": {"name": format!("c{index}"), "ownerReferences": reference}, "data": data}),
        );
    }

    fixture.settle();
    fixture.delete("ConfigMap", "owner", Some("orphan"));

    for _ in 0..100 {
        for batch in fixture.plan() {
            assert!(
                transaction_bytes(&batch.transaction) <= 2 << 20,
                "{}",
                transaction_bytes(&batch.transaction)
            );
            assert!(fixture.apply(batch));
        }
    }

    assert_eq!(fixture.list("ConfigMap").len(), 40 + 1, "only the owner is deleted");
    assert!(fixture.list("ConfigMap").iter().all(|map| map.list("/metadata/ownerReferences").is_empty()));
}
