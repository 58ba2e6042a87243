//! Turns a request into a move: finds the volumes that must move together, checks that their pods will be
//! recreated, and checks or selects the target.

use std::collections::BTreeSet;

use api::kinds::Kind;
use api::network::ClusterNetwork;
use api::replication::{self, Record, Status};
use api::skein_v1::{Conversion, ConversionRequest, MoveRequest, MovedVolume, VolumeMove};
use api::typed::{CronJob, DaemonSet, Deployment, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use api::typed::{PodTemplateSpec, Service, StatefulSet, StorageClass, Workload};
use api::{Object, bind, containers, keys, tmpfs};
use raft_store::View;

use super::{import, interim, successor};
use crate::fencing::policy::{self, Objects};
use crate::health::Health;
use crate::key::ObjectKey;
use crate::scheduler::{self, NodeInfo};
use crate::step::{self, Context};
use crate::volumes::class::{self, Class};
use crate::volumes::directory::{self, claim_name};
use crate::volumes::replicated::inventory::Inventory;
use crate::volumes::replicated::provisioning::{self, NewVolume};
use crate::volumes::{binding, matching};
use crate::{Control, Now, features};

/// A move that may start.
#[derive(Debug)]
pub struct Plan {
    pub record: VolumeMove,
    /// The PersistentVolumes to create with the record.
    pub successors: Vec<Object>,
}

pub(super) fn objects(view: &View, kind: &Kind, namespace: Option<&str>) -> std::vec::IntoIter<Object> {
    let prefix = keys::prefix(kind, namespace);
    let entries = view.prefix(prefix.as_bytes(), None);
    entries.filter_map(|entry| Object::from_slice(entry.value()).ok()).collect::<Vec<_>>().into_iter()
}

/// The pods of a namespace that have claims and may still run.
pub(super) fn pods_with_claims(view: &View, namespace: &str) -> Vec<Object> {
    let prefix = keys::prefix(Pod::KIND, Some(namespace));
    let has_claims = |value: &[u8]| std::str::from_utf8(value).is_ok_and(|text| text.contains("claimName"));
    let entries = view.prefix(prefix.as_bytes(), None).filter(|entry| has_claims(entry.value()));
    let pods = entries.filter_map(|entry| Object::from_slice(entry.value()).ok());
    pods.filter(|pod| !Pod::of(pod).has_ended() || pod.annotation_is_true(containers::CONTAINER)).collect()
}

/// The claims that outlive a pod.
pub(super) fn claims_of(pod: &Object) -> impl Iterator<Item = String> {
    let volumes = Pod::of(pod).spec().volumes().filter(|volume| !volume.ephemeral().exists());
    volumes.filter_map(|volume| claim_name(pod, volume.json()))
}

/// Why a pod that mounts one of the volumes prevents the move, and the remedy.
pub(super) fn refusal(view: &View, record: &VolumeMove, pod: &Object) -> Option<String> {
    let name = pod.name();
    let is_in_place = record.from == record.to;
    let controller = pod.meta().owner_references().find(|owner| owner.is_controller());
    let is_bound = policy::owner(view, pod)
        .is_some_and(|owner| !Workload::of(&owner).spec().template().spec().node_name().is_empty());
    let container = pod.annotation(containers::NAME).unwrap_or(name);

    match controller {
        _ if pod.is_deleting() || interim::is_direct_restore(record) => None,
        None if pod.annotation_is_true(containers::CONTAINER) && is_in_place => (!Pod::of(pod).has_ended())
            .then(|| {
                format!("container {container} is using the volume: stop it with 'skein stop {container}'")
            }),
        None if pod.annotation_is_true(containers::CONTAINER) => Some(format!(
            "container {container} mounts the volume, and cannot leave its node. Remove it with 'skein rm -f {container}', \
             which keeps its volumes, and run it again afterwards with '--node {}'",
            record.to
        )),
        None if Pod::of(pod).spec().node_name().is_empty() => None,
        None => Some(format!(
            "pod {name} mounts the volume, and has no controller to recreate it. Delete it, and create it again afterwards"
        )),
        // Its replacement would not pass through the scheduler, which holds the others.
        Some(_) if is_bound => Some(format!(
            "pod {name} mounts the volume, and its template sets nodeName: remove that, or scale the workload to zero"
        )),
        Some(owner) if owner.is(DaemonSet::KIND) && !is_in_place => Some(format!(
            "pod {name} mounts the volume, and belongs to a DaemonSet, so it cannot leave its node"
        )),
        Some(_) if policy::is_last_attempt(view, pod, 1) => Some(format!(
            "pod {name} mounts the volume, and stopping it would fail its Job: wait until the Job has finished"
        )),
        Some(_) => None,
    }
}

/// The sets of claims that one pod mounts, or that a workload's next pod will mount.
pub(super) fn mounted_together(view: &View, namespace: &str) -> Vec<BTreeSet<String>> {
    let template_claims = |template: PodTemplateSpec<'_>| -> BTreeSet<String> {
        let sources = template.spec().volumes().map(|volume| volume.persistent_volume_claim());
        sources.filter(|source| source.exists()).map(|source| source.claim_name().into()).collect()
    };
    let objects_of = |kind| objects(view, kind, Some(namespace));

    let mut sets: Vec<_> =
        pods_with_claims(view, namespace).iter().map(|pod| claims_of(pod).collect()).collect();
    for deployment in objects_of(Deployment::KIND) {
        sets.push(template_claims(Workload::of(&deployment).spec().template()));
    }
    for cron_job in objects_of(CronJob::KIND) {
        sets.push(template_claims(CronJob::of(&cron_job).spec().job_template().spec().template()));
    }

    let claims: Vec<Object> = objects_of(PersistentVolumeClaim::KIND).collect();
    for set in objects_of(StatefulSet::KIND) {
        let shared_claims = template_claims(Workload::of(&set).spec().template());
        let templates = StatefulSet::of(&set).spec().volume_claim_templates();

        let prefixes: Vec<_> =
            templates.map(|template| format!("{}-{}-", template.metadata().name(), set.name())).collect();
        let ordinals =
            claims.iter().filter_map(|claim| claim.name().strip_prefix(prefixes.first()?)?.parse().ok());
        sets.extend(ordinals.map(|ordinal: u32| {
            prefixes
                .iter()
                .map(|prefix| format!("{prefix}{ordinal}"))
                .chain(shared_claims.iter().cloned())
                .collect()
        }));
        sets.push(shared_claims);
    }

    sets
}

