//! The revision history of a workload, from its ReplicaSets or ControllerRevisions.
//!
//! Lists the revisions and builds the patch for a rollback. It makes no requests.

use api::Object;
use serde_json::{Value, json};

use super::CommandError;

const HASH_LABEL: &str = "pod-template-hash";
const REVISION_ANNOTATION: &str = "deployment.kubernetes.io/revision";
const CAUSE_ANNOTATION: &str = "kubernetes.io/change-cause";

/// One version of a pod template.
#[derive(Debug, Clone, PartialEq)]
pub struct Version {
    pub revision: i64,
    /// The recorded cause of the change, if any.
    pub cause: Option<String>,
    pub template: Value,
}

/// The versions of a workload, oldest first, out of all ReplicaSets or ControllerRevisions of its namespace.
pub fn of(workload: &Object, candidates: Vec<Value>) -> Vec<Version> {
    let owned =
        candidates.into_iter().map(Object).filter(|object| object.controller_uid() == Some(workload.uid()));
    let mut versions: Vec<Version> = owned.filter_map(|object| version(&object)).collect();
    versions.sort_by_key(|version| version.revision);
    versions
}

fn version(object: &Object) -> Option<Version> {
    let cause = object.annotation(CAUSE_ANNOTATION).map(String::from);
    if object.kind() == "ControllerRevision" || object.0.get("revision").is_some() {
        let mut template = object.0.pointer("/data/spec/template")?.clone();
        template.as_object_mut()?.remove("$patch");
        return Some(Version { revision: object.int("/revision"), cause, template });
    }

    let mut template = object.0["spec"]["template"].clone();
    if let Some(labels) = template.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
        labels.remove(HASH_LABEL);
    }
    Some(Version { revision: object.annotation(REVISION_ANNOTATION)?.parse().ok()?, cause, template })
}

/// The revision with this number; 0 selects the previous one.
pub fn select(versions: &[Version], revision: i64) -> Result<&Version, CommandError> {
    let selected_version = match revision {
        0 => versions.len().checked_sub(2).map(|index| &versions[index]),
        _ => versions.iter().find(|version| version.revision == revision),
    };
    let known_revisions: Vec<String> = versions.iter().map(|version| version.revision.to_string()).collect();

    selected_version.ok_or_else(|| {
        CommandError::NotFound(match revision {
            0 => "no previous revision to roll back to".into(),
            _ => {
                format!("revision {revision} not found; available revisions: {}", known_revisions.join(", "))
            }
        })
    })
}

/// The JSON patch that rolls a workload back to a revision, including its change cause.
pub fn rollback_patch(workload: &Object, version: &Version) -> Value {
    let mut patch = vec![json!({"op": "replace", "path": "/spec/template", "value": version.template})];
    let path = format!("/metadata/annotations/{}", CAUSE_ANNOTATION.replace('/', "~1"));
    match (&version.cause, workload.annotation(CAUSE_ANNOTATION)) {
        (Some(cause), _) => {
            if workload.0["metadata"]["annotations"].is_null() {
                patch.push(json!({"op": "add", "path": "/metadata/annotations", "value": {}}));
            }
            patch.push(json!({"op": "add", "path": path, "value": cause}));
        }
        (None, Some(_)) => patch.push(json!({"op": "remove", "path": path})),
        (None, None) => {}
    }

    json!(patch)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(owner: &str, revision: &str, image: &str) -> Value {
        json!({
            "metadata": {"annotations": {REVISION_ANNOTATION: revision, CAUSE_ANNOTATION: image}, "ownerReferences": [{"uid": owner, "controller": true}]},
            "spec": {"template": {"metadata": {"labels": {"app": "a", HASH_LABEL: "x"}}, "spec": {"image": image}}},
        })
    }

    #[test]
    fn history_lists_owned_revisions_oldest_first() {
        let workload = Object(json!({"metadata": {"uid": "1"}}));
        let candidates =
            vec![set("1", "10", "c"), set("2", "11", "x"), set("1", "9", "b"), set("1", "2", "a")];
        let versions = of(&workload, candidates);
        assert_eq!(versions.iter().map(|version| version.revision).collect::<Vec<_>>(), [2, 9, 10]);

        let before = select(&versions, 0).unwrap();
        assert_eq!(before.template, json!({"metadata": {"labels": {"app": "a"}}, "spec": {"image": "b"}}));
        assert_eq!(select(&versions, 2).unwrap().cause.as_deref(), Some("a"));
        assert_eq!(
            select(&versions, 3).unwrap_err().to_string(),
            "revision 3 not found; available revisions: 2, 9, 10"
        );
        assert!(select(&versions[..1], 0).is_err());
    }

    #[test]
    fn a_controller_revision_is_a_patch() {
        let data = json!({"spec": {"template": {"$patch": "replace", "spec": {"a": 1}}}});
        let owners = json!([{"uid": "1", "controller": true}]);
        let revision = json!({"metadata": {"ownerReferences": owners}, "revision": 3, "data": data});
        let versions = of(&Object(json!({"metadata": {"uid": "1"}})), vec![revision]);
        assert_eq!(versions, [Version { revision: 3, cause: None, template: json!({"spec": {"a": 1}}) }]);
    }

    #[test]
    fn a_rollback_restores_the_change_cause() {
        let version = |cause: Option<&str>| Version {
            revision: 1,
            cause: cause.map(String::from),
            template: json!({}),
        };

        let plain = Object(json!({"metadata": {}}));
        let annotated = Object(json!({"metadata": {"annotations": {CAUSE_ANNOTATION: "new"}}}));

        let ops = |workload: &Object, cause| {
            let patch = rollback_patch(workload, &version(cause));
            patch
                .as_array()
                .unwrap()
                .iter()
                .map(|op| op["op"].as_str().unwrap().to_string())
                .collect::<Vec<_>>()
        };

        assert_eq!(ops(&plain, None), ["replace"]);
        assert_eq!(ops(&plain, Some("old")), ["replace", "add", "add"]);
        assert_eq!(ops(&annotated, Some("old")), ["replace", "add"]);
        assert_eq!(ops(&annotated, None), ["replace", "remove"]);
    }
}
