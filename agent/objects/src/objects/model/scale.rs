//! The `scale` subresource. A custom kind declares which of its fields it maps to.

use api::selector::LabelSelector;
use api::typed::Scale;
use api::{Cause, Object};
use serde_json::{Value, json};

use super::Model;

/// The value at a path such as `.spec.replicas`, whose first segment is empty.
fn value_at<'a>(object: &'a Object, path: &str) -> &'a Value {
    path.split('.').skip(1).fold(&object.0, |value, name| &value[name])
}

impl Model {
    /// The paths of the desired replicas, the current replicas and the selector.
    fn scale_paths(&self) -> [&str; 3] {
        match self.declaration().map(|version| version.subresources().scale()) {
            Some(scale) => [
                scale.spec_replicas_path(),
                scale.status_replicas_path(),
                scale.label_selector_path().unwrap_or(""),
            ],
            None => [".spec.replicas", ".status.replicas", ".spec.selector"],
        }
    }

    /// The `Scale` document (autoscaling/v1) of an object.
    pub fn scale_of(&self, object: &Object) -> Value {
        let [desired, current, selector] = self.scale_paths().map(|path| value_at(object, path));
        let fields = ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"];
        let metadata: Value = fields
            .into_iter()
            .filter_map(|field| Some((field, object.meta().json().get(field)?.clone())))
            .collect();
        let selector = match &self.custom {
            Some(_) => selector.as_str().unwrap_or("").into(),
            None => LabelSelector::of_workload(object)
                .map(|label_selector| label_selector.to_string())
                .unwrap_or_default(),
        };
        let mut scale = json!({
            "kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": metadata,
            "spec": {"replicas": desired.as_i64().unwrap_or(0)}, "status": {"replicas": current.as_i64().unwrap_or(0)},
        });

        if !selector.is_empty() {
            Scale::edit_json(&mut scale).status().selector().set(&selector);
        }

        scale
    }

    /// The path of the desired replicas, one name for each level.
    pub fn replicas_path(&self) -> Vec<&str> {
        self.scale_paths()[0].split('.').skip(1).collect()
    }

    /// A schema need not restrict the fields of the scale, so they are checked here.
    pub(super) fn check_scale(&self, object: &Object) -> Vec<Cause> {
        let [desired, current, _] = self.scale_paths();
        let is_count = |value: &Value| {
            value.is_null() || value.as_u64().is_some_and(|count| i32::try_from(count).is_ok())
        };
        let paths = [desired, current].into_iter().filter(|_| self.kind.subresources.contains(&"scale"));
        let invalid_paths = paths.filter(|path| !is_count(value_at(object, path)));

        invalid_paths
            .map(|path| Cause::invalid(path, value_at(object, path), "should be a non-negative integer"))
            .collect()
    }
}
