//! Tests that objects which earlier releases stored are not changed by their unchanged manifests.

use super::*;
use crate::{Kind, Object, validate};

fn pod_spec() -> Value {
    let container = json!({
        "name": "a", "image": "a:1", "args": [], "tty": false, "ports": [{"containerPort": 80}],
        "env": [{"name": "A", "value": ""}, {"name": "B", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}}],
        "resources": {"limits": {"cpu": "0.5", "memory": "1024Mi"}}, "readinessProbe": {"grpc": {"port": 80}, "periodSeconds": 0},
    });
    json!({"hostNetwork": true, "nodeSelector": {}, "containers": [container]})
}

fn manifests() -> Vec<(&'static Kind, Value)> {
    let labels = json!({"a": "b"});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "0.5Gi"}}});
    let template = json!({"metadata": {"labels": labels, "annotations": {}}, "spec": pod_spec()});
    let workload_spec =
        json!({"selector": {"matchLabels": labels, "matchExpressions": []}, "template": template});
    let mut stateful_spec = workload_spec.clone();
    let mut job_spec = workload_spec.clone();
    stateful_spec["volumeClaimTemplates"] = json!([{"metadata": {"name": "d"}, "spec": claim}]);
    job_spec["template"]["spec"]["restartPolicy"] = json!("Never");

    let specs = [
        ("Pod", pod_spec()),
        ("Deployment", workload_spec),
        ("StatefulSet", stateful_spec),
        ("Job", job_spec),
        ("PersistentVolumeClaim", claim),
    ];

    specs
        .map(|(kind, spec)| (Kind::by_name(kind).unwrap(), json!({"metadata": {"name": "a"}, "spec": spec})))
        .into()
}

fn stored_earlier(kind: &Kind, manifest: &Value) -> Value {
    let mut stored = manifest.clone();
    defaults::apply_legacy(kind.type_name, &mut stored);
    stored
}

#[test]
fn unchanged_manifest_keeps_legacy_object() {
    for (kind, manifest) in manifests() {
        let stored = stored_earlier(kind, &manifest);
        let mut canonical = manifest.clone();
        apply(kind.type_name, &mut canonical);
        assert_ne!(canonical, stored, "{}", kind.kind);

        for mut update in [manifest, stored.clone(), canonical] {
            apply_to_update(kind.type_name, &stored, &mut update);
            assert_eq!(update, stored, "{}", kind.kind);
        }
    }
}

#[test]
fn a_change_beside_old_spellings_is_the_only_change() {
    let (kind, mut manifest) = manifests().remove(0);
    let stored = stored_earlier(kind, &manifest);
    manifest["spec"]["containers"][0]["image"] = json!("a:2");

    let expected = stored_earlier(kind, &manifest);
    apply_to_update(kind.type_name, &stored, &mut manifest);
    assert_eq!(manifest, expected);
    assert_eq!(validate::update(kind, &Object(stored), &Object(manifest)), Ok(()));
}

#[test]
fn canonical_form_is_stable() {
    for (kind, mut once) in manifests() {
        apply(kind.type_name, &mut once);
        let mut twice = once.clone();
        apply(kind.type_name, &mut twice);
        defaults::apply(kind.type_name, &mut twice);
        assert_eq!(once, twice, "{}", kind.kind);
    }
}

#[test]
fn quantities_take_the_largest_unit_of_their_notation() {
    for (text, expected) in [
        ("0.5", "500m"),
        ("1000m", "1"),
        ("1024Mi", "1Gi"),
        ("1.5Gi", "1536Mi"),
        ("0.5Ki", "512"),
        ("0.1Ki", "102400m"),
        ("1500000", "1500k"),
        ("1.2e7", "12e6"),
        ("0Gi", "0"),
        ("-0.25", "-250m"),
    ] {
        assert_eq!(Quantity::canonical(text).as_deref(), Some(expected), "{text}");
    }

    assert_eq!((Quantity::canonical("1e2m"), Quantity::canonical("x")), (None, None));
}