/// A claim and its volume, unless that has no data.
pub(super) fn bound_claim(view: &View, namespace: &str, name: &str) -> Result<(Object, Object), String> {
    let claim = view.object(PersistentVolumeClaim::KIND, namespace, name);
    let claim =
        claim.ok_or_else(|| format!("no such volume: {name}; list volumes with 'skein volume ls'"))?;
    if tmpfs::options_of(&claim.0).is_some() {
        return Err(format!("volume {name} is a tmpfs, so it has no lasting data to move or convert"));
    }

    let volume =
        view.object(PersistentVolume::KIND, "", PersistentVolumeClaim::of(&claim).spec().volume_name());
    let volume = volume.filter(|volume| matching::is_bound(volume, &claim)).ok_or_else(|| {
        format!("volume {name} has no data yet: it is created on the node of the first pod that uses it")
    })?;

    Ok((claim.into_owned(), volume.into_owned()))
}

fn check_movable(claim: &Object, volume: &Object, record: &VolumeMove) -> Result<(), String> {
    let from = record.from.as_str();
    let name = claim.name();
    let node = directory::volume_node(volume);
    let is_ephemeral =
        claim.meta().owner_references().any(|owner| owner.is_controller() && owner.is(Pod::KIND));
    Err(if !PersistentVolume::of(volume).spec().node_affinity().exists() {
        format!("volume {name} does not belong to a node, so there is nothing to move")
    } else if node.is_none()
        || (directory::provisioned_path(volume).is_none()
            && Record::of(volume).is_none()
            && record.import.is_none())
    {
        format!(
            "skein did not create the PersistentVolume {} of volume {name}, and does not move it: copy its files and replace it yourself",
            volume.name()
        )
    } else if claim.is_deleting() || volume.is_deleting() {
        format!("volume {name} is being deleted")
    } else if is_ephemeral {
        format!("volume {name} is ephemeral: it is deleted with its pod")
    } else if directory::is_moving(volume) {
        format!("volume {name} is being moved already: wait, or run 'skein volume move --cancel {name}'")
    } else if node != Some(from) && record.origin.is_some() {
        format!(
            "volume {name} is not on node {from}, and a restore covers one node: restore it separately, with the same --backup"
        )
    } else if node != Some(from) {
        format!("volume {name} is not on node {from}: move it separately")
    } else {
        return Ok(());
    })
}

