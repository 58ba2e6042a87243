//! Divides a node's memory between the system and the pods, and chooses what to stop when the pods use too much.
//!
//! All amounts are bytes that the kernel cannot reclaim. The page cache and the machine's pressure figures must not
//! count, because a pod that only copies files raises them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

const MIB: u64 = 1 << 20;
const BASE_RESERVE: u64 = 256 * MIB;
const RESERVE_PERCENT: u64 = 5;
/// The distance between eviction and the kernel's limit gives a pod the time to stop gracefully.
const MARGIN_PERCENT: u64 = 10;
const MAX_MARGIN: u64 = 1024 * MIB;
/// The least that a reserve must leave to the pods.
pub const MIN_LIMIT: u64 = 128 * MIB;

/// A smaller excess, as a share of the allocatable memory, is not to blame for a shortage.
const SIGNIFICANT_EXCESS_PERCENT: u64 = 5;
const SIGNIFICANT_GROWTH_PERCENT: u64 = 1;
/// How many samples growth is measured over.
const SAMPLE_COUNT: usize = 30;

/// The memory of all pods and builds together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Budget {
    /// The kernel kills a process at this amount.
    pub limit: u64,
    /// The node evicts a pod above this amount, and the scheduler fits requests into it.
    pub allocatable: u64,
}

impl Budget {
    /// `reserve` replaces the default. The amounts are whole MiB.
    pub fn of(total: u64, reserve: Option<u64>) -> Budget {
        let default_reserve = (BASE_RESERVE + percent(total, RESERVE_PERCENT)).min(total / 2);
        let limit = total.saturating_sub(reserve.unwrap_or(default_reserve)).max(MIN_LIMIT);
        let allocatable = limit - percent(limit, MARGIN_PERCENT).min(MAX_MARGIN);

        Budget { limit: limit / MIB * MIB, allocatable: allocatable / MIB * MIB }
    }
}

fn percent(amount: u64, share: u64) -> u64 {
    amount / 100 * share
}

/// The pods' recent usage.
#[derive(Debug)]
pub struct History<Id>(VecDeque<BTreeMap<Id, u64>>);

impl<Id> Default for History<Id> {
    fn default() -> Self {
        History(VecDeque::new())
    }
}

impl<Id: Ord> History<Id> {
    pub fn record(&mut self, usage: BTreeMap<Id, u64>) {
        if self.0.len() == SAMPLE_COUNT {
            self.0.pop_front();
        }
        self.0.push_back(usage);
    }

