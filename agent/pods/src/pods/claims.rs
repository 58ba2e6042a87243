//! Resolves a pod's claims to the directories or exports that it mounts.
//!
//! A volume's directory is created for its first pod. A lost one is never recreated.

use std::io;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::store::{self, read_object, shared_object};
use agent_cores::pods::fields::claim_names;
use agent_disks::volumes::jobs::Prepare;
use agent_disks::volumes::ownership::Scope;
use agent_disks::volumes::{record_directory, replicated, run_job};
use agent_objects::objects::Objects;
use agent_objects::objects::guards::pod_security;
use agent_objects::objects::references::claim_key;
use agent_objects::objects::unused_claims::Deletion;
use api::containers::process::Process;
use api::pod_security::Level;
use api::replication::Record;
use api::typed::{Edit, List, PersistentVolume, PersistentVolumeClaim, Pod, VolumeMount};
use api::{Object, bind, containers, keys, replication, tmpfs};
use control::directory::{self, DIRECTORY_FINALIZER, claim_name};
use raft_store::View;
use runtime::Runtime;
use runtime::state::{ContainerStatus, PodState};
use serde_json::{Value, json};
use tracing::warn;

use super::spec::volume_group;

/// How long a container's start waits for its new claims to be bound before the attempt fails.
const BIND_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for the mount of a replicated volume.
const MOUNT_TIMEOUT_MS: u64 = 10_000;
/// The same while its two copies are allocated and formatted.
const CREATION_TIMEOUT_MS: u64 = 30_000;
const MOUNT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A copy of the pod in which each claim is replaced with its volume's host path, NFS export or tmpfs.
pub async fn resolve(objects: &Objects, runtime: &Runtime, pod: &Object) -> Result<Object, String> {
    if pod.annotation_is_true(containers::CONTAINER) {
        agent_disks::volumes::tentative::wait_for_other_nodes(&objects.store, pod).await;

        let claims = claim_names(pod);
        let are_bound =
            |view: &View| claims.iter().all(|claim| bound_volume(view, pod.namespace(), claim).is_ok());
        let mut changes =
            objects.store.subscribe().kinds(&[PersistentVolumeClaim::KIND, PersistentVolume::KIND]);
        let _ = tokio::time::timeout(BIND_TIMEOUT, changes.wait_for(are_bound)).await;
    }

    let local_pods = runtime.pods().await;
    // Once a container has been started, the files are the pod's to manage.
    let is_first_start =
        !local_pods.iter().any(|state| state.spec.uid.as_str() == pod.uid() && !state.containers.is_empty());
    let scope = Scope::from(Pod::of(pod).spec().security_context().fs_group_change_policy());
    let view = objects.store.view();
    let mut resolved_pod = pod.clone();

    for (index, volume) in Pod::of(pod).spec().volumes().enumerate() {
        // It could name the volume of another namespace.
        if super::volumes::is_resolved_tmpfs(volume) {
            return Err(format!("volume {} has an unknown type: use a persistentVolumeClaim", volume.name()));
        }

        let Some(claim) = claim_name(pod, volume.json()) else { continue };

        // A container can create device nodes in its volumes.
        if Process::of(pod)
            .is_ok_and(|process| process.devices.iter().any(|device| device.volume == volume.name()))
        {
            return Err(format!("the device {} is not a hostPath volume", volume.name()));
        }

        let persistent_volume = bound_volume(&view, pod.namespace(), &claim)?;
        check_volume_is_local(&persistent_volume, &claim, Pod::of(pod).spec().node_name())?;
        if is_first_start {
            check_not_deleting(&view, pod, &claim)?;
            check_pod_security(&view, pod, &claim, &persistent_volume)?;
            check_memory_limit(&view, pod, &claim, &persistent_volume)?;
        }

        let mut orphans = local_pods.iter().filter(|orphan| is_orphan(&view, orphan));
        if let Some(orphan) = orphans.find(|orphan| may_use(runtime, orphan, pod.namespace(), &claim)) {
            let namespace = &orphan.spec.namespace;
            let name = &orphan.spec.name;
            return Err(format!(
                "waiting for the deleted pod {namespace}/{name} to stop: it may still write to the volume"
            ));
        }

        let assigns_group = is_first_start && !volume.persistent_volume_claim().read_only();
        let group = if assigns_group { volume_group(pod) } else { None };
        let source = match super::volumes::of_nfs_volume(volume.name(), &persistent_volume) {
            Some(source) => source,
            None if let Some(settings) = tmpfs::Settings::of_volume(&persistent_volume) => {
                super::volumes::of_tmpfs_volume(volume.name(), &persistent_volume, settings?)?
            }
            None => prepare_host_path(objects, &persistent_volume, group.map(|group| (group, scope)))
                .await
                .map(|path| json!({"name": volume.name(), "hostPath": path}))
                .map_err(|error| format!("the volume of persistentvolumeclaim \"{claim}\": {error}"))?,
        };

        if let Some(mut item) = Pod::edit(&mut resolved_pod).spec().volumes().items().nth(index) {
            item.set_json(source);
        }
        if volume.persistent_volume_claim().read_only() || bind::is_read_only(&persistent_volume) {
            mount_read_only(&mut resolved_pod, volume.name());
        }
    }

    Ok(resolved_pod)
}

