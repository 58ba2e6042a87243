//! Checks whether a StatefulSet would recreate one of its pods. The old pod must be gone before the new one can take
//! its name, so this has to be known beforehand.

use api::Object;
use api::typed::PodTemplateSpec;
use jiff::SignedDuration;

use super::order::State;
use super::{Reconciler, ordinal};
use crate::admission::trial::{self, Timing};
use crate::conditions::{self, REPLICA_FAILURE};
use crate::step::Step;
use crate::step::admission::Obstacle;
use crate::{lost_pods, nodes, pod_security};

/// For this long after its creation or deletion, an unavailable pod is expected to make way by itself.
const STARTUP_TIME: SignedDuration = SignedDuration::from_mins(2);

impl Reconciler<'_> {
    /// Abandons the pods on unreachable nodes that can be recreated now.
    pub(super) fn abandon_lost_pods(&self, step: &mut Step) {
        for pod @ (_, cached, info) in nodes::pods_to_abandon(self.cx, self.set.uid()) {
            if !step.has_capacity() {
                return;
            }

            if lost_pods::may_return(self.cx, info)
                && let Err(obstacle) = self.check_replacement(cached.object(), step)
            {
                lost_pods::report_kept(self.cx, pod, obstacle, step);
            } else {
                nodes::abandon(self.cx, pod, step);
            }
        }
    }

    /// Succeeds if the pod would be recreated, or if the set no longer needs it.
    pub(super) fn check_replacement(&self, pod: &Object, step: &mut Step) -> Result<(), Obstacle> {
        let ordinal = ordinal(self.set, pod.name()).filter(|ordinal| self.is_desired(*ordinal));
        let Some(ordinal) = ordinal else { return Ok(()) };
        self.check_order(ordinal, step)?;

        let Some(template) = self.pod_template(ordinal) else { return Ok(()) };
        let template = PodTemplateSpec::new(&template);
        if let Some(rejection) = pod_security::rejection_of_template(self.cx, pod.namespace(), template) {
            return Err(Obstacle::Refused(rejection));
        }

        let new = self.new_pod(template, pod.name());
        trial::check(self.cx, self.set, pod, new, Timing::AfterDeletion, step)
    }

    /// With `OrderedReady`, a pod is created only while all lower ordinals are available.
    fn check_order(&self, ordinal: i64, step: &mut Step) -> Result<(), Obstacle> {
        if !self.rules().is_ordered {
            return Ok(());
        }

        let mut is_available = |ordinal: &i64| {
            self.pods.get(ordinal).is_some_and(|pod| self.order_state(pod, step) == State::Available)
        };
        let Some(lower_ordinal) =
            (self.first_ordinal()..ordinal).find(|lower_ordinal| !is_available(lower_ordinal))
        else {
            return Ok(());
        };

        let name = self.set.name();
        let why = format!(
            "StatefulSet {name} creates its pods in order, and {name}-{lower_ordinal} is not available"
        );
        Err(if self.is_starting(lower_ordinal) { Obstacle::Starting(why) } else { Obstacle::Blocked(why) })
    }

    fn is_starting(&self, ordinal: i64) -> bool {
        let Some((_, pod, info)) = self.pods.get(&ordinal) else {
            return !conditions::is_true(self.set.object(), REPLICA_FAILURE);
        };
        if !info.node.is_empty() && nodes::is_unreachable(self.cx.cache, &info.node) {
            return false;
        }

        let metadata = pod.object().meta();
        let since = metadata.deletion_timestamp().timestamp().or(metadata.creation_timestamp().timestamp());
        since.is_some_and(|since| self.cx.now.wall.duration_since(since).abs() < STARTUP_TIME)
    }
}
