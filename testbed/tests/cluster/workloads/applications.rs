//! Typical application manifests (`testbed/tests/applications`), run on substitute images.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use testbed::slowdown::stretch;

use crate::support::shell::kubectl;
use crate::support::stop::StopOnDrop;
use crate::support::world::World;

const FILES: [&str; 6] =
    ["guestbook.yaml", "site.yaml", "batch.yaml", "api.yaml", "exporter.yaml", "bundle.json"];
/// The name, path and expected response of each Service.
const SERVICES: [(&str, &str, &str); 5] = [
    ("guestbook", "/", "entries"),
    ("site", "/", "A site"),
    ("orders", "/", "10001"),
    ("exporter", "/index.html", "hello"),
    ("about", "/labels", "app=\"about\""),
];

fn manifest(file: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/applications").join(file))
        .unwrap()
}

fn address(service: &Value) -> String {
    let spec = &service["spec"];
    format!("{}:{}", spec["clusterIP"].as_str().unwrap_or(""), spec["ports"][0]["port"])
}

fn fetch(world: &World, host: usize, url: &str) -> Result<String, String> {
    let timeout = stretch(Duration::from_secs(5)).as_secs().to_string();
    let output = world.host(host).run(["curl", "-sSf", "-m", &timeout, url]).unwrap();

    if output.success() { Ok(output.stdout) } else { Err(output.stderr) }
}

/// Applies a file, and returns its warnings.
fn apply(world: &World, file: &str) -> String {
    let output = world.host(0).command(["skein", "apply", "-f", "-"]).stdin(manifest(file)).run().unwrap();
    assert!(output.success(), "{file}: {}", output.stderr);
    output.stderr
}

fn load_images(world: &World) {
    for name in ["web:1", "store:7"] {
        world.run(0, &["skein", "image", "load", "--name", name, "/srv/small.tar"]);
    }
}

pub fn six_applications_run_unmodified(world: &World) {
    load_images(world);
    for file in FILES {
        let output = apply(world, file);
        assert!(!output.contains("Warning"), "{file}: {output}");
    }

    for (name, path, expected) in SERVICES {
        let url = format!("http://{}{path}", address(&world.get(0, "service", name)));
        for host in 0..3 {
            world.until(&format!("{name} answers at host{}", host + 1), || {
                fetch(world, host, &url).is_ok_and(|page| page.contains(expected))
            });
        }
    }

    world.until("the batch is done", || {
        let status = &world.get(0, "job", "batch")["status"];
        status["succeeded"] == 4 && status["completedIndexes"] == "0-3"
    });
    rolling_update_loses_no_request(world);

    for file in FILES {
        world.host(0).command(["skein", "delete", "-f", "-"]).stdin(manifest(file)).run_ok().unwrap();
    }
}

fn rolling_update_loses_no_request(world: &World) {
    let url = format!("http://{}/", address(&world.get(0, "service", "site")));
    let is_done = AtomicBool::new(false);
    let request_count = AtomicUsize::new(0);
    let failures = Mutex::new(Vec::new());

    testbed::clock::threads(|scope| {
        let _stop = StopOnDrop(&is_done);
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                request_count.fetch_add(1, Ordering::Relaxed);
                if let Err(error) = fetch(world, 1, &url) {
                    failures.lock().push(error);
                }
            }
        });

        let new_manifest = manifest("site.yaml").replace("version: \"1\"", "version: \"2\"");
        world.host(0).command(["skein", "apply", "-f", "-"]).stdin(new_manifest).run_ok().unwrap();

        world.until("all replicas are updated", || {
            let site = world.get(0, "deployment", "site");
            let status = &site["status"];
            status["observedGeneration"] == site["metadata"]["generation"]
                && status["updatedReplicas"] == 3
                && status["replicas"] == 3
                && status["readyReplicas"] == 3
        });
    });

    let failures = failures.into_inner();
    assert!(failures.is_empty(), "of {} requests, these failed: {failures:#?}", request_count.into_inner());
}

/// A file that a database pod serves, fetched by that pod's DNS name from another pod.
fn fetch_from_member(world: &World, name: &str, file: &str) -> String {
    let url = format!("http://{name}.database:3306/{file}");
    let output = world.host(1).run(["skein", "exec", "database-2", "--", "wget", "-q", "-O", "-", &url]);
    output.unwrap().stdout
}

pub fn database_keeps_its_entries_and_is_backed_up(world: &World) {
    load_images(world);
    assert_eq!(apply(world, "database.yaml"), "");

    let set_status = || world.get(0, "statefulset", "database")["status"].clone();
    world.until("all three members are ready", || set_status()["readyReplicas"] == 3);
    assert!(fetch_from_member(world, "database-0", "server.conf").contains("role=primary\nid=100"));
    assert!(fetch_from_member(world, "database-1", "server.conf").contains("role=replica\nid=101"));
    assert_eq!(
        fetch_from_member(world, "database-1", "entries"),
        "first\n",
        "it was copied from the primary"
    );

    world.run(0, &["skein", "exec", "database-0", "--", "sh", "-c", "echo second >> /data/entries"]);
    let pod_uid = || world.get(0, "pod", "database-0")["metadata"]["uid"].clone();
    let old_uid = pod_uid();
    world.run(0, &["skein", "delete", "pod", "database-0"]);
    world.until("another pod has its name and its data", || {
        pod_uid() != old_uid && fetch_from_member(world, "database-0", "entries") == "first\nsecond\n"
    });
    assert_eq!(apply(world, "backup.yaml"), "");

    let words = ["create", "job", "copied-now", "--from=cronjob/backup"];
    let (code, output) = kubectl(world, &words, "");
    assert_eq!(code, 0, "{output}");

    world.until("a copy is made", || world.get(0, "job", "copied-now")["status"]["succeeded"] == 1);
    assert!(world.run(0, &["skein", "logs", "job/copied-now"]).starts_with("first"));

    for file in ["backup.yaml", "database.yaml"] {
        world.host(0).command(["skein", "delete", "-f", "-"]).stdin(manifest(file)).run_ok().unwrap();
    }

    for ordinal in 0..3 {
        world.run(0, &["skein", "delete", "pvc", &format!("data-database-{ordinal}")]);
    }
}

pub fn collector_runs_on_every_node(world: &World) {
    load_images(world);
    let output = apply(world, "collector.yaml");
    assert!(!output.contains("no effect"), "{output}");

    let set_status = || {
        let text = world.run(0, &["skein", "get", "ds", "collector", "-n", "collecting", "-o", "json"]);
        serde_json::from_str::<Value>(&text).unwrap()["status"].clone()
    };
    world.until("it runs everywhere", || {
        set_status()["numberReady"] == 3 && set_status()["desiredNumberScheduled"] == 3
    });

    let text = world.run(0, &["skein", "get", "pods", "-n", "collecting", "-o", "json"]);
    let pods: Value = serde_json::from_str(&text).unwrap();
    for pod in pods["items"].as_array().unwrap() {
        let url = format!("http://{}:2020/", pod["status"]["podIP"].as_str().unwrap());
        assert_eq!(fetch(world, 0, &url).unwrap().trim(), pod["spec"]["nodeName"]);
    }

    world.run(0, &["skein", "delete", "namespace", "collecting"]);
    world.run(0, &["skein", "delete", "clusterrole", "collector"]);
    world.run(0, &["skein", "delete", "clusterrolebinding", "collector"]);
}
