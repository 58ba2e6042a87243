//! Decides the replicas of a HorizontalPodAutoscaler's workload, by the algorithm that Kubernetes documents.
//!
//! [`proposal`] turns usage into a number of replicas, and this module limits it by the bounds and the `behavior`.

mod proposal;
#[cfg(test)]
mod tests;

use api::typed::{ConditionStatus, HPAScalingRules, HorizontalPodAutoscaler, Workload};
use api::{KINDS, Kind, Object, duration};
use serde_json::{Value, json};

use crate::Now;
use crate::conditions::{self, Condition};
pub use proposal::MeasuredPod;

/// The longest stabilization window and policy period that an autoscaler may have.
const MAX_HISTORY_MS: u64 = 3_600_000;
const DEFAULT_TOLERANCE: f64 = 0.1;

/// The kind of an autoscaler's target, if it can be scaled.
pub fn target_kind(
    autoscaler: &Object,
    custom: impl Iterator<Item = &'static Kind>,
) -> Option<&'static Kind> {
    let target = HorizontalPodAutoscaler::of(autoscaler).spec().scale_target_ref();
    let group = target.api_version().split('/').next().unwrap_or("");
    let is_in_group = |kind: &Kind| ["", kind.group, kind.api_version().as_str()].contains(&group);
    let is_named = |kind: &Kind| kind.kind == target.kind() && is_in_group(kind);

    KINDS
        .iter()
        .chain(custom.filter(|kind| kind.namespaced && kind.group == group))
        .find(|kind| is_named(kind) && kind.subresources.contains(&"scale"))
}

/// The in-memory history of one autoscaler. It is lost when the leader changes.
#[derive(Default)]
pub struct Autoscaler {
    /// Recent proposals: the time and the replica count.
    proposals: Vec<(u64, i64)>,
    /// Recent scaling operations: the time and the change in replicas.
    scalings: Vec<(u64, i64)>,
    has_scaled: bool,
}

pub struct Decision {
    /// The new number of replicas, and the reason.
    pub scale: Option<(i64, String)>,
    /// The autoscaler with its new status, assuming that the scaling succeeds.
    pub updated: Object,
}

impl Autoscaler {
    pub fn record_scaling(&mut self, difference: i64, now: Now) {
        self.scalings.push((now.millis, difference));
        self.has_scaled = true;
    }

    pub fn decide(
        &mut self,
        autoscaler: &Object,
        workload: Option<&Object>,
        pods: &[MeasuredPod<'_>],
        now: Now,
    ) -> Decision {
        let mut updated = autoscaler.clone();
        let time = duration::rfc3339(now.wall);
        let mut set_condition = |name, is_true, reason, message: &str| {
            let status = if is_true { ConditionStatus::True } else { ConditionStatus::False };
            conditions::set(&mut updated, &Condition { name, status, reason, message }, &time);
        };

        let spec = HorizontalPodAutoscaler::of(autoscaler).spec();
        let min = spec.min_replicas().unwrap_or(1).max(1);
        let max = spec.max_replicas();
        let current = workload.map_or(0, |workload| Workload::of(workload).spec().replicas());

        let mut desired = current;
        let mut reason = String::new();
        let mut metrics = Vec::new();
        if workload.is_none() {
            let why = "the target must exist and have a scale subresource with a selector, like a Deployment";
            set_condition("AbleToScale", false, "FailedGetScale", why);
        } else if max < min {
            // Earlier releases stored such autoscalers.
            set_condition(
                "AbleToScale",
                false,
                "InvalidBounds",
                "maxReplicas must be at least minReplicas, and at least 1",
            );
        } else if current == 0 {
            set_condition(
                "ScalingActive",
                false,
                "ScalingDisabled",
                "autoscaling is off while the target has zero replicas",
            );
        } else if !(min..=max).contains(&current) {
            desired = current.clamp(min, max);
            reason = format!("the number of replicas must be from {min} to {max}");
        } else {
            set_condition("AbleToScale", true, "ReadyForNewScale", "the target can be scaled");
            let tolerance = |rules: HPAScalingRules<'_>| {
                rules
                    .tolerance()
                    .quantity()
                    .map_or(DEFAULT_TOLERANCE, |amount| amount.millis() as f64 / 1000.0)
            };
            let tolerated_ratios =
                1.0 - tolerance(spec.behavior().scale_down())..=1.0 + tolerance(spec.behavior().scale_up());

            let proposed;
            (metrics, proposed) = proposal::for_all_metrics(spec, current, pods, &tolerated_ratios, now.wall);

            match proposed {
                Err(why) => set_condition("ScalingActive", false, "FailedGetResourceMetric", &why),
                Ok((replicas, metric)) => {
                    set_condition(
                        "ScalingActive",
                        true,
                        "ValidMetricFound",
                        &format!("the replicas follow {metric}"),
                    );
                    let stabilized_replicas = self.stabilize(autoscaler, current, replicas, now);
                    if stabilized_replicas != replicas {
                        let reason = if replicas < stabilized_replicas {
                            "ScaleDownStabilized"
                        } else {
                            "ScaleUpStabilized"
                        };
                        set_condition("AbleToScale", true, reason, "recent usage asked for another size");
                    }

                    desired = self.limit_rate(autoscaler, current, stabilized_replicas.clamp(min, max), now);

                    let (limit, message) = match desired {
                        _ if desired == stabilized_replicas => {
                            ("DesiredWithinRange", "the size is within all limits")
                        }
                        _ if desired == max && stabilized_replicas > max => {
                            ("TooManyReplicas", "usage asks for more than maxReplicas")
                        }
                        _ if desired == min && stabilized_replicas < min => {
                            ("TooFewReplicas", "usage asks for fewer than minReplicas")
                        }
                        _ if stabilized_replicas > desired => {
                            ("ScaleUpLimit", "the scale-up policy limits the change")
                        }
                        _ => ("ScaleDownLimit", "the scale-down policy limits the change"),
                    };

                    set_condition("ScalingLimited", desired != stabilized_replicas, limit, message);
                    reason = format!("{metric} {} target", if desired > current { "above" } else { "below" });
                }
            }
        }

        let mut edit = HorizontalPodAutoscaler::edit(&mut updated);
        edit.status().current_replicas().set(current);
        edit.status().desired_replicas().set(desired);
        edit.status().current_metrics().set_json(Value::from(metrics));
        edit.status().current_metrics().omit_if_empty();

        if desired != current {
            edit.status().last_scale_time().set_json(json!(time));
        }

        Decision { scale: (desired != current).then_some((desired, reason)), updated }
    }

