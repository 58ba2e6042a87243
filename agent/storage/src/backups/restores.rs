//! Restores single volumes into a running cluster.
//!
//! A claim that has a volume gets its data replaced by a move ([`crate::volume_moves`]), which keeps the current data
//! until the copy is complete. Any other claim gets a new volume that waits for its data ([`super::pending`]). For a
//! replicated class, that is an [`interim`] volume.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_cluster::clock;
use agent_cluster::store::{self, read_json};
use agent_disks::volumes;
use agent_members::recovery::RECOVERY_AUDIT_PREFIX;
use agent_objects::objects::delete::DeleteOptions;
use agent_objects::objects::{Target, WriteOptions};
use api::Object;
use api::replication::{self, Record};
use api::skein_v1::{BackupVolume, Consistency, MoveRequest, RestoringVolume};
use api::skein_v1::{VolumeCopy, VolumeMove, VolumeRestore, VolumeRestoring};
use api::typed::{Node, PersistentVolume, PersistentVolumeClaim, StorageClass};
use control::directory::{self, DIRECTORY_FINALIZER, VOLUMES_DIR_ANNOTATION};
use control::health::{Health, nodes_with_health};
use control::moves::interim::{self, Interim};
use control::{LOCAL_PATH, stack_updates};
use raft_store::View;
use serde_json::{Value, json};
use tracing::{Instrument, debug, debug_span};

use super::catalog::{self, Manifest, Snapshot};
use super::restic::Restic;
use super::volume_jobs::Publish;
use super::{BackupError, Backups, file_error, pending, selection};
use crate::volume_moves::{Fill, FillRequest, Mover, Precondition};

/// A volume in a backup, with its PersistentVolume and claim as they were.
struct Source {
    backup: String,
    node: String,
    copy: VolumeCopy,
    /// The PersistentVolume, then the claim.
    objects: [Value; 2],
    /// The names of the claims that were copied in the same pause.
    paused_together: Vec<String>,
}

impl Source {
    /// A database's volumes fit together only if all of them are restored.
    fn mismatch_warning(&self, name: &str, requested: &[String]) -> Option<String> {
        let omitted = self.paused_together.iter().find(|other| !requested.contains(other))?;
        Some(format!(
            "volume {omitted} was saved at the same instant as {name}, and is not restored. If they must match, name them together: {}",
            self.paused_together.join(" ")
        ))
    }

    fn is_replicated(&self) -> bool {
        let volume = Object(self.objects[0].clone());
        replication::is_replicated(&volume) || Interim::of(&volume).is_some()
    }

    /// What a new claim requests. The capacity may be rounded up, and the original manifest could not lower it again.
    fn requests(&self) -> &Value {
        let [volume, claim] = &self.objects;
        let capacity = PersistentVolume::new(volume).spec().capacity().quantity("storage");
        let requested = PersistentVolumeClaim::new(claim).spec().resources().requests().quantity("storage");

        if requested.is_some() && requested <= capacity {
            &claim["spec"]["resources"]["requests"]
        } else {
            &volume["spec"]["capacity"]
        }
    }
}

/// An update would admit its revision on other data than it has backed up, or overwrite what is restored.
fn check_no_update(view: &View, namespace: &str, claims: &[String]) -> Result<(), String> {
    let Some(update) = stack_updates::running(view).filter(|update| update.namespace == namespace) else {
        return Ok(());
    };

    match claims.iter().find(|claim| update.claims.contains(*claim)) {
        Some(claim) => Err(format!(
            "volume {claim} cannot be restored during the {} of its stack: wait with 'skein stack update {} --wait', or end that with --cancel or --abandon",
            update.noun(),
            update.stack
        )),
        None => Ok(()),
    }
}

/// The data of moves that have an origin, which maps each claim to its snapshot.
pub fn fill(backups: Arc<Backups>) -> Fill {
    Arc::new(move |filling| {
        let backups = backups.clone();
        let span = debug_span!("restore", claim = %filling.claim);
        Box::pin(
            async move { backups.fill(filling).instrument(span).await.map_err(|error| error.to_string()) },
        )
    })
}

impl Backups {
    async fn fill(
        &self,
        FillRequest { origin, claim, directory, .. }: FillRequest,
    ) -> Result<(), BackupError> {
        let restic = self.open_repository(&self.linearizable_view().await?).await?;
        restic.restore(origin[&claim].as_str().unwrap_or(""), &directory).await?;

        let publish = Publish { staging: directory.clone(), volume: directory.clone() };
        volumes::run_job(publish).await.map_err(file_error(&directory))
    }

