//! Decides whether this node's wall clock is suspect, and which time the voters agree on.
//!
//! Other clocks are kept as offsets from this node's monotonic clock, so a jump of its own wall clock is noticed at
//! once, without another request.

use std::collections::BTreeMap;
use std::fmt;

use api::duration;
use jiff::Timestamp;
use raft_store::NodeId;

#[cfg(test)]
mod tests;

/// A clock that is further from the voters' median is suspect.
const TOLERANCE_MS: i64 = 60_000;
/// A suspect clock must come this close, so that one near the limit does not flap.
const RECOVERY_TOLERANCE_MS: i64 = 30_000;
/// An unreachable voter's last reading is used for this long. Clocks drift by seconds a day.
const MAX_READING_AGE_MS: u64 = 86_400_000;

/// This node's two clocks at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    pub monotonic_ms: u64,
    /// Unix time.
    pub wall_ms: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Trusted,
    /// Too few voters have been asked, or as many contradict this clock as confirm it.
    Undecided,
    Suspect(Suspicion),
}

/// Why a clock is suspect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Suspicion {
    BeforeBuild,
    /// Positive if the clock is ahead of the voters' median.
    Offset {
        seconds: i64,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Judgement {
    pub verdict: Verdict,
    /// This node's own time if it is trusted or no better one is known, and otherwise the voters' median.
    pub agreed_ms: i64,
}

#[derive(Debug, Clone, Copy)]
struct Reading {
    wall_ms: i64,
    taken_ms: u64,
}

/// What this node knows about the voters' clocks.
#[derive(Debug, Default)]
pub struct Comparison {
    /// No correct clock shows an earlier time.
    build_time_ms: i64,
    me: Option<NodeId>,
    /// Empty while clocks are not compared.
    voters: Vec<NodeId>,
    readings: BTreeMap<NodeId, Reading>,
    suspicion: Option<Suspicion>,
}

impl Comparison {
    pub fn new(me: NodeId, built: Option<Timestamp>) -> Comparison {
        let built_ms = built.map_or(0, Timestamp::as_millisecond);
        Comparison { build_time_ms: built_ms, me: Some(me), ..Comparison::default() }
    }

    pub fn set_voters(&mut self, voters: Vec<NodeId>) {
        self.readings.retain(|node, _| voters.contains(node));
        self.voters = voters;
    }

    /// Notes what a voter's clock shows now.
    pub fn record(&mut self, voter: NodeId, wall_ms: i64, now: Now) {
        if self.voters.contains(&voter) {
            self.readings.insert(voter, Reading { wall_ms, taken_ms: now.monotonic_ms });
        }
    }

    /// What the voters' clocks show now, as far as this node knows.
    pub fn voter_times(&self, now: Now) -> Vec<(NodeId, i64)> {
        self.voters.iter().filter_map(|voter| Some((*voter, self.time_of(*voter, now)?))).collect()
    }

    fn time_of(&self, voter: NodeId, now: Now) -> Option<i64> {
        if Some(voter) == self.me {
            return Some(now.wall_ms);
        }

        let reading = self.readings.get(&voter)?;
        let age_ms = now.monotonic_ms.saturating_sub(reading.taken_ms);
        (age_ms <= MAX_READING_AGE_MS).then(|| reading.wall_ms.saturating_add_unsigned(age_ms))
    }

    /// Whether a decision has to wait for more readings.
    pub fn lacks_readings(&self, now: Now) -> bool {
        !self.voters.is_empty() && self.voter_times(now).len() * 2 <= self.voters.len()
    }

    pub fn judge(&self, now: Now) -> Judgement {
        let tolerance_ms = if self.suspicion.is_some() { RECOVERY_TOLERANCE_MS } else { TOLERANCE_MS };
        let median = self.median(now);
        let verdict = self.verdict_on(now.wall_ms, median, tolerance_ms);

        if verdict != Verdict::Suspect(Suspicion::BeforeBuild) && self.lacks_readings(now) {
            return Judgement { verdict: Verdict::Undecided, agreed_ms: now.wall_ms };
        }

        // Of two middle values, the earlier one lets nothing expire before its time.
        let agreed_ms = match median {
            Some(median) if verdict != Verdict::Trusted => median.earlier_ms,
            _ => now.wall_ms,
        };
        Judgement { verdict, agreed_ms }
    }

    /// The other voters whose clocks are not suspect.
    pub fn trusted_voters(&self, now: Now) -> Vec<NodeId> {
        let median = self.median(now);
        let is_trusted =
            |wall_ms| self.verdict_on(wall_ms, median, RECOVERY_TOLERANCE_MS) == Verdict::Trusted;

        let others = self.voter_times(now).into_iter().filter(|(voter, _)| Some(*voter) != self.me);
        others.filter(|(_, wall_ms)| is_trusted(*wall_ms)).map(|(voter, _)| voter).collect()
    }

    /// The suspicion to report after a round of readings. It stays the same while the offset merely drifts, so that
    /// an idle cluster writes nothing.
    pub fn update_suspicion(&mut self, now: Now) -> Option<Suspicion> {
        match self.judge(now).verdict {
            Verdict::Trusted => self.suspicion = None,
            Verdict::Undecided if self.suspicion == Some(Suspicion::BeforeBuild) => self.suspicion = None,
            Verdict::Undecided => {}
            Verdict::Suspect(new) if self.suspicion.is_some_and(|old| old.resembles(new)) => {}
            Verdict::Suspect(new) => self.suspicion = Some(new),
        }

        self.suspicion
    }

    /// Clocks that precede the build are known to be wrong, so they have no say.
    fn median(&self, now: Now) -> Option<Median> {
        let times = self.voter_times(now).into_iter().map(|(_, wall_ms)| wall_ms);
        let mut times: Vec<i64> = times.filter(|wall_ms| *wall_ms >= self.build_time_ms).collect();
        times.sort_unstable();

        let last = times.len().checked_sub(1)?;
        Some(Median { earlier_ms: times[last / 2], later_ms: times[last.div_ceil(2)] })
    }

    fn verdict_on(&self, wall_ms: i64, median: Option<Median>, tolerance_ms: i64) -> Verdict {
        if wall_ms < self.build_time_ms {
            return Verdict::Suspect(Suspicion::BeforeBuild);
        }
        let Some(Median { earlier_ms, later_ms }) = median else { return Verdict::Trusted };

        let offset_ms = wall_ms - wall_ms.clamp(earlier_ms, later_ms);
        if offset_ms.abs() > tolerance_ms {
            return Verdict::Suspect(Suspicion::Offset { seconds: offset_ms / 1_000 });
        }

        let agrees_with = |other_ms: i64| (wall_ms - other_ms).abs() <= tolerance_ms;
        if agrees_with(earlier_ms) && agrees_with(later_ms) { Verdict::Trusted } else { Verdict::Undecided }
    }
}

/// The two middle values, which are the same for an odd number of clocks.
#[derive(Debug, Clone, Copy)]
struct Median {
    earlier_ms: i64,
    later_ms: i64,
}

impl Suspicion {
    /// The reason in the node's condition.
    pub fn reason(self) -> &'static str {
        match self {
            Suspicion::BeforeBuild => "BeforeBuildDate",
            Suspicion::Offset { .. } => "DiffersFromVoters",
        }
    }

    fn resembles(self, other: Suspicion) -> bool {
        match (self, other) {
            (Suspicion::Offset { seconds }, Suspicion::Offset { seconds: other }) => {
                (seconds - other).abs() <= TOLERANCE_MS / 1_000
            }
            _ => self == other,
        }
    }
}

impl fmt::Display for Suspicion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Suspicion::BeforeBuild => write!(f, "its clock shows a date before this release was built")?,
            Suspicion::Offset { seconds } => {
                let direction = if seconds > 0 { "ahead of" } else { "behind" };
                write!(f, "its clock is {} {direction} the voters' median", duration::human(seconds.abs()))?;
            }
        }

        write!(f, ". Correct the clock, for example with 'timedatectl set-ntp true'")
    }
}
