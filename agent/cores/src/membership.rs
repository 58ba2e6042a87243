//! Gossip membership, as a synchronous core: SWIM with suspicion and incarnations (`foca`).
//!
//! The result is the set of nodes that this node suspects, which is only a local hint.
//! [`crate::liveness`] declares nodes dead.

mod local_health;
pub mod schedule;
mod suspicions;

use std::collections::{BTreeMap, BTreeSet};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{
    AccumulatingRuntime, Config, Foca, Member as Known, NoCustomBroadcast, PeriodicParams, PostcardCodec,
    State,
};
use raft_store::NodeId;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};

use crate::timing;
use local_health::LocalHealth;

/// A member's gossip identity: its Raft ID and boot number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gossiper {
    pub id: u64,
    pub boot: u64,
}

impl foca::Identity for Gossiper {
    type Addr = u64;

    /// A node that others marked down refutes this with the next number, within the same boot.
    fn renew(&self) -> Option<Gossiper> {
        Some(Gossiper { id: self.id, boot: self.boot + 1 })
    }

    fn addr(&self) -> u64 {
        self.id
    }

    fn win_addr_conflict(&self, adversary: &Gossiper) -> bool {
        self.boot > adversary.boot
    }
}

/// A timer that the driver passes back when it expires. Opaque to the driver.
#[derive(Debug, PartialEq)]
pub struct Timer(TimerKind);

#[derive(Debug, PartialEq)]
enum TimerKind {
    Foca(foca::Timer<Gossiper>),
    /// It ends a wait for a response, and was late. It is not postponed again.
    Postponed(foca::Timer<Gossiper>),
    /// Send a probe again.
    Repeat {
        to: NodeId,
        bytes: Vec<u8>,
    },
}

pub enum Input {
    Datagram(Vec<u8>),
    /// A timer that is on time.
    Timer(Timer),
    /// A timer, and how long after its expiry the driver handles it.
    DelayedTimer(Timer, Duration),
    /// The member list, from which gossip learns of new members. Must be repeated every second.
    Members(Vec<u64>),
    /// Another member's full gossip state.
    Exchange(Vec<u8>),
}

/// An action for the driver.
#[derive(Debug, PartialEq)]
pub enum Effect {
    Send {
        to: NodeId,
        bytes: Vec<u8>,
    },
    Wake {
        after: Duration,
        timer: Timer,
    },
    /// The set of suspected members changed.
    Suspects(BTreeSet<NodeId>),
}

/// The gossip core of one node.
pub struct Membership {
    foca: Foca<Gossiper, PostcardCodec, StdRng, NoCustomBroadcast>,
    me: u64,
    timeout_factor: u32,
    local_health: LocalHealth,
    suspects: BTreeSet<NodeId>,
    /// The listed members that gossip has not met yet, and the number of announcements sent to each. They may
    /// have died before this boot or before their first message, which gossip alone would never notice.
    unanswered_announcements: BTreeMap<u64, u32>,
}

impl Membership {
    /// `boot` is persisted and increases with every start of this node. `seed` makes the probes reproducible.
    pub fn new(me: NodeId, boot: u64, seed: u64) -> Membership {
        // Leaves a gap between two boots for the numbers that `renew` uses.
        let identity = Gossiper { id: me.0, boot: boot << 20 };
        let foca = Foca::new(identity, config(), StdRng::seed_from_u64(seed), PostcardCodec);
        Membership {
            foca,
            me: me.0,
            timeout_factor: 1,
            local_health: LocalHealth::new(),
            suspects: BTreeSet::new(),
            unanswered_announcements: BTreeMap::new(),
        }
    }

    /// For simulations: a core that has known these members for long, and its first timers.
    pub fn settled(me: NodeId, ids: &[u64], seed: u64) -> (Membership, Vec<Effect>) {
        let mut core = Membership::new(me, 1, seed);
        let mut runtime = AccumulatingRuntime::new();
        let others = ids.iter().filter(|id| **id != me.0).map(|id| Gossiper { id: *id, boot: 1 << 20 });
        let _ = core.foca.apply_many(others.map(Known::alive), false, &mut runtime);
        let effects = core.drain_effects(runtime, false);
        (core, effects)
    }

