//! Delays the replacements of pods that keep being evicted for their use of memory, so that a leak does not tour the
//! nodes. Each eviction holds back only its own replacement, and deleting the evicted pods ends the delay.

use jiff::{SignedDuration, Timestamp};

use crate::step::{Context, Step};

/// Older evictions do not count.
const WINDOW: SignedDuration = SignedDuration::from_hours(1);
const FIRST_DELAY: SignedDuration = SignedDuration::from_secs(10);
const MAX_DELAY: SignedDuration = SignedDuration::from_mins(5);

/// How many of this owner's missing pods are not to be created yet.
pub fn delayed_count(cx: &Context<'_>, uid: &str, step: &mut Step) -> i64 {
    if cx.cache.counts(uid).all(|(_, count)| count.evicted == 0) {
        return 0;
    }

    let evictions = cx.cache.pods_of(uid).filter_map(|(_, _, pod)| pod.evicted_at).collect();
    let ends = pending_delays(evictions, cx.now.wall);

    if let Some(end) = ends.iter().min() {
        step.wake_at(*end);
    }
    ends.len() as i64
}

/// When the delays end that have not ended yet. The first eviction has none.
fn pending_delays(mut evictions: Vec<Timestamp>, now: Timestamp) -> Vec<Timestamp> {
    // A node's wrong clock must not cause a long delay.
    evictions.retain(|at| (-MAX_DELAY..WINDOW).contains(&now.duration_since(*at)));
    evictions.sort_unstable();

    let delays = std::iter::successors(Some(FIRST_DELAY), |delay| Some((*delay * 2).min(MAX_DELAY)));
    let ends = evictions.into_iter().skip(1).zip(delays).filter_map(|(at, delay)| at.checked_add(delay).ok());
    ends.filter(|end| *end > now).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delays(evictions: &[i64], now: i64) -> Vec<i64> {
        let time = |second: &i64| Timestamp::from_second(*second).unwrap();
        let ends = pending_delays(evictions.iter().map(time).collect(), time(&now));

        ends.iter().map(|end| end.as_second() - now).collect()
    }

    #[test]
    fn delay_doubles_from_the_second_eviction_up_to_five_minutes() {
        assert!(delays(&[100], 100).is_empty());
        assert_eq!(delays(&[100, 50], 100), [10]);
        assert_eq!(delays(&[10, 50, 100], 105), [15]);
        assert_eq!(delays(&[1, 2, 3, 4, 5, 6, 7, 8, 1_000], 1_000), [300]);
    }

    #[test]
    fn old_evictions_and_those_of_a_wrong_clock_do_not_count() {
        assert!(delays(&[100, 4_000], 4_000).is_empty());
        assert!(delays(&[100, 90_000], 100).is_empty());
    }
}
