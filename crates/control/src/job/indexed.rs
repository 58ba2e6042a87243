//! Indexed Jobs: tracks which indexes have succeeded, have failed or run next, and passes each pod its index.

use std::collections::BTreeMap;

use api::Object;
use api::indexes::Indexes;
use api::typed::{CompletionMode, Container, Edit, Job, PodTemplateSpec};
use jiff::Timestamp;
use serde_json::json;

use super::markers;
use super::policy::Verdict;

const INDEX: &str = "batch.kubernetes.io/job-completion-index";
const FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-failure-count";
const IGNORED_FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
/// Annotation of a Job with `backoffLimitPerIndex`: counted and ignored failures of each unfinished index. They outlive the pods.
const FAILURE_HISTORY: &str = "skein.dev/index-failures";
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
/// The maximum length of a pod's name before its random suffix.
const MAX_PREFIX_LENGTH: usize = 58;

/// The failures of one index so far.
#[derive(Debug, Clone, Copy, Default)]
pub struct Failures {
    pub counted: i64,
    pub ignored: i64,
    pub last: Option<Timestamp>,
}

/// The state of an Indexed Job's completion indexes.
#[derive(Debug, Default)]
pub struct Progress {
    pub completions: i64,
    pub succeeded: Indexes,
    pub failed: Indexes,
    pub active: Indexes,
    /// Indexes whose next pod waits for a terminating one.
    reserved: Indexes,
    pub failures: BTreeMap<i64, Failures>,
    /// `backoffLimitPerIndex`. With it, indexes fail individually.
    pub backoff_limit_per_index: Option<i64>,
}

impl Progress {
    /// The progress recorded in the Job; `None` if it is not indexed.
    pub fn read(job: &Object) -> Option<Progress> {
        let spec = Job::of(job).spec();
        let status = Job::of(job).status();

        if spec.completion_mode() != CompletionMode::Indexed {
            return None;
        }

        let completions = spec.completions().unwrap_or(0);
        let indexes = |text| Indexes::parse(text, i64::from(i32::MAX)).unwrap_or_default().below(completions);
        let history: BTreeMap<i64, (i64, i64)> = job
            .annotation(FAILURE_HISTORY)
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default();

        // The annotation may have been copied from another Job, whose status was not.
        let history = history.into_iter().filter(|_| markers::is_incremental(job));
        let failures =
            history.map(|(index, (counted, ignored))| (index, Failures { counted, ignored, last: None }));
        Some(Progress {
            completions,
            failures: failures.collect(),
            succeeded: indexes(status.completed_indexes()),
            failed: indexes(status.failed_indexes().unwrap_or("")),
            backoff_limit_per_index: spec.backoff_limit_per_index(),
            ..Progress::default()
        })
    }

    /// Stores the failures of unfinished indexes in the Job.
    pub fn save(&self, job: &mut Object) {
        let unfinished = self
            .failures
            .iter()
            .filter(|(index, _)| self.backoff_limit_per_index.is_some() && !self.is_finished(**index));
        let history: BTreeMap<i64, (i64, i64)> =
            unfinished.map(|(index, failures)| (*index, (failures.counted, failures.ignored))).collect();
        if !history.is_empty() && markers::is_incremental(job) {
            job.set_annotation(FAILURE_HISTORY, &json!(history).to_string());
        } else {
            job.edit_meta().annotations().key(FAILURE_HISTORY).remove();
        }
    }

    fn is_finished(&self, index: i64) -> bool {
        self.succeeded.contains(index) || self.failed.contains(index)
    }

    /// A pod's index, if it is within the Job's completions.
    pub fn index_of(&self, pod: &Object) -> Option<i64> {
        let index = pod.annotation(INDEX)?.parse().ok()?;
        (0..self.completions).contains(&index).then_some(index)
    }

    pub fn record_success(&mut self, pod: &Object) {
        if let Some(index) = self.index_of(pod).filter(|index| !self.is_finished(*index)) {
            self.succeeded.insert(index, index);
        }
    }

