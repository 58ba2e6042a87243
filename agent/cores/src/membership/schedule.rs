//! Runs the timers of [`Membership`] with as few wake-ups as possible.
//!
//! While all members respond, only the next probe needs an alarm. An answer cancels the probe's other timers, periodic
//! chores wait for the next wake-up, and updates are spread only when there are any. Times are in milliseconds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use control::features;
use foca::{Codec, Header, Message, PostcardCodec};
use raft_store::{NodeId, Version};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

use super::suspicions::Suspicions;
use super::{Effect, Gossiper, Input, Membership, Timer, TimerKind};
use crate::timing;

/// How long a chore waits for a wake-up that happens anyway.
const CHORE_SLACK_MS: u64 = millis(timing::GOSSIP_PROBE_PERIOD);
/// One in this many comparisons is a full exchange. Its connection renews the two nodes' key for packets.
const FULL_EXCHANGE_EVERY: u64 = 60;

/// What gossip needs to know about the cluster.
#[derive(Default)]
pub struct Surroundings {
    /// Including this node.
    pub members: Vec<NodeId>,
    pub version: Version,
    pub is_voter: bool,
}

/// An action for the driver.
#[derive(Debug, PartialEq)]
pub enum Action {
    Send {
        to: NodeId,
        bytes: Vec<u8>,
    },
    /// For the member's [`Gossip::compare`].
    SendDigest {
        to: NodeId,
        digest: u32,
    },
    /// Exchange the full state with this member.
    Exchange(NodeId),
    /// The set of suspected members changed.
    Suspects(BTreeSet<NodeId>),
}

/// Timers by their expiry, and then in the order in which they were set.
type Timers = BTreeMap<(u64, u64), Timer>;

struct Probe {
    target: Gossiper,
    number: u8,
    sent_ms: u64,
}

pub struct Gossip {
    pub core: Membership,
    /// Whether the core learns that its timers are late. Only the simulator turns this off, to measure its effect.
    pub reports_delays: bool,
    rng: StdRng,
    members: Vec<u64>,
    version: Version,
    is_quiet_observer: bool,
    unanswered_probe: Option<Probe>,
    suspicions: Suspicions,
    /// The timers of failure detection.
    alarms: Timers,
    chores: Timers,
    /// The timers that spread updates.
    broadcasts: Timers,
    timer_count: u64,
    members_due_ms: u64,
    comparison_due_ms: u64,
    comparison_count: u64,
    actions: Vec<Action>,
}

impl Gossip {
    pub fn new(core: Membership, seed: u64) -> Gossip {
        Gossip {
            core,
            reports_delays: true,
            rng: StdRng::seed_from_u64(seed),
            members: Vec::new(),
            version: Version::default(),
            is_quiet_observer: false,
            unanswered_probe: None,
            suspicions: Suspicions::default(),
            alarms: Timers::new(),
            chores: Timers::new(),
            broadcasts: Timers::new(),
            timer_count: 0,
            members_due_ms: 0,
            comparison_due_ms: 0,
            comparison_count: 0,
            actions: Vec::new(),
        }
    }

    /// When [`Gossip::poll`] must be called at the latest.
    pub fn due_ms(&self) -> u64 {
        // Unanswered announcements detect the death of a member that gossip has never met.
        let slack_ms = if !self.core.unanswered_announcements.is_empty() || self.alarms.is_empty() {
            0
        } else if self.is_quiet_observer {
            millis(timing::GOSSIP_QUIET_PROBE_PERIOD)
        } else {
            CHORE_SLACK_MS
        };

        let chores_ms = first_expiry(&self.chores).min(self.members_due_ms) + slack_ms;
        let broadcast_ms = if self.has_updates() { first_expiry(&self.broadcasts) } else { u64::MAX };
        first_expiry(&self.alarms).min(chores_ms).min(broadcast_ms).min(self.suspicions.due_ms())
    }

    /// Handles a packet or another member's state. Poll afterwards.
    pub fn handle(&mut self, now_ms: u64, input: Input) {
        let answered_probe = self.unanswered_probe.take_if(|probe| probe.is_answered_by(&input));
        self.step(now_ms, input);

        if let Some(probe) = answered_probe {
            self.finish_probe(now_ms, &probe);
        }
    }

    /// Handles another member's digest. Poll afterwards.
    pub fn compare(&mut self, from: NodeId, digest: u32) {
        if digest != self.core.digest(&self.members) {
            self.actions.push(Action::Exchange(from));
        }
    }

    /// Runs the expired timers, and returns the actions since the last call.
    pub fn poll(&mut self, now_ms: u64, surroundings: impl FnOnce() -> Surroundings) -> Vec<Action> {
        if now_ms >= self.members_due_ms {
            self.follow(now_ms, &surroundings());
        }
        if now_ms >= self.comparison_due_ms {
            self.begin_comparison(now_ms);
        }

        while let Some((delay, timer)) = pop_expired(&mut self.alarms, now_ms) {
            let delay = if self.reports_delays { delay } else { Duration::ZERO };
            self.step(now_ms, Input::DelayedTimer(timer, delay));
        }
        while let Some((_, timer)) = pop_expired(&mut self.chores, now_ms) {
            self.step(now_ms, Input::Timer(timer));
        }
        while self.has_updates()
            && let Some((_, timer)) = pop_expired(&mut self.broadcasts, now_ms)
        {
            self.step(now_ms, Input::Timer(timer));
        }

        self.actions.extend(self.suspicions.take_change(now_ms).map(Action::Suspects));
        std::mem::take(&mut self.actions)
    }

