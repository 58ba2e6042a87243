//! Plans the copies of secrets, configs and shipped files that rollbacks need: see [`api::stacks::history`].
//!
//! A copy lasts until a deploy finds no revision that refers to it, so the workloads' history limits bound the copies.

use std::collections::BTreeMap;

use api::Object;
use api::stacks::history::mounted_files;
use api::typed::PodTemplateSpec;
use serde_json::json;

use super::{SERVICE, STACK, Stack, find};

/// The label that marks a copy.
const COPY: &str = "skein.dev/file-revision";
const CONTENT_FIELDS: [&str; 2] = ["data", "binaryData"];

/// What must happen before a deploy changes the files.
#[derive(Debug, Default, PartialEq)]
pub struct Plan {
    pub create: Vec<Object>,
    pub delete: Vec<Object>,
}

pub fn is_copy(object: &Object) -> bool {
    object.label(COPY).is_some()
}

/// `stored` are the stack's Secrets and ConfigMaps; `revisions` its workloads, ReplicaSets and ControllerRevisions.
pub fn plan(stack: &Stack, stored: &[Object], revisions: &[Object]) -> Plan {
    let is_declared = |revision: &&Object| {
        stack.services.iter().any(|service| revision.label(SERVICE) == Some(&service.name))
    };
    plan_for(stack, stored, revisions.iter().filter(is_declared))
}

/// The copies that a protected deploy needs. Its rollback also brings back the services that have left the file.
pub fn copies_for_rollback(stack: &Stack, stored: &[Object], revisions: &[Object]) -> Vec<Object> {
    plan_for(stack, stored, revisions.iter()).create
}

fn plan_for<'a>(stack: &Stack, stored: &[Object], revisions: impl Iterator<Item = &'a Object>) -> Plan {
    let templates = revisions.map(|revision| {
        PodTemplateSpec::new(&revision.0.get("data").unwrap_or(&revision.0)["spec"]["template"])
    });
    let originals: BTreeMap<(&str, String), &str> =
        templates.flat_map(mounted_files).map(|file| ((file.kind.kind, file.copy_name), file.name)).collect();

    let mut plan = Plan::default();
    for ((kind, copy_name), name) in &originals {
        if let Some(original) = find(stored, kind, name)
            && find(stored, kind, copy_name).is_none()
            && loses_content(stack, original)
        {
            plan.create.push(copy(original, copy_name));
        }
    }

    for object in stored.iter().filter(|object| is_copy(object)) {
        if !originals.contains_key(&(object.kind(), object.name().to_owned())) {
            plan.delete.push(object.clone());
        }
    }

    plan
}

fn loses_content(stack: &Stack, stored: &Object) -> bool {
    if let Some(new) = find(&stack.files, stored.kind(), stored.name()) {
        return CONTENT_FIELDS.iter().any(|field| new.0[field] != stored.0[field]);
    }

    // One that is still mounted has become external, and stays as it is.
    let mut volumes =
        stack.services.iter().flat_map(|service| service.workload.list("/spec/template/spec/volumes"));
    !volumes.any(|volume| {
        volume["secret"]["secretName"] == stored.name() || volume["configMap"]["name"] == stored.name()
    })
}

fn copy(original: &Object, name: &str) -> Object {
    let metadata = json!({"name": name, "labels": {STACK: original.label(STACK), COPY: "true"}});
    let mut copy = Object(json!({"apiVersion": "v1", "kind": original.kind(), "metadata": metadata}));

    for field in CONTENT_FIELDS {
        if let Some(content) = original.0.get(field) {
            copy.0[field] = content.clone();
        }
    }

    copy
}
