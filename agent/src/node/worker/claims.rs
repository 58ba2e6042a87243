//! The directories of PersistentVolumes on this node: created for the first pod, and removed with the claim.
//!
//! A directory that skein did not create is never removed, and a lost one is never recreated.

mod ownership;

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::containers::process::Process;
use api::typed::{Edit, List, PersistentVolume, PersistentVolumeClaim, Pod, ReclaimPolicy, VolumeMount};
use api::{Object, containers, keys};
use control::directory::{self, DIRECTORY_FINALIZER, claim_name};
use raft_store::View;
use runtime::Runtime;
use runtime::state::{ContainerStatus, PodState};
use serde_json::{Value, json};
use tracing::{info, warn};

use super::fields::claim_names;
use super::spec::volume_group;
use crate::clock;
use crate::cluster::Cluster;
use crate::events::Report;
use crate::objects::delete::DeleteOptions;
use crate::objects::{Freshness, Objects, Target, WriteOptions};
use crate::store::{decode_object, shared_object};
use ownership::Scope;

/// Delay before a failed removal of a directory is retried.
const RETRY: Duration = Duration::from_secs(30);
/// How long a container's start waits for its new claims to be bound before the attempt fails.
const BINDING: Duration = Duration::from_secs(1);

fn target(name: &str) -> Target<'_> {
    Target { kind: PersistentVolume::KIND, namespace: "", name }
}

/// A copy of the pod in which each claim is replaced with its volume's host path or NFS export.
pub async fn located(objects: &Objects, runtime: &Runtime, pod: &Object) -> Result<Object, String> {
    if containers::is(pod, containers::CONTAINER) {
        let claims = claim_names(pod);
        let are_bound = |view: &View| claims.iter().all(|claim| found(view, pod.namespace(), claim).is_ok());
        let mut changes =
            objects.store.subscribe().kinds(&[PersistentVolumeClaim::KIND, PersistentVolume::KIND]);
        let _ = tokio::time::timeout(BINDING, changes.wait_for(are_bound)).await;
    }
    let here = runtime.pods().await;
    // Once a container has been started, the files are the pod's to manage.
    let is_first = !here.iter().any(|own| own.spec.uid.as_str() == pod.uid() && !own.containers.is_empty());
    let scope = Scope::from(Pod::of(pod).spec().security_context().fs_group_change_policy());
    let (view, mut located) = (objects.store.view(), pod.clone());
    for (index, volume) in Pod::of(pod).spec().volumes().enumerate() {
        let Some(claim) = claim_name(pod, volume.json()) else { continue };
        // A container can create device nodes in its volumes.
        if Process::of(pod)
            .is_ok_and(|process| process.devices.iter().any(|device| device.volume == volume.name()))
        {
            return Err(format!("the device {} is not a hostPath volume", volume.name()));
        }
        let found = found(&view, pod.namespace(), &claim)?;
        check_present(&found, &claim, Pod::of(pod).spec().node_name())?;
        let mut orphans = here.iter().filter(|other| is_orphan(&view, other));
        if let Some(other) = orphans.find(|other| may_use(runtime, other, pod.namespace(), &claim)) {
            let (namespace, name) = (&other.spec.namespace, &other.spec.name);
            return Err(format!(
                "waiting for the deleted pod {namespace}/{name} to stop: it may still write to the volume"
            ));
        }
        let group = volume_group(pod).filter(|_| is_first && !volume.persistent_volume_claim().read_only());
        let source = match super::volumes::of_nfs_volume(volume.name(), &found) {
            Some(source) => source,
            None => prepare(objects, &found, group.map(|group| (group, scope)))
                .await
                .map(|path| json!({"name": volume.name(), "hostPath": path}))
                .map_err(|error| format!("the volume of persistentvolumeclaim \"{claim}\": {error}"))?,
        };
        if let Some(mut item) = Pod::edit(&mut located).spec().volumes().items().nth(index) {
            item.set_json(source);
        }
        if volume.persistent_volume_claim().read_only() {
            mount_read_only(&mut located, volume.name());
        }
    }
    Ok(located)
}