    /// Multiplies all timers that are set from now on.
    pub fn set_timeout_factor(&mut self, factor: u32) {
        self.timeout_factor = factor;
    }

    /// How many times slower this node is to suspect others, because its own timers run late.
    pub fn slowdown(&self) -> u32 {
        self.local_health.multiplier()
    }

    /// Handles one input. Malformed packets are ignored.
    pub fn handle(&mut self, input: Input) -> Vec<Effect> {
        let mut runtime = AccumulatingRuntime::new();

        match input {
            Input::Datagram(bytes) => {
                let _ = self.foca.handle_data(&bytes, &mut runtime);
            }
            Input::Timer(timer) => return self.handle_timer(timer, Duration::ZERO),
            Input::DelayedTimer(timer, delay) => return self.handle_timer(timer, delay),
            Input::Members(ids) => self.announce_to_members(&ids, &mut runtime),
            Input::Exchange(bytes) => {
                let peer_state: Vec<Known<Gossiper>> = serde_json::from_slice(&bytes).unwrap_or_default();
                let _ = self.foca.apply_many(peer_state.into_iter(), true, &mut runtime);
            }
        }

        self.drain_effects(runtime, false)
    }

    fn handle_timer(&mut self, Timer(kind): Timer, delay: Duration) -> Vec<Effect> {
        let is_late = local_health::is_late(delay, self.timeout_factor);
        if is_late {
            self.local_health.record_late_timer();
        }

        let timer = match kind {
            TimerKind::Repeat { to, bytes } => return vec![Effect::Send { to, bytes }],
            // The response may be among the packets that this node has not read, or its request may have left only now.
            TimerKind::Foca(timer) if is_late && ends_wait(&timer) => {
                let after = timing::GOSSIP_PROBE_RTT * self.timeout_factor;
                return vec![Effect::Wake { after, timer: Timer(TimerKind::Postponed(timer)) }];
            }
            TimerKind::Foca(timer) | TimerKind::Postponed(timer) => timer,
        };

        let is_probe = matches!(timer, foca::Timer::ProbeRandomMember(_));
        if is_probe {
            self.local_health.begin_probe();
        }

        let mut runtime = AccumulatingRuntime::new();
        let _ = self.foca.handle_timer(timer, &mut runtime);
        self.drain_effects(runtime, is_probe)
    }

    /// The full gossip state, for the exchange over a stream.
    pub fn state(&self) -> Vec<u8> {
        let members: Vec<&Known<Gossiper>> = self.foca.iter_membership_state().collect();
        serde_json::to_vec(&members).unwrap_or_default()
    }

    /// A hash that is the same on all nodes that agree about these members, which must be sorted. It is a wire format.
    fn digest(&self, ids: &[u64]) -> u32 {
        let others = self.foca.iter_membership_state().map(|known| (*known.id(), known.state()));
        // Last, so that it replaces this node's earlier boot.
        let all = others.chain([(*self.foca.identity(), State::Alive)]);
        let states: BTreeMap<u64, _> = all.map(|(member, state)| (member.id, (member.boot, state))).collect();

        let mut bytes = Vec::new();
        for id in ids {
            let Some((boot, state)) = states.get(id) else { continue };
            bytes.extend(id.to_be_bytes());
            bytes.extend(boot.to_be_bytes());
            bytes.push(u8::from(*state == State::Alive));
        }

        crc32c::crc32c(&bytes)
    }

