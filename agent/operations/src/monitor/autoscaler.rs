//! On the leader: runs [`control::autoscaler`] for each HorizontalPodAutoscaler, with the nodes' current usage.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::events::Report;
use agent_cluster::store::{self, shared_object};
use agent_objects::objects::ownership::Scaling;
use agent_objects::objects::{Objects, Part, Target, WriteOptions};
use api::errors::ApiError;
use api::selector::LabelSelector;
use api::typed::{HorizontalPodAutoscaler, Pod, Workload};
use api::{Kind, Object, keys};
use control::autoscaler::{Autoscaler, MeasuredPod, target_kind};
use control::features;
use raft_store::View;
use tracing::debug;

use super::Monitor;
use super::usage::NodeUsage;

const INTERVAL: Duration = Duration::from_secs(15);
const CONVERSION_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until the store stops.
pub async fn run(monitor: &Monitor, objects: &Objects) {
    let mut changes = objects.store.subscribe().kinds(&[HorizontalPodAutoscaler::KIND]).membership();
    let mut states: BTreeMap<String, Autoscaler> = BTreeMap::new();

    let specs = |view: &View| -> Vec<(String, String)> {
        if view.version() < features::MONITORING {
            return Vec::new();
        }

        let autoscalers = store::list(view, HorizontalPodAutoscaler::KIND, None);
        let spec = |object: &Object| HorizontalPodAutoscaler::of(object).spec().json().to_string();
        autoscalers.iter().map(|object| (object.uid().into(), spec(object))).collect()
    };

    loop {
        let view = changes.view();
        let current_specs = specs(&view);
        states.retain(|uid, _| current_specs.iter().any(|(seen_uid, _)| seen_uid == uid));

        if !current_specs.is_empty() {
            reconcile_all(monitor, objects, &view, &mut states).await;
        }
        drop(view);

        // A new or changed autoscaler does not wait for the interval.
        let wait = if current_specs.is_empty() { Duration::MAX } else { INTERVAL };
        if let Ok(Err(_)) =
            tokio::time::timeout(wait, changes.wait_for(|view| specs(view) != current_specs)).await
        {
            return;
        }
    }
}

/// The `Scale` of the workload that an autoscaler names, its kind and its pods.
async fn workload(
    objects: &Objects,
    view: &View,
    autoscaler: &Object,
) -> Option<(Object, &'static Kind, Vec<Object>)> {
    // Lazy, so that the catalog is read only if the search reaches it.
    let custom_kinds = std::iter::once(())
        .flat_map(|()| objects.catalog.definitions(view))
        .flat_map(|definition| definition.kinds.clone());
    let model = objects.model(target_kind(autoscaler, custom_kinds)?).await.ok()?;
    let name = HorizontalPodAutoscaler::of(autoscaler).spec().scale_target_ref().name();
    let stored_workload = store::get(view, model.kind, autoscaler.namespace(), name)?;

    // A conversion webhook may be down, which must not hold up the other autoscalers for long.
    let workload =
        tokio::time::timeout(CONVERSION_TIMEOUT, model.present(stored_workload)).await.ok()?.ok()?;
    let scale = Object(model.scale_of(&workload));
    let selector =
        LabelSelector::parse(scale.text("/status/selector")).ok().filter(|selector| !selector.is_empty())?;

    let prefix = keys::prefix(Pod::KIND, Some(autoscaler.namespace()));
    let pods = view
        .prefix(prefix.as_bytes(), None)
        .filter_map(shared_object)
        .filter(|pod| selector.matches(pod.labels()));
    let pods = pods.map(|pod| Object::clone(&pod)).collect();

    Some((scale, model.kind, pods))
}

