//! The managed fields of objects that controllers write.

use api::managed;
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};

fn managed_by_user(fields: Value) -> Value {
    json!([{"manager": "user", "operation": "Apply", "apiVersion": "v1", "fieldsType": "FieldsV1", "fieldsV1": fields}])
}

#[test]
fn controller_owns_only_the_fields_it_changes() {
    let mut fixture = Fixture::new(&["a"]);
    let mut web = deployment("web", 1);
    let entries = managed_by_user(json!({"f:spec": {"f:replicas": {}}, "f:status": {"f:replicas": {}}}));
    web["metadata"]["managedFields"] = entries.clone();
    web["spec"]["template"]["metadata"]["managedFields"] = entries;
    fixture.create("Deployment", web);
    fixture.converge();

    let web = fixture.get("Deployment", "web").unwrap();
    let [user, controller] = managed::encoded_entries(&web) else { panic!("{web:?}") };

    assert_eq!(user["fieldsV1"], json!({"f:spec": {"f:replicas": {}}}));
    let revision =
        json!({"f:metadata": {"f:annotations": {".": {}, "f:deployment.kubernetes.io/revision": {}}}});
    assert_eq!((&controller["manager"], &controller["fieldsV1"]), (&json!("skein-controller"), &revision));

    let derived_objects = [fixture.list("ReplicaSet"), fixture.list("Pod")].concat();
    assert!(
        derived_objects.len() == 2
            && derived_objects.iter().all(|object| managed::encoded_entries(object).is_empty())
    );
}

#[test]
fn managed_fields_cause_no_controller_writes() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("web", 1);

    let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80}], "clusterIP": "10.43.0.9"});
    fixture.create("Service", json!({"metadata": {"name": "web"}, "spec": spec}));
    fixture.converge();

    for kind in ["ReplicaSet", "Pod", "EndpointSlice", "Endpoints", "ConfigMap", "ServiceAccount"] {
        for mut object in fixture.list(kind) {
            managed::replace(&mut object.0, Some(managed_by_user(json!({"f:metadata": {"f:labels": {}}}))));
            fixture.store(&object);
        }
    }

    fixture.new_leader();
    assert_eq!(fixture.settle(), 0);
}
