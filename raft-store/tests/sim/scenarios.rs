//! Scenarios that each test one property. Bugs found by the randomized runs get a regression test here.

use raft_store::*;

use crate::world::World;

pub const SESSION: SessionId = SessionId(1);

/// A cluster of `size` nodes with an open session. Node 1 and `voters` vote, and unlisted nodes are observers.
pub fn world(size: u64, voters: &[u64], learners: &[u64]) -> World {
    grow_and_open_session(World::new(42, size), voters, learners)
}

pub fn grow_and_open_session(mut world: World, voters: &[u64], learners: &[u64]) -> World {
    assert!(world.run_until(2_000, |w| w.leader().is_some()));
    world.grow(voters, learners);
    let outcome = propose(&mut world, Command::OpenSession { session: SESSION });
    assert!(matches!(outcome, Outcome::Applied { .. }));
    world
}

/// Proposes at the leader and waits for the result.
pub fn propose(world: &mut World, command: Command) -> Outcome {
    let leader = world.leader().expect("somebody leads");
    propose_at(world, leader, command)
}

pub fn propose_at(world: &mut World, node: u64, command: Command) -> Outcome {
    let id = world.clients.next_proposal_id();
    world.input(node, Input::Propose { id, command });
    await_outcome(world, id)
}

pub fn await_outcome(world: &mut World, id: ProposalId) -> Outcome {
    world.run_until(3_000, |w| w.outcomes.iter().any(|(_, answered, _)| *answered == id));
    let answer = world.outcomes.iter().find(|(_, answered, _)| *answered == id);
    answer.unwrap_or_else(|| panic!("{id:?} is never answered")).2.clone()
}

pub fn put(sequence: u64, key: &str, value: &str, epoch: Option<Epoch>) -> Command {
    let ops = vec![Op::Put { key: key.into(), value: value.into() }];
    Command::Transact {
        session: SESSION,
        sequence,
        epoch,
        transaction: Transaction { compares: vec![], ops },
    }
}

pub fn is_applied(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Applied { changed: true, .. })
}

/// Runs until all nodes have applied the same entries.
pub fn settle(world: &mut World) {
    let are_all_equal = |w: &World| w.nodes.keys().all(|id| w.view(*id).applied() == w.view(1).applied());
    assert!(world.run_until(10_000, are_all_equal), "all apply the same");
}

/// Three voters that have written a little.
#[cfg(feature = "planted-bugs")]
pub fn three_voters_after_a_write(sequence: u64) -> World {
    let mut world = world(3, &[2, 3], &[]);
    write_and_settle(&mut world, sequence);
    world
}

/// Makes one more write, and waits until all nodes have applied it.
#[cfg(feature = "planted-bugs")]
pub fn write_and_settle(world: &mut World, sequence: u64) {
    propose(world, put(sequence, "k", &sequence.to_string(), None));
    settle(world);
}

#[test]
fn sole_voter_leads_immediately() {
    let mut world = world(1, &[], &[]);
    assert!(world.now < 50, "no election timeout is waited for");
    assert!(is_applied(&propose(&mut world, put(1, "a", "1", None))));

    world.crash(1);
    world.restart(1);
    assert!(world.run_until(50, |w| w.leader().is_some()));
    assert_eq!(world.view(1).get(b"a").map(|entry| entry.value()), Some(b"1".as_slice()));
    assert_eq!(world.epochs.len(), 2, "each election begins an epoch");
}

#[test]
fn sole_voter_sends_nothing_in_an_unsynced_term() {
    let mut world = world(2, &[], &[2]);
    for n in 1..=300 {
        propose(&mut world, put(n, "k", &format!("{n} {}", "x".repeat(200)), None));
    }

    world.crash(1);
    let config = world.config(1, 9);
    let mut replica = Replica::open(world.nodes[&1].disk.clone(), config).unwrap();
    let now = Millis(world.now);

    for _ in 0..40 {
        replica.handle(now, Input::Tick);
    }

    assert!(replica.status().last_term > replica.status().term, "it has appended an entry as the leader");
    let sends = |effects: &[Effect]| effects.iter().filter(|e| matches!(e, Effect::Send { .. })).count();
    assert_eq!(sends(&replica.outbox(now)), 0, "it has won, but its term is not on disk");
    assert!(sends(&replica.advance(now).unwrap()) > 0);

    replica.handle(now, Input::Propose { id: ProposalId(1), command: put(301, "a", "1", None) });
    replica.advance(now).unwrap();
}