/// Deletes a container's anonymous volumes, except those that another pod mounts. Their data is removed after the container.
pub async fn remove_anonymous(objects: &Objects, pod: &Object) {
    let (view, namespace) = (objects.store.view(), pod.namespace());
    let prefix = keys::prefix(Pod::KIND, Some(namespace));
    for name in containers::anonymous_claims(pod) {
        let mounts =
            |other: Object| other.uid() != pod.uid() && claim_names(&other).iter().any(|claim| claim == name);
        let target = Target { kind: PersistentVolumeClaim::KIND, namespace, name };
        let is_shared =
            view.prefix(prefix.as_bytes(), None).filter_map(|entry| decode_object(entry).ok()).any(mounts);
        if !is_shared
            && view.get(target.key().as_bytes()).is_some()
            && let Err(error) = objects.delete(target, &DeleteOptions::default()).await
        {
            warn!(volume = name, %error, "an anonymous volume was not removed; 'skein volume prune' removes it");
        }
    }
}

/// The volume of a claim.
fn found(view: &View, namespace: &str, claim: &str) -> Result<Object, String> {
    let get =
        |kind, namespace, name| decode_object(view.get(keys::object(kind, namespace, name).as_bytes())?).ok();
    let object = get(PersistentVolumeClaim::KIND, namespace, claim)
        .ok_or_else(|| format!("persistentvolumeclaim \"{claim}\" not found"))?;
    let volume = get(PersistentVolume::KIND, "", PersistentVolumeClaim::of(&object).spec().volume_name());
    let volume =
        volume.filter(|volume| PersistentVolume::of(volume).spec().claim_ref().uid() == object.uid());
    volume.ok_or_else(|| format!("persistentvolumeclaim \"{claim}\" is not bound yet"))
}

/// Fails if a move has taken the volume from this node, or is about to.
fn check_present(volume: &Object, claim: &str, node: &str) -> Result<(), String> {
    if let Some(target) = directory::held_for(volume) {
        return Err(format!("persistentvolumeclaim \"{claim}\" is being moved to node {target}"));
    }
    match directory::volume_node(volume).filter(|_| directory::provisioned_path(volume).is_some()) {
        Some(own) if own != node => Err(format!("persistentvolumeclaim \"{claim}\" is on node {own}")),
        _ => Ok(()),
    }
}

/// Whether a pod on this node mounts the claim, or its object is unknown.
pub fn may_use(runtime: &Runtime, state: &PodState, namespace: &str, claim: &str) -> bool {
    let mounts = |pod: Object| claim_names(&pod).iter().any(|name| name == claim);
    state.spec.namespace == namespace && super::replaced::saved(runtime, &state.spec.uid).is_none_or(mounts)
}

/// Whether a pod still runs on this node although its object is gone.
fn is_orphan(view: &View, pod: &PodState) -> bool {
    let entry = view.get(keys::object(Pod::KIND, &pod.spec.namespace, &pod.spec.name).as_bytes());
    let stored = entry.and_then(|entry| decode_object(entry).ok());
    pod.containers.iter().any(|one| matches!(one.status, ContainerStatus::Running(_)))
        && stored.is_none_or(|stored| stored.uid() != pod.spec.uid.as_str())
}

fn mount_read_only(pod: &mut Object, volume: &str) {
    let protect = |mut mounts: Edit<'_, List<'_, VolumeMount<'_>>>| {
        let own = mounts.items().filter(|mount| mount.view().name() == volume);
        own.for_each(|mut mount| mount.read_only().set(true));
    };
    let mut pod = Pod::edit(pod);
    pod.spec().containers().items().for_each(|mut container| protect(container.volume_mounts()));
    pod.spec().init_containers().items().for_each(|mut container| protect(container.volume_mounts()));
    pod.spec().ephemeral_containers().items().for_each(|mut container| protect(container.volume_mounts()));
}