/// Deletes a container's anonymous volumes, except those that something else uses. Their data is removed after the container.
pub async fn remove_anonymous(objects: &Objects, pod: &Object) {
    let view = objects.store.view();
    for name in containers::anonymous_claims(pod) {
        let Some(claim) = view.get(claim_key(pod.namespace(), name).as_bytes()).and_then(shared_object)
        else {
            continue;
        };

        // It may be gone already, or in use.
        if let Err(error) =
            objects.delete_unused_claim(&claim, Deletion::InBulk { leaving_pod_uid: Some(pod.uid()) }).await
            && !matches!(error.code_and_reason().0, 404 | 409)
        {
            warn!(volume = name, %error, "an anonymous volume was not removed; 'skein volume prune' removes it");
        }
    }
}

/// Keeps a pod that has never run off a claim that is being deleted: whatever it wrote would be lost.
fn check_not_deleting(view: &View, pod: &Object, claim: &str) -> Result<(), String> {
    let has_run = Pod::of(pod).status().container_statuses().any(|status| !status.container_id().is_empty());
    let stored_claim = view.get(claim_key(pod.namespace(), claim).as_bytes()).and_then(shared_object);

    if !has_run && stored_claim.is_some_and(|stored_claim| stored_claim.is_deleting()) {
        return Err(format!(
            "persistentvolumeclaim \"{claim}\" is being deleted: delete this pod, then create the claim again"
        ));
    }
    Ok(())
}

/// Admission does not see every use of a bind volume: controllers create pods, and a claim may be newer than its pod.
fn check_pod_security(view: &View, pod: &Object, claim: &str, volume: &Object) -> Result<(), String> {
    if !bind::is_provisioned(volume) {
        return Ok(());
    }

    match bind::violation(pod_security::policy(view, pod.namespace()).enforce, claim) {
        Some(violation) => Err(format!("the pod violates {violation}")),
        None => Ok(()),
    }
}

/// No memory limit covers the files that the agent copies into a tmpfs volume, or those of a container that has exited.
fn check_memory_limit(view: &View, pod: &Object, claim: &str, volume: &Object) -> Result<(), String> {
    if !tmpfs::is_provisioned(volume) {
        return Ok(());
    }

    let spec = Pod::of(pod).spec();
    let mut containers = spec.containers().chain(spec.init_containers());
    let has_limit = containers.any(|container| container.resources().limits().quantity("memory").is_some());

    let standard = pod_security::policy(view, pod.namespace()).enforce;
    if has_limit && standard.level > Level::Privileged {
        return Err(format!(
            "the tmpfs volume {claim} would bypass the container's memory limit, which PodSecurity \"{standard}\" forbids: use --tmpfs, or a volume without the option type=tmpfs"
        ));
    }

    Ok(())
}

