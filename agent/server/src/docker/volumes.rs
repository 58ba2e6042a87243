//! Docker's volumes, which are PersistentVolumeClaims.
//!
//! A claim that was created in another way, as by a StatefulSet, is never pruned. A node's scope leaves out such claims,
//! and the volumes of other nodes.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::store::{get_shared, list_shared};
use agent_members::members::witness;
use agent_objects::objects::unused_claims::Deletion;
use agent_objects::objects::users::{Graph, dependents};
use agent_objects::objects::{Target, WriteOptions, replicated, state_conflict};
use api::Object;
use api::containers::{self, ANONYMOUS, NAME, NAMED, VOLUME, names};
use api::errors::ApiError;
use api::nfs::DriverOptions;
use api::replication::{self, VerificationOutcome};
use api::skein_v1::ReplicatedVolume;
use api::skein_v1::describe_dependents;
use api::skein_v1::pruning::KeptVolume;
use api::typed::{PersistentVolume, PersistentVolumeClaim, StorageClass};
use api::volume_usage::VolumeUsage;
use control::directory::{self, DIRECTORY_FINALIZER, MOVE_PHASE, MOVING_TO};
use control::{features, tentative};
use docker_compat::create::VolumeRequest;
use docker_compat::driver::{self, Driver};
use docker_compat::filters::{Filters, has_label};
use docker_compat::{labels, size};
use raft_store::View;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Context, PrunedVolumes, Scope, is_gone_or_needed};

/// The fields by which volumes can be filtered.
pub const FILTERS: [&str; 5] = ["name", "label", "label!", "dangling", "driver"];
/// How long to wait for the name of a removed volume to become free.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the directory of a new volume.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(10);
/// The `Mountpoint` of a volume without a directory here. Not even root can create it, so a script that writes there fails.
const NO_MOUNTPOINT: &str = "/dev/null/no-local-directory";
const CLAIM: &api::Kind = PersistentVolumeClaim::KIND;

/// Docker's request for a new volume. Clients send null for what they omit.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CreateRequest {
    name: Option<String>,
    driver: Option<String>,
    driver_opts: Option<serde_json::Map<String, Value>>,
    labels: Option<serde_json::Map<String, Value>>,
}

/// The claim of the volume with this name.
pub fn find(cx: Context<'_>, view: &View, name: &str) -> Result<Arc<Object>, ApiError> {
    let claim = names::of_object(name).ok().and_then(|claim| get_shared(view, CLAIM, cx.namespace, &claim));
    claim.ok_or_else(|| ApiError::NotFound { resource: CLAIM.resource(), name: name.into() })
}

/// A claim in Docker's form.
fn describe(cx: Context<'_>, view: &View, claim: &Object) -> Value {
    let mut volume = describe_storage(cx, view, claim);
    let is_usable = match cx.scope {
        Scope::Node(node) => bound_volume(view, claim).is_some_and(|volume| has_directory_on(node, &volume)),
        Scope::Cluster => true,
    };

    if !is_usable || volume["Mountpoint"] == "" {
        volume["Mountpoint"] = json!(NO_MOUNTPOINT);
    }
    volume
}

/// Whether pods see what is written to the volume's path on this node.
fn has_directory_on(node: &str, volume: &Object) -> bool {
    let exists =
        directory::provisioned_path(volume).is_none() || volume.finalizers().contains(&DIRECTORY_FINALIZER);
    exists
        && !directory::is_moving(volume)
        && directory::volume_node(volume).is_none_or(|holder| holder == node)
}

/// The node and the path are shown only to those who may read the claim's PersistentVolume.
fn describe_storage(cx: Context<'_>, view: &View, claim: &Object) -> Value {
    let Some(bound_volume) = bound_volume(view, claim) else {
        let mut volume = docker_compat::inspect::volume(&claim.0, &Value::Null);
        if driver_of(view, claim) == Driver::Replicated {
            let problems = Vec::from_iter(control::provisioning_error(claim));
            volume["Status"] = json!({"State": "Pending", "Problems": problems});
        }
        return volume;
    };
    if !cx.may("get", PersistentVolume::KIND, bound_volume.name()) {
        return docker_compat::inspect::volume(&claim.0, &Value::Null);
    }

    let mut volume = docker_compat::inspect::volume(&claim.0, &bound_volume.0);
    if let Some(replicated_volume) = replicated::describe(view, &bound_volume) {
        volume["Status"] = replication_status(&replicated_volume, claim);
    }
    // Docker's local volumes have no `Status`.
    if cx.scope == Scope::Cluster
        && let Some(usage) = VolumeUsage::of(&bound_volume)
    {
        volume["Status"]["UsedBytes"] = json!(usage.bytes);
        if let Some(percent) = usage.percent {
            volume["Status"]["UsedPercent"] = json!(percent);
        }
    }
    if let Some(node) = bound_volume.annotation(MOVING_TO) {
        volume["Status"]["MovingTo"] = json!(node);
        volume["Status"]["Phase"] = json!(bound_volume.annotation(MOVE_PHASE));
    }
    volume
}

