//! Tests that the controllers preserve unknown fields and tell kinds apart by group.

use api::typed::Service;
use api::{Kind, Object};
use raft_store::Revision;
use serde_json::json;

use super::fixture::{Fixture, deployment};
use crate::cache::{Cache, Cached};
use crate::key::ObjectKey;
use crate::queue::{self, Queue, Work};

#[test]
fn unknown_fields_survive_the_writes_of_controllers() {
    let mut fixture = Fixture::new(&["a"]);
    let unknown_value = json!({"empty": {}, "list": [], "null": null, "zero": 0});
    let pod = json!({"future": unknown_value, "restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});

    for (kind, name) in [
        ("Deployment", "deployment"),
        ("ReplicaSet", "replicas"),
        ("StatefulSet", "stateful"),
        ("DaemonSet", "daemons"),
        ("Job", "job"),
        ("Pod", "pod"),
    ] {
        let mut object = Object(deployment(name, 1));
        object.set(if kind == "Pod" { &["spec"] } else { &["spec", "template", "spec"] }, pod.clone());

        let paths: [&[&str]; 4] =
            [&["future"], &["metadata", "future"], &["spec", "future"], &["status", "future"]];
        for path in paths {
            object.set(path, unknown_value.clone());
        }

        let created_object = fixture.create(kind, object.0);
        fixture.settle();
        let written_object = fixture.get(kind, name).unwrap();
        assert_ne!(written_object, created_object, "a controller writes the {kind}");

        for path in paths {
            assert_eq!(
                written_object.0.pointer(&format!("/{}", path.join("/"))),
                Some(&unknown_value),
                "{kind} {path:?}"
            );
        }
    }

    let pods = fixture.list("Pod");
    assert_eq!(pods.len(), 6);
    assert!(pods.iter().all(|pod| pod.0["spec"]["future"] == unknown_value), "templates are copied whole");
}

#[test]
fn custom_kind_differs_from_a_built_in_namesake() {
    static CUSTOM: Kind = Kind { group: "serving.example.com", ..*Service::KIND };

    for (kind, is_core) in [(Service::KIND, true), (&CUSTOM, false)] {
        let mut cache = Cache::default();
        let mut queue = Queue::new();
        let key = ObjectKey::new(kind, "default", "web");
        let object = Object(json!({"metadata": {"namespace": "default", "name": "web", "uid": "1"}}));
        cache.put(key.clone(), Cached::new(kind, object, Revision::default()));
        queue::on_change(&cache, &key, None, cache.get(&key), &mut queue);
        assert_eq!(queue.contains(&Work::Endpoints(key)), is_core);
        assert_eq!(cache.of_kind(Service::KIND).count(), usize::from(is_core));
    }
}
