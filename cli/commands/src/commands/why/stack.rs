//! `skein why stack/NAME`: the part of a namespace's problems that concerns one stack.

use std::cmp::Reverse;

use api::Kind;
use api::skein_v1::{CLUSTER_KIND, Diagnosis, Endpoint, Health, ObjectRef, Problems};
use api::typed::{DaemonSet, Deployment, Job, PersistentVolumeClaim, Service};
use docker_compat::stack::{STACK, check_name};

use crate::client::Client;
use crate::commands::kubernetes::resources;
use crate::commands::{CommandError, if_allowed, namespace_flag};

/// The kinds of a stack's objects that have entries. Pods are covered by those of their workloads.
const KINDS: [&Kind; 5] =
    [Deployment::KIND, DaemonSet::KIND, Job::KIND, Service::KIND, PersistentVolumeClaim::KIND];

/// One of a stack's objects.
struct Member {
    kind: &'static Kind,
    name: String,
}

impl Member {
    fn is(&self, object: &ObjectRef) -> bool {
        object.is_builtin(self.kind.kind) && object.name == self.name
    }
}

/// The problems of the stack's objects, and those of the cluster as a whole.
pub async fn problems(client: &Client, namespace: &str, stack: &str) -> Result<Problems, CommandError> {
    check_name(stack).map_err(|_| not_found(namespace, stack))?;

    let path = Endpoint::Problems(namespace).path();
    let mut list: Problems = client.fetch(&path).await?;
    let members = members(client, namespace, stack, list.is_stale).await?;

    // Claims outlive their stack.
    if members.iter().all(|member| member.kind == PersistentVolumeClaim::KIND) {
        return Err(not_found(namespace, stack));
    }

    narrow(&mut list, namespace, &members);
    if list.omitted > 0 {
        add_omitted(client, namespace, &members, &mut list).await?;
    }

    Ok(list)
}

fn not_found(namespace: &str, stack: &str) -> CommandError {
    let scope = namespace_flag(namespace);
    CommandError::NotFound(format!("stack {stack} not found: list stacks with 'skein stack ls{scope}'"))
}

async fn members(
    client: &Client,
    namespace: &str,
    stack: &str,
    is_stale: bool,
) -> Result<Vec<Member>, CommandError> {
    let selector = format!("{STACK}={stack}");
    // Without a quorum, only the node's own replica can be read.
    let consistency = if is_stale { "&resourceVersion=0" } else { "" };

    let mut members = Vec::new();
    for kind in KINDS {
        let path = resources::list_path(kind, namespace, Some(&selector)) + consistency;
        let response = client.get(&path).await;

        // As for 'skein stack ps', the permission to list workloads is enough.
        let is_optional = kind == Service::KIND || kind == PersistentVolumeClaim::KIND;
        let objects = if is_optional { if_allowed(response)?.unwrap_or_default() } else { response? };

        let items = objects["items"].as_array().into_iter().flatten();
        let names = items.filter_map(|item| item["metadata"]["name"].as_str());
        members.extend(names.map(|name| Member { kind, name: name.into() }));
    }

    Ok(members)
}

fn narrow(list: &mut Problems, namespace: &str, members: &[Member]) {
    list.problems.retain(|Diagnosis { object, .. }| {
        let is_member = object.namespace == namespace && members.iter().any(|member| member.is(object));
        is_member || object.is_builtin(CLUSTER_KIND)
    });
}

/// The stack's entries may be among those that a long list leaves out, so its other objects are diagnosed one by one.
async fn add_omitted(
    client: &Client,
    namespace: &str,
    members: &[Member],
    list: &mut Problems,
) -> Result<(), CommandError> {
    for member @ Member { kind, name } in members {
        if list.problems.iter().any(|entry| member.is(&entry.object)) {
            continue;
        }

        let diagnosis: Diagnosis =
            client.fetch(&Endpoint::Diagnose(namespace, kind.plural, name).path()).await?;
        if !matches!(diagnosis.health, Health::Healthy | Health::Unknown) {
            list.problems.push(Diagnosis { backends: Vec::new(), ..diagnosis });
        }
    }

    list.problems.sort_by_key(|entry| Reverse(entry.health.severity()));
    list.omitted = 0;
    Ok(())
}

#[cfg(test)]
mod tests {
    use api::skein_v1::ClusterPart;

    use super::*;

    #[test]
    fn only_the_stacks_objects_and_the_cluster_remain() {
        let object = |kind: &str, name: &str| ObjectRef {
            namespace: "own".into(),
            kind: kind.into(),
            name: name.into(),
            group: String::new(),
        };
        let objects = [
            ClusterPart::Quorum.reference(),
            object("Deployment", "blog-web"),
            object("Deployment", "shop-web"),
            object("Job", "shop-web"),
            ObjectRef { group: "example.com".into(), ..object("Cluster", "db") },
        ];
        let problems = objects.map(|object| Diagnosis { object, ..Diagnosis::default() }).into();
        let mut list = Problems { problems, is_stale: true, ..Problems::default() };

        narrow(&mut list, "own", &[Member { kind: Deployment::KIND, name: "shop-web".into() }]);

        let paths: Vec<String> = list.problems.iter().map(|entry| entry.object.path()).collect();
        assert_eq!(paths, ["cluster/quorum", "deployment/own/shop-web"]);
        assert!(list.is_stale);
    }
}