fn bound_volume(view: &View, claim: &Object) -> Option<Arc<Object>> {
    get_shared(view, PersistentVolume::KIND, "", PersistentVolumeClaim::of(claim).spec().volume_name())
}

fn driver_of(view: &View, claim: &Object) -> Driver {
    Driver::of(&claim.0, bound_volume(view, claim).as_deref().map_or(&Value::Null, |volume| &volume.0))
}

/// The field `Status`, which Docker leaves to the driver.
fn replication_status(volume: &ReplicatedVolume, claim: &Object) -> Value {
    let record = &volume.record;
    let copies = [("Primary", &record.primary), ("Secondary", &record.secondary)].map(|(role, replica)| {
        json!({"Node": replica.node, "Role": role, "State": replica.state, "NodeDown": volume.is_down(&replica.node)})
    });

    let resize_error = api::replication::resize_error(claim);
    let mut problems = volume.all_problems();
    problems.extend(resize_error.map(String::from));

    let mut status = json!({
        "State": volume.status().to_string(),
        "Primary": record.primary.node,
        "Secondary": record.secondary.node,
        "Size": size::quantity(record.file_system_size),
        "Copies": copies,
        "Problems": problems,
    });
    if resize_error.is_some() {
        status["GrowingTo"] = json!(size::quantity(docker_compat::driver::requested_bytes(&claim.0)));
    } else if record.is_formatted() && record.file_system_size < record.size {
        status["GrowingTo"] = json!(size::quantity(record.size));
    }
    if let Some(node) = &record.destination {
        status["MovingTo"] = json!(node);
    }
    if let Some(verification) = &record.verification {
        match &verification.end {
            None => status["VerifiedPercent"] = json!(verification.percent_of(record.file_system_size)),
            Some(end) if end.outcome == VerificationOutcome::Complete => {
                status["VerifiedAt"] = json!(end.time)
            }
            Some(_) => {}
        }
    }
    status
}

/// The node that has the volume, if the scope is another node.
fn foreign_node(cx: Context<'_>, view: &View, claim: &Object) -> Option<String> {
    let Scope::Node(this_node) = cx.scope else { return None };
    let volume = inspect(cx, view, claim.name()).ok()?;
    volume["Node"].as_str().filter(|node| !node.is_empty() && *node != this_node).map(String::from)
}

fn is_in_scope(cx: Context<'_>, view: &View, claim: &Object) -> bool {
    cx.scope == Scope::Cluster
        || (claim.annotation(VOLUME).is_some()
            && !claim.is_deleting()
            && foreign_node(cx, view, claim).is_none())
}

fn is_dangling(claim: &Object, users: &Graph) -> bool {
    claim.annotation(VOLUME).is_some() && users.users(CLAIM, claim).is_empty()
}

fn select(cx: Context<'_>, view: &View, users: &Graph, filters: &Filters) -> Vec<Arc<Object>> {
    let matches = |claim: &Object| {
        filters.matches(|field, value| match field {
            "name" => filters.matches_name(names::display_name(&claim.0)),
            "label" => has_label(&labels::of(&claim.0), value),
            "label!" => !has_label(&labels::of(&claim.0), value),
            "dangling" => is_dangling(claim, users) == matches!(value, "true" | "1"),
            "driver" => value == driver_of(view, claim).name(),
            // The Engine API sends the option "all" as a filter.
            _ => true,
        })
    };

    let mut claims = list_shared(view, CLAIM, Some(cx.namespace));
    claims.retain(|claim| is_in_scope(cx, view, claim) && matches(claim));
    claims
}

pub fn list(cx: Context<'_>, view: &View, filters: &Filters) -> Vec<Value> {
    let users = Graph::of_namespace(view, cx.namespace);
    select(cx, view, &users, filters).iter().map(|claim| describe(cx, view, claim)).collect()
}

/// Also finds a volume outside the scope, because its name is taken on every node.
pub fn inspect(cx: Context<'_>, view: &View, name: &str) -> Result<Value, ApiError> {
    let claim = find(cx, view, name)?;
    if !cx.may("get", CLAIM, claim.name()) {
        return Err(Target { kind: CLAIM, namespace: cx.namespace, name }.not_found());
    }
    Ok(describe(cx, view, &claim))
}

