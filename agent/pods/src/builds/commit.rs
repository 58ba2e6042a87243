//! Creates an image from a container on this node or from an archive, and lists the container's file changes.
//!
//! The image gets the container's command, working directory, user and literal environment variables. Data
//! from Secrets, ConfigMaps and volumes is excluded.

use std::fs::File;
use std::io;
use std::sync::Arc;

use agent_cluster::clock;
use agent_cluster::mesh::wire::{MAX_FRAME_BYTES, Response};
use agent_disks::disks::begin_build;
use agent_disks::images::Images;
use api::skein_v1::CommitRequest;
use api::typed::{Container, Pod};
use api::{Object, containers};
use images::Digest;
use images::build::{Draft, StepResult};
use runtime::Runtime;
use runtime::ids::{ContainerName, PodUid};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Builder;

/// A client's request with the pod that it names, as it is sent to the pod's node.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PodCommit {
    pub pod: Value,
    #[serde(flatten)]
    pub request: CommitRequest,
}

pub async fn commit(runtime: &Arc<Runtime>, images: &Arc<Images>, request: &[u8]) -> Response {
    let creation = async { create_image(runtime, images, serde_json::from_slice(request)?).await };
    match creation.await {
        Ok(id) => Response::Committed(id.to_string()),
        Err(error) => Response::Refused(error.to_string()),
    }
}

pub async fn changes(runtime: &Runtime, uid: &str, container: &str) -> Response {
    let listing = async {
        let (uid, name) = parse_ids(uid, container)?;
        runtime.changes(&uid, &name, false, |_, changes| Ok(changes.lines().collect::<Vec<_>>())).await
    };
    let encoded_size =
        |lines: &[String]| lines.iter().map(|line| line.len() + size_of::<String>()).sum::<usize>();

    match listing.await {
        Ok(lines) if encoded_size(&lines) < MAX_FRAME_BYTES => Response::Differences(lines),
        Ok(lines) => Response::Refused(format!(
            "too many changes to list ({}); 'skein commit' includes them all",
            lines.len()
        )),
        Err(error) => Response::Refused(error.to_string()),
    }
}

fn parse_ids(uid: &str, container: &str) -> io::Result<(PodUid, ContainerName)> {
    PodUid::new(uid).and_then(|uid| Ok((uid, ContainerName::new(container)?))).map_err(io::Error::other)
}

async fn create_image(
    runtime: &Arc<Runtime>,
    images: &Arc<Images>,
    PodCommit { pod, request }: PodCommit,
) -> io::Result<Digest> {
    let _building = begin_build(runtime, images).await;
    let pod = Object(pod);
    let store = images.store.clone();
    let (uid, name) = parse_ids(pod.uid(), &request.container)?;
    let new_image = runtime.changes(&uid, &name, request.pause, move |image, changes| {
        let mut draft = Draft::from_image(&store, &image).map_err(io::Error::other)?;
        apply_settings(&mut draft, &pod, &request.container);
        apply_changes(&mut draft, &request.changes)?;

        draft.author = request.author.or(draft.author);
        let history = json!({"created_by": format!("commit {}", pod.name()), "comment": request.message});
        draft
            .push(history, Some(StepResult { layer: store.put_changes(changes)?, created: clock::wall() }))
            .map_err(io::Error::other)?;

        draft.write_to_store(&store)
    });

    super::record_image(images, &new_image.await?, request.tag.as_slice()).await.map_err(io::Error::other)
}

/// Creates an image whose only layer is the archive.
pub async fn import(builder: &Builder, archive: File, request: CommitRequest) -> io::Result<Digest> {
    let Builder { images, runtime, .. } = builder;
    let _building = begin_build(runtime, images).await;
    let store = images.store.clone();
    let CommitRequest { tag, message, changes, .. } = request;

    let creation = clock::blocking(move || {
        let mut draft = Draft::default();
        apply_changes(&mut draft, &changes)?;

        let result = StepResult { layer: Some(store.put_archive(archive)?), created: clock::wall() };
        draft.push(json!({"comment": message}), Some(result)).map_err(io::Error::other)?;
        let image = draft.write_to_store(&store)?;

        // A damaged archive must fail here, not in the first container.
        store.unpacked(&image.manifest).map_err(io::Error::other)?;
        io::Result::Ok(image)
    });

    let image = creation.await.map_err(io::Error::other)??;
    super::record_image(images, &image, tag.as_slice()).await.map_err(io::Error::other)
}

fn apply_changes(draft: &mut Draft, changes: &[String]) -> io::Result<()> {
    for change in changes {
        draft.change(change).map_err(|error| io::Error::other(format!("--change {change:?}: {error}")))?;
    }
    Ok(())
}

fn apply_settings(draft: &mut Draft, pod: &Object, name: &str) {
    let Some(container) = Pod::of(pod).spec().containers().find(|container| container.name() == name) else {
        return;
    };
    for (name, value) in literal_variables(container) {
        draft.set_variable(name, &value);
    }

    let [command, args] =
        [container.command(), container.args()].map(|list| list.map(unescape).collect::<Vec<_>>());
    let user = user(pod, container);
    let (entrypoint, command_args) = command.split_at(command.len().min(1));
    let settings = [
        ("Entrypoint", json!(entrypoint), !command.is_empty()),
        ("Cmd", json!([command_args, &args].concat()), !command.is_empty() || !args.is_empty()),
        ("WorkingDir", json!(container.working_dir()), !container.working_dir().is_empty()),
        ("User", json!(user), !user.is_empty()),
    ];

    for (name, value, is_set) in settings {
        if is_set {
            draft.settings.insert(name.into(), value);
        }
    }
}

/// A pod writes `$` as `$$`.
fn unescape(word: &str) -> String {
    word.replace("$$", "$")
}

/// A variable with neither a value nor a source is empty.
fn literal_variables(container: Container<'_>) -> impl Iterator<Item = (&str, String)> {
    let variables = container.env().filter(|variable| !variable.value_from().exists());
    variables.map(|variable| (variable.name(), unescape(variable.value().unwrap_or_default())))
}

/// `USER` or `USER:GROUP`, or empty if the image's user applies.
fn user(pod: &Object, container: Container<'_>) -> String {
    let container_context = container.security_context();
    let pod_context = Pod::of(pod).spec().security_context();
    let ids = [
        container_context.run_as_user().or(pod_context.run_as_user()),
        container_context.run_as_group().or(pod_context.run_as_group()),
    ];
    let ids: Vec<String> = ids.into_iter().map_while(|id| Some(id?.to_string())).collect();
    containers::user(pod).map_or(ids.join(":"), String::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_falls_back_to_the_pods_security_context() {
        let pod = Object(json!({"spec": {"securityContext": {"runAsUser": 5, "runAsGroup": 6}}}));
        assert_eq!(user(&pod, Container::new(&json!({}))), "5:6");
        assert_eq!(user(&pod, Container::new(&json!({"securityContext": {"runAsUser": 7}}))), "7:6");
        assert_eq!(user(&Object(json!({})), Container::new(&json!({}))), "");
    }

    #[test]
    fn only_variables_without_a_source_are_inherited() {
        let container = json!({"env": [
            {"name": "A", "value": "$$1"}, {"name": "EMPTY"},
            {"name": "SECRET", "value": "", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}},
        ]});
        let variables: Vec<_> = literal_variables(Container::new(&container)).collect();
        assert_eq!(variables, [("A", "$1".into()), ("EMPTY", String::new())]);
    }
}
