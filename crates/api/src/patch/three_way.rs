//! Computes the strategic merge patch from the last applied document to the new one, like `kubectl apply`.
//! Fields in the new document are set, fields only in the old one are deleted, and all others are left alone.
//! The server merges the patch into the live object.

use serde_json::{Map, Value, json};

use crate::schema::{Field, Schema, Shape, Type};

/// The annotation in which `apply` records the last applied document.
pub const APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// kubectl treats a TCP and a UDP port with the same number as one port. Its patch also contains the applied
/// document: if that or the previous one has such a pair, this returns the corrected patch.
pub fn fix_same_port_patch(type_name: &str, live: &Value, patch: &Value) -> Option<Value> {
    let applied_document = |object: &Value| {
        serde_json::from_str::<Value>(object["metadata"]["annotations"][APPLIED].as_str()?).ok()
    };
    let new = applied_document(patch)?;
    let last = applied_document(live)?;
    let spec = create(type_name, &last, &new).get_mut("spec").filter(|spec| replaces_list(spec))?.take();
    let mut corrected_patch = patch.clone();
    corrected_patch["spec"] = spec;

    Some(corrected_patch)
}

fn replaces_list(patch: &Value) -> bool {
    match patch {
        Value::Array(items) => items.iter().any(|item| item["$patch"] == "replace" || replaces_list(item)),
        Value::Object(map) => map.values().any(replaces_list),
        _ => false,
    }
}

/// The patch from `last` to `new`, both of the named type.
pub fn create(type_name: &str, last: &Value, new: &Value) -> Value {
    patch_between(Schema::get().lookup(type_name), last, new)
}

fn patch_between(kind: Option<&Type>, last: &Value, new: &Value) -> Value {
    let (Some(last), Some(new)) = (last.as_object(), new.as_object()) else { return new.clone() };
    let mut patch = Map::new();
    for key in last.keys().filter(|key| !new.contains_key(*key)) {
        patch.insert(key.clone(), Value::Null);
    }

    for (key, value) in new {
        let field = kind.and_then(|kind| kind.fields.get(key));
        let before = last.get(key).unwrap_or(&Value::Null);
        patch.insert(key.clone(), field_patch(field, before, value));

        if let Some(order) = field.and_then(|field| changed_order(field, before, value)) {
            patch.insert(format!("$setElementOrder/{key}"), order);
        }
    }

    Value::Object(patch)
}

/// The keys of a merged list, if they differ from the last applied ones.
fn changed_order(field: &Field, last: &Value, new: &Value) -> Option<Value> {
    let key = field.merge_key.as_deref()?;
    let keys = |list: &Value| -> Option<Value> {
        list.as_array()?.iter().map(|item| Some(json!({key: item.get(key)?}))).collect()
    };
    let last = keys(last)?;
    let new = keys(new)?;

    (last != new).then_some(new)
}

fn field_patch(field: Option<&Field>, last: &Value, new: &Value) -> Value {
    match (field, last, new) {
        (Some(field), Value::Array(last), Value::Array(new)) if field.patch.merge => {
            list_patch(field, last, new)
        }
        (Some(field), _, Value::Object(_)) => {
            with_retain_keys(field, last, new, patch_between(Schema::get().of(&field.shape), last, new))
        }
        (None, Value::Object(_), Value::Object(_)) => patch_between(None, last, new),
        _ => new.clone(),
    }
}

/// Of mutually exclusive fields, those that are no longer specified are removed, even if the server set them.
fn with_retain_keys(field: &Field, last: &Value, new: &Value, mut patch: Value) -> Value {
    if let (true, Some(fields)) = (field.patch.retain_keys && last != new, new.as_object()) {
        patch["$retainKeys"] = fields.keys().map(|key| json!(key)).collect();
    }
    patch
}