#[test]
fn new_learner_gets_a_snapshot_and_is_promoted() {
    let mut world = world(4, &[2, 3], &[]);
    // Block all feeds, so that Raft has to send the snapshot.
    world.muted.extend(1..=4);
    world.isolate(4);

    for n in 1..=600 {
        propose(&mut world, put(n, &format!("k{}", n % 20), &format!("{n} {}", "x".repeat(200)), None));
    }

    let snapshots_before = world.snapshots_sent;
    world.cut_links.clear();
    world.grow(&[4], &[]);
    assert!(world.snapshots_sent > snapshots_before, "by snapshot");

    settle(&mut world);
    assert_eq!(world.status(4).unwrap().voters, [1, 2, 3, 4].map(NodeId));
    assert_eq!(world.view(4).hash(), world.view(1).hash());

    let history = world.view(4).changes(Revision(0)).unwrap().count();
    assert_eq!(history, 600, "the history came along");
}

#[test]
fn follower_snapshot_leaves_no_gap_in_its_watch() {
    let mut world = world(3, &[2, 3], &[]);
    let follower = (1..=3).find(|id| Some(*id) != world.leader()).unwrap();
    world.isolate(follower);

    let old_revision = world.view(follower).revision();
    for n in 1..=400 {
        propose(&mut world, put(n, "k", &format!("{n} {}", "x".repeat(200)), None));
    }

    // Entries are kept for the follower for this long.
    world.run_for(timing::PEER_RETENTION_MS);
    propose(&mut world, put(401, "k", "401", None));

    let snapshots_before = world.snapshots_sent;
    world.cut_links.clear();
    settle(&mut world);
    assert!(world.snapshots_sent > snapshots_before, "by snapshot");

    let revisions: Vec<u64> =
        world.view(follower).changes(old_revision).unwrap().map(|change| change.revision.0).collect();
    assert_eq!(revisions, (old_revision.0 + 1..=401).collect::<Vec<_>>());
}

#[test]
fn deposed_leaders_writes_take_no_effect() {
    let mut world = world(3, &[2, 3], &[]);
    let old_leader = world.leader().unwrap();
    let epoch = world.view(old_leader).epoch();
    world.isolate(old_leader);

    let id = world.clients.next_proposal_id();
    world.input(old_leader, Input::Propose { id, command: put(1, "a", "old", Some(epoch)) });
    assert!(world.run_until(5_000, |w| w.leader().is_some_and(|leader| leader != old_leader)));
    assert_eq!(await_outcome(&mut world, id), Outcome::Lost);

    world.cut_links.clear();
    let current = world.view(world.leader().unwrap()).epoch();
    assert!(current > epoch);

    let outcome = propose(&mut world, put(2, "a", "late", Some(epoch)));
    assert_eq!(outcome, Outcome::StaleEpoch { current });

    settle(&mut world);
    assert!(world.view(1).get(b"a").is_none(), "neither took effect");
}

#[test]
fn retry_after_a_lost_response_is_applied_once() {
    let mut world = world(3, &[2, 3], &[]);
    let first_outcome = propose(&mut world, put(1, "a", "1", None));
    assert!(is_applied(&first_outcome));

    let old_leader = world.leader().unwrap();
    world.crash(old_leader);
    assert!(world.run_until(5_000, |w| w.leader().is_some()));

    propose(&mut world, put(2, "a", "2", None));
    assert_eq!(propose(&mut world, put(1, "a", "1", None)), first_outcome, "the first result");

    let leader = world.leader().unwrap();
    assert_eq!(world.view(leader).get(b"a").map(|entry| entry.value()), Some(b"2".as_slice()));
}

