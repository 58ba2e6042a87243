//! Tests rolling updates, rollbacks and paused Deployments.

use serde_json::json;

use super::fixture::{DAYS_TO_1970, Fixture, deployment};
use crate::step::Random;

fn set_image(fixture: &mut Fixture, image: &str) {
    fixture.change("Deployment", "web", |web| {
        web.0["spec"]["template"]["spec"]["containers"][0]["image"] = json!(image)
    });
}

fn images(fixture: &Fixture) -> Vec<String> {
    fixture
        .active_pods()
        .iter()
        .map(|pod| pod.list("/spec/containers")[0]["image"].as_str().unwrap().to_string())
        .collect()
}

fn count_ready(fixture: &Fixture) -> usize {
    let is_ready = |pod: &&api::Object| {
        pod.list("/status/conditions").iter().any(|c| c["type"] == "Ready" && c["status"] == "True")
    };
    fixture.active_pods().iter().filter(is_ready).count()
}

/// Applies one random event: a pod becomes ready, or a terminating pod is removed.
fn random_event(fixture: &mut Fixture, random: &Random) {
    let pods = fixture.list("Pod");
    if pods.is_empty() {
        return;
    }

    let pod = &pods[(random.next() % pods.len() as u64) as usize];
    if pod.is_deleting() {
        fixture.remove(pod);
    } else if !pod.text("/spec/nodeName").is_empty() {
        fixture.set_pod_status(pod, "Running", true);
    }
}

#[test]
fn rolling_update_respects_its_bounds() {
    for seed in 0..40 {
        let random = Random::new(seed);
        let replicas = 1 + (seed % 7) as i64;
        let surge = (seed % 3) as i64;
        let unavailable = ((seed / 3) % 3) as i64;
        let unavailable = if surge == 0 { unavailable.max(1) } else { unavailable };

        let mut fixture = Fixture::new(&["a", "b", "c"]);
        let mut body = deployment("web", replicas);
        body["spec"]["strategy"] = json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}});
        fixture.create("Deployment", body);
        fixture.converge();
        set_image(&mut fixture, "nginx:2");

        for round in 0..120 {
            for batch in fixture.plan() {
                fixture.apply(batch);
            }

            let total = fixture.active_pods().len() as i64;
            let ready_count = count_ready(&fixture) as i64;
            assert!(total <= replicas + surge, "seed {seed} round {round}: {total} pods");
            assert!(ready_count >= replicas - unavailable, "seed {seed} round {round}: {ready_count} ready");

            random_event(&mut fixture, &random);
        }

        fixture.converge();
        assert_eq!(images(&fixture), vec!["nginx:2"; replicas as usize], "seed {seed}");
    }
}

#[test]
fn rollback_reuses_the_old_replica_set() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("web", 2);
    fixture.converge();

    let first_set_name = fixture.list("ReplicaSet")[0].name().to_string();
    set_image(&mut fixture, "nginx:2");
    fixture.converge();
    assert_eq!(fixture.list("ReplicaSet").len(), 2);

    set_image(&mut fixture, "nginx:1");
    fixture.converge();
    assert_eq!(fixture.list("ReplicaSet").len(), 2);

    let set = fixture.get("ReplicaSet", &first_set_name).unwrap();
    assert_eq!(
        (set.int("/spec/replicas"), set.annotation("deployment.kubernetes.io/revision")),
        (2, Some("3"))
    );
    assert_eq!(
        fixture.get("Deployment", "web").unwrap().annotation("deployment.kubernetes.io/revision"),
        Some("3")
    );
}