/// A volume's location, as a pod's `hostPath`. Its directory is created on first use.
async fn prepare(objects: &Objects, volume: &Object, group: Option<(u32, Scope)>) -> Result<Value, String> {
    let spec = PersistentVolume::of(volume).spec();
    if spec.csi().exists() {
        return Err(
            "this release cannot mount csi volumes: use a hostPath, local or nfs volume, or the class local-path"
                .into(),
        );
    }
    if spec.host_path().exists() {
        return Ok(spec.host_path().into());
    }
    let path = spec.local().path().to_string();
    let is_new =
        directory::provisioned_path(volume).is_some() && !volume.finalizers().contains(&DIRECTORY_FINALIZER);
    let own = path.clone();
    let made = clock::blocking(move || create_directory(Path::new(&own), is_new, group)).await;
    made.map_err(|error| error.to_string())?.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound if volume.annotation(directory::RESTORE_ANNOTATION).is_some() => {
            "waiting for its data to be restored from a backup".into()
        }
        io::ErrorKind::NotFound => format!("{path} does not exist: mount its disk or restore it from a backup. Deleting the claim abandons its data"),
        _ => format!("{path}: {error}"),
    })?;
    if is_new {
        let mark = |volume: &Object| Ok(with_finalizer(volume, true));
        let marked = objects.change(target(volume.name()), WriteOptions::default(), mark).await;
        marked.map_err(|error| error.to_string())?;
    }
    Ok(json!({"path": path, "type": "Directory"}))
}

/// A new directory is writable by all, like an emptyDir. Its files belong to the pod's group, if it has one.
pub fn create_directory(path: &Path, is_new: bool, group: Option<(u32, Scope)>) -> io::Result<()> {
    if is_new {
        fs::DirBuilder::new().recursive(true).mode(0o755).create(path)?;
        fs::set_permissions(path, Permissions::from_mode(0o777))?;
    }
    match group {
        Some((group, scope)) => ownership::assign(path, group, scope),
        None => fs::metadata(path).map(drop),
    }
}

fn with_finalizer(volume: &Object, has_directory: bool) -> Object {
    let (mut changed, mut finalizers) = (volume.clone(), volume.finalizers());
    finalizers.retain(|name| *name != DIRECTORY_FINALIZER);
    finalizers.extend(has_directory.then_some(DIRECTORY_FINALIZER));
    changed.edit_meta().finalizers().set_json(finalizers);
    changed
}

/// Removes the directories of volumes that are being deleted, until the process ends.
pub async fn run(cluster: Arc<Cluster>, objects: Objects) {
    let mut changes = cluster.store.subscribe().kinds(&[PersistentVolume::KIND]);
    loop {
        let has_work = !pending_removal(&changes.view(), cluster.name()).is_empty();
        let again = has_work && !remove_all(&cluster, &objects).await;
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY), if again => {}
        }
    }
}

/// The deleted volumes that wait only for the removal of their directory on this node.
fn pending_removal(view: &View, node: &str) -> Vec<Object> {
    let prefix = keys::prefix(PersistentVolume::KIND, None);
    let all = view.prefix(prefix.as_bytes(), None).filter_map(shared_object);
    let is_left = |volume: &Object| {
        volume.is_deleting()
            && volume.finalizers() == [DIRECTORY_FINALIZER]
            && PersistentVolume::of(volume).spec().persistent_volume_reclaim_policy() == ReclaimPolicy::Delete
            && directory::volume_node(volume) == Some(node)
    };
    all.filter(|volume| is_left(volume)).map(Arc::unwrap_or_clone).collect()
}

