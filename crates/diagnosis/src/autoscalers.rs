//! Explains why a HorizontalPodAutoscaler does not scale.

use api::Object;
use api::skein_v1::Health;
use api::typed::ConditionStatus::{False, True};

use crate::finding::{Cause, Finding};
use crate::reader::{Reader, condition};

/// New pods have no usage yet.
const METRICS_DELAY_SECONDS: i64 = 60;

pub fn examine(reader: &Reader<'_>, autoscaler: &Object) -> Finding {
    if let Some(entry) = condition(autoscaler, "AbleToScale", False) {
        let cause = Cause::failing(entry.reason(), &format!("It cannot scale: {}", entry.message()))
            .remedy("Correct its scaleTargetRef and its bounds");
        return Finding::new("it does not scale", [cause]);
    }

    match condition(autoscaler, "ScalingActive", False) {
        Some(entry) if entry.reason() == "ScalingDisabled" => Finding::healthy("its target is scaled to 0"),
        Some(entry) => {
            let is_new = reader.is_within(METRICS_DELAY_SECONDS, entry.last_transition_time().timestamp());
            let health = if is_new { Health::Progressing } else { Health::Failing };

            let cause = Cause::new(health, entry.reason(), &format!("It cannot scale: {}", entry.message()))
                .remedy("Check that its pods are ready, and request each resource that it measures");
            Finding::new("it does not scale", [cause])
        }
        None if condition(autoscaler, "ScalingActive", True).is_some() => Finding::healthy("it scales"),
        None => Finding::new("new", [Cause::progressing("NotObserved", "It has not measured its pods yet")]),
    }
}