/// The volume of a claim.
fn bound_volume(view: &View, namespace: &str, claim: &str) -> Result<Object, String> {
    let get = |kind, namespace, name| store::get(view, kind, namespace, name);
    let object = get(PersistentVolumeClaim::KIND, namespace, claim)
        .ok_or_else(|| format!("persistentvolumeclaim \"{claim}\" not found"))?;
    let volume = get(PersistentVolume::KIND, "", PersistentVolumeClaim::of(&object).spec().volume_name());
    let volume =
        volume.filter(|volume| PersistentVolume::of(volume).spec().claim_ref().uid() == object.uid());

    volume.ok_or_else(|| match control::provisioning_error(&object) {
        Some(reason) => format!("persistentvolumeclaim \"{claim}\" is not bound yet: {reason}"),
        None => format!("persistentvolumeclaim \"{claim}\" is not bound yet"),
    })
}

/// Fails if a move has taken the volume from this node, or is about to.
fn check_volume_is_local(volume: &Object, claim: &str, node: &str) -> Result<(), String> {
    if let Some(target) = directory::held_for(volume) {
        return Err(format!("persistentvolumeclaim \"{claim}\" is being moved to node {target}"));
    }

    let is_provisioned = directory::provisioned_path(volume).is_some();
    match directory::volume_node(volume) {
        Some(holder) if is_provisioned && holder != node => Err(format!(
            "persistentvolumeclaim \"{claim}\" is on node {holder}: use it there, or move it with 'skein volume move'"
        )),
        _ => Ok(()),
    }
}

/// Whether one of the pod's replicated volumes is not available on this node. That is no error in its spec.
pub fn awaits_replicated_volume(objects: &Objects, pod: &Object) -> bool {
    let view = objects.store.view();
    let claims = claim_names(pod);
    let volumes = claims.iter().filter_map(|claim| bound_volume(&view, pod.namespace(), claim).ok());

    volumes
        .filter(replication::is_replicated)
        .any(|volume| replicated::data_path(&objects.keys.cluster, &volume).is_err())
}

pub fn is_mounted_by(pod: &Object, claim: &str) -> bool {
    claim_names(pod).iter().any(|name| name == claim)
}

/// Whether a pod on this node mounts the claim, or its object is unknown.
pub fn may_use(runtime: &Runtime, state: &PodState, namespace: &str, claim: &str) -> bool {
    let mounts_claim = |pod: Object| is_mounted_by(&pod, claim);
    state.spec.namespace == namespace
        && super::replaced::load_saved_pod(runtime, &state.spec.uid).is_none_or(mounts_claim)
}

/// Whether a pod still runs on this node although its object is gone.
fn is_orphan(view: &View, pod: &PodState) -> bool {
    let entry = view.get(keys::object(Pod::KIND, &pod.spec.namespace, &pod.spec.name).as_bytes());
    let stored_pod = entry.and_then(read_object);
    pod.containers.iter().any(|container| matches!(container.status, ContainerStatus::Running(_)))
        && stored_pod.is_none_or(|stored_pod| stored_pod.uid() != pod.spec.uid.as_str())
}

fn mount_read_only(pod: &mut Object, volume: &str) {
    let set_read_only = |mut mounts: Edit<'_, List<'_, VolumeMount<'_>>>| {
        let volume_mounts = mounts.items().filter(|mount| mount.view().name() == volume);
        for mut mount in volume_mounts {
            mount.read_only().set(true);
        }
    };

    let mut pod = Pod::edit(pod);
    for mut container in pod.spec().containers().items() {
        set_read_only(container.volume_mounts());
    }
    for mut container in pod.spec().init_containers().items() {
        set_read_only(container.volume_mounts());
    }
    for mut container in pod.spec().ephemeral_containers().items() {
        set_read_only(container.volume_mounts());
    }
}