/// The requested claims, and those on the same node that are mounted together with them.
fn claims_to_move(view: &View, request: &MoveRequest, from: &str) -> BTreeSet<String> {
    let is_here = |name: &String| {
        bound_claim(view, &request.namespace, name)
            .is_ok_and(|(_, volume)| directory::volume_node(&volume) == Some(from))
    };
    let mut group: BTreeSet<String> = request.claims.iter().cloned().collect();
    let mut sets = mounted_together(view, &request.namespace);

    while let Some(index) = sets.iter().position(|set| !set.is_disjoint(&group)) {
        group.extend(sets.swap_remove(index).into_iter().filter(is_here));
    }

    group
}

/// Fails if a volume of the move is replicated, and the move cannot replace it.
fn check_replicated(
    record: &VolumeMove,
    request: &MoveRequest,
    name: &str,
    volume: &Object,
) -> Result<(), String> {
    let Some(copies) = Record::of(volume) else { return Ok(()) };
    let is_replaced = record.origin.is_some() || record.conversion.is_some();

    if !is_replaced && request.claims.iter().any(|claim| claim == name) {
        Err(format!(
            "volume {name} is replicated, so it is not copied to a new directory: use 'skein volume move {name}'"
        ))
    } else if !is_replaced {
        Err(format!(
            "a pod also mounts volume {name}, which is replicated and cannot move with local volumes: give them the same class with 'skein volume convert'"
        ))
    } else if copies.destination.is_some() {
        Err(format!("volume {name} is being moved already: wait, or run 'skein volume move --cancel {name}'"))
    } else {
        Ok(())
    }
}

/// Like [`plan`], for a conversion.
pub fn plan_conversion(
    view: &View,
    setting: (Now, ClusterNetwork),
    request: &ConversionRequest,
    mut record: VolumeMove,
) -> Result<Plan, String> {
    let ConversionRequest { namespace, claim: name, class: class_name, size } = request;
    if view.version() < features::REPLICATED_VOLUMES {
        return Err("volumes can be converted once all nodes are upgraded: see 'skein cluster status'".into());
    }

    let (claim, volume) = bound_claim(view, namespace, name)?;
    let class_object = view.object(StorageClass::KIND, "", class_name).ok_or_else(|| {
        format!("no such storage class: {class_name:.253}; list them with 'skein get storageclasses'")
    })?;
    let class = Class { name: class_name, object: Some(StorageClass::of(&class_object)) };
    check_convertible(view, name, &volume, class)?;

    if view.version() >= features::RELEASE_0_4 {
        record.import = import::origin_of(&claim, &volume);
    }
    if let Some(reason) =
        record.import.as_ref().and_then(|origin| import::obstacle(view, origin, namespace, name))
    {
        return Err(reason);
    }

    // The size of a local volume's claim says nothing about its data.
    if class.is_replicated() && !replication::is_replicated(&volume) && size.is_none() {
        return Err(
            "a replicated volume has a fixed size: add one that holds the data, such as --size 10G".into()
        );
    }

    let size = replication::rounded_size(size.unwrap_or_else(|| provisioning::requested_bytes(&claim)));
    record.conversion = Some(Conversion { class: class_name.clone(), size });

    let request =
        MoveRequest { namespace: namespace.clone(), claims: vec![name.clone()], ..MoveRequest::default() };
    plan(view, setting, &request, record)
}

fn check_convertible(view: &View, name: &str, volume: &Object, class: Class<'_>) -> Result<(), String> {
    let is_same_kind =
        class.is_replicated() == replication::is_replicated(volume) && !bind::is_provisioned(volume);
    let status = Record::of(volume).map(|copies| successor::status(view, &copies));

    Err(if !class.is_replicated() && !class.is_builtin_provisioner() {
        format!("skein does not create volumes of the class {}: use replicated or local-path", class.name)
    } else if !PersistentVolume::of(volume).spec().node_affinity().exists() {
        format!(
            "volume {name} is not stored on a node, and cannot be converted: copy its files to a new volume"
        )
    } else if is_same_kind && class::name_of(volume) == Some(class.name) {
        format!("volume {name} has the class {} already", class.name)
    } else if volume.annotation(directory::RESTORE_ANNOTATION).is_some() {
        format!("volume {name} is being restored: wait until 'skein backup status' no longer lists it")
    } else if successor::is_leaving_its_node(volume) {
        format!("volume {name} is changing its node: try again afterwards")
    } else if let Some(status @ (Status::Creating | Status::Waiting(_) | Status::Repairing)) = status {
        format!("volume {name} cannot be read now: its state is {status}")
    } else {
        return Ok(());
    })
}