#[test]
fn followers_refuse_proposals_and_name_the_leader() {
    let mut world = world(3, &[2, 3], &[]);
    let leader = world.leader().unwrap();
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let outcome = propose_at(&mut world, follower, put(1, "a", "1", None));
    assert_eq!(outcome, Outcome::NotLeader { leader: Some(NodeId(leader)) });
}

#[test]
fn linearizable_reads_need_a_majority() {
    let mut world = world(5, &[2, 3], &[4, 5]);
    let Outcome::Applied { revision, .. } = propose(&mut world, put(1, "a", "1", None)) else { panic!() };

    for node in 1..=5 {
        world.input(node, Input::Read { id: ReadId(1_000 + node) });
    }

    assert!(world.run_until(500, |w| w.reads.len() == 5));
    assert!(
        world.reads.iter().all(|(_, _, result)| result.is_ok_and(|read_revision| read_revision >= revision))
    );

    let isolated = world.leader().unwrap();
    world.isolate(isolated);
    world.input(isolated, Input::Read { id: ReadId(2_000) });
    assert!(world.run_until(4_000, |w| w.reads.len() == 6));
    assert_eq!(world.reads[5], (isolated, ReadId(2_000), Err(ReadFailure::Timeout)));
}

#[test]
fn read_at_an_isolated_leader_is_never_stale() {
    let mut world = world(3, &[2, 3], &[]);
    let old_leader = world.leader().unwrap();
    world.isolate(old_leader);
    world.input(old_leader, Input::Read { id: ReadId(1) });
    assert!(world.run_until(5_000, |w| w.leader().is_some_and(|leader| leader != old_leader)));

    let Outcome::Applied { revision, .. } = propose(&mut world, put(1, "a", "1", None)) else { panic!() };
    world.input(old_leader, Input::Read { id: ReadId(2) });
    world.run_for(200);
    world.cut_links.clear();
    assert!(world.run_until(5_000, |w| w.reads.len() == 2));

    let second = world.reads.iter().find(|(_, id, _)| *id == ReadId(2)).unwrap();
    assert!(second.2.is_ok_and(|read_revision| read_revision >= revision));
}

#[test]
fn one_voter_replaces_another_in_one_joint_change() {
    let mut world = world(4, &[2, 3], &[4]);
    let leader = world.leader().unwrap();
    let removed_voter = (1..=3).find(|id| *id != leader).unwrap();
    let id = world.clients.next_proposal_id();
    let changes = vec![MemberChange::Remove(NodeId(removed_voter)), MemberChange::AddVoter(NodeId(4))];
    world.input(leader, Input::ChangeMembers { id, changes });

    let voters: Vec<NodeId> = (1..=4).filter(|id| *id != removed_voter).map(NodeId).collect();
    assert_eq!(await_outcome(&mut world, id), Outcome::MembersChanged { voters, learners: vec![] });
    assert!(!world.status(leader).unwrap().joint);
}

#[test]
fn new_leader_ends_an_inherited_joint_configuration() {
    for delay in 1..30 {
        let mut world = world(4, &[2, 3], &[4]);
        let leader = world.leader().unwrap();
        let removed_voter = (1..=3).find(|id| *id != leader).unwrap();
        let id = world.clients.next_proposal_id();
        let changes =
            vec![MemberChange::AddLearner(NodeId(removed_voter)), MemberChange::AddVoter(NodeId(4))];
        world.input(leader, Input::ChangeMembers { id, changes });
        world.run_for(delay);
        world.crash(leader);

        let has_left_joint =
            |w: &World| w.leader().and_then(|leader| w.status(leader)).is_some_and(|s| !s.joint);
        assert!(world.run_until(10_000, has_left_joint), "crash after {delay} ms");
    }
}

