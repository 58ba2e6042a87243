//! What the comparison with kube-apiserver cannot show: times, limits, skein's own writes and custom schemas.

use serde_json::json;

use super::*;
use crate::errors::ApiError;
use crate::kinds::custom::Names;
use crate::typed::{ConfigMap, Deployment, Pod};

/// One object, and a clock that advances by a second with every write.
struct Tracked {
    kind: &'static Kind,
    topology: Topology,
    scope: Scope,
    object: Option<Object>,
    seconds: i64,
}

impl Tracked {
    fn of(kind: &'static Kind) -> Tracked {
        Tracked { kind, topology: Topology::of(kind), scope: Scope::Main, object: None, seconds: 0 }
    }

    fn custom(spec: Value) -> Tracked {
        let topology = Topology::from_open_api(&json!({"type": "object", "properties": {"spec": spec}}));
        Tracked { topology, ..Tracked::of(widget("v1")) }
    }

    fn writer<'a>(&'a self, manager: &'a str) -> Writer<'a> {
        let now = Timestamp::from_second(self.seconds).unwrap();
        Writer { kind: self.kind, topology: &self.topology, manager, scope: self.scope, now }
    }

    fn apply(&mut self, manager: &str, config: Value) -> Result<(), ApiError> {
        self.seconds += 1;
        self.object = Some(self.writer(manager).apply(self.object.as_ref(), &config, false)?);
        Ok(())
    }

    fn update(&mut self, manager: &str, patch: Value) {
        self.seconds += 1;
        let mut new = self.patched(patch);
        let entries = self.writer(manager).update(self.object.as_ref(), &new);
        replace(&mut new.0, entries);
        self.object = Some(new);
    }

    fn patched(&self, patch: Value) -> Object {
        let mut new = self.object.clone().unwrap_or(Object(json!({"metadata": {"name": "a"}})));
        json_patch::merge(&mut new.0, &patch);
        new
    }

    fn get(&self) -> &Object {
        self.object.as_ref().unwrap()
    }

    fn managers(&self) -> Vec<&str> {
        encoded_entries(self.get()).iter().map(|entry| entry["manager"].as_str().unwrap()).collect()
    }
}

fn widget(version: &str) -> &'static Kind {
    Names { group: "a.test".into(), version: version.into(), kind: "Widget".into(), ..Names::default() }
        .intern()
}

fn object_with(field: &str, value: Value) -> Value {
    json!({"metadata": {"name": "a"}, field: value})
}

#[test]
fn entries_are_ordered_and_old_updates_merged() {
    let mut map = Tracked::of(ConfigMap::KIND);
    for name in "ponmlkjihgfe".chars().map(String::from) {
        map.update(&name, json!({"data": {&name: "1"}}));
    }

    map.apply("z", object_with("data", json!({"z": "1"}))).unwrap();
    assert_eq!(map.managers(), ["z", "ancient-changes", "m", "l", "k", "j", "i", "h", "g", "f", "e"]);
    assert_eq!(
        encoded_entries(map.get())[1]["fieldsV1"],
        json!({"f:data": {".": {}, "f:n": {}, "f:o": {}, "f:p": {}}})
    );
}

#[test]
fn an_apply_that_changes_only_its_time_is_a_no_op() {
    let mut map = Tracked::of(ConfigMap::KIND);
    let config = json!({"metadata": {"name": "a", "creationTimestamp": null}, "data": {"k": "v"}});
    map.apply("a", config.clone()).unwrap();
    map.object.as_mut().unwrap().metadata_mut().remove("creationTimestamp");

    let old = map.get().clone();
    map.apply("a", config).unwrap();

    let mut new = map.get().clone();
    new.metadata_mut().remove("creationTimestamp");

    let mut changed = new.clone();
    changed.set(&["data", "k"], json!("w"));
    assert_ne!(new, old);

    discard_time_changes(&old, &mut new);
    discard_time_changes(&old, &mut changed);
    assert!(new == old && encoded_entries(&changed) != encoded_entries(&old));
}

