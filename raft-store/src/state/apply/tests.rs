//! Tests of each command's effect on the state, and of rejected commands.

use super::*;
use crate::ids::NodeId;
use crate::limits;

struct Fixture {
    state: State,
    sequence: u64,
}

const SESSION: SessionId = SessionId(7);

fn fixture() -> Fixture {
    let mut fixture = Fixture { state: State::first(NodeId(1)), sequence: 0 };
    fixture.run(Command::OpenSession { session: SESSION });
    fixture
}

impl Fixture {
    fn run(&mut self, command: Command) -> Outcome {
        let data = crate::codec::encode_command(&command);
        self.state.apply(self.state.applied_index + 1, 2, command, &data)
    }

    fn transact(&mut self, compares: Vec<Compare>, ops: Vec<Op>) -> Outcome {
        self.sequence += 1;
        self.transact_at(self.sequence, compares, ops)
    }

    fn transact_at(&mut self, sequence: u64, compares: Vec<Compare>, ops: Vec<Op>) -> Outcome {
        let transaction = Transaction { compares, ops };
        self.run(Command::Transact { session: SESSION, sequence, epoch: None, transaction })
    }
}

fn put(key: &str, value: &str) -> Op {
    Op::Put { key: key.into(), value: value.into() }
}

fn delete(key: &str) -> Op {
    Op::Delete { key: key.into() }
}

fn expect(key: &str, expect: Expect) -> Compare {
    Compare { key: key.into(), expect }
}

fn changed(revision: u64) -> Outcome {
    Outcome::Applied { revision: Revision(revision), changed: true }
}

fn unchanged(revision: u64) -> Outcome {
    Outcome::Applied { revision: Revision(revision), changed: false }
}

#[test]
fn one_transaction_makes_one_revision() {
    let mut f = fixture();
    assert_eq!(f.transact(vec![], vec![put("a", "1"), put("b", "1"), delete("c")]), changed(1));
    assert_eq!(f.transact(vec![], vec![delete("a"), put("b", "2")]), changed(2));

    let entry = f.state.get(b"b").unwrap();
    assert_eq!((entry.create_revision(), entry.mod_revision()), (Revision(1), Revision(2)));
    assert!(f.state.get(b"a").is_none());

    let revisions: Vec<u64> = f.state.history.all_from(0).map(|change| change.revision.0).collect();
    assert_eq!(revisions, [1, 1, 2, 2]);
}

#[test]
fn no_op_creates_no_revision() {
    let mut f = fixture();
    f.transact(vec![], vec![put("a", "1")]);
    assert_eq!(f.transact(vec![], vec![put("a", "1"), delete("b")]), unchanged(1));
    assert_eq!(f.state.history.len(), 1);
}

#[test]
fn failed_compare_is_reported_and_writes_nothing() {
    let mut f = fixture();
    f.transact(vec![], vec![put("a", "1")]);

    let compares = vec![expect("a", Expect::Present), expect("a", Expect::ModRevision(Revision(9)))];
    let failure = Outcome::CompareFailed { index: 1, key: "a".into(), actual: Some(Revision(1)) };
    assert_eq!(f.transact(compares, vec![put("b", "1")]), failure);
    assert!(f.state.get(b"b").is_none());
    assert_eq!(
        f.transact(vec![expect("a", Expect::ModRevision(Revision(1)))], vec![put("a", "2")]),
        changed(2)
    );

    let compares = vec![expect("z", Expect::Absent), expect("a", Expect::CreateRevision(Revision(1)))];
    assert_eq!(f.transact(compares, vec![put("z", "1")]), changed(3));
}

#[test]
fn last_write_to_a_key_wins() {
    let mut f = fixture();
    assert_eq!(f.transact(vec![], vec![put("a", "1"), delete("a"), put("a", "2")]), changed(1));
    assert_eq!(f.state.history.len(), 1);
}

#[test]
fn retry_gets_the_first_result() {
    let mut f = fixture();
    assert_eq!(f.transact_at(1, vec![expect("a", Expect::Absent)], vec![put("a", "1")]), changed(1));
    assert_eq!(f.transact_at(1, vec![expect("a", Expect::Absent)], vec![put("a", "1")]), changed(1));
    assert_eq!(f.state.revision, Revision(1));
}

#[test]
fn results_of_retries_survive_a_snapshot() {
    let mut f = fixture();
    f.transact(vec![], vec![put("a", "1"), put("b", "1")]);

    let compares = || vec![expect("b", Expect::Present), expect("a", Expect::Absent)];
    let failure = f.transact_at(2, compares(), vec![put("c", "1")]);
    assert_eq!(failure, Outcome::CompareFailed { index: 1, key: "a".into(), actual: Some(Revision(1)) });
    assert_eq!(f.transact_at(3, compares()[..1].to_vec(), vec![put("b", "1")]), unchanged(1));

    f.transact_at(4, vec![], vec![delete("a")]);
    for _ in 0..2 {
        assert_eq!(f.transact_at(2, compares(), vec![put("c", "1")]), failure);
        assert_eq!(f.transact_at(3, vec![], vec![put("c", "1")]), unchanged(1));
        assert_eq!(f.state.get(b"c"), None);
        f.state = crate::snapshot::decode(&crate::snapshot::encode(&f.state)).unwrap();
    }
}

#[test]
fn request_below_the_window_is_never_applied() {
    let mut f = fixture();
    let last = limits::SESSION_WINDOW as u64 + 10;
    for n in (1..=last).filter(|n| *n != 5) {
        f.transact_at(n, vec![], vec![put("a", &n.to_string())]);
    }

    let revision = f.state.revision;
    assert_eq!(f.transact_at(3, vec![], vec![put("a", "x")]), Outcome::SequenceBelowWindow);
    assert_eq!(f.transact_at(5, vec![], vec![put("a", "x")]), Outcome::SequenceBelowWindow);
    assert_eq!(f.state.revision, revision);
}

#[test]
fn closed_session_is_rejected() {
    let mut f = fixture();
    f.run(Command::CloseSession { session: SESSION });
    assert_eq!(f.transact(vec![], vec![put("a", "1")]), Outcome::UnknownSession);
}

#[test]
fn stale_epoch_is_rejected() {
    let mut f = fixture();
    f.run(Command::Epoch { term: 4 });

    let transact_in_epoch = |term| Command::Transact {
        session: SESSION,
        sequence: term,
        epoch: Some(Epoch(term)),
        transaction: Transaction { compares: vec![], ops: vec![put("a", "1")] },
    };
    assert_eq!(f.run(transact_in_epoch(3)), Outcome::StaleEpoch { current: Epoch(4) });
    assert_eq!(f.run(transact_in_epoch(5)), Outcome::StaleEpoch { current: Epoch(4) });
    assert_eq!(f.run(transact_in_epoch(4)), changed(1));

    f.run(Command::Epoch { term: 3 });
    assert_eq!(f.state.epoch, Epoch(4), "epochs never go back");
}

#[test]
fn equal_commands_give_equal_hashes_and_others_do_not() {
    let mut one = fixture();
    let mut two = fixture();
    one.transact(vec![], vec![put("a", "1")]);
    two.transact(vec![], vec![put("a", "1")]);
    assert_eq!(one.state.hash, two.state.hash);

    one.transact(vec![], vec![put("a", "2")]);
    two.transact(vec![], vec![put("a", "3")]);
    assert_ne!(one.state.hash, two.state.hash);
}
