//! Workloads whose state must survive an upgrade: a Job that is half done, a StatefulSet and a `skein run` container.

use serde_json::{Value, json};

use crate::support::shell::sh;
use crate::support::world::{World, pod};

/// The Job's first pod fails, the second succeeds, and the third waits for `/srv/finish`.
const WORK: &str = "echo run >>/srv/runs
    case $(busybox wc -l </srv/runs) in 1) exit 1 ;; 2) exit 0 ;; esac
    until [ -e /srv/finish ]; do sleep 0.2; done";
const READ_DATABASE: [&str; 6] = ["skein", "exec", "db-0", "--", "cat", "/data/f"];

/// Starts the workloads and writes their data. Returns how many pods keep running.
pub fn start(world: &World) -> usize {
    let mut work = pod("work", WORK, "Never")["spec"].take();
    work["nodeName"] = json!(world.host(1).name());
    work["volumes"] = json!([{"name": "srv", "hostPath": {"path": "/srv"}}]);
    work["containers"][0]["volumeMounts"] = json!([{"name": "srv", "mountPath": "/srv"}]);

    world.apply(
        0,
        &json!({
            "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "work"},
            "spec": {"completions": 2, "backoffLimit": 1, "template": {"metadata": {"labels": {"app": "work"}}, "spec": work}},
        }),
    );

    let mut db = pod("db", "exec sleep 100000", "Always")["spec"].take();
    db["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);

    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
    world.apply(
        0,
        &json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
            "spec": {
                "serviceName": "db", "selector": {"matchLabels": {"app": "db"}},
                "template": {"metadata": {"labels": {"app": "db"}}, "spec": db},
                "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
            },
        }),
    );

    sh(world, 0, "skein run -d --name kept -v notes:/notes small:1 sleep 100000");
    world.until("the pods run", || ["db-0", "kept"].iter().all(|name| world.pod_phase(0, name) == "Running"));
    sh(world, 0, "skein exec db-0 -- sh -c 'echo in-claim >/data/f'");
    sh(world, 0, "skein exec kept -- sh -c 'echo in-volume >/notes/f; echo in-layer >/f'");
    world.until("the Job's third pod runs", || {
        job_pod_counts(world) == [1, 1, 1] && world.running_pod_nodes(0, "work").len() == 1
    });

    // The Job's third pod, `db-0` and `kept`.
    3
}

/// The Job's active, succeeded and failed pods.
fn job_pod_counts(world: &World) -> [u64; 3] {
    let job = world.get(0, "job", "work");
    ["active", "succeeded", "failed"].map(|count| job["status"][count].as_u64().unwrap_or(0))
}

pub fn assert_job_is_unchanged(world: &World) {
    assert_eq!(job_pod_counts(world), [1, 1, 1]);
}

/// Finishes the Job and restarts the other two.
pub fn assert_nothing_is_lost(world: &World) {
    assert_job_is_unchanged(world);
    sh(world, 1, "touch /srv/finish");
    world.until("the Job completes", || world.get(0, "job", "work")["status"]["completionTime"].is_string());
    assert_eq!((job_pod_counts(world), sh(world, 1, "wc -l </srv/runs").trim()), ([0, 2, 1], "3"));

    let uid = || -> Value { world.get(0, "pod", "db-0")["metadata"]["uid"].take() };
    let old_uid = uid();
    sh(world, 0, "skein delete pod db-0");
    world.until("db-0 is recreated", || {
        uid() != old_uid && world.host(0).run(READ_DATABASE).unwrap().success()
    });
    assert_eq!(world.run(0, &READ_DATABASE), "in-claim\n");

    sh(world, 0, "skein stop -t 0 kept && skein start kept");
    assert_eq!(sh(world, 0, "skein exec kept -- cat /notes/f /f"), "in-volume\nin-layer\n");
}
