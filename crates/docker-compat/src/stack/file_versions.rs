//! Records in a pod template which versions of Secrets and ConfigMaps it mounts, so that new content replaces its pods.
//!
//! A version is a resource version, because a hash would let readers of the pod guess a secret. A key rotation raises
//! that without changing the content, so a template keeps its version for as long as the content is the same.

use api::Object;
use api::stacks::history::mounted_files;
use api::stacks::{FIELD_MANAGER, FILE_VERSIONS};
use api::typed::Workload;
use jiff::Timestamp;
use serde_json::json;

use super::find;

pub struct Versions<'a> {
    /// The objects from before the deploy: the stack's workloads, the files that it mounts, and the copies of those.
    pub before: &'a [Object],
    /// The stack's own files that this deploy has created or changed.
    pub changed: &'a [Object],
}

impl Versions<'_> {
    pub(super) fn record(&self, workload: &mut Object) {
        let stored_workload = find(self.before, workload.kind(), workload.name());

        let mut versions = Vec::new();
        for (kind, name) in files(workload) {
            if let Some(file) = find(self.changed, kind, name) {
                versions.extend(file.resource_version());
            } else if let Some(file) = find(self.before, kind, name) {
                let kept_version = stored_workload.and_then(|stored| self.unchanged_version(stored, file));
                versions.extend(kept_version.or(file.resource_version()));
            }
        }

        if !versions.is_empty() {
            workload.0["spec"]["template"]["metadata"]["annotations"][FILE_VERSIONS] =
                json!(versions.join(","));
        }
    }

    /// The version that a stored workload has recorded for a file, if the file has had the same content since.
    fn unchanged_version<'a>(&self, workload: &'a Object, file: &Object) -> Option<&'a str> {
        let template = Workload::of(workload).spec().template();
        let versions: Vec<&str> = template.metadata().annotations().get(FILE_VERSIONS)?.split(',').collect();
        let mounted = mounted_files(template);
        let index =
            mounted.iter().position(|other| other.kind.kind == file.kind() && other.name == file.name())?;

        // A deploy saves a copy before it changes a file. It may then have been interrupted, or rolled back.
        let has_copy = find(self.before, file.kind(), &mounted[index].copy_name).is_some();
        let is_unchanged = versions.len() == mounted.len() && !has_copy && is_older(file, workload);

        is_unchanged.then(|| versions[index])
    }
}

/// The kind and name of each file that a workload mounts.
fn files(workload: &Object) -> Vec<(&'static str, &str)> {
    let sources = [("Secret", "/secret/secretName"), ("ConfigMap", "/configMap/name")];
    let files = workload.list("/spec/template/spec/volumes").iter().flat_map(|volume| {
        sources.into_iter().filter_map(|(kind, pointer)| Some((kind, volume.pointer(pointer)?.as_str()?)))
    });

    files.collect()
}

/// Whether no client has written a file since the last deploy that changed a workload. Times have whole seconds, and a
/// deploy writes its files first.
fn is_older(file: &Object, workload: &Object) -> bool {
    let Some((_, deployed_at)) = writes(workload).find(|(is_deploy, _)| *is_deploy) else { return false };
    let precedes_deploy = |(is_deploy, time): (bool, Option<Timestamp>)| {
        time.zip(deployed_at)
            .is_some_and(|(time, deployed_at)| time < deployed_at || (is_deploy && time == deployed_at))
    };

    writes(file).next().is_some() && writes(file).all(precedes_deploy)
}

/// For each client that has written an object: whether it is a deploy, and when it last changed something.
fn writes(object: &Object) -> impl Iterator<Item = (bool, Option<Timestamp>)> {
    object.list("/metadata/managedFields").iter().map(|entry| {
        let is_deploy = entry["manager"] == FIELD_MANAGER && entry["operation"] == "Apply";
        (is_deploy, entry["time"].as_str().and_then(|time| time.parse().ok()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written_by(manager: &str, second: u32) -> serde_json::Value {
        json!([{"manager": manager, "operation": "Apply", "time": format!("2027-01-01T00:00:{second:02}Z")}])
    }

    fn secret(name: &str, manager: &str, second: u32) -> Object {
        let metadata =
            json!({"name": name, "resourceVersion": "90", "managedFields": written_by(manager, second)});
        Object(json!({"kind": "Secret", "metadata": metadata}))
    }

    /// The version that a deploy records, after one at second 20 has recorded 7.
    fn next_version(files: &[Object], changed: &[Object]) -> String {
        let template = json!({
            "metadata": {"annotations": {FILE_VERSIONS: "7"}},
            "spec": {"volumes": [{"secret": {"secretName": "key"}}]},
        });
        let metadata = json!({"name": "web", "managedFields": written_by(FIELD_MANAGER, 20)});
        let mut workload =
            Object(json!({"kind": "Deployment", "metadata": metadata, "spec": {"template": template}}));

        let before = [files, &[workload.clone()]].concat();
        Versions { before: &before, changed }.record(&mut workload);
        workload.0["spec"]["template"]["metadata"]["annotations"][FILE_VERSIONS].as_str().unwrap().into()
    }

    #[test]
    fn rewriting_the_same_content_keeps_the_version() {
        assert_eq!(next_version(&[secret("key", FIELD_MANAGER, 20)], &[]), "7");
        assert_eq!(next_version(&[secret("key", "kubectl", 19)], &[]), "7");
    }

    #[test]
    fn any_sign_of_other_content_gives_the_new_version() {
        let own = secret("key", FIELD_MANAGER, 20);

        assert_eq!(next_version(std::slice::from_ref(&own), std::slice::from_ref(&own)), "90", "this deploy");
        assert_eq!(next_version(&[own, secret("key.rev-7", "", 0)], &[]), "90", "a rollback");
        assert_eq!(next_version(&[secret("key", FIELD_MANAGER, 21)], &[]), "90", "an interrupted deploy");
        assert_eq!(next_version(&[secret("key", "kubectl", 20)], &[]), "90", "an edit");
    }
}
