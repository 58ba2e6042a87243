//! Determines whether a Job would replace a lost pod.
//!
//! Uses only the stored Job and pod, with the rules of [`super::counts`] and [`super::outcome`].

use api::Object;
use api::typed::Job;

use super::indexed::Progress;
use super::policy::{self, Verdict};
use super::{markers, outcome};

/// Whether the Job would start a replacement if this running pod were lost now, as one of `lost_pods` pods. A suspended Job does so when
/// it is resumed.
pub fn would_replace(job: &Object, pod: &Object, lost_pods: i64) -> bool {
    if job.is_deleting() || outcome::finished_at(job).is_some() || outcome::recorded(job).is_some() {
        return false;
    }

    // A terminating pod without the finalizer is already counted, or exempt because its Job deleted it.
    let is_counted = !pod.is_deleting() || markers::is_tracked(pod);
    let lost_pod = markers::disrupted(pod, "");
    let verdict = if is_counted { policy::evaluate(job, &lost_pod) } else { Verdict::Ignore };

    let failed_count =
        Job::of(job).status().failed() + if verdict == Verdict::Ignore { 0 } else { lost_pods };
    if matches!(verdict, Verdict::FailJob(_)) || failed_count > outcome::backoff_limit(job) {
        return false;
    }

    let Some(mut progress) = Progress::read(job) else {
        return Job::of(job).status().succeeded() < Job::of(job).spec().completions().unwrap_or(1);
    };

    progress.record_failure(&lost_pod, &verdict);
    progress.try_activate(&lost_pod)
}
