//! Decides which nodes the keyring is sealed to, and when the data key for Secrets is rotated.
//!
//! Voters hold a wrapped key, and a node gets one before it is promoted. A demoted node loses it, which
//! triggers a rotation. This module handles no key material.

use std::collections::{BTreeMap, BTreeSet};

use agent_cores::timing;
use agent_cores::voters::SealKeys;
use raft_store::{Millis, NodeId};

/// The inputs of one decision.
#[derive(Debug)]
pub struct Inputs<'a> {
    /// The voters, including both sets during a joint configuration.
    pub voters: &'a BTreeSet<NodeId>,
    /// The nodes that are about to be promoted.
    pub promoting: &'a BTreeSet<NodeId>,
    /// The sealing keys on the member list.
    pub published_keys: &'a SealKeys,
    /// The nodes that the keyring is currently sealed to.
    pub current_holders: &'a SealKeys,
}

/// What to do with the keyring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    Nothing,
    /// Seal it to exactly these nodes, and rotate the data key if any node lost its wrap.
    Seal {
        to: SealKeys,
        new_data_key: bool,
    },
}

/// The core's state: since when each node has held a wrap that it no longer needs. Reset with each leadership term.
#[derive(Debug, Default)]
pub struct Holders {
    surplus_since: BTreeMap<NodeId, Millis>,
}

impl Holders {
    pub fn next(&mut self, now: Millis, inputs: &Inputs<'_>) -> Step {
        let needs_wrap = |id: &NodeId| inputs.voters.contains(id) || inputs.promoting.contains(id);

        // A briefly postponed promotion is not a demotion, so no wrap is removed immediately.
        self.surplus_since.retain(|id, _| inputs.current_holders.contains_key(id) && !needs_wrap(id));
        for id in inputs.current_holders.keys().filter(|id| !needs_wrap(id)) {
            self.surplus_since.entry(*id).or_insert(now);
        }

        let grace = timing::KEYRING_GRACE.as_millis() as u64;
        let is_expired =
            |id: &NodeId| self.surplus_since.get(id).is_some_and(|since| now.since(*since) >= grace);
        let mut to: SealKeys = inputs
            .current_holders
            .iter()
            .filter(|(id, _)| !is_expired(id))
            .map(|(id, key)| (*id, *key))
            .collect();

        // A voter that was removed from the member list has no key there. It keeps its wrap until it stops
        // being a voter.
        to.extend(inputs.published_keys.iter().filter(|(id, _)| needs_wrap(id)).map(|(id, key)| (*id, *key)));

        let new_data_key = inputs.current_holders.keys().any(is_expired);
        if to == *inputs.current_holders { Step::Nothing } else { Step::Seal { to, new_data_key } }
    }
}

/// Whether the keyring is sealed to the current key of every node that is about to be promoted.
pub fn may_vote(promoting: &BTreeSet<NodeId>, keys: &SealKeys, held: &SealKeys) -> bool {
    promoting.iter().all(|id| keys.get(id).is_some_and(|key| held.get(id) == Some(key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(list: &[u64]) -> BTreeSet<NodeId> {
        list.iter().map(|id| NodeId(*id)).collect()
    }

    fn keys(list: &[u64]) -> SealKeys {
        list.iter().map(|id| (NodeId(*id), [*id as u8; 32])).collect()
    }

    fn step(core: &mut Holders, at: u64, voters: &[u64], promoting: &[u64], held: &[u64]) -> Step {
        let voters = ids(voters);
        let promoting = ids(promoting);
        let all = keys(&[1, 2, 3, 4]);
        let held = keys(held);
        core.next(
            Millis(at),
            &Inputs { voters: &voters, promoting: &promoting, published_keys: &all, current_holders: &held },
        )
    }

    fn seal(list: &[u64], new_data_key: bool) -> Step {
        Step::Seal { to: keys(list), new_data_key }
    }

    #[test]
    fn a_node_gets_its_wrap_before_it_is_promoted() {
        let mut core = Holders::default();
        assert_eq!(step(&mut core, 0, &[1], &[2, 3], &[1]), seal(&[1, 2, 3], false));
        assert!(!may_vote(&ids(&[2, 3]), &keys(&[1, 2, 3]), &keys(&[1, 2])));
        assert!(may_vote(&ids(&[2, 3]), &keys(&[1, 2, 3]), &keys(&[1, 2, 3])));
        assert!(!may_vote(&ids(&[2]), &keys(&[1]), &keys(&[1, 2])), "the node has no sealing key");
    }

    #[test]
    fn a_demoted_node_loses_its_wrap_and_the_data_key_is_rotated() {
        let mut core = Holders::default();
        let grace = timing::KEYRING_GRACE.as_millis() as u64;
        assert_eq!(step(&mut core, 0, &[1, 2, 4], &[], &[1, 2, 3, 4]), Step::Nothing);
        assert_eq!(step(&mut core, grace, &[1, 2, 4], &[], &[1, 2, 3, 4]), seal(&[1, 2, 4], true));
    }

    #[test]
    fn a_joint_change_adds_the_new_wrap_first_and_removes_the_old_one_last() {
        let mut core = Holders::default();
        let grace = timing::KEYRING_GRACE.as_millis() as u64;
        assert_eq!(step(&mut core, 0, &[1, 2, 3], &[4], &[1, 2, 3]), seal(&[1, 2, 3, 4], false));
        assert_eq!(step(&mut core, 10, &[1, 2, 3, 4], &[], &[1, 2, 3, 4]), Step::Nothing, "joint");
        assert_eq!(step(&mut core, 20, &[1, 2, 4], &[], &[1, 2, 3, 4]), Step::Nothing);
        assert_eq!(step(&mut core, 20 + grace, &[1, 2, 4], &[], &[1, 2, 3, 4]), seal(&[1, 2, 4], true));
        assert_eq!(step(&mut core, 30 + grace, &[1, 2, 4], &[], &[1, 2, 4]), Step::Nothing, "a second pass");
    }

    #[test]
    fn a_flapping_promotion_does_not_rotate_the_data_key() {
        let mut core = Holders::default();
        for round in 0..10 {
            let at = round * 1_000;
            assert_eq!(step(&mut core, at, &[1], &[], &[1, 2]), Step::Nothing);
            assert_eq!(step(&mut core, at + 500, &[1], &[2], &[1, 2]), Step::Nothing);
        }
    }

    #[test]
    fn a_removed_voter_keeps_its_wrap_until_it_is_demoted() {
        let mut core = Holders::default();
        let voters = ids(&[1, 2]);
        let held = keys(&[1, 2]);
        let listed = keys(&[1]);
        let inputs = Inputs {
            voters: &voters,
            promoting: &BTreeSet::new(),
            published_keys: &listed,
            current_holders: &held,
        };
        assert_eq!(core.next(Millis(0), &inputs), Step::Nothing);
        assert_eq!(core.next(Millis(60_000), &inputs), Step::Nothing);
    }

    #[test]
    fn a_node_with_a_new_key_gets_a_new_wrap() {
        let mut core = Holders::default();
        let voters = ids(&[1, 2]);
        let mut held = keys(&[1, 2]);
        held.insert(NodeId(2), [99; 32]);
        let inputs = Inputs {
            voters: &voters,
            promoting: &BTreeSet::new(),
            published_keys: &keys(&[1, 2]),
            current_holders: &held,
        };
        assert_eq!(core.next(Millis(0), &inputs), seal(&[1, 2], false));
    }
}