/// A volume's location, as a pod's `hostPath`. Its directory is created on first use.
async fn prepare_host_path(
    objects: &Objects,
    volume: &Object,
    group: Option<(u32, Scope)>,
) -> Result<Value, String> {
    let spec = PersistentVolume::of(volume).spec();
    let is_replicated = replication::is_replicated(volume);
    if spec.csi().exists() && !is_replicated {
        return Err(
            "this release cannot mount csi volumes: use a hostPath, local or nfs volume, or the class local-path"
                .into(),
        );
    }

    if spec.host_path().exists() {
        return Ok(spec.host_path().into());
    }

    let path =
        if is_replicated { wait_for_mount(objects, volume).await? } else { spec.local().path().to_string() };
    let is_new =
        directory::provisioned_path(volume).is_some() && !volume.finalizers().contains(&DIRECTORY_FINALIZER);

    run_job(Prepare { path: path.clone().into(), is_new, group }).await.map_err(|error| match error.kind() {
        io::ErrorKind::TimedOut => error.to_string(),
        io::ErrorKind::NotFound if is_replicated => "it is no longer mounted on this node".into(),
        io::ErrorKind::NotFound if volume.annotation(directory::RESTORE_ANNOTATION).is_some() => {
            "waiting for its data to be restored from a backup".into()
        }
        io::ErrorKind::NotFound => format!("{path} does not exist: mount its disk or restore it from a backup. Deleting the claim abandons its data"),
        _ => format!("{path}: {error}"),
    })?;

    if is_new {
        record_directory(objects, volume.name(), true).await.map_err(|error| error.to_string())?;
    }

    Ok(json!({"path": path, "type": "Directory"}))
}

/// The data directory of a replicated volume. After a failover, the pod can be here sooner than the mount.
async fn wait_for_mount(objects: &Objects, volume: &Object) -> Result<String, String> {
    let is_new =
        Record::of(volume).is_none_or(|record| !record.is_formatted() && record.problems().is_empty());
    let deadline = clock::millis() + if is_new { CREATION_TIMEOUT_MS } else { MOUNT_TIMEOUT_MS };

    loop {
        let current = store::get(&objects.store.view(), PersistentVolume::KIND, "", volume.name());
        match replicated::data_path(&objects.keys.cluster, current.as_ref().unwrap_or(volume)) {
            Ok(path) => return Ok(path.to_string_lossy().into_owned()),
            Err(reason) if clock::millis() >= deadline => return Err(reason),
            Err(_) => tokio::time::sleep(MOUNT_POLL_INTERVAL).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use images::Digest;
    use runtime::clock::Timestamp;
    use runtime::ids::{ContainerName, PodUid};
    use runtime::spec::PodSpec;
    use runtime::state::{ContainerState, Started};

    use super::*;

    #[test]
    fn data_is_kept_until_an_orphaned_pod_stops() {
        let running = |uid: &str| {
            let status = ContainerStatus::Running(Started { started_at: Timestamp::from_nanos(1), pid: 1 });
            PodState {
                spec: PodSpec::new(PodUid::new(uid).unwrap(), "default", "p"),
                sandboxed: true,
                released: false,
                containers: vec![ContainerState {
                    name: ContainerName::new("c").unwrap(),
                    attempt: 0,
                    image: Digest::of(b"i"),
                    image_name: None,
                    status,
                }],
            }
        };

        let pod = json!({"metadata": {"name": "p", "namespace": "default", "uid": "new"}});
        let view = agent_cluster::testing::view(&[(
            keys::object(Pod::KIND, "default", "p"),
            pod.to_string().into_bytes(),
        )]);
        assert!(!is_orphan(&view, &running("new")));
        assert!(is_orphan(&view, &running("old")));

        let ended = PodState { containers: Vec::new(), ..running("old") };
        assert!(!is_orphan(&view, &ended));
    }

    #[test]
    fn read_only_claim_applies_to_every_container() {
        let mounts = json!([{"name": "v"}, {"name": "w"}]);
        let mut pod = Object(
            json!({"spec": {"containers": [{"volumeMounts": mounts}], "initContainers": [{"volumeMounts": mounts}]}}),
        );
        mount_read_only(&mut pod, "v");

        for list in ["containers", "initContainers"] {
            let mounts = &pod.0["spec"][list][0]["volumeMounts"];
            assert_eq!((&mounts[0]["readOnly"], &mounts[1]["readOnly"]), (&json!(true), &Value::Null));
        }
    }
}