    /// Limits the change to what all proposals in the direction's stabilization window support.
    fn stabilize(&mut self, autoscaler: &Object, current: i64, proposed: i64, now: Now) -> i64 {
        let behavior = HorizontalPodAutoscaler::of(autoscaler).spec().behavior();
        // What an earlier leader proposed is unknown, so a full window must pass first.
        if self.proposals.is_empty() {
            self.proposals.push((now.millis, current));
        }

        self.proposals.retain(|(at, _)| now.millis - at < MAX_HISTORY_MS);
        let recent_proposals = |rules: HPAScalingRules<'_>, default: i64| {
            let window_ms = rules.stabilization_window_seconds().unwrap_or(default).max(0) as u64 * 1000;
            self.proposals
                .iter()
                .filter(move |(at, _)| now.millis - at < window_ms)
                .map(|(_, replicas)| *replicas)
        };

        let lower_bound = recent_proposals(behavior.scale_up(), 0).fold(proposed, i64::min);
        let upper_bound = recent_proposals(behavior.scale_down(), 300).fold(proposed, i64::max);
        self.proposals.push((now.millis, proposed));

        current.clamp(lower_bound, upper_bound)
    }

    /// Limits the change to what the direction's scaling policies allow.
    fn limit_rate(&mut self, autoscaler: &Object, current: i64, desired: i64, now: Now) -> i64 {
        self.scalings.retain(|(at, _)| now.millis - at < MAX_HISTORY_MS);
        let autoscaler = HorizontalPodAutoscaler::of(autoscaler);
        let behavior = autoscaler.spec().behavior();
        let sign = (desired - current).signum();
        let rules = if sign > 0 { behavior.scale_up() } else { behavior.scale_down() };

        let mut policies: Vec<_> = rules
            .policies()
            .map(|policy| (policy.type_(), policy.value(), policy.period_seconds()))
            .collect();
        if policies.is_empty() {
            // Kubernetes' defaults, as (type, value, period in seconds).
            policies.push(("Percent", 100, 15));
            if sign > 0 {
                policies.push(("Pods", 4, 15));
            }
        }

        let inherited_scale_time =
            autoscaler.status().last_scale_time().timestamp().filter(|_| !self.has_scaled);
        let steps = policies.into_iter().map(|(unit, value, period)| {
            // The size of an earlier leader's step is unknown, so it counts as the period's whole allowance.
            if inherited_scale_time
                .is_some_and(|at| (0..period).contains(&(now.wall.as_second() - at.as_second())))
            {
                return 0;
            }

            let in_period =
                self.scalings.iter().filter(|(at, _)| now.millis - at < period.max(0) as u64 * 1000);
            let change_in_period: i64 = in_period.map(|(_, difference)| difference).sum();
            let replicas_at_start = (current - change_in_period).max(0);
            // A percentage is rounded up.
            let allowance = if unit == "Pods" { value } else { (replicas_at_start * value + 99) / 100 };

            (allowance - sign * change_in_period).max(0)
        });

        let step = match rules.select_policy() {
            Some("Disabled") => None,
            Some("Min") => steps.min(),
            _ => steps.max(),
        };

        current + sign * step.unwrap_or(0).min((desired - current).abs())
    }
}
