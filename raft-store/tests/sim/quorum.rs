//! Scenarios with a leader that gets no responses.

use raft_store::*;

use crate::scenarios::{await_outcome, is_applied, propose, put, settle, world};
use crate::world::World;

/// The longest that an isolated leader takes to step down: two quorum checks, because the first may still
/// count responses from before it was cut off.
const STEPS_DOWN_MS: u64 = 2 * timing::ELECTION_MIN_MS + timing::TICK_MS;

fn is_leader(world: &World, id: u64) -> bool {
    world.status(id).is_some_and(|status| status.role == Role::Leader)
}

fn submit(world: &mut World, node: u64, command: Command) -> ProposalId {
    let id = world.clients.next_proposal_id();
    world.input(node, Input::Propose { id, command });
    id
}

#[test]
pub fn isolated_leader_steps_down_and_serves_nothing() {
    for (size, voters) in [(3, &[2, 3][..]), (5, &[2, 3, 4, 5])] {
        let mut world = world(size, voters, &[]);
        settle(&mut world);

        let old_leader = world.leader().unwrap();
        world.isolate(old_leader);

        let isolated_at = world.now;
        let accepted_id = submit(&mut world, old_leader, put(1, "a", "taken", None));
        world.input(old_leader, Input::Read { id: ReadId(1) });
        let has_stepped_down = world.run_until(STEPS_DOWN_MS, |w| !is_leader(w, old_leader));
        assert!(has_stepped_down, "it still leads {} ms after it was cut off", world.now - isolated_at);
        assert_eq!(await_outcome(&mut world, accepted_id), Outcome::Lost);

        let refused_id = submit(&mut world, old_leader, put(2, "a", "refused", None));
        assert_eq!(await_outcome(&mut world, refused_id), Outcome::NotLeader { leader: None });

        world.input(old_leader, Input::Read { id: ReadId(2) });
        world.run_for(timing::READ_DEADLINE_MS + 100);
        let results: Vec<_> =
            world.reads.iter().filter(|(node, ..)| *node == old_leader).map(|read| read.2).collect();
        assert_eq!(results, [Err(ReadFailure::Timeout); 2]);

        world.cut_links.clear();
        assert!(world.run_until(5_000, |w| w.leader().is_some()));
        assert!(is_applied(&propose(&mut world, put(3, "b", "1", None))));

        settle(&mut world);
        assert!(world.view(old_leader).get(b"a").is_none(), "neither took effect");
    }
}

/// Exactly half of the voters is not a quorum either.
#[test]
fn leader_with_half_of_the_voters_steps_down() {
    let mut world = world(4, &[2, 3, 4], &[]);
    settle(&mut world);

    let old_leader = world.leader().unwrap();
    let reachable = (1..=4).find(|id| *id != old_leader).unwrap();
    let isolated: Vec<u64> = (1..=4).filter(|id| ![old_leader, reachable].contains(id)).collect();
    for here in [old_leader, reachable] {
        for &there in &isolated {
            world.cut_links.extend([(here, there), (there, here)]);
        }
    }

    assert!(world.run_until(STEPS_DOWN_MS, |w| !is_leader(w, old_leader)));
    world.run_for(3_000);
    assert!((1..=4).all(|id| !is_leader(&world, id)), "nobody has a majority");
}

#[test]
fn leader_with_a_majority_stays() {
    let mut world = world(5, &[2, 3, 4, 5], &[]);
    settle(&mut world);

    let leader = world.leader().unwrap();
    let term = world.status(leader).unwrap().term;

    let isolated: Vec<u64> = (1..=5).filter(|id| *id != leader).take(2).collect();
    for id in &isolated {
        world.isolate(*id);
    }

    world.run_for(5_000);
    assert!(is_leader(&world, leader));
    assert_eq!(world.status(leader).unwrap().term, term);
    assert!(is_applied(&propose(&mut world, put(1, "a", "1", None))));
}