    pub async fn restore(
        &self,
        mover: &Mover,
        request: VolumeRestore,
    ) -> Result<VolumeRestoring, BackupError> {
        let namespace = request.namespace.clone();
        let claims = request.claims.clone();

        self.restore_if(mover, request, move |view| check_no_update(view, &namespace, &claims)).await
    }

    /// Replaces data only in a state of the cluster that passes `check`.
    pub async fn restore_if(
        &self,
        mover: &Mover,
        request: VolumeRestore,
        check: impl Precondition,
    ) -> Result<VolumeRestoring, BackupError> {
        let VolumeRestore { namespace, claims, from, backup, node, dry_run } = request;
        if claims.is_empty() || (from.is_some() && claims.len() > 1) {
            return Err(BackupError::Invalid("name one volume with --from, and at least one without".into()));
        }

        let view = self.linearizable_view().await?;
        let restic = self.open_repository(&view).await?;
        let snapshots = restic.snapshots().await?;

        let mut result = VolumeRestoring::default();
        let mut origin = BTreeMap::new();
        let mut to_create = Vec::new();
        for name in &claims {
            let source_claim = from.as_ref().unwrap_or(name);
            let label = if source_claim.contains('/') {
                source_claim.clone()
            } else {
                format!("{namespace}/{source_claim}")
            };
            let manifest_snapshot = match &backup {
                Some(id) => Some(catalog::find(&snapshots, id)?),
                None => catalog::newest_with_claim(&snapshots, &self.lineage(&view), &label),
            };
            let source = find_source(&restic, manifest_snapshot, &label).await?;
            let copy = (source.backup.as_str(), &source.copy);
            result.warnings.extend(consistency_warning(&restic, &snapshots, &label, copy).await);
            if from.is_none() {
                result.warnings.extend(source.mismatch_warning(name, &claims));
            }

            let claim = store::get(&view, PersistentVolumeClaim::KIND, &namespace, name);
            let is_bound = |claim: &Object| !PersistentVolumeClaim::of(claim).spec().volume_name().is_empty();
            let replaces = claim.as_ref().is_some_and(is_bound);
            if replaces {
                check_fit(&view, claim.as_ref(), &source)?;
                origin.insert(name.clone(), source.copy.snapshot.clone());
            } else {
                let location = choose_location(&view, node.as_deref(), &source)?;
                let mut objects = new_objects(&source, claim.clone(), (&namespace, name), &location);
                if needs_replication(&view, &objects[1], &source) {
                    result.warnings.extend(make_interim(&view, &mut objects, &source.copy));
                }

                to_create.push((objects, claim.is_some()));
            }

            let Source { backup, copy, .. } = source;
            result.volumes.push(RestoringVolume { claim: name.clone(), backup, copy, replaces });
        }

        if !origin.is_empty() {
            let claims = origin.keys().cloned().collect();
            let request = MoveRequest { namespace, claims, node, dry_run, ..MoveRequest::default() };
            let record = mover.start_if(request, Some(json!(origin)), check).await?;

            result.warnings.extend(replacement_warnings(&view, &record));
            result.replacement = Some(record);
        }

        if !dry_run {
            for (objects, has_claim) in to_create {
                self.create_volume_and_claim(objects, has_claim).await?;
            }
        }

        Ok(result)
    }

    /// This cluster, and the one that it was restored from.
    fn lineage(&self, view: &View) -> Vec<String> {
        let audits = view.prefix(RECOVERY_AUDIT_PREFIX.as_bytes(), None).filter_map(read_json::<Value>);
        let earlier = audits.filter_map(|audit| Some(audit["cluster"].as_str()?.to_string()));
        earlier.chain([self.cluster.identity.cluster.clone()]).collect()
    }

    /// The volume comes first, so that the claim never gets an empty one.
    async fn create_volume_and_claim(
        &self,
        [volume, claim]: [Object; 2],
        has_claim: bool,
    ) -> Result<(), BackupError> {
        let objects = &self.objects;
        let options = WriteOptions::default;
        let name = volume.name().to_string();
        objects.create(PersistentVolume::KIND, "", volume.0.into(), options()).await?;

        let kind = PersistentVolumeClaim::KIND;
        let namespace = claim.namespace();
        let bind = |claim: &Object| {
            let mut claim = claim.clone();
            PersistentVolumeClaim::edit(&mut claim).spec().volume_name().set(&name);
            Ok(claim)
        };

        let bind_result = if has_claim {
            objects.change(Target { kind, namespace, name: claim.name() }, options(), bind).await.map(drop)
        } else {
            objects.create(kind, namespace, bind(&claim)?.0.into(), options()).await.map(drop)
        };

        if bind_result.is_err() {
            let target = Target { kind: PersistentVolume::KIND, namespace: "", name: &name };
            if let Err(error) = objects.delete(target, &DeleteOptions::default()).await {
                debug!(volume = name, %error, "cannot delete the volume of a failed restore");
            }
        }

        Ok(bind_result?)
    }
}