/// Returns whether all were removed.
async fn remove_all(cluster: &Cluster, objects: &Objects) -> bool {
    // Removal is irreversible, so it is decided from a linearizable read.
    let Ok(view) = objects.view(Freshness::Linearizable).await else { return false };
    let mut all_removed = true;
    for volume in pending_removal(&view, cluster.name()) {
        let Some(path) = directory::provisioned_path(&volume).map(String::from) else { continue };
        let own = path.clone();
        let removed = clock::blocking(move || remove(Path::new(&own))).await;
        let done = match removed.map_err(io::Error::other).flatten() {
            Ok(()) => {
                let free = |volume: &Object| Ok(with_finalizer(volume, false));
                let freed = objects.change(target(volume.name()), WriteOptions::default(), free).await;
                info!(
                    volume = volume.name(),
                    path, "removed the directory of a volume whose claim was deleted"
                );
                freed.is_ok()
            }
            Err(error) => {
                warn!(volume = volume.name(), path, %error, "cannot remove the directory of a volume");
                let message = format!("{path} on {}: {error}", cluster.name());
                Report::warning(PersistentVolume::KIND, &volume, "VolumeFailedDelete", &message)
                    .send(cluster)
                    .await;
                false
            }
        };
        all_removed &= done;
    }
    all_removed
}

/// Fails if a file system is mounted inside the volume.
pub fn remove(path: &Path) -> io::Result<()> {
    if let Some(point) = runtime::mount_points_below(path)?.first() {
        let point = point.display();
        return Err(io::Error::other(format!("a file system is mounted at {point}: unmount it")));
    }
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use images::Digest;
    use runtime::clock::Timestamp;
    use runtime::ids::{ContainerName, PodUid};
    use runtime::spec::PodSpec;
    use runtime::state::{ContainerState, Started};

    use super::*;

    #[test]
    fn only_provisioned_directories_of_this_node_are_removed() {
        let volume = |name: &str, node: &str, policy: &str, finalizers: &[&str]| {
            let rule = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
            let terms = json!([{"matchExpressions": [rule]}]);
            let volume = json!({
                "metadata": {"name": name, "finalizers": finalizers, "deletionTimestamp": "2027-01-01T00:00:00Z"},
                "spec": {"persistentVolumeReclaimPolicy": policy, "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}},
            });
            (keys::object(PersistentVolume::KIND, "", name), volume.to_string().into_bytes())
        };
        let view = crate::testing::view(&[
            volume("elsewhere", "b", "Delete", &[DIRECTORY_FINALIZER]),
            volume("goes", "a", "Delete", &[DIRECTORY_FINALIZER]),
            volume("kept", "a", "Retain", &[DIRECTORY_FINALIZER]),
            volume("used", "a", "Delete", &["kubernetes.io/pv-protection", DIRECTORY_FINALIZER]),
        ]);
        let names =
            pending_removal(&view, "a").iter().map(|volume| volume.name().to_string()).collect::<Vec<_>>();
        assert_eq!(names, ["goes"]);
    }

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
        let view =
            crate::testing::view(&[(keys::object(Pod::KIND, "default", "p"), pod.to_string().into_bytes())]);
        assert!(!is_orphan(&view, &running("new")));
        assert!(is_orphan(&view, &running("old")));
        let ended = PodState { containers: Vec::new(), ..running("old") };
        assert!(!is_orphan(&view, &ended));
    }

    #[test]
    fn a_directory_is_created_once_and_a_lost_one_is_not_recreated() {
        let base = std::env::temp_dir().join(format!("skein-volumes-{}", std::process::id()));
        let path = base.join("pvc-1_default_data");
        assert_eq!(create_directory(&path, false, None).unwrap_err().kind(), io::ErrorKind::NotFound);
        create_directory(&path, true, None).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, 0o777);
        let own = fs::metadata(&path).unwrap().gid();
        create_directory(&path, false, Some((own, Scope::Nothing))).unwrap();
        assert_eq!(
            fs::metadata(&path).unwrap().mode() & 0o7777,
            0o2777,
            "new files have the directory's group"
        );
        fs::write(path.join("file"), "x").unwrap();
        remove(&path).unwrap();
        remove(&path).unwrap();
        assert!(!path.exists());
        fs::remove_dir_all(base).unwrap();
    }

    #[test]
    fn a_read_only_claim_is_read_only_in_every_container() {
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
