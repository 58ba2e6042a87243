//! The test fixture: a single in-memory replica with the controllers, and nodes that the tests simulate.

use std::collections::BTreeMap;

use api::duration::rfc3339;
use api::kinds::Kind;
use api::typed::Pod;
use api::{Object, defaults, keys};
use jiff::Timestamp;
use raft_store::sim_disk::MemDisk;
use raft_store::{
    ClusterId, Command, Config, Effect, Epoch, Expect, Input, Key, Millis, NodeId, Op, Outcome, ProposalId,
    Replica, Revision, SessionId, Supported, Transaction, Version, View,
};
use serde_json::{Value, json};

use crate::explanation::Explanation;
use crate::queue::{self, Queue};
use crate::step::Random;
use crate::volumes::directory::VOLUMES_DIR_ANNOTATION;
use crate::{Batch, BatchResult, Control, Now};

const SESSION: SessionId = SessionId(7);
const START_SECONDS: i64 = 1_800_000_000;
/// The clock offset that leads to January 1970.
pub const DAYS_TO_1970: i64 = -START_SECONDS / 86_400;
pub const CA_CERTIFICATE: &str = "certificate";

pub struct Fixture {
    replica: Replica<MemDisk>,
    sequence: u64,
    random: Random,
    pub control: Control,
    observed_revision: Revision,
    pub millis: u64,
    /// Milliseconds by which the wall clock has been set forward, or back if negative.
    pub wall_offset_ms: i64,
    pub eviction_paused: bool,
    pub events: Vec<(String, String)>,
    pub explanations: Vec<Explanation>,
}

pub fn kind(name: &str) -> &'static Kind {
    Kind::by_name(name).unwrap()
}

impl Fixture {
    /// A cluster with the `default` namespace and these nodes, each with 4 CPUs, 8 GiB and capacity for 110 pods.
    pub fn new(nodes: &[&str]) -> Fixture {
        Fixture::at_version(nodes, Supported::OURS.newest)
    }

    /// Like [`Fixture::new`], at an older cluster version, which `Command::SetVersion` raises.
    pub fn at_version(nodes: &[&str], version: Version) -> Fixture {
        let config = Config { segment_bytes: 1 << 20, ..Config::new(NodeId(1), ClusterId([1; 16]), 1) };
        let supported = Supported { newest: version, ..Supported::OURS };
        let disk = MemDisk::new();
        drop(Replica::create_first(disk.clone(), Config { supported, ..config.clone() }).unwrap());

        let mut replica = Replica::open(disk, config).unwrap();
        replica.advance(Millis(1)).unwrap();

        let control = Control::new(&replica.view(), 1, CA_CERTIFICATE, Default::default());
        let observed_revision = replica.view().revision();
        let random = Random::new(99);
        let mut fixture = Fixture {
            replica,
            sequence: 0,
            random,
            control,
            observed_revision,
            millis: 0,
            wall_offset_ms: 0,
            eviction_paused: false,
            events: Vec::new(),
            explanations: Vec::new(),
        };

        fixture.propose(Command::OpenSession { session: SESSION });
        fixture.create("Namespace", json!({"metadata": {"name": "default"}}));

        for node in nodes {
            fixture.add_node(node, json!({}));
        }

        fixture.settle();
        fixture
    }

