//! Turns the pods' usage into a number of replicas. Pods without usable metrics only ever dampen a change.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use api::Object;
use api::typed::{
    HorizontalPodAutoscalerSpec, MetricSpec, MetricTarget, MetricValueStatus, Pod, PodPhase, RestartPolicy,
};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::conditions;

/// How long after its start a pod's CPU usage counts only if it was ready throughout the sample.
const WARM_UP_S: i64 = 300;

/// A pod and its usage.
pub struct MeasuredPod<'a> {
    pub pod: &'a Object,
    /// Millicores and bytes by container. Empty if unknown.
    pub usage: BTreeMap<String, [i64; 2]>,
    /// The start of the sample's window.
    pub since: Timestamp,
}

/// A number of pods, and the sum of their bases (see [`Metric::base`]).
#[derive(Default)]
struct PodGroup {
    count: f64,
    base: f64,
}

struct Metric<'a> {
    resource: &'a str,
    container: Option<&'a str>,
    target: MetricTarget<'a>,
}

/// Each metric's status, and the largest proposal with a description of its metric.
pub fn for_all_metrics(
    spec: HorizontalPodAutoscalerSpec<'_>,
    current: i64,
    pods: &[MeasuredPod<'_>],
    tolerated_ratios: &RangeInclusive<f64>,
    now: Timestamp,
) -> (Vec<Value>, Result<(i64, String), String>) {
    // Autoscalers from earlier releases were stored without the default.
    let default = api::defaults::autoscaler_metric();

    let metrics = spec.metrics().chain(spec.metrics().is_empty().then(|| MetricSpec::new(&default)));
    let mut statuses = Vec::new();
    let mut largest_proposal = None;
    let mut failure = None;
    for spec in metrics {
        let proposed = Metric::from_spec(spec).and_then(|metric| {
            let (replicas, value) = metric.propose(current, pods, tolerated_ratios, now)?;
            statuses.push(match metric.container {
                None => json!({"type": "Resource", "resource": {"name": metric.resource, "current": value}}),
                Some(container) => {
                    let status = json!({"name": metric.resource, "container": container, "current": value});
                    json!({"type": "ContainerResource", "containerResource": status})
                }
            });

            Ok((replicas, format!("{} usage", metric.resource)))
        });

        match proposed {
            Ok(proposal) => largest_proposal = largest_proposal.max(Some(proposal)),
            Err(why) => {
                // Clients match statuses to metrics by position.
                statuses.push(json!({"type": ""}));
                failure = failure.or(Some(why));
            }
        }
    }

    // A metric that failed might have asked for more.
    let usable_proposal = largest_proposal.filter(|(replicas, _)| failure.is_none() || *replicas >= current);
    (statuses, usable_proposal.ok_or_else(|| failure.unwrap_or_default()))
}

impl<'a> Metric<'a> {
    fn from_spec(spec: MetricSpec<'a>) -> Result<Metric<'a>, String> {
        let per_pod = spec.resource();
        let per_container = spec.container_resource();
        let metric = match spec.type_() {
            "Resource" => Metric { resource: per_pod.name(), container: None, target: per_pod.target() },
            "ContainerResource" => Metric {
                resource: per_container.name(),
                container: Some(per_container.container()),
                target: per_container.target(),
            },
            other => return Err(format!("metrics of type {other} are not supported: use cpu or memory")),
        };

        match metric.resource {
            "cpu" | "memory" => Ok(metric),
            other => Err(format!("the resource {other} is not measured: use cpu or memory")),
        }
    }

    fn is_cpu(&self) -> bool {
        self.resource == "cpu"
    }

    fn amount(&self, quantity: api::quantity::Quantity) -> f64 {
        (if self.is_cpu() { quantity.millis() } else { quantity.units() }) as f64
    }

    fn usage(&self, pod: &MeasuredPod<'_>) -> Option<f64> {
        let containers =
            pod.usage.iter().filter(|(name, _)| self.container.is_none_or(|container| container == *name));
        // The usage is `[CPU, memory]`.
        containers.map(|(_, usage)| usage[usize::from(!self.is_cpu())] as f64).reduce(|a, b| a + b)
    }

    /// What the pod's usage is relative to: its requests, or the target value.
    fn base(&self, pod: &Object) -> Result<f64, String> {
        if self.target.average_utilization().is_none() {
            let value = self.target.average_value().quantity().map(|value| self.amount(value));
            return value.ok_or_else(|| "the target needs averageUtilization or averageValue".into());
        }

        let spec = Pod::of(pod).spec();
        let sidecars =
            spec.init_containers().filter(|container| container.restart_policy() == RestartPolicy::Always);
        let containers = spec
            .containers()
            .chain(sidecars)
            .filter(|container| self.container.is_none_or(|name| name == container.name()));

        let request = |container: api::typed::Container<'_>| {
            let resources = container.resources();
            let amount = resources
                .requests()
                .quantity(self.resource)
                .or_else(|| resources.limits().quantity(self.resource));
            let missing =
                || format!("container {} has no {} request: add one", container.name(), self.resource);

            amount.map(|amount| self.amount(amount)).ok_or_else(missing)
        };

        containers.map(request).sum()
    }

    /// Whether the pod is still starting, so that its usage does not reflect the load yet.
    fn is_starting(&self, measured: &MeasuredPod<'_>, now: Timestamp) -> bool {
        let status = Pod::of(measured.pod).status();
        let is_young =
            status.start_time().timestamp().is_none_or(|at| now.as_second() - at.as_second() < WARM_UP_S);
        let ready =
            conditions::get(measured.pod, "Ready").filter(|_| conditions::is_true(measured.pod, "Ready"));
        let was_ready = ready
            .and_then(|ready| ready.last_transition_time().timestamp())
            .is_some_and(|at| at <= measured.since);

        status.phase() == PodPhase::Pending
            || (self.is_cpu() && is_young && !was_ready && !measured.usage.is_empty())
    }

    /// The number of replicas, and the metric's current value.
    fn propose(
        &self,
        current: i64,
        pods: &[MeasuredPod<'_>],
        tolerated_ratios: &RangeInclusive<f64>,
        now: Timestamp,
    ) -> Result<(i64, Value), String> {
        let is_active =
            |measured: &&MeasuredPod<'_>| !measured.pod.is_deleting() && !Pod::of(measured.pod).has_ended();

        let mut reporting = PodGroup::default();
        let mut missing = PodGroup::default();
        let mut starting = PodGroup::default();
        let mut total_usage = 0.0;
        for measured in pods.iter().filter(is_active) {
            let group = match self.usage(measured) {
                _ if self.is_starting(measured, now) => &mut starting,
                None => &mut missing,
                Some(usage) => {
                    total_usage += usage;
                    &mut reporting
                }
            };

            group.count += 1.0;
            group.base += self.base(measured.pod)?;
        }

        let target = self.target.average_utilization().map_or(1.0, |percent| percent as f64 / 100.0);
        if reporting.count == 0.0 {
            return Err("no ready pod has reported its usage yet".into());
        }
        if reporting.base * target <= 0.0 {
            return Err(format!("the {} request and the target must be above zero", self.resource));
        }

        let unit = if self.is_cpu() { "m" } else { "" };
        let utilization =
            self.target.average_utilization().map(|_| (100.0 * total_usage / reporting.base) as i64);
        let mut value = Value::Null;
        let mut edit = MetricValueStatus::edit_json(&mut value);
        edit.average_value().set_json(format!("{}{unit}", (total_usage / reporting.count) as i64));
        edit.average_utilization().set_if_present(utilization);

        // Unknown pods count as idle when scaling up, and as fully used when scaling down.
        let is_scale_up = total_usage > reporting.base * target;
        let (count, ratio) = if is_scale_up {
            let base = reporting.base + missing.base + starting.base;
            (reporting.count + missing.count + starting.count, total_usage / (base * target))
        } else {
            let assumed_usage = total_usage + missing.base * target.max(1.0);
            (reporting.count + missing.count, assumed_usage / ((reporting.base + missing.base) * target))
        };

        // Without the subtraction, a rounding error could add a replica.
        let replicas = (ratio * count - 1e-9).ceil() as i64;
        let is_significant = !tolerated_ratios.contains(&ratio)
            && (ratio > 1.0) == is_scale_up
            && (replicas > current) == is_scale_up;

        Ok((if is_significant { replicas } else { current }, value))
    }
}