#[test]
fn invalid_membership_changes_are_rejected() {
    let mut world = world(3, &[2, 3], &[]);
    let leader = world.leader().unwrap();
    let mut request_change = |changes: Vec<MemberChange>| {
        let id = world.clients.next_proposal_id();
        world.input(leader, Input::ChangeMembers { id, changes });
        await_outcome(&mut world, id)
    };

    let follower = NodeId(if leader == 1 { 2 } else { 1 });
    let refusal = Outcome::Refused;
    assert_eq!(request_change(vec![]), refusal(Refusal::BadChange));
    assert_eq!(request_change(vec![MemberChange::Remove(NodeId(0))]), refusal(Refusal::BadChange));

    let conflicting_changes = vec![MemberChange::Remove(follower), MemberChange::AddVoter(follower)];
    assert_eq!(request_change(conflicting_changes), refusal(Refusal::BadChange));
    assert_eq!(
        request_change(vec![MemberChange::Remove(NodeId(leader))]),
        refusal(Refusal::LeaderWouldLeave)
    );
    assert_eq!(
        request_change(vec![MemberChange::AddLearner(NodeId(leader))]),
        refusal(Refusal::LeaderWouldLeave)
    );
}

#[test]
fn leadership_is_handed_over_on_request() {
    let mut world = world(3, &[2, 3], &[]);
    let leader = world.leader().unwrap();
    let to = (1..=3).find(|id| *id != leader).unwrap();
    world.input(leader, Input::TransferLeadership { to: NodeId(to) });
    assert!(world.run_until(200, |w| w.leader() == Some(to)), "well below an election timeout");
}

#[test]
pub fn returning_node_does_not_depose_the_leader() {
    let mut world = world(3, &[2, 3], &[]);
    let leader = world.leader().unwrap();
    let isolated = (1..=3).find(|id| *id != leader).unwrap();
    world.isolate(isolated);
    world.run_for(5_000);
    let term = world.status(leader).unwrap().term;
    assert_eq!(world.status(isolated).unwrap().term, term, "it only sent pre-votes");

    world.cut_links.clear();
    world.run_for(2_000);
    assert_eq!((world.leader(), world.status(leader).unwrap().term), (Some(leader), term));
}

#[test]
fn acknowledged_writes_survive_a_total_power_cut() {
    let mut world = world(3, &[2, 3], &[]);
    for n in 1..=50 {
        assert!(is_applied(&propose(&mut world, put(n, &format!("k{n}"), "v", None))));
    }

    for id in 1..=3 {
        world.crash(id);
    }

    for id in 1..=3 {
        world.restart(id);
    }

    assert!(world.run_until(5_000, |w| w.leader().is_some()));
    assert_eq!(world.view(world.leader().unwrap()).len(), 50);
}

#[test]
fn idle_cluster_writes_nothing() {
    let mut world = world(3, &[2, 3], &[]);
    propose(&mut world, put(1, "a", "1", None));
    world.run_for(1_000 + timing::COMMIT_PAUSE_MS);

    let syncs = |w: &World| w.nodes.values().map(|node| node.disk.syncs()).sum::<u64>();
    let syncs_before = syncs(&world);
    world.run_for(60_000);
    assert_eq!(syncs(&world), syncs_before);
}

#[test]
fn many_proposals_share_one_sync() {
    let mut world = world(1, &[], &[]);
    let syncs_before = world.nodes[&1].disk.syncs();
    let now = Millis(world.now);
    let replica = world.nodes.get_mut(&1).unwrap().replica.as_mut().unwrap();

    for n in 1..=64 {
        replica
            .handle(now, Input::Propose { id: ProposalId(n), command: put(n, &format!("k{n}"), "v", None) });
    }

    let effects = replica.advance(now).unwrap();
    assert_eq!(
        effects.iter().filter(|e| matches!(e, Effect::Answer { outcome, .. } if is_applied(outcome))).count(),
        64
    );
    assert!(world.nodes[&1].disk.syncs() - syncs_before <= 1 + 3, "one batch, and a new segment at most");
}

#[test]
fn failed_sync_stops_the_replica() {
    let mut world = world(1, &[], &[]);
    world.nodes[&1].disk.fail_sync(Some(0));
    let replica = world.nodes.get_mut(&1).unwrap().replica.as_mut().unwrap();
    replica.handle(Millis(9_999), Input::Propose { id: ProposalId(7), command: put(1, "a", "1", None) });
    assert!(matches!(replica.advance(Millis(9_999)), Err(Fatal::Log(_))));
    assert!(matches!(replica.advance(Millis(9_999)), Err(Fatal::Stopped)));
}