async fn find_source(restic: &Restic, backup: Option<&Snapshot>, label: &str) -> Result<Source, BackupError> {
    let Some(backup) = backup else {
        let why =
            format!("no backup of this cluster has a copy of the volume {label:.320}: see 'skein backup ls'");
        return Err(BackupError::Invalid(why));
    };

    let Manifest { contents, mut objects, .. } = super::read_manifest(restic, backup).await?;
    let copies = contents.volumes.iter().filter(|volume| volume.claim == label && volume.copy.is_some());

    // A released volume has the name of its former claim, which may have been created again.
    let found =
        copies.max_by_key(|volume| objects.get(&volume.name).is_some_and(|[_, claim]| claim.is_object()));
    let Some(BackupVolume { name, node, copy: Some(copy), .. }) = found.cloned() else {
        let id = contents.id;
        let why =
            format!("backup {id} has no copy of the volume {label:.320}: see 'skein backup inspect {id}'");
        return Err(BackupError::Invalid(why));
    };

    let is_same_pause =
        |other: &VolumeCopy| other.consistency == Some(Consistency::Instant) && other.time == copy.time;
    let together = contents.volumes.iter().filter(|volume| volume.copy.as_ref().is_some_and(is_same_pause));
    let paused_together =
        together.filter_map(|volume| Some(volume.claim.split_once('/')?.1.into())).collect();

    Ok(Source {
        backup: contents.id,
        node,
        copy,
        objects: objects.remove(&name).unwrap_or_default(),
        paused_together,
    })
}

/// Fails if the claim has a replicated volume that is too small for the source's data.
fn check_fit(view: &View, claim: Option<&Object>, source: &Source) -> Result<(), BackupError> {
    let Some(claim) = claim else { return Ok(()) };
    let volume_name = PersistentVolumeClaim::of(claim).spec().volume_name();
    let volume = store::get(view, PersistentVolume::KIND, "", volume_name);
    let Some(record) = volume.as_ref().and_then(Record::of) else { return Ok(()) };

    // The backup counts the holes of sparse files, so data can be larger than the volume that held it.
    let source_size = Record::of(&Object(source.objects[0].clone())).map_or(u64::MAX, |record| record.size);
    let needed_bytes = source_size.min(source.copy.bytes);
    if needed_bytes <= record.size {
        return Ok(());
    }

    let name = claim.name();
    let suggested_mebibytes = needed_bytes.saturating_add(needed_bytes / 4).div_ceil(1 << 20);
    Err(BackupError::Invalid(format!(
        "the backup does not fit in volume {name}: run 'skein volume resize {name} {suggested_mebibytes}M' first"
    )))
}

/// Warns of a backup's copy of a claim that is torn, and names the newest earlier one that is not.
pub(super) async fn consistency_warning(
    restic: &Restic,
    snapshots: &[Snapshot],
    label: &str,
    (backup, copy): (&str, &VolumeCopy),
) -> Option<String> {
    if copy.consistency != Some(Consistency::Changed) {
        return None;
    }

    let cluster = catalog::find(snapshots, backup).map_or("", |backup| backup.tag("cluster"));
    let mut own_backups = catalog::newest_first(snapshots, (cluster, ""));
    own_backups.retain(|other| other.purpose().is_none() || other.tag("backup") == backup);

    let mut alternative = "restore another backup".to_string();
    for earlier in own_backups.into_iter().skip_while(|other| other.tag("backup") != backup).skip(1) {
        if let Ok(Source { backup, copy, .. }) = find_source(restic, Some(earlier), label).await
            && copy.consistency != Some(Consistency::Changed)
        {
            alternative =
                format!("restore its last consistent copy, of {:.0}, from backup {backup}", copy.time);
            break;
        }
    }

    Some(format!(
        "volume {label} changed while backup {backup} read it, so a database in it may be corrupt: check the data, or {alternative}"
    ))
}