fn list_patch(field: &Field, last: &[Value], new: &[Value]) -> Value {
    let Some(key) = &field.merge_key else { return json!(new) };
    let element = match &field.shape {
        Shape::List(item) => Schema::get().of(item),
        _ => None,
    };

    // An element that has no key, or is not an object, matches nothing.
    let find = |list: &[Value], wanted: &Value| {
        let wanted = wanted.get(key)?;
        list.iter().find(|item| item.get(key) == Some(wanted)).cloned()
    };

    // With duplicate keys, such as one port for TCP and UDP, the server would merge the elements, so send the
    // whole list.
    let has_duplicate_keys = |list: &[Value]| {
        let mut keys = list.iter().enumerate().filter_map(|(at, item)| Some((at, item.get(key)?)));
        keys.any(|(at, value)| list.iter().take(at).any(|other| other.get(key) == Some(value)))
    };

    if has_duplicate_keys(last) || has_duplicate_keys(new) {
        return new.iter().cloned().chain([json!({"$patch": "replace"})]).collect();
    }

    let mut items: Vec<Value> = new
        .iter()
        .map(|item| match find(last, item) {
            Some(before) => {
                let mut patch = with_retain_keys(field, &before, item, patch_between(element, &before, item));
                patch[key.as_str()] = item[key.as_str()].clone();
                patch
            }
            None => item.clone(),
        })
        .collect();

    for removed_item in last.iter().filter(|item| item.get(key).is_some() && find(new, item).is_none()) {
        let mut directive = Map::new();
        directive.insert(key.clone(), removed_item[key.as_str()].clone());
        directive.insert("$patch".into(), json!("delete"));
        items.push(Value::Object(directive));
    }

    json!(items)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::patch::strategic;

    fn deployment(containers: Value, labels: Value) -> Value {
        json!({"metadata": {"labels": labels}, "spec": {"template": {"spec": {"containers": containers}}}})
    }

    #[test]
    fn dropped_fields_are_deleted_and_fields_set_by_others_are_kept() {
        let last = deployment(
            json!([{"name": "a", "image": "x:1", "args": ["1"]}, {"name": "b"}]),
            json!({"k": "1", "gone": "1"}),
        );
        let new = deployment(json!([{"name": "a", "image": "x:2"}]), json!({"k": "2"}));

        let mut live = last.clone();
        live["metadata"]["labels"]["other"] = json!("kept");
        live["spec"]["template"]["spec"]["containers"][0]["imagePullPolicy"] = json!("Always");
        strategic::merge("apps.v1.Deployment", &mut live, &create("apps.v1.Deployment", &last, &new))
            .unwrap();

        let containers = json!([{"name": "a", "image": "x:2", "imagePullPolicy": "Always"}]);
        assert_eq!(live, deployment(containers, json!({"k": "2", "other": "kept"})));
    }

    #[test]
    fn non_object_elements_are_passed_on_for_the_server_to_reject() {
        for (last, new) in [(json!(["a", 1]), json!(["a", {}])), (json!([{}]), json!([null, {"name": "b"}]))]
        {
            let patch = create(
                "apps.v1.Deployment",
                &deployment(last, json!({})),
                &deployment(new.clone(), json!({})),
            );
            assert_eq!(patch, deployment(new, json!({})));
        }
    }

    fn applied(kind: &str, live: &Value, last: &Value, new: &Value) -> Value {
        let mut live = live.clone();
        strategic::merge(kind, &mut live, &create(kind, last, new)).unwrap();
        live
    }

    #[test]
    fn changing_the_strategy_removes_the_old_strategys_fields() {
        let with_strategy = |strategy: Value| json!({"spec": {"strategy": strategy}});
        let live = with_strategy(json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%"}}));

        let new = with_strategy(json!({"type": "Recreate"}));
        for last in [json!({"spec": {}}), with_strategy(json!({"type": "RollingUpdate"}))] {
            assert_eq!(applied("apps.v1.Deployment", &live, &last, &new), new);
        }

        let same = with_strategy(json!({"type": "RollingUpdate"}));
        assert_eq!(applied("apps.v1.Deployment", &live, &same, &same), live, "others may set them");
    }

    #[test]
    fn tcp_and_udp_ports_with_the_same_number_are_distinct() {
        let with_ports = |protocols: &[&str]| {
            let ports = protocols.iter().map(|name| json!({"name": name, "port": 53, "protocol": name}));
            json!({"spec": {"ports": ports.collect::<Vec<_>>()}})
        };
        let forms = [with_ports(&["UDP"]), with_ports(&["UDP", "TCP"]), with_ports(&["TCP"])];

        for (last, new) in [(0, 1), (1, 1), (1, 2)].map(|(last, new)| (&forms[last], &forms[new])) {
            assert_eq!(applied("core.v1.Service", last, last, new), *new);
        }
    }

    #[test]
    fn reapplying_the_same_document_changes_nothing() {
        let same = deployment(json!([{"name": "a", "image": "x:1"}]), json!({"k": "1"}));
        let mut live = same.clone();
        strategic::merge("apps.v1.Deployment", &mut live, &create("apps.v1.Deployment", &same, &same))
            .unwrap();
        assert_eq!(live, same);
    }

    #[test]
    fn a_list_takes_the_manifests_order_only_when_its_items_change() {
        let with_containers = |names: &[&str]| {
            let mut manifest =
                deployment(names.iter().map(|name| json!({"name": name})).collect(), json!({}));
            manifest["metadata"]["annotations"] = json!({APPLIED: "{}"});
            manifest
        };

        let live = with_containers(&["b", "a"]);
        let last = with_containers(&["a", "b"]);
        let new = with_containers(&["a", "c", "b"]);
        assert_eq!(applied("apps.v1.Deployment", &live, &last, &last), live);
        assert_eq!(applied("apps.v1.Deployment", &live, &last, &new), new);
    }
}