#[test]
fn equivalent_template_does_not_roll_out() {
    for (kind, history) in [("Deployment", "ReplicaSet"), ("StatefulSet", "ControllerRevision")] {
        let mut fixture = Fixture::new(&["a"]);
        let mut manifest = super::fixture::deployment("web", 1);
        manifest["spec"]["template"]["spec"]["containers"][0]["resources"] =
            json!({"requests": {"cpu": "0.1"}});

        let type_name = super::fixture::kind(kind).type_name;
        let mut legacy_manifest = manifest.clone();
        api::defaults::apply_legacy(type_name, &mut legacy_manifest);
        fixture.create(kind, legacy_manifest);
        fixture.converge();

        let pods = fixture.active_pods();
        api::canonical::apply(type_name, &mut manifest);
        fixture
            .change(kind, "web", |set| set.set(&["spec", "template"], manifest["spec"]["template"].take()));
        fixture.converge();
        assert_eq!((fixture.list(history).len(), fixture.active_pods()), (1, pods), "{kind}");
    }
}

#[test]
fn replica_sets_beyond_the_history_limit_are_pruned() {
    let mut fixture = Fixture::new(&["a"]);
    let mut body = deployment("web", 1);
    body["spec"]["revisionHistoryLimit"] = json!(2);
    fixture.create("Deployment", body);

    for version in 2..7 {
        fixture.converge();
        set_image(&mut fixture, &format!("nginx:{version}"));
    }

    fixture.converge();
    assert_eq!(fixture.list("ReplicaSet").len(), 3);
}

#[test]
fn recreate_waits_until_the_old_pods_are_gone() {
    let mut fixture = Fixture::new(&["a"]);
    let mut body = deployment("web", 2);
    body["spec"]["strategy"] = json!({"type": "Recreate"});
    fixture.create("Deployment", body);
    fixture.converge();
    set_image(&mut fixture, "nginx:2");
    fixture.settle();
    assert_eq!((fixture.active_pods().len(), fixture.list("Pod").len()), (0, 2));

    fixture.run_nodes();
    fixture.settle();
    assert_eq!(images(&fixture), ["nginx:2", "nginx:2"]);
}

#[test]
fn paused_deployment_scales_but_does_not_roll_out() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("web", 2);
    fixture.converge();
    fixture.change("Deployment", "web", |web| web.set(&["spec", "paused"], json!(true)));
    set_image(&mut fixture, "nginx:2");
    fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(3)));
    fixture.converge();
    assert_eq!(images(&fixture), ["nginx:1"; 3]);

    fixture.change("Deployment", "web", |web| web.set(&["spec", "paused"], json!(false)));
    fixture.converge();
    assert_eq!(images(&fixture), ["nginx:2"; 3]);
}

#[test]
fn stalled_rollout_reports_its_deadline_once() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("web", 2);
    fixture.converge();
    set_image(&mut fixture, "nginx:2");
    fixture.advance(590);
    let progressing =
        |fixture: &Fixture| fixture.get("Deployment", "web").unwrap().list("/status/conditions")[1].clone();
    assert_eq!(progressing(&fixture)["reason"], "ReplicaSetUpdated");

    fixture.advance(20);
    assert_eq!(
        (progressing(&fixture)["reason"].clone(), progressing(&fixture)["status"].clone()),
        (json!("ProgressDeadlineExceeded"), json!("False"))
    );

    let revision = fixture.view().revision();
    fixture.advance(3_000);
    assert_eq!(fixture.view().revision(), revision);

    fixture.converge();
    assert_eq!(progressing(&fixture)["reason"], "NewReplicaSetAvailable");
}

#[test]
fn min_ready_seconds_delay_availability() {
    let mut fixture = Fixture::new(&["a"]);
    let mut body = deployment("web", 1);
    body["spec"]["minReadySeconds"] = json!(10);
    fixture.create("Deployment", body);
    fixture.converge();
    assert_eq!(fixture.get("Deployment", "web").unwrap().int("/status/availableReplicas"), 0);

    fixture.advance(11);
    assert_eq!(fixture.get("Deployment", "web").unwrap().int("/status/availableReplicas"), 1);
}