/// Handles Docker's create request, and returns the volume's name.
pub async fn create(cx: Context<'_>, request: Value) -> Result<String, ApiError> {
    let request: CreateRequest = serde_json::from_value(request)
        .map_err(|error| ApiError::BadRequest(format!("invalid volume request: {error}")))?;
    let driver =
        Driver::parse(request.driver.as_deref().unwrap_or_default()).map_err(ApiError::BadRequest)?;

    let name = request.name.filter(|name| !name.is_empty());
    let volume = VolumeRequest {
        is_anonymous: name.is_none(),
        name: name.unwrap_or_else(|| containers::anonymous_name(clock::random_u64)),
        labels: string_pairs(request.labels).map(|(key, value)| format!("{key}={value}")).collect(),
        driver,
        options: DriverOptions::from_iter(string_pairs(request.driver_opts)),
    };

    let view = cx.linearizable_view().await?;
    // The response tells whether the existing volume has these options.
    if let Ok(existing_claim) = find(cx, &view, &volume.name)
        && (driver != Driver::Local || !volume.options.is_empty())
    {
        cx.require("get", Target::of(CLAIM, &existing_claim)).await?;
    }

    ensure(cx, &view, &volume).await?;
    Ok(volume.name)
}

/// Gives an unused volume a directory on the scope's node, [tentatively](control::tentative). Other volumes stay as they are.
pub async fn provide_directory(cx: Context<'_>, view: &View, name: &str) -> Result<(), ApiError> {
    let Scope::Node(node) = cx.scope else { return Ok(()) };
    let claim = find(cx, view, name)?;
    let target = Target::of(CLAIM, &claim);

    if needs_directory(view, &claim) && !witness::is_marked(view, node) {
        let place = |current: &Object| {
            let mut placed_claim = current.clone();
            if current.uid() == claim.uid() && needs_directory(view, current) {
                placed_claim.set_annotation(containers::TENTATIVE_NODE, node);
            }
            Ok(placed_claim)
        };
        cx.writer(CLAIM).change(target, WriteOptions::default(), place).await?;
        cx.linearizable_view().await?;
    }

    let is_settled = |view: &View| {
        let Ok(claim) = find(cx, view, name) else { return true };
        tentative::node(&claim) != Some(node)
            || bound_volume(view, &claim).is_some_and(|volume| has_directory_on(node, &volume))
    };

    // After a timeout, the volume is shown without a directory.
    let mut changes = cx.objects.store.subscribe().key(target.key()).kinds(&[PersistentVolume::KIND]);
    let _ = tokio::time::timeout(DIRECTORY_TIMEOUT, changes.wait_for(is_settled)).await;
    Ok(())
}

fn needs_directory(view: &View, claim: &Object) -> bool {
    let classes = list_shared(view, StorageClass::KIND, None);
    let classes: Vec<&Object> = classes.iter().map(Arc::as_ref).collect();

    view.version() >= features::TENTATIVE_VOLUMES
        && tentative::node(claim).is_none()
        && tentative::is_eligible(claim, &classes)
        && Driver::Local.options_of(&claim.0).is_none()
        && is_dangling(claim, &Graph::for_object(view, CLAIM, claim))
}

fn string_pairs(map: Option<serde_json::Map<String, Value>>) -> impl Iterator<Item = (String, String)> {
    map.into_iter().flatten().map(|(key, value)| (key, value.as_str().unwrap_or("").into()))
}

/// Creates a volume unless it exists. An existing one must have the same options, and not be on another node.
pub async fn ensure(cx: Context<'_>, view: &View, volume: &VolumeRequest) -> Result<(), ApiError> {
    if let Ok(existing_claim) = find(cx, view, &volume.name) {
        let is_gone = existing_claim.is_deleting() && wait_until_gone(cx, &existing_claim).await;
        if !is_gone {
            return check_usable(cx, view, &existing_claim, volume);
        }
    }

    let claim = new_claim(volume).map_err(ApiError::BadRequest)?;
    cx.require("create", Target { kind: CLAIM, namespace: cx.namespace, name: "" }).await?;

    if volume.driver == Driver::Replicated {
        let class = get_shared(view, StorageClass::KIND, "", replication::CLASS);
        driver::check_cluster(view.members().voters.len(), class.as_deref()).map_err(ApiError::BadRequest)?;
    }

    match cx.writer(CLAIM).create(CLAIM, cx.namespace, claim.0.into(), WriteOptions::default()).await {
        Err(ApiError::AlreadyExists { .. }) => {
            let view = cx.linearizable_view().await?;
            let existing_claim = find(cx, &view, &volume.name)?;
            check_usable(cx, &view, &existing_claim, volume)
        }
        create_result => create_result.map(drop),
    }
}

fn new_claim(volume: &VolumeRequest) -> Result<Object, String> {
    let kind = if volume.is_anonymous { ANONYMOUS } else { NAMED };
    let mut claim = containers::claim(&names::of_object(&volume.name)?, kind);

    labels::store(&mut claim, labels::parse(&volume.labels));
    claim.set_annotation(NAME, &volume.name);
    volume.driver.request(&mut claim, &volume.options)?;
    Ok(claim)
}