    fn suspicion_delay_ms(&self) -> u64 {
        if !self.is_quiet_observer {
            return 0;
        }
        millis(timing::GOSSIP_QUIET_SUSPICION_DELAY * self.core.timeout_factor.max(self.core.slowdown()))
    }

    fn has_updates(&self) -> bool {
        self.core.foca.updates_backlog() > 0
    }

    fn follow(&mut self, now_ms: u64, surroundings: &Surroundings) {
        self.members = surroundings.members.iter().map(|member| member.0).collect();
        self.members.sort_unstable();
        self.version = surroundings.version;
        self.is_quiet_observer = !surroundings.is_voter && timing::is_quiet(self.version, self.members.len());

        self.members_due_ms = now_ms + millis(timing::GOSSIP_MEMBERS_INTERVAL);
        self.step(now_ms, Input::Members(self.members.clone()));
    }

    fn begin_comparison(&mut self, now_ms: u64) {
        self.comparison_due_ms = now_ms + millis(timing::gossip_exchange_interval(self.members.len()));

        let peers = self.members.iter().copied().filter(|id| *id != self.core.me);
        let Some(to) = peers.choose(&mut self.rng).map(NodeId) else { return };

        if self.version < features::QUIET_NODES || self.comparison_count.is_multiple_of(FULL_EXCHANGE_EVERY) {
            self.actions.push(Action::Exchange(to));
        } else {
            self.actions.push(Action::SendDigest { to, digest: self.core.digest(&self.members) });
        }
        self.comparison_count += 1;
    }

    fn step(&mut self, now_ms: u64, input: Input) {
        for effect in self.core.handle(input) {
            match effect {
                Effect::Send { to, bytes } => {
                    if let Some(Header { dst: target, message: Message::Ping(number), .. }) = header(&bytes) {
                        self.unanswered_probe = Some(Probe { target, number, sent_ms: now_ms });
                    }
                    self.actions.push(Action::Send { to, bytes });
                }
                Effect::Wake { after, timer } => self.set_timer(now_ms + millis(after), timer),
                Effect::Suspects(suspects) => {
                    self.suspicions.set(&suspects, now_ms + self.suspicion_delay_ms())
                }
            }
        }
    }

    fn set_timer(&mut self, expiry_ms: u64, timer: Timer) {
        use foca::Timer::{PeriodicAnnounce, PeriodicAnnounceDown, PeriodicGossip, RemoveDown};

        let timers = match timer.0 {
            TimerKind::Foca(PeriodicGossip(_)) => &mut self.broadcasts,
            TimerKind::Foca(PeriodicAnnounce(_) | PeriodicAnnounceDown(_) | RemoveDown(_)) => {
                &mut self.chores
            }
            _ => &mut self.alarms,
        };

        self.timer_count += 1;
        timers.insert((expiry_ms, self.timer_count), timer);
    }

    fn finish_probe(&mut self, now_ms: u64, probe: &Probe) {
        for ((expiry_ms, _), timer) in std::mem::take(&mut self.alarms) {
            match timer.0 {
                TimerKind::Repeat { .. } => {}
                // It sends nothing now, but foca requires it before the next probe.
                TimerKind::Foca(foca::Timer::SendIndirectProbe { .. }) => {
                    self.step(now_ms, Input::Timer(timer))
                }
                // The same timer ends an unanswered probe, which therefore takes no longer in a quiet cluster.
                TimerKind::Foca(foca::Timer::ProbeRandomMember(_)) if self.is_quiet_observer => {
                    let next_probe_ms = probe.sent_ms + millis(timing::GOSSIP_QUIET_PROBE_PERIOD);
                    self.set_timer(expiry_ms.max(next_probe_ms), timer);
                }
                _ => self.set_timer(expiry_ms, timer),
            }
        }
    }
}

impl Probe {
    fn is_answered_by(&self, input: &Input) -> bool {
        let Input::Datagram(bytes) = input else { return false };
        header(bytes)
            .is_some_and(|header| header.src == self.target && header.message == Message::Ack(self.number))
    }
}

fn header(packet: &[u8]) -> Option<Header<Gossiper>> {
    PostcardCodec.decode_header(packet).ok()
}

fn first_expiry(timers: &Timers) -> u64 {
    timers.keys().next().map_or(u64::MAX, |(expiry_ms, _)| *expiry_ms)
}

/// The first timer if it has expired, and how long ago.
fn pop_expired(timers: &mut Timers, now_ms: u64) -> Option<(Duration, Timer)> {
    let delay_ms = now_ms.checked_sub(first_expiry(timers))?;
    let (_, timer) = timers.pop_first()?;

    Some((Duration::from_millis(delay_ms), timer))
}

const fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

#[cfg(test)]
mod tests;