#[test]
fn recreate_is_available_only_with_all_replicas() {
    let mut fixture = Fixture::new(&["a"]);
    let mut body = deployment("web", 2);
    body["spec"]["strategy"] = json!({"type": "Recreate"});
    fixture.create("Deployment", body);
    fixture.settle();

    let is_available = |fixture: &Fixture| {
        let web = fixture.get("Deployment", "web").unwrap();
        let available_condition =
            web.list("/status/conditions").iter().find(|condition| condition["type"] == "Available");
        available_condition.unwrap()["status"] == "True"
    };
    assert!(!is_available(&fixture));

    let first_pod = fixture.active_pods()[0].clone();
    fixture.set_pod_status(&first_pod, "Running", true);
    fixture.settle();
    assert!(!is_available(&fixture));

    fixture.converge();
    assert!(is_available(&fixture));
}

fn replica_set_sizes(fixture: &Fixture) -> Vec<i64> {
    let mut sets = fixture.list("ReplicaSet");
    sets.sort_by_key(|set| set.annotation("deployment.kubernetes.io/revision").unwrap().to_string());
    sets.iter().map(|set| set.int("/spec/replicas")).collect()
}

#[test]
fn paused_partial_rollout_is_scaled_proportionally() {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    let mut body = deployment("web", 10);
    body["spec"]["strategy"] =
        json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 3, "maxUnavailable": 2}});
    fixture.create("Deployment", body);
    fixture.converge();

    set_image(&mut fixture, "nginx:2");
    fixture.settle();
    assert_eq!(replica_set_sizes(&fixture), [8, 5]);

    fixture.change("Deployment", "web", |web| web.set(&["spec", "paused"], json!(true)));
    fixture.settle();
    assert_eq!(replica_set_sizes(&fixture), [8, 5]);

    for (replicas, expected) in [(15, [11, 7]), (5, [5, 3]), (0, [0, 0])] {
        fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(replicas)));
        fixture.converge();
        assert_eq!(replica_set_sizes(&fixture), expected, "{replicas}");
    }
}

#[test]
fn late_change_cause_is_copied_to_the_replica_set() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("web", 1);
    fixture.converge();
    fixture.change("Deployment", "web", |web| web.set_annotation("kubernetes.io/change-cause", "because"));
    fixture.settle();
    let sets = fixture.list("ReplicaSet");
    assert_eq!((sets.len(), sets[0].annotation("kubernetes.io/change-cause")), (1, Some("because")));
    assert_eq!(fixture.settle(), 0);
}

#[test]
fn briefly_ready_pod_does_not_advance_the_rollout() {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    fixture.create("Deployment", deployment("web", 4));
    fixture.converge();
    set_image(&mut fixture, "ends-at-once:1");

    for _ in 0..20 {
        fixture.settle();
        let has_new_image = |pod: &api::Object| pod.list("/spec/containers")[0]["image"] == "ends-at-once:1";
        let is_scheduled = |pod: &api::Object| !pod.text("/spec/nodeName").is_empty();
        let new_pods: Vec<_> =
            fixture.active_pods().into_iter().filter(|pod| has_new_image(pod) && is_scheduled(pod)).collect();
        for pod in &new_pods {
            fixture.set_pod_status(pod, "Running", true);
        }

        fixture.settle();
        for pod in &new_pods {
            fixture.set_pod_status(pod, "Running", false);
        }

        for pod in fixture.list("Pod").iter().filter(|pod| pod.is_deleting()) {
            fixture.remove(pod);
        }

        fixture.advance(10);
        assert!(count_ready(&fixture) >= 3, "at most one of four pods is unavailable");
    }
}

fn with_rolling_deployment(replicas: i64, surge: i64, unavailable: i64) -> Fixture {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    let mut body = deployment("web", replicas);
    body["spec"]["strategy"] =
        json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}});
    fixture.create("Deployment", body);
    fixture.converge();

    fixture
}

fn set_spec_field(fixture: &mut Fixture, field: &str, value: serde_json::Value) {
    fixture.change("Deployment", "web", |web| web.set(&["spec", field], value));
}