/// Completes `record`, which has its ID, time, epoch and origin. An error is a message with the remedy.
pub fn plan(
    view: &View,
    (now, network): (Now, ClusterNetwork),
    request: &MoveRequest,
    mut record: VolumeMove,
) -> Result<Plan, String> {
    let first_claim = request.claims.first().ok_or("name the volume to move")?;
    let (claim, volume) = bound_claim(view, &request.namespace, first_claim)?;
    record.from = directory::volume_node(&volume).unwrap_or_default().into();
    check_movable(&claim, &volume, &record)?;
    check_replicated(&record, request, first_claim, &volume)?;

    // Without a healthy source, only a restore from a backup is possible.
    let health = view.object(Node::KIND, "", &record.from).map(|node| Health::of(&node));
    let is_up = health == Some(Health::Healthy);
    let fault = match health {
        Some(Health::Stale) => "is unfit: repair what 'skein describe node' reports",
        _ => "is unreachable: wait until it is back",
    };

    if !is_up && record.origin.is_none() {
        return Err(format!("volume {first_claim} is on node {}, which {fault}", record.from));
    }

    if !is_up && request.node.is_none() {
        return Err(format!(
            "volume {first_claim} is on node {}, which {fault}, or choose another with --node",
            record.from
        ));
    }

    record.namespace = request.namespace.clone();
    record.respects_budgets = request.respects_budgets;
    record.abandons_source = !is_up;

    let may_stay = record.origin.is_some() || record.conversion.is_some();
    let requested_node = request.node.clone().or((is_up && may_stay).then(|| record.from.clone()));
    let is_in_place = requested_node.as_ref() == Some(&record.from);
    if is_in_place && !may_stay {
        return Err(format!("volume {first_claim} is on node {} already", record.from));
    }

    // Collect the volumes that move together.
    let names = if is_in_place {
        request.claims.iter().cloned().collect()
    } else {
        claims_to_move(view, request, &record.from)
    };
    let mut claims = Vec::new();
    for name in names {
        let (claim, volume) = bound_claim(view, &request.namespace, &name)?;
        check_movable(&claim, &volume, &record)?;
        check_replicated(&record, request, &name, &volume)?;

        if record.origin.is_some() && !request.claims.contains(&name) {
            return Err(format!("a pod mounts {first_claim} together with volume {name}: name both"));
        }

        let from_path = match &record.import {
            Some(origin) => origin.directory().display().to_string(),
            None => directory::provisioned_path(&volume).unwrap_or_default().into(),
        };
        let is_replaced = record.conversion.is_some() || replication::is_replicated(&volume);
        record.volumes.push(MovedVolume {
            claim: name,
            volume: volume.name().into(),
            from_path,
            to_path: String::new(),
            successor: is_replaced.then(|| format!("pvc-{}-{}", claim.uid(), record.id)),
        });

        claims.push((claim, volume));
    }

    // Check their pods, and choose the target on a private copy of the state.
    let service_prefix = keys::prefix(Service::KIND, None);
    let seed = record.id.bytes().fold(0, |seed, byte| step::mix(seed ^ u64::from(byte)));
    let control =
        Control::load(view, seed, "", network, |entry| !entry.key().starts_with(service_prefix.as_bytes()));
    let cx = control.context(view, now);
    let users = super::users(view, &record);
    record.to = requested_node.clone().unwrap_or_else(|| "NODE".into());

    if let Some(reason) = users.iter().find_map(|pod| refusal(view, &record, pod)) {
        return Err(reason);
    }

    let node = choose_target(&cx, &record, requested_node.as_deref(), &users)?;
    record.to = node.name.into();

    plan_storage(&cx, record, &claims, node.volumes_dir().unwrap_or_default())
}

