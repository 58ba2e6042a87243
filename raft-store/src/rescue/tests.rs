//! Tests of recovery from a surviving node's disk and from backups.

use super::*;
use crate::command::{Command, Compare, Expect, Op};
use crate::effect::{Effect, Input};
use crate::ids::{Millis, NodeId, ProposalId, SessionId};
use crate::sim_disk::MemDisk;

const OLD_CLUSTER: ClusterId = ClusterId([1; 16]);

fn config(id: u64, cluster: ClusterId) -> Config {
    let mut config = Config::new(NodeId(id), cluster, id);
    config.segment_bytes = 4 << 10;
    config
}

fn put(key: &str, value: &str) -> Transaction {
    Transaction { compares: vec![], ops: vec![Op::Put { key: key.into(), value: value.into() }] }
}

fn transact(sequence: u64, transaction: Transaction) -> Command {
    Command::Transact { session: SessionId(9), sequence, epoch: None, transaction }
}

/// Proposes a command and returns the effects.
fn propose(replica: &mut Replica<MemDisk>, now: u64, command: Command) -> Vec<Effect> {
    replica.handle(Millis(now), Input::Propose { id: ProposalId(now), command });
    replica.advance(Millis(now)).unwrap()
}

/// A sole voter that has written a few keys.
fn populated_store() -> (MemDisk, View) {
    let disk = MemDisk::new();
    let mut replica = Replica::create_first(disk.clone(), config(1, OLD_CLUSTER)).unwrap();
    replica.advance(Millis(1)).unwrap();
    propose(&mut replica, 2, Command::OpenSession { session: SessionId(9) });

    for n in 1..=20u64 {
        propose(&mut replica, 2 + n, transact(n, put(&format!("k{n}"), "v")));
    }

    (disk, replica.view())
}

#[test]
fn recovered_store_keeps_only_the_objects() {
    let (mut disk, old_view) = populated_store();
    let rescued = Rescued::read(&mut disk, &config(1, OLD_CLUSTER)).unwrap();
    let (committed, (last_index, _)) = rescued.extent();
    assert!(committed <= last_index);

    let new_cluster = epoch_id(OLD_CLUSTER, 1);
    assert_ne!(new_cluster, OLD_CLUSTER);

    let mut replica = rescued
        .bootstrap_new_epoch(MemDisk::new(), config(1, new_cluster), &put("s/recovered", "by test"))
        .unwrap();
    replica.advance(Millis(1)).unwrap();

    let view = replica.view();
    for n in 1..=20 {
        assert_eq!(view.get(format!("k{n}").as_bytes()), old_view.get(format!("k{n}").as_bytes()));
    }

    assert!(view.get(b"s/recovered").is_some());
    assert!(view.revision().0 > old_view.revision().0 + REVISION_JUMP);
    assert!(view.changes(old_view.revision()).is_err(), "a watch from before must list again");
    assert!(view.changes(view.revision()).is_ok());
    assert_eq!(view.members().voters, [NodeId(1)]);
    assert_eq!(view.sessions().count(), 0);

    let effects = propose(&mut replica, 5, Command::OpenSession { session: SessionId(4) });
    assert!(
        effects
            .iter()
            .any(|effect| matches!(effect, Effect::Answer { outcome: Outcome::Applied { .. }, .. }))
    );
}

#[test]
fn uncommitted_tail_is_kept() {
    // A voter with an uncommitted entry that reached only its own disk.
    let mut disk = MemDisk::new();
    let mut replica = Replica::create_first(disk.clone(), config(1, OLD_CLUSTER)).unwrap();
    replica.advance(Millis(1)).unwrap();
    propose(&mut replica, 2, Command::OpenSession { session: SessionId(9) });

    let changes = vec![crate::MemberChange::AddVoter(NodeId(2))];
    replica.handle(Millis(3), Input::ChangeMembers { id: ProposalId(3), changes });
    replica.advance(Millis(3)).unwrap();
    propose(&mut replica, 4, transact(1, put("tail", "v")));
    assert!(replica.view().get(b"tail").is_none(), "it is not committed");

    drop(replica);
    let rescued = Rescued::read(&mut disk, &config(1, OLD_CLUSTER)).unwrap();
    let (committed, (last_index, _)) = rescued.extent();
    assert!(committed < last_index, "{committed} {last_index}");
    assert!(rescued.view().get(b"tail").is_some());
}

#[test]
fn epochs_reject_each_others_files() {
    let (disk, _) = populated_store();
    let new_config = config(1, epoch_id(OLD_CLUSTER, 1));
    assert!(matches!(Replica::open(disk.clone(), new_config.clone()), Err(OpenError::OtherCluster { .. })));

    let rescued = Rescued::read(&mut disk.clone(), &config(1, OLD_CLUSTER)).unwrap();
    let new_disk = MemDisk::new();
    rescued.bootstrap_new_epoch(new_disk.clone(), new_config, &Transaction::default()).unwrap();
    assert!(matches!(Replica::open(new_disk, config(1, OLD_CLUSTER)), Err(OpenError::OtherCluster { .. })));
}

#[test]
fn backup_round_trips_and_detects_damage() {
    let (_, view) = populated_store();
    let bytes = backup(&view, OLD_CLUSTER);
    assert_eq!(Backup::new(&view, OLD_CLUSTER).length(), bytes.len() as u64);

    let (rescued, cluster) = Rescued::from_backup(&bytes).unwrap();
    assert_eq!(cluster, OLD_CLUSTER);
    assert!(rescued.view().prefix(b"", None).eq(view.prefix(b"", None)));

    for length in 0..bytes.len() {
        assert!(Rescued::from_backup(&bytes[..length]).is_err(), "cut to {length}");
    }

    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 4;
        assert!(Rescued::from_backup(&damaged).is_err(), "byte {at}");
    }

    let mut longer = bytes;
    longer.push(0);
    assert!(Rescued::from_backup(&longer).is_err());
}

#[test]
fn recovery_fails_without_state_or_on_a_conflict() {
    let mut disk = MemDisk::new();
    Replica::create_joining(disk.clone(), config(2, OLD_CLUSTER)).unwrap();
    assert!(matches!(Rescued::read(&mut disk, &config(2, OLD_CLUSTER)), Err(RescueError::Nothing)));

    let (mut disk, _) = populated_store();
    let rescued = Rescued::read(&mut disk, &config(1, OLD_CLUSTER)).unwrap();
    let mut changes = put("x", "y");
    changes.compares.push(Compare { key: "k1".into(), expect: Expect::Absent });
    let result = rescued.bootstrap_new_epoch(MemDisk::new(), config(1, epoch_id(OLD_CLUSTER, 1)), &changes);
    assert!(matches!(result, Err(RescueError::Changes(_))));
}

#[test]
fn backup_holds_no_overwritten_value() {
    let mut state = populated_store().1.state().clone();
    state.transact(&put("k1", "outdated"));
    state.transact(&put("k1", "current"));
    let bytes: Vec<u8> = Backup::new(&View::new(&state), OLD_CLUSTER).flatten().collect();
    assert!(!bytes.windows(8).any(|window| window == b"outdated"));

    let restored = Rescued::from_backup(&bytes).unwrap().0.view();
    assert_eq!(restored.get(b"k1").unwrap().value(), b"current");
}
