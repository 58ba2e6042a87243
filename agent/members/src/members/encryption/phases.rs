//! Decides the phases in which the overlay changes from one transport to another.
//!
//! The cluster leaves a phase only when every node has confirmed it, so two nodes are never more than one phase
//! apart. In neighbouring phases, each accepts what the other sends.

use api::skein_v1::EncryptionAction;
use netfabric::encryption::Slot;
use serde::{Deserialize, Serialize};

/// The first of WireGuard's two ports, unless another is chosen. Not 51820, which a VPN on the node may use.
pub const DEFAULT_PORT: u16 = 7444;

/// One set of keys, with its WireGuard device on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Generation {
    /// The serial of the setting that introduced it.
    pub id: u64,
    pub first_port: u16,
    /// Generations alternate between two devices and ports.
    pub is_second: bool,
}

impl Generation {
    pub fn slot(self) -> Slot {
        if self.is_second { Slot::Second } else { Slot::First }
    }

    pub fn port(self) -> u16 {
        self.first_port.saturating_add(self.is_second.into())
    }
}

/// How the overlay travels. `None` is clear text.
pub type Transport = Option<Generation>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "phase", rename_all = "camelCase")]
pub enum Phase {
    /// Nodes accept both transports, send on the old one and test the new one.
    Prepare { from: Transport, to: Transport },
    /// Nodes accept both, and send on the new one.
    Switch { from: Transport, to: Transport },
    /// Nodes accept only this transport.
    Only { to: Transport },
}

/// The cluster's setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// Rises with every phase. Zero if encryption was never used.
    pub serial: u64,
    #[serde(flatten)]
    pub phase: Phase,
}

impl Default for Setting {
    fn default() -> Setting {
        Setting { serial: 0, phase: Phase::Only { to: None } }
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("encryption is off, so there are no keys to rotate: run 'skein cluster encryption on'")]
    Off,
    #[error("another change is in progress: wait for it, or run 'skein cluster encryption cancel'")]
    Busy,
    #[error("no change is in progress that could be cancelled")]
    NothingToCancel,
    #[error("WireGuard already uses port {0}: to change it, turn encryption off and on again")]
    OtherPort(u16),
}

impl Setting {
    /// The setting of a cluster that is encrypted from the start.
    pub fn encrypted() -> Setting {
        let to = Some(Generation { id: 1, first_port: DEFAULT_PORT, is_second: false });
        Setting { serial: 1, phase: Phase::Only { to } }
    }

    pub fn target(&self) -> Transport {
        let (Phase::Prepare { to, .. } | Phase::Switch { to, .. } | Phase::Only { to }) = self.phase;
        to
    }

    pub fn sending_transport(&self) -> Transport {
        if let Phase::Prepare { from, .. } = self.phase { from } else { self.target() }
    }

    pub fn accepted_transports(&self) -> Vec<Transport> {
        match self.phase {
            Phase::Prepare { from, to } | Phase::Switch { from, to } => vec![from, to],
            Phase::Only { to } => vec![to],
        }
    }

    /// The generations for which every node has a device.
    pub fn generations(&self) -> impl Iterator<Item = Generation> + use<> {
        self.accepted_transports().into_iter().flatten()
    }

    /// Both of WireGuard's ports, if it is in use.
    pub fn ports(&self) -> Vec<u16> {
        let first_port = self.generations().map(|generation| generation.first_port).take(1);
        first_port.flat_map(|port| [port, port.saturating_add(1)]).collect()
    }

    fn with_next_phase(&self, phase: Phase) -> Setting {
        Setting { serial: self.serial + 1, phase }
    }

    /// The setting that follows once every node has confirmed this one.
    pub fn next(&self) -> Option<Setting> {
        match self.phase {
            Phase::Prepare { from, to } => Some(self.with_next_phase(Phase::Switch { from, to })),
            Phase::Switch { to, .. } => Some(self.with_next_phase(Phase::Only { to })),
            Phase::Only { .. } => None,
        }
    }