#[test]
fn raising_min_ready_seconds_does_not_delete_serving_pods() {
    for (replicas, is_one_edit) in [(1, true), (1, false), (3, true), (3, false)] {
        let mut fixture = with_rolling_deployment(replicas, 1, 0);
        set_spec_field(&mut fixture, "minReadySeconds", json!(600));

        if !is_one_edit {
            fixture.settle();
        }

        for version in 1..5 {
            let image = format!("broken:{version}");
            set_image(&mut fixture, &image);
            fixture.settle();
            assert_eq!(count_ready(&fixture) as i64, replicas);
            assert_eq!(
                images(&fixture).iter().filter(|pod_image| **pod_image != "nginx:1").collect::<Vec<_>>(),
                [&image]
            );
        }

        let available = fixture.get("Deployment", "web").unwrap().int("/status/availableReplicas");
        assert_eq!(
            available,
            if is_one_edit { replicas } else { 0 },
            "each ReplicaSet uses its own minReadySeconds"
        );
    }
}

#[test]
fn stuck_rollout_is_scaled_proportionally() {
    let mut fixture = with_rolling_deployment(10, 3, 2);
    set_image(&mut fixture, "broken:1");
    fixture.settle();
    assert_eq!(replica_set_sizes(&fixture), [8, 5]);

    set_spec_field(&mut fixture, "replicas", json!(30));
    fixture.settle();
    assert_eq!(replica_set_sizes(&fixture), [20, 13]);
    assert_eq!(fixture.settle(), 0);
}

/// One random edit. Restoring an earlier image is equivalent to `rollout undo`.
fn random_edit(fixture: &mut Fixture, random: &Random, may_scale: bool) {
    let pick = |count: u64| random.next() % count;
    match pick(8) {
        0 | 1 => set_image(fixture, &format!("nginx:{}", pick(3))),
        2 | 3 => set_image(fixture, &format!("broken:{}", pick(3))),
        4 => set_spec_field(fixture, "minReadySeconds", json!([0, 5, 600][pick(3) as usize])),
        5 if may_scale => set_spec_field(fixture, "replicas", json!(pick(12))),
        5 | 6 => {
            let surge = [json!(0), json!(1), json!(4), json!("50%")][pick(4) as usize].clone();
            let unavailable =
                [json!(0), json!(0), json!(2), json!("25%"), json!("90%")][pick(5) as usize].clone();
            let bounds = json!({"maxSurge": surge, "maxUnavailable": unavailable});
            set_spec_field(fixture, "strategy", json!({"type": "RollingUpdate", "rollingUpdate": bounds}));
        }
        _ => set_spec_field(fixture, "paused", json!(pick(3) == 0)),
    }
}

/// Replicas minus `maxUnavailable`, which is 1 if both bounds are 0.
fn min_available(fixture: &Fixture) -> usize {
    let web = fixture.get("Deployment", "web").unwrap();
    let replicas = web.int("/spec/replicas");
    let pod_count = |field: &str, rounding: i64| {
        let value = &web.0["spec"]["strategy"]["rollingUpdate"][field];
        let percent = value.as_str().map(|text| text.trim_end_matches('%').parse::<i64>().unwrap());
        percent.map_or_else(|| value.as_i64().unwrap(), |percent| (percent * replicas + rounding) / 100)
    };

    let unavailable = pod_count("maxUnavailable", 0).max(i64::from(pod_count("maxSurge", 99) == 0));
    (replicas - unavailable).max(0) as usize
}

/// Names of the active pods that have been ready for the `minReadySeconds` of their set, or of the Deployment for the current set.
fn available(fixture: &Fixture) -> Vec<String> {
    const IMAGE: &str = "/spec/template/spec/containers/0/image";

    let web = fixture.get("Deployment", "web").unwrap();
    let sets = fixture.list("ReplicaSet");
    let is_available = |pod: &api::Object| {
        let set = sets.iter().find(|set| pod.controller_uid() == Some(set.uid())).unwrap();
        let source = if set.text(IMAGE) == web.text(IMAGE) { &web } else { set };
        let seconds = source.int("/spec/minReadySeconds");
        let ready_since = crate::pod::PodInfo::read(pod).ready_since;
        ready_since.is_some_and(|since| fixture.now().wall.duration_since(since).as_secs() >= seconds)
    };

    fixture.active_pods().into_iter().filter(is_available).map(|pod| pod.name().to_string()).collect()
}