    fn announce_to_members(&mut self, ids: &[u64], runtime: &mut AccumulatingRuntime<Gossiper>) {
        let known: BTreeSet<u64> = self.foca.iter_membership_state().map(|known| known.id().id).collect();
        self.unanswered_announcements.retain(|id, _| ids.contains(id) && !known.contains(id));

        for id in ids.iter().filter(|id| **id != self.me && !known.contains(id)) {
            *self.unanswered_announcements.entry(*id).or_default() += 1;
            let _ = self.foca.announce(Gossiper { id: *id, boot: 0 }, &mut *runtime);
        }

        // A node that considers all others down stops probing, so a network outage that affects all nodes
        // would otherwise partition them permanently.
        if self.foca.num_members() == 0 {
            for id in ids.iter().filter(|id| **id != self.me && known.contains(id)) {
                let _ = self.foca.announce(Gossiper { id: *id, boot: 0 }, &mut *runtime);
            }
        }
    }

    /// The members that have not responded to several announcements since this node started.
    fn never_answered(&self) -> impl Iterator<Item = NodeId> {
        let is_unknown = |id: &u64| self.foca.iter_membership_state().all(|known| known.id().id != *id);
        let max_unanswered = timing::GOSSIP_MAX_UNANSWERED * self.timeout_factor;
        let silent_members =
            self.unanswered_announcements.iter().filter(move |(_, count)| **count > max_unanswered);
        silent_members.map(|(id, _)| *id).filter(is_unknown).map(NodeId)
    }

    fn drain_effects(&mut self, mut runtime: AccumulatingRuntime<Gossiper>, is_probe: bool) -> Vec<Effect> {
        let mut effects = Vec::new();
        let copies = if is_probe { self.timeout_factor.min(timing::GOSSIP_PROBE_COPIES) } else { 1 };
        while let Some((to, bytes)) = runtime.to_send() {
            let to = NodeId(to.id);
            effects.push(Effect::Send { to, bytes: bytes.to_vec() });
            effects.extend((1..copies).map(|copy| Effect::Wake {
                after: timing::GOSSIP_PROBE_RTT * copy,
                timer: Timer(TimerKind::Repeat { to, bytes: bytes.to_vec() }),
            }));
        }

        while let Some((after, timer)) = runtime.to_schedule() {
            let is_detection = ends_wait(&timer) || matches!(timer, foca::Timer::SendIndirectProbe { .. });
            let slowdown = if is_detection { self.slowdown() } else { 1 };
            effects.push(Effect::Wake {
                after: after * self.timeout_factor * slowdown,
                timer: Timer(TimerKind::Foca(timer)),
            });
        }

        // Notifications are discarded: the suspects are computed from the state instead.
        while runtime.to_notify().is_some() {}

        let suspects: BTreeSet<NodeId> = self
            .foca
            .iter_membership_state()
            // This node's own earlier boot is remembered as down, but must not be suspected.
            .filter(|known| known.state() != State::Alive && known.id().id != self.me)
            .map(|known| NodeId(known.id().id))
            .chain(self.never_answered())
            .collect();

        if suspects != self.suspects {
            self.suspects = suspects.clone();
            effects.push(Effect::Suspects(suspects));
        }

        effects
    }
}

/// Whether the timer makes a silent member suspected, or a suspected one down.
fn ends_wait(timer: &foca::Timer<Gossiper>) -> bool {
    matches!(timer, foca::Timer::ProbeRandomMember(_) | foca::Timer::ChangeSuspectToDown { .. })
}

fn config() -> Config {
    let count = |n: usize| NonZeroUsize::new(n).unwrap_or(NonZeroUsize::MIN);
    let every = |frequency, n| Some(PeriodicParams { frequency, num_members: count(n) });
    Config {
        probe_period: timing::GOSSIP_PROBE_PERIOD,
        probe_rtt: timing::GOSSIP_PROBE_RTT,
        num_indirect_probes: count(3),
        max_transmissions: NonZeroU8::new(8).unwrap_or(NonZeroU8::MIN),
        suspect_to_down_after: timing::GOSSIP_SUSPECT_TO_DOWN,
        remove_down_after: Some(Duration::from_secs(24 * 3600)),
        max_packet_size: count(1150),
        notify_down_members: true,
        periodic_announce: every(Duration::from_secs(10), 1),
        periodic_announce_to_down_members: every(Duration::from_secs(2), 2),
        periodic_gossip: every(Duration::from_millis(250), 2),
    }
}

#[cfg(test)]
mod tests;