/// Only the last batch can be torn. A corrupted earlier batch was already acknowledged to other nodes.
#[test]
pub fn flipped_bit_is_not_treated_as_a_torn_write() {
    let mut world = world(3, &[2, 3], &[]);
    for n in 1..=6 {
        propose(&mut world, put(n, "a", &n.to_string(), None));
    }

    settle(&mut world);
    world.crash(2);

    let disk = world.nodes[&2].disk.clone();
    let log = disk.list().unwrap().into_iter().filter(|name| name.starts_with("log-")).max().unwrap();
    let bytes = disk.read(&log).unwrap();
    let batches: Vec<usize> =
        (0..bytes.len()).step_by(8).filter(|at| bytes[*at..].starts_with(b"BAT1")).collect();
    assert!(disk.flip(&log, batches[batches.len() / 2] + 40, 4));

    match Replica::open(disk.image(), world.config(2, 9_999)) {
        Err(OpenError::Corrupt { .. }) => {}
        Err(other) => panic!("a flipped bit is reported as {other}"),
        Ok(_) => panic!("a flipped bit is treated as a torn write"),
    }
}

#[test]
pub fn rolled_back_disk_stops_its_replica() {
    let mut world = world(3, &[2, 3], &[]);
    let leader = world.leader().unwrap();
    let victim = (1..=3).find(|id| *id != leader).unwrap();
    let image = world.nodes[&victim].disk.image();

    for n in 1..=5 {
        propose(&mut world, put(n, "a", &n.to_string(), None));
    }

    world.run_for(300);
    let config = world.config(victim, 77);
    world.nodes.get_mut(&victim).unwrap().replica = None;

    let mut replica = Replica::open(image, config).unwrap();
    let status = world.status(leader).unwrap();

    let leader_replica = world.nodes.get_mut(&leader).unwrap().replica.as_mut().unwrap();
    let mut fatal = None;
    for step in 1..60 {
        let now = Millis(world.now + step * 25);
        leader_replica.handle(now, Input::Tick);

        for effect in leader_replica.advance(now).unwrap() {
            if let Effect::Send { to, bytes, .. } = effect
                && to.0 == victim
            {
                replica.handle(now, Input::Message { from: NodeId(leader), bytes });
            }
        }

        fatal = fatal.or(replica.advance(now).err());
    }

    let fatal = fatal.expect("it notices");
    let is_rollback = matches!(fatal, Fatal::RolledBack { promised, .. } if promised <= status.last_index);
    assert!(is_rollback, "{fatal}");
}

#[test]
fn history_is_compacted_after_five_minutes() {
    let mut world = world(1, &[], &[]);
    propose(&mut world, put(1, "a", "1", None));
    world.run_for(200_000);
    assert_eq!(world.view(1).floor(), Revision(0));

    world.run_for(200_000);
    assert_eq!(world.view(1).floor(), Revision(1));
    assert!(world.view(1).changes(Revision(0)).is_err());

    let applied = world.view(1).applied();
    world.run_for(600_000);
    assert_eq!(world.view(1).applied(), applied, "zero writes at rest");
}

#[test]
fn leader_with_a_slow_disk_transfers_leadership() {
    let mut world = world(3, &[2, 3], &[]);
    let old_leader = world.leader().unwrap();
    world.nodes.get_mut(&old_leader).unwrap().slow_until = u64::MAX;
    world.run_for(3_000);
    assert_eq!(world.leader(), Some(old_leader), "a slow disk that nothing is written to hurts nobody");

    // Many rounds between these writes write nothing. They must not count as fast syncs.
    for sequence in 1..=u64::from(timing::SLOW_SYNCS) {
        world.input(
            old_leader,
            Input::Propose {
                id: ProposalId(sequence),
                command: put(sequence, "k", &sequence.to_string(), None),
            },
        );

        // Wait longer than a sync takes, because writes that arrive during one are batched.
        world.run_for(400);
    }

    assert!(world.run_until(3_000, |w| w.leader().is_some_and(|leader| leader != old_leader)));
}

