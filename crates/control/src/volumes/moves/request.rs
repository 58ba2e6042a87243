//! Turns a request into a move: finds the volumes that must move together, checks that their pods will be
//! recreated, and checks or selects the target.

use std::collections::BTreeSet;

use api::kinds::Kind;
use api::network::ClusterNetwork;
use api::skein_v1::{MoveRequest, MovedVolume, VolumeMove};
use api::typed::{CronJob, DaemonSet, Deployment, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use api::typed::{PodTemplateSpec, Service, StatefulSet, Workload};
use api::{Object, containers, keys};
use raft_store::View;

use crate::fencing::policy::{self, Objects};
use crate::health::Health;
use crate::key::ObjectKey;
use crate::scheduler::{self, NodeInfo};
use crate::step::Context;
use crate::volumes::class::Class;
use crate::volumes::directory::{self, claim_name};
use crate::volumes::{binding, matching};
use crate::{Control, Now};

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
        _ if pod.is_deleting() => None,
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
fn mounted_together(view: &View, namespace: &str) -> Vec<BTreeSet<String>> {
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

/// A claim and its volume.
fn bound_claim(view: &View, namespace: &str, name: &str) -> Result<(Object, Object), String> {
    let claim = view.object(PersistentVolumeClaim::KIND, namespace, name);
    let claim =
        claim.ok_or_else(|| format!("no such volume: {name}; list volumes with 'skein volume ls'"))?;
    let volume =
        view.object(PersistentVolume::KIND, "", PersistentVolumeClaim::of(&claim).spec().volume_name());
    let volume = volume.filter(|volume| matching::is_bound(volume, &claim)).ok_or_else(|| {
        format!("volume {name} has no data yet: it is created on the node of the first pod that uses it")
    })?;

    Ok((claim.into_owned(), volume.into_owned()))
}

fn check_movable(claim: &Object, volume: &Object, from: &str) -> Result<(), String> {
    let name = claim.name();
    let node = directory::volume_node(volume);
    let is_ephemeral =
        claim.meta().owner_references().any(|owner| owner.is_controller() && owner.is(Pod::KIND));
    Err(if !PersistentVolume::of(volume).spec().node_affinity().exists() {
        format!("volume {name} does not belong to a node, so there is nothing to move")
    } else if directory::provisioned_path(volume).is_none() || node.is_none() {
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

/// Completes `record`, which has its ID, time, epoch and origin. An error is a message with the remedy.
pub fn plan(
    view: &View,
    (now, network): (Now, ClusterNetwork),
    request: &MoveRequest,
    mut record: VolumeMove,
) -> Result<VolumeMove, String> {
    let first_claim = request.claims.first().ok_or("name the volume to move")?;
    let (claim, volume) = bound_claim(view, &request.namespace, first_claim)?;
    record.from = directory::volume_node(&volume).unwrap_or_default().into();
    check_movable(&claim, &volume, &record.from)?;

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

    let requested_node =
        request.node.clone().or((is_up && record.origin.is_some()).then(|| record.from.clone()));
    let is_in_place = requested_node.as_ref() == Some(&record.from);
    if is_in_place && record.origin.is_none() {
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
        check_movable(&claim, &volume, &record.from)?;

        if record.origin.is_some() && !request.claims.contains(&name) {
            return Err(format!("a pod mounts {first_claim} together with volume {name}: name both"));
        }

        let from_path = directory::provisioned_path(&volume).unwrap_or_default().into();
        record.volumes.push(MovedVolume {
            claim: name,
            volume: volume.name().into(),
            from_path,
            to_path: String::new(),
        });

        claims.push(claim);
    }

    // Check their pods, and choose the target on a private copy of the state.
    let service_prefix = keys::prefix(Service::KIND, None);
    let control =
        Control::load(view, 0, "", network, |entry| !entry.key().starts_with(service_prefix.as_bytes()));
    let cx = control.context(view, now);
    let users = super::users(view, &record);
    record.to = requested_node.clone().unwrap_or_else(|| "NODE".into());

    if let Some(reason) = users.iter().find_map(|pod| refusal(view, &record, pod)) {
        return Err(reason);
    }

    let node = choose_target(&cx, &record, requested_node.as_deref(), &users)?;
    record.to = node.name.into();

    for (moved_volume, claim) in record.volumes.iter_mut().zip(&claims) {
        let parent = Class::of(cx.cache, claim).directory(node.volumes_dir().unwrap_or_default());
        // The name includes the move's ID, so that no earlier directory of the volume is ever reused.
        let name = binding::directory_name(
            &format!("{}_{}", moved_volume.volume, record.id),
            claim.namespace(),
            claim.name(),
        );
        moved_volume.to_path = format!("{parent}/{name}");
    }

    Ok(record)
}

/// The requested node, if it can take the volumes and their pods. Without a request, the suitable node with the fewest
/// volumes.
fn choose_target<'a>(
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
    let nodes = cx.cache.of_kind(Node::KIND).map(|(key, node)| NodeInfo::read(key, &node.object));
    let mut nodes: Vec<_> = nodes.filter(is_candidate).collect();
    nodes.sort_by_cached_key(|node| {
        let volumes = cx.cache.of_kind(PersistentVolume::KIND);
        volumes.filter(|(_, volume)| directory::volume_node(&volume.object) == Some(node.name)).count()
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