#[test]
fn a_custom_schema_decides_what_is_merged() {
    let port = json!({"type": "object", "properties": {"protocol": {"type": "string", "default": "TCP"}}});
    let mut widget = Tracked::custom(json!({"type": "object", "properties": {
        "ports": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["port", "protocol"], "items": port},
        "tags": {"type": "array", "x-kubernetes-list-type": "set"},
        "selector": {"type": "object", "x-kubernetes-map-type": "atomic"},
        "free": {"x-kubernetes-preserve-unknown-fields": true},
        "inner": {"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true},
        "limit": {"type": "integer", "nullable": true},
    }}));

    let spec = json!({
        "ports": [{"port": 1}], "tags": ["a"], "selector": {"a": "b"}, "free": {"a": {"b": [1]}},
        "inner": {"metadata": {"finalizers": ["a"]}}, "limit": null,
    });
    widget.apply("a", object_with("spec", spec)).unwrap();
    let expected = json!({
        "f:ports": {r#"k:{"port":1,"protocol":"TCP"}"#: {".": {}, "f:port": {}}}, "f:tags": {r#"v:"a""#: {}},
        "f:selector": {}, "f:free": {"f:a": {".": {}, "f:b": {}}},
        "f:inner": {"f:metadata": {"f:finalizers": {r#"v:"a""#: {}}}}, "f:limit": {},
    });
    assert_eq!(encoded_entries(widget.get())[0]["fieldsV1"], json!({"f:spec": expected}));
    assert_eq!(widget.get().0["spec"].get("limit"), Some(&Value::Null));

    let error =
        widget.apply("b", object_with("spec", json!({"limit": 1, "selector": {"c": "d"}, "tags": ["b"]})));
    let message = "Apply failed with 2 conflicts: conflicts with \"a\":\n- .spec.limit\n- .spec.selector";
    assert_eq!(error.unwrap_err().to_string(), message);
}

#[test]
fn ownership_survives_a_map_becoming_atomic() {
    let mut tracked = Tracked::custom(json!({"type": "object"}));
    tracked.apply("a", object_with("spec", json!({"a": 1}))).unwrap();
    tracked.topology = Tracked::custom(json!({"type": "object", "x-kubernetes-map-type": "atomic"})).topology;
    tracked.kind = widget("v2");
    assert!(
        tracked
            .apply("b", object_with("spec", json!({"b": 1})))
            .unwrap_err()
            .to_string()
            .ends_with(": .spec")
    );

    tracked.apply("a", object_with("spec", json!({"b": 1}))).unwrap();
    assert_eq!(
        (tracked.managers(), &encoded_entries(tracked.get())[0]["apiVersion"]),
        (vec!["a"], &json!("a.test/v2"))
    );
}

#[test]
fn managed_fields_never_nest_deeper_than_stored_objects_can() {
    let deep = (0..125).fold(json!(1), |value, _| json!({"a": value}));
    let mut widget = Tracked::custom(json!({"type": "object"}));
    assert!(
        widget.apply("a", object_with("spec", deep.clone())).unwrap_err().to_string().contains("100 levels")
    );
    widget.update("a", json!({"spec": deep}));
    assert!(Object::from_slice(&widget.get().to_vec()).is_ok());
}

#[test]
fn after_a_rollback_only_the_applier_has_no_conflict() {
    let template = |container: Value| json!({"template": {"spec": {"containers": [container]}}});
    let good = json!({"name": "c", "image": "good", "workingDir": "/"});
    let mut web = Tracked::of(Deployment::KIND);
    web.apply("helm", object_with("spec", template(json!({"name": "c", "image": "bad"})))).unwrap();
    let mut restored = web.patched(json!({"spec": template(good)}));
    assert!(system::record_rollback(web.kind, web.get(), &mut restored, Timestamp::UNIX_EPOCH));

    web.object = Some(restored);
    assert_eq!(web.managers(), ["helm", "skein-rollback:helm"]);

    let fixed = object_with("spec", template(json!({"name": "c", "image": "fixed"})));
    assert!(web.apply("other", fixed.clone()).unwrap_err().to_string().contains("skein-rollback:helm"));

    web.apply("helm", fixed.clone()).unwrap();
    assert_eq!((web.managers(), &web.get().0["spec"]), (vec!["helm"], &fixed["spec"]));
}

#[test]
fn status_apply_leaves_agent_writes_alone() {
    let mut pod = Tracked::of(Pod::KIND);
    pod.update("creator", json!({"spec": {"nodeName": "a"}, "status": {"phase": "Running"}}));
    pod.scope = Scope::Status;
    pod.apply("gate", object_with("status", json!({"message": "a", "reason": "b"}))).unwrap();
    let mut reported = pod.patched(json!({"status": {"reason": "Evicted"}}));
    assert!(system::record(pod.kind, pod.get(), &mut reported, Timestamp::UNIX_EPOCH));

    pod.object = Some(reported);
    pod.apply("gate", json!({"metadata": {"name": "a"}})).unwrap();
    assert_eq!(pod.get().0["status"], json!({"phase": "Running", "reason": "Evicted"}));
    assert_eq!(pod.managers(), ["creator"]);
}

#[test]
fn migration_takes_over_client_side_fields() {
    let last = object_with("data", json!({"a": "1", "b": "1"}));
    let mut map = Tracked::of(ConfigMap::KIND);
    map.object = Some(Object(last.clone()));
    map.object.as_mut().unwrap().set_annotation(client_side::LAST_APPLIED, &last.to_string());
    let config = object_with("data", json!({"a": "2"}));
    assert!(map.apply("other", config.clone()).unwrap_err().to_string().contains("before-first-apply"));

    map.apply("kubectl", config.clone()).unwrap();
    let entries = client_side::migrate(map.kind, map.get(), "kubectl").unwrap();
    map.update("kubectl", json!({"metadata": {"managedFields": entries}}));
    map.apply("kubectl", config.clone()).unwrap();
    assert_eq!(map.get().0["data"], json!({"a": "2"}));
    assert_eq!(map.get().annotation(client_side::LAST_APPLIED), Some(format!("{config}\n").as_str()));
    assert_eq!(client_side::migrate(map.kind, map.get(), "kubectl"), None);
}
