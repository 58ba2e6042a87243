//! Decides which resources a run can judge, and over which period.

use std::ops::Range;
use std::time::Duration;

use raft_store::timing::{HISTORY_MS, HISTORY_SAMPLE_MS};

use super::census::{IMAGES_AND_STORE, Kind, Resource, STORE_DIRECTORY};
use super::trend::{self, Verdict};
use super::{Series, SoakError};
use crate::short_timers::{Divisor, Timer};

/// With the real timers, heap and disk usage rise for this long.
const REAL_RISE: Duration = Duration::from_mins(90);
/// Leaves an hour in which to judge them.
const MIN_REAL_RUN: Duration = Duration::from_mins(150);
/// How long an expired event stays in the heap, for watches to resume from.
const HISTORY: Duration = Duration::from_millis(HISTORY_MS + HISTORY_SAMPLE_MS);

#[derive(Debug, Clone, Copy)]
pub struct Run {
    pub duration: Duration,
    /// `None` with the real timers.
    pub divisor: Option<Divisor>,
}

impl Run {
    /// The shortest run that judges heap and disk usage.
    fn min_duration(self) -> Duration {
        self.divisor.map_or(MIN_REAL_RUN, |divisor| (Timer::EventLifetime.shortened(divisor) + HISTORY) * 2)
    }

    /// When a resource must not grow. `None` if the run is too short for it.
    fn period(self, resource: &Resource) -> Option<Range<Duration>> {
        let half = self.duration / 2;
        // Their number shows a log that is never cut, which the disk usage of such a run leaves out.
        let is_store_files = resource.kind == Kind::Files && resource.scope == STORE_DIRECTORY;

        let (min_duration, start) = match self.divisor {
            Some(_) if is_heap_or_disk(resource) || is_store_files => (self.min_duration(), half),
            // This includes the part of the disk usage that no timer shortens.
            _ if matches!(resource.kind, Kind::HeapBytes | Kind::DiskBytes) => {
                (MIN_REAL_RUN, half.max(REAL_RISE))
            }
            _ => (resource.retention() * 2, half),
        };

        (self.duration >= min_duration).then_some(start..self.duration)
    }
}

#[derive(Debug, Default)]
pub struct Judgment {
    /// A description of each resource that grew on a node.
    pub grown: Vec<String>,
    pub skipped: Vec<Resource>,
}

impl Judgment {
    pub fn skip_lines(&self, run: Run) -> Vec<String> {
        let mut lines = Vec::new();

        if self.skipped.iter().any(is_heap_or_disk) {
            let minutes = run.min_duration().as_secs().div_ceil(60);
            let alternative = if run.divisor.is_none() { ", or --short-timers" } else { "" };
            lines.push(format!(
                "SKIPPED: heap and disk usage, because they need a run of {minutes} minutes{alternative}"
            ));
        }

        let others = self.skipped.iter().filter(|resource| !is_heap_or_disk(resource));
        let names: Vec<String> = others.map(Resource::to_string).collect();
        if !names.is_empty() {
            lines.push(format!(
                "SKIPPED: {}, because the run is too short for their retention",
                names.join(", ")
            ));
        }

        lines
    }
}

pub fn of(series: &Series, run: Run) -> Result<Judgment, SoakError> {
    let images_and_store = series.get(&Resource { kind: Kind::DiskBytes, scope: IMAGES_AND_STORE.into() });
    let mut judgment = Judgment::default();

    for (resource, samples_by_node) in series {
        let Some(period) = run.period(resource) else {
            judgment.skipped.push(resource.clone());
            continue;
        };

        let is_total_disk = resource.kind == Kind::DiskBytes && resource.scope.is_empty();
        let has_unshortened_parts = is_total_disk && run.divisor.is_some();
        let unshortened_parts = if has_unshortened_parts { images_and_store } else { None };

        for (node, samples) in samples_by_node {
            let samples = match unshortened_parts.and_then(|parts| parts.get(node)) {
                Some(part) => trend::with_constant_part(samples, part, &period),
                None => samples.clone(),
            };

            match trend::judge(resource, &samples, &period) {
                Verdict::Steady => {}
                Verdict::TooFewSamples => return Err(SoakError::TooShort),
                Verdict::Grew { from, to } => {
                    judgment.grown.push(format!("{resource} on {node}, from {from} to {to}"));
                }
            }
        }
    }

    Ok(judgment)
}