/// The claim's class decides. One that is missing may yet be created as it was.
fn needs_replication(view: &View, claim: &Object, source: &Source) -> bool {
    let name = control::class::name_of(claim).unwrap_or_default();

    match store::get(view, StorageClass::KIND, "", name) {
        Some(class) => StorageClass::of(&class).provisioner() == replication::PROVISIONER,
        None => source.is_replicated() && source.objects[0]["spec"]["storageClassName"] == name,
    }
}

/// Marks a new volume for a direct restore, or returns a warning that it has to wait for its second copy.
fn make_interim(view: &View, [volume, claim]: &mut [Object; 2], copy: &VolumeCopy) -> Option<String> {
    let node = directory::volume_node(volume).unwrap_or_default();
    let problem = interim::check_nodes(view, claim, node).err();
    let origin = problem.is_none().then(|| json!({claim.name(): copy.snapshot}));
    Interim { origin, problem: problem.clone(), ..Interim::default() }.write(volume);

    Some(interim_warning(&selection::claim_label(volume), &problem?))
}

/// Names the replicated volumes that a move replaces with interim ones.
fn replacement_warnings(view: &View, record: &VolumeMove) -> Vec<String> {
    let mut warnings = Vec::new();
    for moved in record.volumes.iter().filter(|moved| moved.is_from_replicated() && !moved.is_to_replicated())
    {
        let claim = store::get(view, PersistentVolumeClaim::KIND, &record.namespace, &moved.claim);
        let problem = claim.and_then(|claim| interim::check_nodes(view, &claim, &record.to).err());
        let reason = problem.as_deref().unwrap_or("the nodes lack the space for all volumes at once");

        warnings.push(interim_warning(&format!("{}/{}", record.namespace, moved.claim), reason));
    }

    warnings
}

pub(super) fn interim_warning(label: &str, reason: &str) -> String {
    format!(
        "volume {label} is restored with only one copy: {reason}. It is replicated as soon as possible, which restarts its pods"
    )
}

/// The node of a new volume, and the parent of its directory.
fn choose_location(
    view: &View,
    requested_node: Option<&str>,
    source: &Source,
) -> Result<(String, String), BackupError> {
    let name = requested_node.unwrap_or(&source.node);
    let is_down = nodes_with_health(view, |health| health != Health::Healthy).iter().any(|down| down == name);
    let node = if is_down { None } else { store::get(view, Node::KIND, "", name) };
    let Some(default_directory) = node.as_ref().and_then(|node| node.annotation(VOLUMES_DIR_ANNOTATION))
    else {
        return Err(BackupError::Invalid(format!(
            "{name:.253} is not a ready node: choose another with --node"
        )));
    };

    let class = source.objects[0]["spec"]["storageClassName"].as_str().unwrap_or("");
    let class = if source.is_replicated() { LOCAL_PATH } else { class };
    let class = store::get(view, StorageClass::KIND, "", class);
    let class_directory = class.and_then(|class| directory::of_class(StorageClass::of(&class)));

    Ok((name.into(), class_directory.unwrap_or_else(|| default_directory.into())))
}

/// A volume that waits for the source's data, and its claim: the existing one, or one like the source's.
fn new_objects(
    source: &Source,
    claim: Option<Object>,
    (namespace, name): (&str, &str),
    (node, parent): &(String, String),
) -> [Object; 2] {
    let [old_volume, old_claim] = &source.objects;
    let claim = claim.unwrap_or_else(|| {
        let spec = json!({
            "accessModes": old_volume["spec"]["accessModes"], "storageClassName": old_volume["spec"]["storageClassName"],
            "resources": {"requests": source.requests()},
        });

        let mut metadata = json!({"namespace": namespace, "name": name});
        if old_claim["metadata"]["name"] == name {
            for field in ["labels", "annotations"] {
                metadata[field] = old_claim["metadata"][field].clone();
            }
        }

        Object(
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}),
        )
    });

    let node_selector_term =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
    let id = clock::uuid();

    let claim_spec = &claim.0["spec"];
    let mut volume = Object(json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {
            "name": format!("pvc-{id}"), "finalizers": [DIRECTORY_FINALIZER],
            "annotations": {"pv.kubernetes.io/provisioned-by": "skein.dev/local-path"},
        },
        "spec": {
            "capacity": {"storage": claim_spec["resources"]["requests"]["storage"]}, "accessModes": claim_spec["accessModes"],
            "storageClassName": claim_spec["storageClassName"],
            "persistentVolumeReclaimPolicy": old_volume["spec"]["persistentVolumeReclaimPolicy"],
            "claimRef": {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": namespace, "name": name},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [node_selector_term]}},
        },
    }));

    pending::mark(&mut volume, parent, &id, source.copy.clone());
    [volume, claim]
}