#[test]
fn no_sequence_of_edits_violates_max_unavailable() {
    for seed in 0..20 {
        let random = Random::new(seed);
        let may_scale = seed % 3 > 0;
        let mut fixture = with_rolling_deployment(1 + (seed % 8) as i64, 1, 0);
        for round in 0..60 {
            for _ in 0..random.next() % 3 {
                random_edit(&mut fixture, &random, may_scale);
            }

            let ready_before = count_ready(&fixture);
            let available_before = available(&fixture);
            for batch in fixture.plan() {
                fixture.apply(batch);
                let ready_count = count_ready(&fixture);
                let min_available = min_available(&fixture);
                assert!(
                    ready_count >= min_available.min(ready_before),
                    "seed {seed} round {round}: {ready_count} ready, {min_available} needed"
                );

                let still_active = fixture
                    .active_pods()
                    .iter()
                    .filter(|pod| available_before.iter().any(|name| name == pod.name()))
                    .count();
                assert!(
                    still_active >= min_available.min(available_before.len()),
                    "seed {seed} round {round}"
                );
            }

            for pod in &fixture.list("Pod") {
                if !random.next().is_multiple_of(2) {
                    continue;
                }

                let is_starting =
                    pod.text("/status/phase") == "Pending" && !pod.text("/spec/nodeName").is_empty();
                if pod.is_deleting() {
                    fixture.remove(pod);
                } else if is_starting {
                    fixture.set_pod_status(
                        pod,
                        "Running",
                        pod.text("/spec/containers/0/image").starts_with("nginx"),
                    );
                }
            }

            fixture.millis += [1_000, 3_000, 10_000, 400_000][random.next() as usize % 4];
            if random.next().is_multiple_of(10) {
                fixture.new_leader();
            }
        }

        // Whatever the edits were, a last rollout must finish.
        for (field, value) in [("paused", json!(false)), ("minReadySeconds", json!(0))] {
            set_spec_field(&mut fixture, field, value);
        }

        set_image(&mut fixture, "nginx:last");
        fixture.converge();

        // Old sets keep their own `minReadySeconds`.
        fixture.advance(600);
        fixture.converge();
        let replicas = fixture.get("Deployment", "web").unwrap().int("/spec/replicas");
        assert_eq!(
            images(&fixture),
            vec!["nginx:last"; replicas as usize],
            "seed {seed}: the rollout finishes"
        );
    }
}

#[test]
fn progress_deadline_restarts_after_a_clock_fix() {
    for days in [DAYS_TO_1970, 400] {
        let mut fixture = Fixture::new(&["a"]);
        fixture.offset_clock(days);
        fixture.create_deployment("web", 2);
        fixture.settle();
        let reason = |fixture: &Fixture| {
            let web = fixture.get("Deployment", "web").unwrap();
            crate::conditions::get(&web, "Progressing").unwrap().reason().to_string()
        };

        fixture.offset_clock(0);
        fixture.advance(590);
        assert_eq!(reason(&fixture), "ReplicaSetUpdated", "{days}");
        fixture.advance(20);
        assert_eq!(reason(&fixture), "ProgressDeadlineExceeded", "{days}");
    }
}

#[test]
fn pod_that_became_ready_in_the_future_is_available() {
    let mut fixture = Fixture::new(&["a"]);
    let mut body = deployment("web", 1);
    body["spec"]["minReadySeconds"] = json!(10);
    fixture.offset_clock(400);
    fixture.create("Deployment", body);
    fixture.converge();

    fixture.offset_clock(0);
    fixture.advance(11);
    assert_eq!(fixture.get("Deployment", "web").unwrap().int("/status/availableReplicas"), 1);
}