    /// The setting after a user's request. A request for the current target changes nothing.
    pub fn request(&self, action: EncryptionAction, port: Option<u16>) -> Result<Setting, Refusal> {
        use EncryptionAction::{Cancel, Off, On, Rotate};

        let port_in_use = self.generations().next().map(|generation| generation.first_port);
        if let Some(port_in_use) =
            port_in_use.filter(|port_in_use| port.is_some_and(|port| port != *port_in_use))
        {
            return Err(Refusal::OtherPort(port_in_use));
        }

        let id = self.serial + 1;
        let begin = |to| Ok(self.with_next_phase(Phase::Prepare { from: self.target(), to }));
        // The accepted transports are `[current]`, or `[old, new]` during a change. `None` is clear text.
        match (action, self.accepted_transports().as_slice()) {
            (On | Rotate, [Some(_), Some(_)]) | (On, [.., Some(_)]) | (Off, [.., None]) => Ok(*self),
            (On, [None]) => {
                begin(Some(Generation { id, first_port: port.unwrap_or(DEFAULT_PORT), is_second: false }))
            }
            (Off, [Some(_)]) => begin(None),
            (Rotate, [Some(old)]) => begin(Some(Generation { id, is_second: !old.is_second, ..*old })),
            (Rotate, [None]) => Err(Refusal::Off),
            (Cancel, _) | (On, [_, None]) | (Off, [None, _]) => self.reversed(),
            _ => Err(Refusal::Busy),
        }
    }

    fn reversed(&self) -> Result<Setting, Refusal> {
        match self.phase {
            // No node sends on the new transport yet.
            Phase::Prepare { from, .. } => Ok(self.with_next_phase(Phase::Only { to: from })),
            // Every node still accepts both.
            Phase::Switch { from, to } => Ok(self.with_next_phase(Phase::Switch { from: to, to: from })),
            Phase::Only { .. } => Err(Refusal::NothingToCancel),
        }
    }

    /// The setting that a node applies while its copy of the store may be old, as after a restart or a join.
    /// `None` if it must wait.
    pub fn while_unconfirmed(stored: Setting, saved: Option<Setting>) -> Option<Setting> {
        saved.map(|saved| if saved.serial > stored.serial { saved } else { stored })
    }
}