    pub fn record_failure(&mut self, pod: &Object, verdict: &Verdict) {
        let Some(index) = self.index_of(pod).filter(|index| !self.is_finished(*index)) else { return };
        let earlier_count = |name: &str| pod.annotation(name).and_then(|text| text.parse().ok()).unwrap_or(0);
        let is_ignored = *verdict == Verdict::Ignore;
        let failures = self.failures.entry(index).or_default();
        failures.counted = failures.counted.max(earlier_count(FAILURE_COUNT) + i64::from(!is_ignored));
        failures.ignored = failures.ignored.max(earlier_count(IGNORED_FAILURE_COUNT) + i64::from(is_ignored));

        let is_finished = self
            .backoff_limit_per_index
            .is_some_and(|limit| failures.counted > limit || *verdict == Verdict::FailIndex);
        if is_finished {
            self.failed.insert(index, index);
        }
    }

    /// Records when a pod failed, for the backoff of its index.
    pub fn record_failure_time(&mut self, pod: &Object, at: Timestamp) {
        if let Some(failures) = self.index_of(pod).and_then(|index| self.failures.get_mut(&index)) {
            failures.last = failures.last.max(Some(at));
        }
    }

    /// Reserves the index of a terminating pod, so that no replacement is created yet.
    pub fn reserve(&mut self, pod: &Object) {
        if let Some(index) = self.index_of(pod) {
            self.reserved.insert(index, index);
        }
    }

    /// Marks a running pod's index as active. Returns false if the index is already active or finished.
    pub fn try_activate(&mut self, pod: &Object) -> bool {
        let is_taken = |index: &i64| self.active.contains(*index) || self.is_finished(*index);
        let Some(index) = self.index_of(pod).filter(|index| !is_taken(index)) else { return false };
        self.active.insert(index, index);
        true
    }

    /// Unfinished indexes that have no pod, lowest first.
    pub fn next_indexes(&self, limit: usize) -> Vec<i64> {
        let mut taken_indexes = self.active.clone();
        taken_indexes.insert_all(&self.reserved);
        taken_indexes.insert_all(&self.succeeded);
        taken_indexes.insert_all(&self.failed);
        taken_indexes.missing(self.completions).take(limit).collect()
    }

    /// The pod template and name prefix for an index.
    pub fn pod_template(&self, job: &Object, index: i64) -> (Object, String) {
        let mut template = Object(Job::of(job).spec().template().into());
        let text = index.to_string();
        template.set_annotation(INDEX, &text);
        template.set_label(INDEX, &text);

        if self.backoff_limit_per_index.is_some() {
            let failures = self.failures.get(&index).copied().unwrap_or_default();
            template.set_annotation(FAILURE_COUNT, &failures.counted.to_string());
            if failures.ignored > 0 {
                template.set_annotation(IGNORED_FAILURE_COUNT, &failures.ignored.to_string());
            }
        }

        let mut edit = PodTemplateSpec::edit(&mut template);
        edit.spec().hostname().set(&format!("{}-{index}", job.name()));
        for container in edit.spec().init_containers().items() {
            add_index_variable(container);
        }
        for container in edit.spec().containers().items() {
            add_index_variable(container);
        }

        let suffix = format!("-{index}-");
        let name: String = job.name().chars().take(MAX_PREFIX_LENGTH - suffix.len()).collect();
        (template, name + &suffix)
    }
}

/// Adds the environment variable with the pod's index, unless the container defines it.
fn add_index_variable(mut container: Edit<'_, Container<'_>>) {
    if !container.view().env().any(|variable| variable.name() == INDEX_VARIABLE) {
        let path = format!("metadata.labels['{INDEX}']");
        container.env().push(json!({"name": INDEX_VARIABLE, "valueFrom": {"fieldRef": {"fieldPath": path}}}));
    }
}
