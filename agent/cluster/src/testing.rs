//! Shared helpers for unit tests: API objects on a single in-memory replica. Not for production code.
#![allow(clippy::unwrap_used, reason = "only tests call it, also those of other crates")]

use api::kinds::Kind;
use api::{Object, defaults, keys};
use raft_store::sim_disk::MemDisk;
use raft_store::{
    ClusterId, Command, Config, Input, Millis, NodeId, Op, ProposalId, Replica, SessionId, Supported,
    Transaction, Version, View,
};
use serde_json::{Value, json};

const SESSION: SessionId = SessionId(1);

/// The view of a single-node cluster (node 1) that holds these keys.
pub fn view(entries: &[(String, Vec<u8>)]) -> View {
    Bed::with_entries(entries).view()
}

/// Like [`view`], plus a later view in which every key is deleted and the history is compacted past the deletion.
pub fn views_across_compaction(entries: &[(String, Vec<u8>)]) -> [View; 2] {
    let mut bed = Bed::with_entries(entries);
    let before = bed.view();
    bed.write(entries.iter().map(|(key, _)| Op::Delete { key: key.into() }).collect());
    bed.forget_history();
    [before, bed.view()]
}

/// A single-replica store, written to as the API server would.
pub struct Bed {
    replica: Replica<MemDisk>,
    sequence: u64,
}

impl Bed {
    fn with_entries(entries: &[(String, Vec<u8>)]) -> Bed {
        Bed::at_version(Supported::OURS.newest, entries)
    }

    /// A cluster of an earlier release that holds these keys.
    pub fn at_version(newest: Version, entries: &[(String, Vec<u8>)]) -> Bed {
        let supported = Supported { newest, ..Supported::OURS };
        let config =
            Config { segment_bytes: 1 << 20, supported, ..Config::new(NodeId(1), ClusterId([1; 16]), 1) };
        let mut replica = Replica::create_first(MemDisk::new(), config).unwrap();
        replica.advance(Millis(1)).unwrap();

        let mut bed = Bed { replica, sequence: 0 };
        bed.propose(Command::OpenSession { session: SESSION });
        bed.write(
            entries.iter().map(|(key, value)| Op::Put { key: key.into(), value: value.into() }).collect(),
        );
        assert_eq!(bed.view().len(), entries.len(), "all entries are stored");

        bed
    }

    /// A cluster with these nodes, all Ready.
    pub fn new(nodes: &[&str]) -> Bed {
        let mut bed = Bed::with_entries(&[]);
        for node in nodes {
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
            bed.create("Node", json!({"metadata": {"name": node}, "spec": {}, "status": status}));
        }
        bed
    }

    /// An empty cluster at the newest version.
    pub fn upgraded() -> Bed {
        let mut bed = Bed::with_entries(&[]);
        bed.propose(Command::SetVersion { version: raft_store::version::NEWEST, epoch: bed.view().epoch() });
        assert_eq!(bed.view().version(), raft_store::version::NEWEST);
        bed
    }

    /// Returns whether the transaction's conditions held.
    pub fn commit(&mut self, mut transaction: Transaction) -> bool {
        let sequence = self.sequence + 1;
        let witness = format!("committed/{sequence}");
        transaction.ops.push(Op::Put { key: (&witness).into(), value: vec![1].into() });

        self.propose(Command::Transact { session: SESSION, sequence, epoch: None, transaction });
        self.view().get(witness.as_bytes()).is_some()
    }

    pub fn view(&self) -> View {
        self.replica.view()
    }

    fn propose(&mut self, command: Command) {
        self.sequence += 1;
        self.replica.handle(Millis(2), Input::Propose { id: ProposalId(self.sequence), command });
        self.replica.advance(Millis(2)).unwrap();
    }

    pub fn write(&mut self, ops: Vec<Op>) {
        let transaction = Transaction { compares: vec![], ops };
        let sequence = self.sequence + 1;
        self.propose(Command::Transact { session: SESSION, sequence, epoch: None, transaction });
    }

    /// Compacts the history up to the current revision.
    pub fn forget_history(&mut self) {
        let floor = self.view().revision();
        let epoch = self.view().epoch();
        self.propose(Command::Compact { floor, epoch });
        assert_eq!(self.view().floor(), floor, "the history is compacted");
    }

    pub fn create(&mut self, kind_name: &str, body: Value) -> Object {
        let kind = kind(kind_name);
        let mut object = Object(body);
        object.0["apiVersion"] = json!(kind.api_version());
        object.0["kind"] = json!(kind.kind);
        object.set(&["metadata", "uid"], json!(format!("uid-{}", self.sequence)));

        if kind.namespaced {
            object.set(&["metadata", "namespace"], json!("default"));
        }

        defaults::apply(kind.type_name, &mut object.0);
        self.put(&object);
        object
    }

    fn put(&mut self, object: &Object) {
        self.write(vec![Op::Put { key: key(object).into(), value: object.to_vec().into() }]);
    }

    pub fn get(&self, kind_name: &str, object: &str) -> Option<Object> {
        let namespace = if kind(kind_name).namespaced { "default" } else { "" };
        let key = keys::object(kind(kind_name), namespace, object);
        self.view().get(key.as_bytes()).map(|entry| Object::from_slice(entry.value()).unwrap())
    }

    pub fn change(&mut self, kind_name: &str, object: &str, change: impl FnOnce(&mut Object)) {
        let mut object = self.get(kind_name, object).unwrap();
        change(&mut object);
        self.put(&object);
    }

    pub fn remove(&mut self, object: &Object) {
        self.write(vec![Op::Delete { key: key(object).into() }]);
    }
}

fn kind(name: &str) -> &'static Kind {
    Kind::by_name(name).unwrap()
}

fn key(object: &Object) -> String {
    keys::object(kind(object.kind()), object.namespace(), object.name())
}