    /// By how much a pod has grown since its oldest sample. Without one, all of its usage is new.
    pub fn growth(&self, id: &Id, used: u64) -> u64 {
        let oldest = self.0.iter().find_map(|sample| sample.get(id));
        used.saturating_sub(oldest.copied().unwrap_or(0))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Build,
    Pod,
    /// It is frozen, paused or critical.
    Exempt,
    /// It is stopping already.
    Leaving,
}

#[derive(Debug, Clone, Copy)]
pub struct Consumer {
    pub role: Role,
    pub priority: i64,
    pub used: u64,
    pub requested: u64,
    pub growth: u64,
}

impl Consumer {
    fn excess(&self) -> u64 {
        self.used.saturating_sub(self.requested)
    }
}

/// The index of the consumer to stop. `used` is the total, which includes memory that belongs to no consumer.
pub fn choose_victim(consumers: &[Consumer], used: u64, budget: Budget) -> Option<usize> {
    let with_role = |role| consumers.iter().filter(move |consumer| consumer.role == role);
    let leaving: u64 = with_role(Role::Leaving).map(|consumer| consumer.used).sum();
    let shortage = used.saturating_sub(leaving).saturating_sub(budget.allocatable);

    let is_significant =
        |consumer: &Consumer| consumer.excess() >= percent(budget.allocatable, SIGNIFICANT_EXCESS_PERCENT);
    let is_growing =
        |consumer: &Consumer| consumer.growth >= percent(budget.allocatable, SIGNIFICANT_GROWTH_PERCENT);

    // Small pods do not pay for one that cannot be stopped, or that is stopping.
    let has_other_culprit = with_role(Role::Exempt).chain(with_role(Role::Leaving)).any(is_significant);
    let is_candidate = |consumer: &Consumer| {
        matches!(consumer.role, Role::Build | Role::Pod)
            && consumer.excess() > 0
            && (is_significant(consumer) || !has_other_culprit)
    };

    let candidates = consumers.iter().enumerate().filter(|(_, consumer)| is_candidate(consumer));
    let relief: u64 = candidates.clone().map(|(_, consumer)| consumer.used).sum();
    if shortage == 0 || relief < shortage {
        return None;
    }

    let rank = |consumer: &Consumer| {
        (
            !is_significant(consumer),
            consumer.role,
            consumer.priority,
            !is_growing(consumer),
            Reverse(consumer.excess()),
        )
    };
    candidates.min_by_key(|(_, consumer)| rank(consumer)).map(|(index, _)| index)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(used: u64, requested: u64) -> Consumer {
        Consumer { role: Role::Pod, priority: 0, used, requested, growth: 0 }
    }

    fn with_role(role: Role, used: u64) -> Consumer {
        Consumer { role, ..pod(used, 0) }
    }

    /// 1,000 bytes are allocatable.
    fn victim(consumers: &[Consumer]) -> Option<usize> {
        let used = consumers.iter().map(|consumer| consumer.used).sum();
        choose_victim(consumers, used, Budget { limit: 1_100, allocatable: 1_000 })
    }

    #[test]
    fn reserve_and_margin_follow_the_machines_size() {
        let budget = |total: u64, reserve: Option<u64>| {
            let Budget { limit, allocatable } = Budget::of(total * MIB, reserve.map(|reserve| reserve * MIB));
            (limit / MIB, allocatable / MIB)
        };

        assert_eq!(budget(1_024, None), (716, 645));
        assert_eq!(budget(65_536, None), (62_003, 60_979));
        assert_eq!(budget(400, None), (200, 180));
        assert_eq!(budget(1_024, Some(24)), (1_000, 900));
        assert_eq!(budget(1_024, Some(5_000)), (128, 115));
    }

    #[test]
    fn builds_go_first_then_low_priorities_then_what_grows() {
        let leak = Consumer { growth: 100, ..pod(300, 0) };
        let database = pod(710, 0);

        assert_eq!(victim(&[database, pod(290, 0)]), None);
        assert_eq!(victim(&[database, pod(300, 0)]), Some(0));
        assert_eq!(victim(&[database, leak]), Some(1));
        assert_eq!(victim(&[Consumer { priority: -1, ..database }, leak]), Some(0));
        assert_eq!(victim(&[database, leak, with_role(Role::Build, 60)]), Some(2));
    }

    #[test]
    fn small_consumers_are_spared_while_a_large_one_is_to_blame() {
        let small = [with_role(Role::Build, 30), Consumer { priority: -1, ..pod(30, 0) }];

        assert_eq!(victim(&[small[0], small[1], pod(950, 0)]), Some(2));
        assert_eq!(victim(&[small[0], small[1], with_role(Role::Exempt, 950)]), None);
        assert_eq!(victim(&[small[0], small[1], pod(950, 950)]), Some(0));
    }

    #[test]
    fn pod_within_its_request_is_never_evicted() {
        assert_eq!(
            victim(&[Consumer { priority: -1, growth: 900, ..pod(900, 900) }, pod(110, 100)]),
            Some(1)
        );
        assert_eq!(victim(&[pod(900, 900), with_role(Role::Exempt, 200)]), None);
    }

    #[test]
    fn nothing_is_stopped_in_vain() {
        assert_eq!(victim(&[with_role(Role::Leaving, 500), pod(600, 0)]), None);
        assert_eq!(choose_victim(&[pod(60, 0)], 1_090, Budget { limit: 1_100, allocatable: 1_000 }), None);
    }

    #[test]
    fn growth_is_measured_from_the_oldest_sample_that_is_kept() {
        let mut history = History::default();
        for used in 0..40 {
            history.record(BTreeMap::from([("leak", used)]));
        }

        assert_eq!(history.growth(&"leak", 40), 30);
        assert_eq!(history.growth(&"leak", 5), 0);
        assert_eq!(history.growth(&"new", 7), 7);
    }
}