/// Chooses the new directories, and creates the successors. `claims` has the claim and the volume of each moved volume.
fn plan_storage(
    cx: &Context<'_>,
    mut record: VolumeMove,
    claims: &[(Object, Object)],
    volumes_directory: &str,
) -> Result<Plan, String> {
    let mut inventory = Inventory::of_view(cx.view, successor::REQUIRED_VOTERS);
    let mut successors = Vec::new();
    for (index, (claim, volume)) in claims.iter().enumerate() {
        let class_name = match &record.conversion {
            Some(conversion) => conversion.class.clone(),
            None if replication::is_replicated(volume) => class::name_of(volume).unwrap_or_default().into(),
            None => class::name_of(claim).unwrap_or_default().into(),
        };
        let class_object = cx.cached(&ObjectKey::new(StorageClass::KIND, "", &class_name));
        let class =
            Class { name: &class_name, object: class_object.map(|cached| StorageClass::of(cached.object())) };

        let current_size = || Record::of(volume).map_or(0, |copies| copies.size);
        let size = record.conversion.as_ref().map_or_else(current_size, |conversion| conversion.size);
        let new = NewVolume { claim, class, size };
        let is_local =
            !class.is_replicated() || successor::must_be_interim(cx.view, &inventory, &record, new);

        let moved = &mut record.volumes[index];
        if moved.successor.is_none() || is_local {
            // The name includes the move's ID, so that no earlier directory of the volume is ever reused.
            let prefix = format!("{}_{}", moved.successor.as_ref().unwrap_or(&moved.volume), record.id);
            let name = binding::directory_name(&prefix, claim.namespace(), claim.name());
            moved.to_path = format!("{}/{name}", class.directory(volumes_directory));
        }

        if moved.successor.is_some() {
            let created = successor::create(cx, &mut inventory, &record, &record.volumes[index], new);
            successors.push(created.map_err(|reason| creation_error(&record, claim.name(), &reason))?);
        }
    }

    Ok(Plan { record, successors })
}

fn creation_error(record: &VolumeMove, name: &str, reason: &str) -> String {
    if record.conversion.is_some() {
        return format!("volume {name} cannot be converted: {reason}");
    }

    format!(
        "volume {name} is restored into a new replicated volume, which cannot be created: {reason}. To get the data as a local volume, run 'skein volume restore NEW --from {name}'"
    )
}

/// The requested node, if it can take the volumes and their pods. Without a request, the suitable node with the fewest
/// volumes.
pub(super) fn choose_target<'a>(
    cx: &'a Context<'a>,
    record: &VolumeMove,
    requested_node: Option<&str>,
    users: &[Object],
) -> Result<NodeInfo<'a>, String> {
    let pods = users.iter().filter(|pod| !pod.is_deleting());
    let pods: Vec<_> = pods.map(|pod| ObjectKey::new(Pod::KIND, pod.namespace(), pod.name())).collect();
    let rejection = |node: &NodeInfo<'_>| {
        if !node.ready {
            Some("it is not ready".to_string())
        } else if node.name == record.from {
            None
        } else if node.is_witness {
            Some("it is a witness".into())
        } else if node.is_cordoned {
            Some("it is cordoned".into())
        } else if node.volumes_dir().is_none() {
            Some("its agent does not support volumes".into())
        } else {
            scheduler::relocation_obstacle(cx, &pods, node.name)
        }
    };

    let is_candidate =
        |node: &NodeInfo<'_>| requested_node.map_or(node.name != record.from, |name| node.name == name);
    let nodes = cx.cache.of_kind(Node::KIND).map(|(key, node)| NodeInfo::read(key, node.object()));
    let mut nodes: Vec<_> = nodes.filter(is_candidate).collect();
    nodes.sort_by_cached_key(|node| {
        let volumes = cx.cache.of_kind(PersistentVolume::KIND);
        volumes.filter(|(_, volume)| directory::volume_node(volume.object()) == Some(node.name)).count()
    });

    let mut reasons = Vec::new();
    for node in nodes {
        let Some(reason) = rejection(&node) else { return Ok(node) };
        reasons.push(format!("{}: {reason}", node.name));
    }

    let name = record.volumes.first().map_or("", |moved| &moved.claim);
    Err(match (requested_node, reasons.as_slice()) {
        (Some(node), []) => {
            format!("{node} is not a node of this cluster: list the nodes with 'skein node ls'")
        }
        (Some(_), reasons) => format!("volume {name} cannot move to {}", reasons.concat()),
        (None, []) => format!("volume {name} cannot move: the cluster has no other node"),
        (None, reasons) => {
            format!("no node can take volume {name}. {}", reasons[..reasons.len().min(5)].join("; "))
        }
    })
}