#[test]
fn keys_expire_across_a_leader_change() {
    let mut world = world(3, &[2, 3], &[]);
    let ops = vec![Op::PutFor { key: "t".into(), value: "v".into(), seconds: 5 }];
    let transaction = Transaction { compares: vec![], ops };
    propose(&mut world, Command::Transact { session: SESSION, sequence: 1, epoch: None, transaction });

    let old_leader = world.leader().unwrap();
    world.run_for(3_000);
    world.crash(old_leader);
    assert!(world.run_until(5_000, |w| w.leader().is_some_and(|leader| leader != old_leader)));

    world.run_for(3_000);
    let leader = world.leader().unwrap();
    assert!(world.view(leader).get(b"t").is_some(), "a new leader restarts the TTL");
    assert!(world.run_until(5_000, |w| w.leader().is_some_and(|leader| w.view(leader).get(b"t").is_none())));

    world.restart(old_leader);
    settle(&mut world);
    assert!(world.view(old_leader).get(b"t").is_none());
}

#[test]
fn responsive_lagging_follower_needs_no_snapshot() {
    let mut world = world(3, &[2, 3], &[]);
    settle(&mut world);

    let leader = world.leader().unwrap();
    let lagging = (1..=3).find(|id| *id != leader).unwrap();
    let snapshots_before = world.snapshots_sent;

    for burst in 0..5 {
        // Pause the follower for many writes, but briefly enough that it still counts as responsive.
        world.nodes.get_mut(&lagging).unwrap().paused_until = world.now + 700;

        for n in 1..=70 {
            let n = burst * 70 + n;
            let value = format!("{n} {}", "x".repeat(300));
            assert!(is_applied(&propose(&mut world, put(n, &format!("k{}", n % 20), &value, None))));
        }

        let missing = world.view(leader).revision().0 - world.view(lagging).revision().0;
        assert!(missing > 60, "only {missing} entries are missing");

        settle(&mut world);
    }

    assert_eq!(world.snapshots_sent, snapshots_before);
}

/// Writes more than a replica with these settings keeps in memory when no peer needs it.
fn write_beyond_retention(world: &mut World, from: u64) {
    for n in from..from + 70 {
        let value = format!("{n} {}", "x".repeat(300));
        assert!(is_applied(&propose(world, put(n, &format!("k{}", n % 20), &value, None))));
    }
}

#[test]
fn restarted_leader_needs_no_snapshot() {
    let mut world = world(3, &[2, 3], &[]);
    settle(&mut world);

    let old_leader = world.leader().unwrap();
    let snapshots_before = world.snapshots_sent;
    world.crash(old_leader);
    assert!(world.run_until(3_000, |w| w.leader().is_some_and(|leader| leader != old_leader)));

    // Let the new leader check its peers' activity once.
    world.run_for(100);
    write_beyond_retention(&mut world, 1);
    world.restart(old_leader);
    settle(&mut world);
    assert_eq!(world.snapshots_sent, snapshots_before);
}

#[test]
fn lagging_observer_needs_no_snapshot() {
    // With this seed the observer keeps its feeder. Another feeder would not have kept the entries for it.
    let mut world = grow_and_open_session(World::new(2, 4), &[2, 3], &[]);
    let chunks = |world: &World| world.feed_messages.get("chunk").copied().unwrap_or(0);
    assert!(world.run_until(5_000, |w| w.status(4).is_some_and(|status| status.fed_by.is_some())));

    settle(&mut world);
    let feeder = |world: &World| world.status(4).and_then(|status| status.fed_by).map(|fed| fed.feeder);
    let chunks_before = chunks(&world);
    let first_feeder = feeder(&world);

    // Shorter than the feeder timeout.
    world.nodes.get_mut(&4).unwrap().paused_until = world.now + 500;
    write_beyond_retention(&mut world, 1);
    assert!(world.view(1).revision().0 - world.view(4).revision().0 > 60);

    settle(&mut world);
    assert_eq!((chunks(&world), feeder(&world)), (chunks_before, first_feeder));
}