/// Whether it is the total of either.
fn is_heap_or_disk(resource: &Resource) -> bool {
    matches!(resource.kind, Kind::HeapBytes | Kind::DiskBytes) && resource.scope.is_empty()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::soak::DIVISOR;
    use crate::soak::trend::Sample;

    const SHORT: Run = Run { duration: Duration::from_mins(18), divisor: Some(DIVISOR) };

    fn real(minutes: u64) -> Run {
        Run { duration: Duration::from_mins(minutes), divisor: None }
    }

    /// One resource of one node, with a sample each minute.
    fn sampled(run: Run, kind: Kind, scope: &str, amount_at: fn(u64) -> u64) -> Series {
        let sample = |minute: u64| Sample { elapsed: Duration::from_mins(minute), amount: amount_at(minute) };
        let samples: Vec<Sample> = (0..run.duration.as_secs() / 60).map(sample).collect();

        let resource = Resource { kind, scope: scope.into() };
        Series::from([(resource, BTreeMap::from([("host1".to_owned(), samples)]))])
    }

    fn heap(run: Run, amount_at: fn(u64) -> u64) -> Judgment {
        of(&sampled(run, Kind::HeapBytes, "", amount_at), run).unwrap()
    }

    #[test]
    fn real_time_run_compares_the_halves_of_its_last_hour() {
        let levelled = heap(real(150), |minute| minute.min(90) * 1000);
        assert!(levelled.grown.is_empty() && levelled.skipped.is_empty(), "{levelled:?}");

        let growing = heap(real(150), |minute| minute * 1000);
        assert_eq!(growing.grown, ["heap bytes on host1, from 90000 to 120000"]);
    }

    #[test]
    fn longer_run_is_judged_over_its_whole_second_half() {
        let growing = heap(real(600), |minute| minute * 1000);
        assert_eq!(growing.grown, ["heap bytes on host1, from 300000 to 450000"]);
    }

    #[test]
    fn short_timers_judge_the_heap_within_minutes() {
        let levelled = heap(SHORT, |minute| minute.min(8) * 1000);
        assert!(levelled.grown.is_empty() && levelled.skipped.is_empty(), "{levelled:?}");

        let growing = heap(SHORT, |minute| minute * 1000);
        assert_eq!(growing.grown, ["heap bytes on host1, from 9000 to 14000"]);
    }

    #[test]
    fn short_timers_judge_the_disk_without_the_growth_of_image_data() {
        let grown = |total_at: fn(u64) -> u64| {
            let mut series = sampled(SHORT, Kind::DiskBytes, "", total_at);
            series.extend(sampled(SHORT, Kind::DiskBytes, IMAGES_AND_STORE, |minute| minute * 1000));
            of(&series, SHORT).unwrap().grown
        };

        assert_eq!(grown(|minute| minute * 1000 + 500), [""; 0]);
        assert_eq!(grown(|minute| minute * 1200), ["disk bytes on host1, from 10800 to 11800"]);
    }

    #[test]
    fn run_that_is_too_short_for_heap_and_disk_says_so() {
        let lines = |run: Run| heap(run, |minute| minute * 1000).skip_lines(run);

        for minutes in [15, 149] {
            assert_eq!(
                lines(real(minutes)),
                ["SKIPPED: heap and disk usage, because they need a run of 150 minutes, or --short-timers"]
            );
        }
        assert_eq!(
            lines(Run { duration: Duration::from_mins(14), ..SHORT }),
            ["SKIPPED: heap and disk usage, because they need a run of 15 minutes"]
        );
    }
}