#[cfg(test)]
mod tests {
    use EncryptionAction::{Cancel, Off, On, Rotate};
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone)]
    enum Event {
        Request(EncryptionAction),
        /// The leader checks the confirmations.
        Lead,
        /// A node's copy of the store advances by some settings, and the node applies the last.
        Apply(usize, usize),
        Confirm(usize),
        /// A node restarts with a copy of the store that is some settings behind.
        Restart(usize, usize),
        Join,
        Remove(usize),
    }

    #[derive(Default)]
    struct Node {
        /// The index of its copy of the store.
        copy: usize,
        /// In the kernel and on disk. `None` until a new node has read the current setting.
        applied: Option<Setting>,
        confirmed: Option<u64>,
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            3 => prop::sample::select(vec![On, Off, Rotate, Cancel]).prop_map(Event::Request),
            8 => Just(Event::Lead),
            16 => (0..6usize, 1..4usize).prop_map(|(node, steps)| Event::Apply(node, steps)),
            16 => (0..6usize).prop_map(Event::Confirm),
            2 => (0..6usize, 0..20usize).prop_map(|(node, lost)| Event::Restart(node, lost)),
            1 => Just(Event::Join),
            1 => (0..6usize).prop_map(Event::Remove),
        ]
    }

    fn play(event: &Event, log: &mut Vec<Setting>, nodes: &mut Vec<Node>) {
        let last = log.len() - 1;
        let count = nodes.len();
        let current = log[last];
        match *event {
            Event::Request(action) => {
                log.extend(current.request(action, None).ok().filter(|new| *new != current))
            }
            Event::Lead if nodes.iter().all(|node| node.confirmed == Some(current.serial)) => {
                log.extend(current.next())
            }
            Event::Apply(node, steps) => {
                let node = &mut nodes[node % count];
                node.copy = last.min(node.copy + steps);
                let is_current = node.copy == last;
                node.applied = if is_current {
                    Some(current)
                } else {
                    Setting::while_unconfirmed(log[node.copy], node.applied)
                };
            }
            Event::Confirm(node) => {
                nodes[node % count].confirmed = nodes[node % count].applied.map(|setting| setting.serial)
            }
            Event::Restart(node, lost) => {
                let node = &mut nodes[node % count];
                node.copy = node.copy.saturating_sub(lost);
                node.applied = Setting::while_unconfirmed(log[node.copy], node.applied);
            }
            Event::Join if count < 5 => nodes.push(Node::default()),
            Event::Remove(node) if count > 1 => drop(nodes.remove(node % count)),
            _ => {}
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(7), ..ProptestConfig::with_cases(500) })]

        #[test]
        fn all_pairs_can_always_talk_and_clear_text_never_returns_unasked(events in prop::collection::vec(event(), 0..400)) {
            let mut log = vec![Setting::default()];
            let mut nodes = Vec::from_iter((0..3).map(|_| Node { applied: Some(log[0]), ..Node::default() }));
            let mut is_enforced = false;
            for event in &events {
                play(event, &mut log, &mut nodes);
                let now = log[log.len() - 1];
                let applied: Vec<Setting> = nodes.iter().filter_map(|node| node.applied).collect();
                for (sender, receiver) in applied.iter().flat_map(|a| applied.iter().map(move |b| (a, b))) {
                    prop_assert!(receiver.accepted_transports().contains(&sender.sending_transport()), "{sender:?} to {receiver:?}");
                }
                let slots: Vec<Slot> = now.generations().map(Generation::slot).collect();
                prop_assert!(slots.len() < 2 || slots[0] != slots[1]);
                let is_confirmed = nodes.iter().all(|node| node.confirmed == Some(now.serial));
                is_enforced = !now.accepted_transports().contains(&None) && (is_enforced || is_confirmed);
                prop_assert!(!is_enforced || applied.iter().all(|own| !own.accepted_transports().contains(&None)));
            }
            // Without further faults, the change completes.
            let target = log[log.len() - 1].target();
            for _ in 0..3 {
                for node in 0..nodes.len() {
                    play(&Event::Apply(node, log.len()), &mut log, &mut nodes);
                    play(&Event::Confirm(node), &mut log, &mut nodes);
                }
                play(&Event::Lead, &mut log, &mut nodes);
            }
            prop_assert!(nodes.iter().all(|node| node.applied.is_some_and(|own| own.accepted_transports() == [target])));
        }
    }

    #[test]
    fn requests_that_cannot_be_met_are_refused() {
        let off = Setting::default();
        let on = Setting::encrypted();
        let rotating = on.request(Rotate, None).unwrap();

        assert_eq!(off.request(Rotate, None), Err(Refusal::Off));
        assert_eq!(on.request(Cancel, None), Err(Refusal::NothingToCancel));
        assert_eq!(on.request(On, Some(9000)), Err(Refusal::OtherPort(DEFAULT_PORT)));
        assert_eq!(rotating.request(Off, None), Err(Refusal::Busy));
        assert_eq!(rotating.request(Rotate, None), Ok(rotating));
        assert_eq!(off.request(On, Some(9000)).unwrap().ports(), [9000, 9001]);
    }

    #[test]
    fn the_stored_form_is_stable() {
        let text = r#"{"serial":1,"phase":"only","to":{"id":1,"firstPort":7444,"isSecond":false}}"#;
        assert_eq!(serde_json::to_string(&Setting::encrypted()).unwrap(), text);
        assert_eq!(serde_json::from_str::<Setting>(text).unwrap(), Setting::encrypted());
    }
}