fn pod_measurement<'a>(pod: &'a Object, nodes: &BTreeMap<String, NodeUsage>) -> MeasuredPod<'a> {
    let node = nodes.get(Pod::of(pod).spec().node_name());
    let containers =
        node.and_then(|node| node.pods.get(pod.uid())).into_iter().flat_map(|pod| &pod.containers);
    // Millicores and bytes.
    let usage = containers.map(|(name, container)| {
        (
            name.clone(),
            [container.used.nanocores.div_ceil(1_000_000) as i64, container.used.memory_bytes as i64],
        )
    });

    let window = |node: &NodeUsage| node.time.checked_sub(Duration::from_millis(node.window_ms)).ok();
    MeasuredPod { pod, usage: usage.collect(), since: node.and_then(window).unwrap_or_default() }
}

async fn reconcile_all(
    monitor: &Monitor,
    objects: &Objects,
    view: &View,
    states: &mut BTreeMap<String, Autoscaler>,
) {
    let mut targets = Vec::new();
    for autoscaler in store::list(view, HorizontalPodAutoscaler::KIND, None) {
        targets.push((workload(objects, view, &autoscaler).await, autoscaler));
        tokio::task::yield_now().await;
    }

    let pods = targets
        .iter()
        .filter_map(|(resolved_target, _)| resolved_target.as_ref())
        .flat_map(|(.., pods)| pods);
    let nodes: Vec<String> = pods.map(|pod| Pod::of(pod).spec().node_name().to_string()).collect();
    let nodes = monitor.usage_of(nodes).await;
    for (resolved_target, autoscaler) in &targets {
        let state = states.entry(autoscaler.uid().into()).or_default();
        let pods: Vec<MeasuredPod> = resolved_target
            .iter()
            .flat_map(|(.., pods)| pods)
            .map(|pod| pod_measurement(pod, &nodes))
            .collect();
        let workload = resolved_target.as_ref().map(|(workload, ..)| workload);
        let now = control::Now { millis: clock::millis(), wall: clock::agreed() };
        let decision = state.decide(autoscaler, workload, &pods, now);

        if let Some((replicas, reason)) = &decision.scale
            && let Some((workload, scaled_kind, _)) = resolved_target
        {
            let kind = HorizontalPodAutoscaler::KIND;
            if let Err(error) = scale(objects, scaled_kind, workload, *replicas).await {
                Report::warning(kind, autoscaler, "FailedRescale", &error.to_string())
                    .send_in_background(&monitor.cluster);
                continue;
            }

            state.record_scaling(replicas - Workload::of(workload).spec().replicas(), now);
            let message = format!("New size: {replicas}; reason: {reason}");
            Report::normal(kind, autoscaler, "SuccessfulRescale", &message)
                .send_in_background(&monitor.cluster);
        }

        if decision.updated != *autoscaler {
            let target = Target {
                kind: HorizontalPodAutoscaler::KIND,
                namespace: autoscaler.namespace(),
                name: autoscaler.name(),
            };

            let options = WriteOptions { part: Part::Status, ..WriteOptions::default() };
            let mut updated_autoscaler = decision.updated.without_resource_version();
            // They may have changed since the autoscaler was read.
            updated_autoscaler.edit_meta().annotations().remove();

            // The next pass repeats a failed write.
            if let Err(error) = objects.change(target, options, |_| Ok(updated_autoscaler.clone())).await {
                debug!(%error, "cannot update an autoscaler");
            }
        }
    }
}

async fn scale(
    objects: &Objects,
    kind: &'static Kind,
    observed_scale: &Object,
    replicas: i64,
) -> Result<Object, ApiError> {
    let target = Target { kind, namespace: observed_scale.namespace(), name: observed_scale.name() };
    let model = objects.model(kind).await?;
    let objects = objects.managed_by(api::managed::system::AUTOSCALER, kind);
    let apply_scale = |current: &Object| {
        if model.scale_of(current)["spec"] != observed_scale.0["spec"] {
            return Err(ApiError::Unavailable("the workload was scaled by someone else meanwhile".into()));
        }
        Ok(objects.scaled(&model, current, Scaling::Update(Some(replicas)))?.without_resource_version())
    };

    objects.change(target, WriteOptions { part: Part::Scale, ..WriteOptions::default() }, apply_scale).await
}