fn check_usable(
    cx: Context<'_>,
    view: &View,
    claim: &Object,
    request: &VolumeRequest,
) -> Result<(), ApiError> {
    let name = &request.name;
    if claim.is_deleting() {
        return Err(state_conflict(format!(
            "volume {name} is being removed: remove the containers and pods that still use it, or choose another name"
        )));
    }

    let volume = bound_volume(view, claim);
    let volume = volume.as_deref().map_or(&Value::Null, |volume| &volume.0);
    request.driver.check_existing(name, &claim.0, volume, &request.options).map_err(ApiError::BadRequest)?;

    // A tentative node gives the volume up, unless it has files.
    if tentative::node(claim).is_some() {
        return Ok(());
    }

    match foreign_node(cx, view, claim) {
        Some(node) => Err(ApiError::BadRequest(format!(
            "volume {name} is on node {node}: use '--node {node}' with 'skein run', or run Docker or Compose on that node"
        ))),
        None => Ok(()),
    }
}

/// Removes a volume that nothing uses, with its data.
pub async fn remove(cx: Context<'_>, name: &str) -> Result<(), ApiError> {
    remove_named(cx, name, Deletion::ByName).await
}

async fn remove_named(cx: Context<'_>, name: &str, deletion: Deletion<'_>) -> Result<(), ApiError> {
    let view = cx.linearizable_view().await?;
    let claim = find(cx, &view, name)?;
    if !is_in_scope(cx, &view, &claim) {
        return Err(state_conflict(format!(
            "volume {name} belongs to another node or to a workload: use 'skein volume rm {name}'"
        )));
    }

    remove_claim(cx, &claim, deletion).await
}

/// Removes the anonymous volumes of a container that no longer exists, except those that something else uses.
pub async fn remove_anonymous(cx: Context<'_>, pod: &Object) -> Result<(), ApiError> {
    for name in containers::anonymous_claims(pod) {
        match remove_named(cx, name, Deletion::InBulk { leaving_pod_uid: None }).await {
            Err(error) if is_gone_or_needed(&error) => {}
            remove_result => remove_result?,
        }
    }

    Ok(())
}

/// Removes the unused anonymous volumes that match, and with `include_named` the named ones too.
pub async fn prune(
    cx: Context<'_>,
    filters: &Filters,
    include_named: bool,
) -> Result<PrunedVolumes, ApiError> {
    let view = cx.linearizable_view().await?;
    let users = Graph::of_namespace(&view, cx.namespace);

    let mut pruned = PrunedVolumes::default();
    for claim in select(cx, &view, &users, filters).iter().filter(|claim| claim.annotation(VOLUME).is_some())
    {
        let is_selected = include_named || claim.annotation(VOLUME) == Some(ANONYMOUS);
        let claim_users = users.users(CLAIM, claim);

        if let Some(strongest) = claim_users.first() {
            // Nobody expects a volume that a pod has to be pruned.
            let dependents = dependents(&view, &claim_users, |_| true);
            if is_selected && !dependents.is_empty() && strongest.object.kind() != api::typed::Pod::KIND.kind
            {
                let name = names::display_name(&claim.0).into();
                pruned.kept_needed.push(KeptVolume { name, users: describe_dependents(&dependents) });
            }
            continue;
        }
        if !is_selected {
            pruned.kept_named += 1;
            continue;
        }

        let result = remove_claim(cx, claim, Deletion::InBulk { leaving_pod_uid: None }).await;
        if !pruned.volumes.record(result.map(|()| names::display_name(&claim.0).into())) {
            break;
        }
    }
    Ok(pruned)
}

async fn remove_claim(cx: Context<'_>, claim: &Object, deletion: Deletion<'_>) -> Result<(), ApiError> {
    cx.authorized_deletion(Target::of(CLAIM, claim), cx.writer(CLAIM).delete_unused_claim(claim, deletion))
        .await?;

    // The removal continues after a timeout.
    wait_until_gone(cx, claim).await;
    Ok(())
}

/// Returns whether a terminating claim has disappeared in time.
async fn wait_until_gone(cx: Context<'_>, claim: &Object) -> bool {
    let is_gone = |view: &View| {
        get_shared(view, CLAIM, claim.namespace(), claim.name())
            .is_none_or(|current| current.uid() != claim.uid())
    };

    let mut changes = cx.objects.store.subscribe().key(Target::of(CLAIM, claim).key());
    matches!(tokio::time::timeout(REMOVAL_TIMEOUT, changes.wait_for(is_gone)).await, Ok(Ok(_)))
}
