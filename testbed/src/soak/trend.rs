//! Decides whether a resource grew after it should have levelled off.
//!
//! It compares the lowest amounts in the two halves of that period. Work in flight and data between two collections
//! raise the peaks, but only a leak raises the floor.

use std::ops::Range;
use std::time::Duration;

use super::census::{Kind, Resource};

const MIN_SAMPLES_PER_HALF: usize = 3;

#[derive(Debug, Clone, Copy)]
pub struct Sample {
    pub elapsed: Duration,
    pub amount: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Steady,
    Grew { from: u64, to: u64 },
    TooFewSamples,
}

pub fn judge(resource: &Resource, samples: &[Sample], period: &Range<Duration>) -> Verdict {
    let middle = (period.start + period.end) / 2;
    // The last round ends after the period.
    let judged = samples.iter().filter(|sample| sample.elapsed >= period.start);
    let (first, second): (Vec<&Sample>, Vec<&Sample>) = judged.partition(|sample| sample.elapsed < middle);

    if first.len().min(second.len()) < MIN_SAMPLES_PER_HALF {
        return Verdict::TooFewSamples;
    }

    let [from, to] = [first, second].map(|half| half.iter().map(|sample| sample.amount).min().unwrap_or(0));
    let allowed = resource.limit().unwrap_or(from + tolerance(resource, from));
    if to > allowed { Verdict::Grew { from, to } } else { Verdict::Steady }
}

/// A total in which one part stays at its lowest amount of the period. Both were sampled at the same times.
pub fn with_constant_part(total: &[Sample], part: &[Sample], period: &Range<Duration>) -> Vec<Sample> {
    let judged = part.iter().filter(|sample| sample.elapsed >= period.start);
    let lowest = judged.map(|sample| sample.amount).min().unwrap_or(0);

    let replace = |(total, part): (&Sample, &Sample)| Sample {
        elapsed: total.elapsed,
        amount: total.amount.saturating_sub(part.amount) + lowest,
    };
    total.iter().zip(part).map(replace).collect()
}

fn tolerance(resource: &Resource, amount: u64) -> u64 {
    match resource.kind {
        // A pool starts and ends them with the load.
        Kind::Threads => 8,
        // What is retained for a period varies with the rate of operations.
        _ if !resource.retention().is_zero() => 2 + amount / 20,
        // A connection or a rare status code may appear late.
        _ => 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(seconds: u64, amount_at: fn(u64) -> u64) -> Verdict {
        let sample = |second| Sample { elapsed: Duration::from_secs(second), amount: amount_at(second) };
        let samples: Vec<Sample> = (0..seconds).map(sample).collect();

        let duration = Duration::from_secs(seconds);
        judge(&Resource { kind: Kind::Mounts, scope: String::new() }, &samples, &(duration / 2..duration))
    }

    #[test]
    fn only_a_rising_floor_is_growth() {
        assert_eq!(verdict(200, |second| second.min(100)), Verdict::Steady);
        assert_eq!(verdict(200, |second| second % 25 * 100), Verdict::Steady);
        assert_eq!(
            verdict(200, |second| second % 25 * 100 + second / 10),
            Verdict::Grew { from: 10, to: 15 }
        );
    }

    #[test]
    fn short_run_proves_nothing() {
        assert_eq!(verdict(8, |_| 0), Verdict::TooFewSamples);
    }
}
