//! Decides whether a resource grew during the second half of a soak.
//!
//! It compares the lowest amounts of the last two quarters. Work in flight and data between two collections raise the
//! peaks, but only a leak raises the floor.

use std::time::Duration;

use super::census::{Kind, Resource};

const MIN_SAMPLES_PER_QUARTER: usize = 3;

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

pub fn judge(resource: &Resource, samples: &[Sample], duration: Duration) -> Verdict {
    let second_half = samples.iter().filter(|sample| sample.elapsed >= duration / 2);
    let (third, fourth): (Vec<&Sample>, Vec<&Sample>) =
        second_half.partition(|sample| sample.elapsed < duration * 3 / 4);

    if third.len().min(fourth.len()) < MIN_SAMPLES_PER_QUARTER {
        return Verdict::TooFewSamples;
    }

    let [from, to] =
        [third, fourth].map(|quarter| quarter.iter().map(|sample| sample.amount).min().unwrap_or(0));
    let allowed = resource.limit().unwrap_or(from + tolerance(resource, from));
    if to > allowed { Verdict::Grew { from, to } } else { Verdict::Steady }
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

        judge(&Resource { kind: Kind::Mounts, scope: String::new() }, &samples, Duration::from_secs(seconds))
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
