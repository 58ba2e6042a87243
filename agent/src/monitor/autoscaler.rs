//! On the leader: runs [`control::autoscaler`] for each HorizontalPodAutoscaler, with the nodes' current usage.

use std::collections::BTreeMap;
use std::time::Duration;

use api::errors::ApiError;
use api::selector::LabelSelector;
use api::typed::{HorizontalPodAutoscaler, Pod, Workload};
use api::{Object, keys};
use control::autoscaler::{Autoscaler, Measured, target_kind};
use raft_store::{View, version};

use super::Monitor;
use super::usage::NodeUsage;
use crate::clock;
use crate::events::Report;
use crate::objects::ownership::Scaling;
use crate::objects::{Objects, Part, Target, WriteOptions};
use crate::store::{decode_object, shared_object};

const INTERVAL: Duration = Duration::from_secs(15);

fn all(view: &View, kind: &api::Kind, namespace: Option<&str>) -> Vec<Object> {
    view.prefix(keys::prefix(kind, namespace).as_bytes(), None)
        .filter_map(|entry| decode_object(entry).ok())
        .collect()
}

/// Runs until the store stops.
pub async fn run(monitor: &Monitor, objects: &Objects) {
    let mut changes = objects.store.subscribe().kinds(&[HorizontalPodAutoscaler::KIND]).membership();
    let mut states: BTreeMap<String, Autoscaler> = BTreeMap::new();
    let specs = |view: &View| -> Vec<(String, String)> {
        let is_enabled = |_: &Object| view.version() >= version::MONITORING;
        let found = all(view, HorizontalPodAutoscaler::KIND, None).into_iter().filter(is_enabled);
        found
            .map(|one| (one.uid().into(), HorizontalPodAutoscaler::of(&one).spec().json().to_string()))
            .collect()
    };
    loop {
        let view = changes.view();
        let seen = specs(&view);
        states.retain(|uid, _| seen.iter().any(|(own, _)| own == uid));
        if !seen.is_empty() {
            pass(monitor, objects, &view, &mut states).await;
        }
        // A new or changed autoscaler does not wait for the interval.
        let wait = if seen.is_empty() { Duration::MAX } else { INTERVAL };
        if let Ok(Err(_)) = tokio::time::timeout(wait, changes.wait_for(|view| specs(view) != seen)).await {
            return;
        }
    }
}

/// The workload that an autoscaler names, and its pods.
fn workload(view: &View, autoscaler: &Object) -> Option<(Object, Vec<Object>)> {
    let name = HorizontalPodAutoscaler::of(autoscaler).spec().scale_target_ref().name();
    let key = keys::object(target_kind(autoscaler)?, autoscaler.namespace(), name);
    let workload = decode_object(view.get(key.as_bytes())?).ok()?;
    let selector = LabelSelector::of_workload(&workload).ok()?;
    let prefix = keys::prefix(Pod::KIND, Some(autoscaler.namespace()));
    let pods = view
        .prefix(prefix.as_bytes(), None)
        .filter_map(shared_object)
        .filter(|pod| selector.matches(pod.labels()));
    let pods = pods.map(|pod| Object::clone(&pod)).collect();
    Some((workload, pods))
}

fn measured<'a>(pod: &'a Object, nodes: &BTreeMap<String, NodeUsage>) -> Measured<'a> {
    let node = nodes.get(Pod::of(pod).spec().node_name());
    let containers =
        node.and_then(|node| node.pods.get(pod.uid())).into_iter().flat_map(|pod| &pod.containers);
    let usage = containers.map(|(name, container)| {
        (
            name.clone(),
            [container.used.nanocores.div_ceil(1_000_000) as i64, container.used.memory_bytes as i64],
        )
    });
    let window = |node: &NodeUsage| node.time.checked_sub(Duration::from_millis(node.window_ms)).ok();
    Measured { pod, usage: usage.collect(), since: node.and_then(window).unwrap_or_default() }
}

async fn pass(monitor: &Monitor, objects: &Objects, view: &View, states: &mut BTreeMap<String, Autoscaler>) {
    let mut work = Vec::new();
    for autoscaler in all(view, HorizontalPodAutoscaler::KIND, None) {
        work.push((workload(view, &autoscaler), autoscaler));
        tokio::task::yield_now().await;
    }
    let pods = work.iter().filter_map(|(found, _)| found.as_ref()).flat_map(|(_, pods)| pods);
    let nodes: Vec<String> = pods.map(|pod| Pod::of(pod).spec().node_name().to_string()).collect();
    let nodes = monitor.usage_of(nodes).await;
    for (found, autoscaler) in &work {
        let state = states.entry(autoscaler.uid().into()).or_default();
        let pods: Vec<Measured> =
            found.iter().flat_map(|(_, pods)| pods).map(|pod| measured(pod, &nodes)).collect();
        let (workload, now) = (
            found.as_ref().map(|(workload, _)| workload),
            control::Now { millis: clock::millis(), wall: clock::wall() },
        );
        let decision = state.decide(autoscaler, workload, &pods, now);
        if let Some((replicas, reason)) = &decision.scale
            && let Some(workload) = workload
        {
            let kind = HorizontalPodAutoscaler::KIND;
            if let Err(error) = scale(objects, autoscaler, workload, *replicas).await {
                Report::warning(kind, autoscaler, "FailedRescale", &error.to_string())
                    .send_later(&monitor.cluster);
                continue;
            }
            state.record_scaling(replicas - Workload::of(workload).spec().replicas(), now);
            let message = format!("New size: {replicas}; reason: {reason}");
            Report::normal(kind, autoscaler, "SuccessfulRescale", &message).send_later(&monitor.cluster);
        }
        if decision.updated != *autoscaler {
            let target = Target {
                kind: HorizontalPodAutoscaler::KIND,
                namespace: autoscaler.namespace(),
                name: autoscaler.name(),
            };
            let options = WriteOptions { part: Part::Status, ..WriteOptions::default() };
            let mut updated = decision.updated.without_resource_version();
            // They may have changed since the autoscaler was read.
            updated.edit_meta().annotations().remove();
            // The next pass repeats a failed write.
            let _ = objects.change(target, options, |_| Ok(updated.clone())).await;
        }
    }
}

async fn scale(
    objects: &Objects,
    autoscaler: &Object,
    seen: &Object,
    replicas: i64,
) -> Result<Object, ApiError> {
    let kind = target_kind(autoscaler).ok_or(ApiError::NoSuchPath)?;
    let target = Target { kind, namespace: seen.namespace(), name: seen.name() };
    let (model, objects) =
        (objects.model(kind).await?, objects.managed_by(api::managed::system::AUTOSCALER, kind));
    let scaled = |current: &Object| {
        if Workload::of(current).spec().replicas() != Workload::of(seen).spec().replicas() {
            return Err(ApiError::Unavailable("the workload was scaled by someone else meanwhile".into()));
        }
        Ok(objects.scaled(&model, current, Scaling::Update(Some(replicas)))?.without_resource_version())
    };
    objects.change(target, WriteOptions { part: Part::Scale, ..WriteOptions::default() }, scaled).await
}