    pub fn add_node(&mut self, name: &str, mut labels: Value) {
        labels["kubernetes.io/hostname"] = json!(name);
        let annotations = json!({VOLUMES_DIR_ANNOTATION: "/var/lib/skein/volumes"});
        let node = json!({
            "metadata": {"name": name, "labels": labels, "annotations": annotations}, "spec": {},
            "status": {"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "110"}, "conditions": [{"type": "Ready", "status": "True"}]},
        });
        self.create("Node", node);
    }

    /// Writes or deletes a node's member record.
    pub fn set_member(&mut self, name: &str, is_member: bool) {
        let key = Key::from(&format!("m/{name}"));
        let op = if is_member { Op::Put { key, value: b"{}".to_vec().into() } } else { Op::Delete { key } };
        self.transact(Transaction { compares: vec![], ops: vec![op] }, None);
    }

    pub fn now(&self) -> Now {
        let wall = START_SECONDS * 1000 + self.millis as i64 + self.wall_offset_ms;
        Now { millis: self.millis, wall: Timestamp::from_millisecond(wall).unwrap() }
    }

    /// Makes the leader's clock wrong by this many days, or corrects it with zero.
    pub fn offset_clock(&mut self, days: i64) {
        self.wall_offset_ms = days * 86_400_000;
    }

    pub fn view(&self) -> View {
        self.replica.view()
    }

    pub fn propose(&mut self, command: Command) -> Outcome {
        self.sequence += 1;
        self.replica.handle(Millis(1), Input::Propose { id: ProposalId(self.sequence), command });

        let effects = self.replica.advance(Millis(1)).unwrap();
        let outcomes = effects.into_iter().filter_map(|effect| match effect {
            Effect::Answer { outcome, .. } => Some(outcome),
            _ => None,
        });

        outcomes.last().unwrap()
    }

    pub fn transact(&mut self, transaction: Transaction, epoch: Option<Epoch>) -> Outcome {
        let sequence = self.sequence + 1;
        self.propose(Command::Transact { session: SESSION, sequence, epoch, transaction })
    }

    pub fn epoch(&self) -> Epoch {
        self.view().epoch()
    }

    /// Creates an object with the metadata and defaults that the API server would set.
    pub fn create(&mut self, kind_name: &str, body: Value) -> Object {
        let kind = kind(kind_name);
        let mut object = Object(body);
        object.0["apiVersion"] = json!(kind.api_version());
        object.0["kind"] = json!(kind.kind);
        object.set(&["metadata", "uid"], json!(self.random.uid()));
        object.set(&["metadata", "creationTimestamp"], json!(rfc3339(self.now().wall)));

        if kind.namespaced && object.namespace().is_empty() {
            object.set(&["metadata", "namespace"], json!("default"));
        }
        if kind.counts_generation {
            object.set(&["metadata", "generation"], json!(1));
        }
        if kind_name == "Pod" && object.text("/status/phase").is_empty() {
            object.set(&["status", "phase"], json!("Pending"));
        }

        defaults::apply(kind.type_name, &mut object.0);
        self.store(&object);
        object
    }

    pub fn store(&mut self, object: &Object) {
        let key = keys::object(kind(object.kind()), object.namespace(), object.name());
        let op = Op::Put { key: Key::from(&key), value: object.to_vec().into() };
        self.transact(Transaction { compares: vec![], ops: vec![op] }, None);
    }

    pub fn get(&self, kind_name: &str, object: &str) -> Option<Object> {
        let namespace = if kind(kind_name).namespaced { "default" } else { "" };
        let view = self.view();
        let entry = view.get(keys::object(kind(kind_name), namespace, object).as_bytes())?;
        Some(Object::from_slice(entry.value()).unwrap())
    }

    /// Updates an object as a client would; a spec change increments the generation.
    pub fn change(&mut self, kind_name: &str, object: &str, change: impl FnOnce(&mut Object)) {
        let old = self.get(kind_name, object).unwrap();
        let mut new = old.clone();
        change(&mut new);

        if kind(kind_name).counts_generation && new.0["spec"] != old.0["spec"] {
            new.set(&["metadata", "generation"], json!(old.generation() + 1));
        }

        self.store(&new);
    }

    pub fn remove(&mut self, object: &Object) {
        let key = keys::object(kind(object.kind()), object.namespace(), object.name());
        self.transact(Transaction { compares: vec![], ops: vec![Op::Delete { key: Key::from(&key) }] }, None);
    }

    pub fn list(&self, kind_name: &str) -> Vec<Object> {
        let prefix = keys::prefix(kind(kind_name), None);
        let view = self.view();
        view.prefix(prefix.as_bytes(), None).map(|entry| Object::from_slice(entry.value()).unwrap()).collect()
    }

    /// Pods that are neither terminated nor being deleted.
    pub fn active_pods(&self) -> Vec<Object> {
        self.list("Pod").into_iter().filter(|pod| !pod.is_deleting() && !Pod::of(pod).has_ended()).collect()
    }

    /// How many active pods each node has.
    pub fn pods_per_node(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for pod in self.active_pods() {
            *counts.entry(pod.text("/spec/nodeName").to_string()).or_default() += 1;
        }
        counts
    }

    /// Runs one planning round on the latest state.
    pub fn plan(&mut self) -> Vec<Batch> {
        let view = self.view();
        for change in view.changes(self.observed_revision).unwrap() {
            self.control.observe(change);
        }

        self.observed_revision = view.revision();
        self.control.plan(&view, self.now(), self.eviction_paused)
    }

    /// Commits a batch and reports the result to the controllers. Returns whether it was applied.
    pub fn apply(&mut self, batch: Batch) -> bool {
        let epoch = self.epoch();
        let outcome = self.transact(batch.transaction, Some(epoch));
        assert!(
            !matches!(outcome, Outcome::Refused(_)),
            "a planned transaction must be within the store's limits: {outcome:?}"
        );

        let result = match outcome {
            Outcome::Applied { revision, .. } => BatchResult::Applied(revision),
            _ => BatchResult::Rejected,
        };
        self.control.record_result(batch.id, result);

        if result != BatchResult::Rejected {
            self.explanations.extend(batch.explanations);
            self.events
                .extend(batch.events.into_iter().map(|event| (event.reason.to_string(), event.message)));
        }

        result != BatchResult::Rejected
    }

    /// Plans and applies until the controllers converge. Returns the number of transactions.
    pub fn settle(&mut self) -> usize {
        let mut commits = 0;
        for _ in 0..200 {
            let batches = self.plan();
            if batches.is_empty() {
                return commits;
            }

            for batch in batches {
                commits += 1;
                self.apply(batch);
            }
        }

        panic!("the controllers did not converge");
    }

    /// Simulates a leader change.
    pub fn new_leader(&mut self) {
        self.restart_controllers();

        // A new leader takes a shortcut, which must miss none of the work that any object causes.
        let Control { cache, work_queue, .. } = &self.control;
        let mut expected = Queue::new();
        for (key, cached) in cache.all_objects() {
            queue::on_change(cache, key, None, Some(cached), &mut expected);
        }
        assert_eq!(expected.difference(&work_queue.queue).next(), None);
    }

    pub fn restart_controllers(&mut self) {
        self.control = Control::new(&self.view(), self.millis, CA_CERTIFICATE, Default::default());
        self.observed_revision = self.view().revision();
    }

    /// Advances the clock, firing each timer when it is due.
    pub fn advance(&mut self, seconds: u64) {
        let end = self.millis + seconds * 1000;
        loop {
            self.settle();
            match self.control.next_wake().filter(|at| *at <= end) {
                Some(at) => self.millis = self.millis.max(at),
                None => break,
            }
        }

        self.millis = end;
        self.settle();
    }

    /// Advances the clock without a change, and plans every ten seconds, as the agent does.
    pub fn advance_idle(&mut self, seconds: u64) {
        for _ in 0..seconds / 10 {
            self.advance(10);
        }
    }

    pub fn set_pod_status(&mut self, pod: &Object, phase: &str, ready: bool) {
        let mut pod = self.get("Pod", pod.name()).unwrap();
        let time = rfc3339(self.now().wall);
        // A stable address from a hash of the name.
        let host = pod.name().bytes().fold(0u32, |sum, byte| (sum * 31 + u32::from(byte)) % 65_000);
        pod.set(&["status", "phase"], json!(phase));
        pod.set(&["status", "podIP"], json!(format!("10.42.{}.{}", host / 256, host % 256)));

        let scheduled =
            pod.list("/status/conditions").iter().filter(|c| c["type"] == "PodScheduled").cloned();
        let mut conditions: Vec<Value> = scheduled.collect();
        let status = if ready { "True" } else { "False" };
        conditions.push(json!({"type": "Ready", "status": status, "lastTransitionTime": time}));
        pod.set(&["status", "conditions"], json!(conditions));
        self.store(&pod);
    }

    /// Simulates the nodes: starts scheduled pods and removes terminating ones.
    pub fn run_nodes(&mut self) {
        for pod in self.list("Pod") {
            let is_pending = pod.text("/status/phase") == "Pending" && !pod.text("/spec/nodeName").is_empty();
            if pod.is_deleting() && crate::job_tracking::is_tracked(&pod) {
                // The node stops the pod, and waits for its Job to remove the finalizer.
                if matches!(pod.text("/status/phase"), "Pending" | "Running") {
                    self.change("Pod", pod.name(), |pod| pod.set(&["status", "phase"], json!("Failed")));
                }
            } else if pod.is_deleting() {
                self.remove(&pod);
            } else if is_pending {
                self.set_pod_status(&pod, "Running", true);
            }
        }
    }

    /// Runs the controllers and the nodes until neither has work left.
    pub fn converge(&mut self) {
        for _ in 0..100 {
            let revision_before = self.view().revision();
            self.settle();
            self.run_nodes();

            if self.view().revision() != revision_before {
                continue;
            }

            // Wait for pods that must be ready briefly before they are available.
            match self.control.next_wake().filter(|at| *at <= self.millis + 3_000) {
                Some(at) => self.millis = self.millis.max(at),
                None => return,
            }
        }

        panic!("the cluster did not converge");
    }

    /// Marks the node as dead, with its fencing guard armed.
    pub fn kill_node(&mut self, name: &str) {
        if let Some(update) = crate::fencing::Leases::new(name, [].into()).renew(0, &self.view(), true) {
            self.store(&update.node);
        }

        self.change("Node", name, |node| {
            node.set(&["status", "conditions"], json!([{"type": "Ready", "status": "Unknown"}]));
        });
    }

    /// Deletes an object as a client would: with the finalizer of a propagation policy, or in the background.
    pub fn delete(&mut self, kind_name: &str, object: &str, finalizer: Option<&str>) {
        let old = self.get(kind_name, object).unwrap();
        match finalizer {
            None => self.remove(&old),
            Some(finalizer) => self.change(kind_name, object, |object| {
                object.set(&["metadata", "deletionTimestamp"], json!("2027-01-01T00:00:00Z"));
                object.set(&["metadata", "finalizers"], json!([finalizer]));
            }),
        }
    }

    pub fn create_deployment(&mut self, name: &str, replicas: i64) -> Object {
        self.create("Deployment", deployment(name, replicas))
    }

    pub fn event_count(&self, reason: &str) -> usize {
        self.events.iter().filter(|(event_reason, _)| event_reason == reason).count()
    }
}

pub fn deployment(name: &str, replicas: i64) -> Value {
    json!({
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "c", "image": "nginx:1"}]}},
        },
    })
}

/// Whether a transaction compares every key that it writes.
pub fn compares_all_writes(transaction: &Transaction) -> bool {
    let is_compared = |key: &Key| {
        transaction.compares.iter().any(|compare| compare.key == *key && compare.expect != Expect::Present)
    };
    transaction.ops.iter().all(|op| is_compared(op.key()) || !op.key().0.starts_with(b"o/"))
}
