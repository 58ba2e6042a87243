//! Tests of the autoscaler's decisions.

use jiff::Timestamp;

use super::*;

const START: i64 = 1_800_000_000;

fn autoscaler(behavior: Value) -> Object {
    let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"averageUtilization": 50}}});
    Object(json!({"spec": {"minReplicas": 2, "maxReplicas": 40, "metrics": [cpu], "behavior": behavior}}))
}

fn without_stabilization() -> Object {
    autoscaler(json!({"scaleDown": {"stabilizationWindowSeconds": 0}}))
}

/// One pod for each usage in millicores, of a request of 100. -1 is a pod without metrics, and -2 one that is pending.
fn decide_replicas(state: &mut Autoscaler, autoscaler: &mut Object, second: i64, usage: &[i64]) -> i64 {
    let pod = |usage: &i64| {
        let container = json!({"name": "c", "resources": {"requests": {"cpu": "100m"}}});
        let status = json!({"phase": if *usage == -2 { "Pending" } else { "Running" }, "startTime": "2020-01-01T00:00:00Z"});
        Object(json!({"spec": {"containers": [container]}, "status": status}))
    };

    let pods: Vec<Object> = usage.iter().map(pod).collect();
    let now = Now { millis: second as u64 * 1000, wall: Timestamp::from_second(START + second).unwrap() };
    let measure = |(pod, usage): (_, &i64)| {
        let usage = (*usage >= 0).then(|| ("c".to_string(), [*usage, 1 << 20]));
        MeasuredPod { pod, usage: usage.into_iter().collect(), since: now.wall }
    };
    let measured: Vec<_> = pods.iter().zip(usage).map(measure).collect();

    let current = usage.len() as i64;
    let decision =
        state.decide(autoscaler, Some(&Object(json!({"spec": {"replicas": current}}))), &measured, now);
    *autoscaler = decision.updated;

    if let Some((replicas, _)) = &decision.scale {
        state.record_scaling(replicas - current, now);
    }

    decision.scale.map_or(current, |(replicas, _)| replicas)
}

#[test]
fn replicas_follow_usage_damped_by_unknown_pods() {
    for (usage, expected) in [
        (&[100, 100][..], 4),
        (&[54, 54, 54], 3),
        (&[20, 20, 20, 20, 20], 2),
        (&[0, 0, 0], 2),
        (&[500, 500], 6),
        (&[100, 100, -2, -2], 4),
        (&[150, 150, -1], 6),
        (&[60, 60, -1, -1], 4),
        (&[10, 10, 10, 10, -1], 3),
        (&[10, -1, -1, -1], 4),
        (&[-1, -1, -1], 3),
        (&[-1], 2),
        (&[], 0),
    ] {
        assert_eq!(
            decide_replicas(&mut Autoscaler::default(), &mut without_stabilization(), 0, usage),
            expected,
            "{usage:?}"
        );
    }
}

#[test]
fn scale_down_window_survives_a_leader_change() {
    let mut state = Autoscaler::default();
    let mut object = autoscaler(Value::Null);
    assert_eq!(
        [0, 299, 300].map(|second| decide_replicas(&mut state, &mut object, second, &[25; 8])),
        [8, 8, 4]
    );
    assert_eq!(decide_replicas(&mut Autoscaler::default(), &mut object, 900, &[0; 4]), 4);
    assert_eq!(conditions::get(&object, "AbleToScale").unwrap().reason(), "ScaleDownStabilized");
}

#[test]
fn policies_limit_the_change_in_each_period() {
    let policies = json!([{"type": "Pods", "value": 1, "periodSeconds": 60}, {"type": "Percent", "value": 25, "periodSeconds": 60}]);
    let with_policy = |select: &str| {
        let rules = json!({"policies": policies, "selectPolicy": select, "stabilizationWindowSeconds": 0});
        autoscaler(json!({"scaleUp": rules, "scaleDown": rules}))
    };

    for (select, up, down) in [("Max", 13, 7), ("Min", 11, 9), ("Disabled", 10, 10)] {
        let sizes = [500, 0].map(|usage| {
            decide_replicas(&mut Autoscaler::default(), &mut with_policy(select), 0, &[usage; 10])
        });
        assert_eq!(sizes, [up, down], "{select}");
    }

    let mut state = Autoscaler::default();
    let mut object = with_policy("Min");
    assert_eq!(decide_replicas(&mut state, &mut object, 0, &[500; 10]), 11);
    assert_eq!(
        decide_replicas(&mut Autoscaler::default(), &mut object.clone(), 30, &[500; 11]),
        11,
        "a new leader"
    );
    assert_eq!([59, 60].map(|second| decide_replicas(&mut state, &mut object, second, &[500; 11])), [11, 12]);
}

#[test]
fn failed_metric_prevents_only_scaling_down() {
    let mut object = without_stabilization();
    object.0["spec"]["metrics"].as_array_mut().unwrap().push(json!({"type": "External"}));
    assert_eq!(
        [100, 0].map(|usage| decide_replicas(&mut Autoscaler::default(), &mut object, 0, &[usage; 4])),
        [8, 4]
    );
    assert!(conditions::get(&object, "ScalingActive").unwrap().message().contains("External"));
}

#[test]
fn memory_is_compared_with_an_average_value() {
    let mut object = without_stabilization();
    object.0["spec"]["metrics"][0]["resource"] =
        json!({"name": "memory", "target": {"averageValue": "512Ki"}});
    assert_eq!(decide_replicas(&mut Autoscaler::default(), &mut object, 0, &[0; 3]), 6);
    assert_eq!(
        object.0["status"]["currentMetrics"][0]["resource"]["current"],
        json!({"averageValue": "1048576"})
    );
}
