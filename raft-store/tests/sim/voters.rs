//! Scenarios with voter changes: premature changes, and failures that leave too few voters.

use raft_store::*;

use crate::scenarios::{await_outcome, world};
use crate::world::{Event, World};

fn request_change(world: &mut World, changes: Vec<MemberChange>) -> ProposalId {
    let id = world.clients.next_proposal_id();
    let leader = world.leader().unwrap();
    world.input(leader, Input::ChangeMembers { id, changes });
    id
}

#[test]
pub fn concurrent_membership_change_is_rejected() {
    let mut world = world(5, &[2, 3], &[]);
    let add_learner = |id: u64| vec![MemberChange::AddLearner(NodeId(id))];
    let first_id = request_change(&mut world, add_learner(4));
    let second_id = request_change(&mut world, add_learner(5));
    assert_eq!(await_outcome(&mut world, second_id), Outcome::Refused(Refusal::ChangeInProgress));

    let voters: Vec<NodeId> = (1..=3).map(NodeId).collect();
    let success_with = |learners: &[u64]| Outcome::MembersChanged {
        voters: voters.clone(),
        learners: learners.iter().copied().map(NodeId).collect(),
    };
    assert_eq!(await_outcome(&mut world, first_id), success_with(&[4]));

    let retry_id = request_change(&mut world, add_learner(5));
    assert_eq!(await_outcome(&mut world, retry_id), success_with(&[4, 5]));
}

#[test]
fn change_is_rejected_in_a_joint_configuration() {
    let mut world = world(4, &[2, 3], &[4]);
    let leader = world.leader().unwrap();
    let removed_voter = (1..=3).find(|id| *id != leader).unwrap();
    // The three IDs add up to 6.
    let remaining_follower = 6 - leader - removed_voter;
    let first_id = request_change(
        &mut world,
        vec![MemberChange::Remove(NodeId(removed_voter)), MemberChange::AddVoter(NodeId(4))],
    );

    // Poll every millisecond, because the joint configuration may last only a few.
    let is_joint = |world: &mut World| {
        world.run_for(1);
        world.status(leader).unwrap().joint
    };
    assert!((0..1_000).any(|_| is_joint(&mut world)));

    let second_id = request_change(&mut world, vec![MemberChange::AddLearner(NodeId(remaining_follower))]);
    assert_eq!(await_outcome(&mut world, second_id), Outcome::Refused(Refusal::ChangeInProgress));
    assert!(matches!(await_outcome(&mut world, first_id), Outcome::MembersChanged { .. }));
}

#[test]
pub fn three_voters_do_not_shrink_when_one_dies() {
    for dies_leading in [false, true] {
        let mut world = world(3, &[2, 3], &[]);
        world.uses_autopilot = true;
        world.schedule(world.now, Event::Autopilot);

        let leader = world.leader().unwrap();
        let dead = if dies_leading { leader } else { leader % 3 + 1 };
        world.crash(dead);
        world.run_for(2_000 + timing::REPLACE_VOTER_MS + 2_000);
        let leader = world.leader().expect("two of three voters have a leader");
        assert_eq!(world.status(leader).unwrap().voters, [1, 2, 3].map(NodeId));
    }
}

#[test]
fn five_voters_shrink_to_three_as_they_die() {
    let mut world = world(5, &[2, 3, 4, 5], &[]);
    world.uses_autopilot = true;
    world.schedule(world.now, Event::Autopilot);

    for alive in [4, 3, 2] {
        let leader = world.leader().expect("a majority goes on");
        let dead = world.nodes.keys().copied().find(|id| *id != leader && world.is_awake(*id)).unwrap();
        world.crash(dead);
        world.run_for(timing::REPLACE_VOTER_MS + 5_000);
        let leader = world.leader().expect("a majority goes on");
        assert_eq!(world.status(leader).unwrap().voters.len(), 3, "with {alive} alive");
    }
}
