//! The controllers and the scheduler on a real store with one voter. The nodes are
//! simulated: they report their pods as running. Times are CPU time of this thread.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use api::kinds::Kind;
use api::typed::{Deployment, EndpointSlice, Namespace, Node, Pod, Service};
use api::{Object, defaults, keys};
use control::{BatchResult, Control, Now};
use jiff::Timestamp;
use raft_store::{
    ClusterId, Command, Config, Effect, Epoch, FileDisk, Input, Key, Millis, NodeId, Op, Outcome, ProposalId,
    Replica, Revision, SessionId, Transaction, View,
};
use serde_json::{Value, json};

const REPLICAS: usize = 100;
const DEPLOYMENTS_PER_NAMESPACE: usize = 30;
/// The writes of clients and nodes that arrive between two rounds of planning.
const WRITES_PER_ROUND: usize = 500;
/// Timers up to this far ahead are waited for, which covers throttled work.
const TIMER_HORIZON_MS: u64 = 3_000;
const SESSION: SessionId = SessionId(1);
const START: &str = "2027-01-01T00:00:00Z";

struct Leader {
    replica: Replica<FileDisk>,
    empty_view: View,
    control: Control,
    observed_revision: Revision,
    sequence: u64,
    millis: u64,
    /// The CPU time of the controllers and the scheduler, and their longest round.
    planning_time: Duration,
    longest_round: Duration,
    store_time: Duration,
}

pub fn cpu_time() -> Duration {
    nix::time::clock_gettime(nix::time::ClockId::CLOCK_THREAD_CPUTIME_ID)
        .map(Duration::from)
        .unwrap_or_default()
}

/// Calls `report_memory` while all pods run: at once, and after an idle minute.
pub fn run(directory: &Path, nodes: usize, pods: usize, report_memory: impl Fn(&str)) -> Result<(), String> {
    let mut leader = Leader::new(directory).map_err(|error| error.to_string())?;
    let deployments = pods / REPLICAS;
    let pods = deployments * REPLICAS;
    println!("one leader, {nodes} nodes, {deployments} Deployments and Services, {pods} pods");

    leader.propose(Command::OpenSession { session: SESSION })?;
    let namespaces = (0..deployments.div_ceil(DEPLOYMENTS_PER_NAMESPACE))
        .map(|number| object(Namespace::KIND, "", &format!("team-{number}"), json!({})));
    leader.write_and_settle(namespaces.chain((0..nodes).map(node)))?;
    leader.report("the nodes register");

    leader.write_and_settle((0..deployments).flat_map(application))?;
    let cpu_spent = leader.report("all Deployments are applied at once, until every pod is scheduled");
    println!("    {:.0} pods per second, including the store", pods as f64 / cpu_spent.as_secs_f64());
    leader.check_placement(pods, nodes, None)?;

    let view = leader.replica.view();
    leader.write_and_settle(objects(&view, Pod::KIND).enumerate().map(with_running_status))?;
    drop(view);
    leader.report("every pod becomes ready");

    let endpoints: usize = objects(&leader.replica.view(), EndpointSlice::KIND)
        .map(|slice| slice.list("/endpoints").len())
        .sum();
    if endpoints != pods {
        return Err(format!("{endpoints} endpoints for {pods} pods"));
    }

    report_memory("at once");
    for _ in 0..6 {
        leader.millis += 10_000;
        leader.settle()?;
    }
    leader.report("a minute passes");
    report_memory("after that minute");

    leader.write_and_settle([changed_node(&leader, 1, |node| {
        node.set_annotation("example.com/note", "changed")
    })?])?;
    leader.report("one node changes in a way that no controller reads");
    leader.write_and_settle([changed_node(&leader, 1, |node| {
        node.set(&["status", "capacity"], json!({"ephemeral-storage": "100Gi"}))
    })?])?;
    leader.report("one node updates its status");
    leader.write_and_settle([changed_node(&leader, 1, |node| node.set_label("disk", "fast"))?])?;
    leader.report("one node gets a label");
    leader.write_and_settle([deployment("team-0", "one-more", 1)])?;
    leader.report("one more pod is created and scheduled");

    // A pod is replaced only once its node's lease has expired, so the node takes one first.
    let victim_name = node(0).name().to_owned();
    let lease = control::fencing::Leases::new(&victim_name, [].into()).renew(0, &leader.replica.view(), true);
    leader.write_and_settle(lease.map(|update| update.node))?;
    let unknown_conditions = json!([{"type": "Ready", "status": "Unknown"}]);
    leader.write_and_settle([changed_node(&leader, 0, |node| {
        node.set(&["status", "conditions"], unknown_conditions)
    })?])?;
    leader.report("a node dies, until its pods are scheduled elsewhere");
    leader.check_placement(pods + 1, nodes, Some(&victim_name))?;

    // Frees the old controllers first, so that this is not measured.
    leader.control = Control::new(&leader.empty_view, 1, "", Default::default());

    let view = leader.replica.view();
    let started_at = cpu_time();
    leader.control = Control::new(&view, 2, "", Default::default());
    leader.planning_time = cpu_time() - started_at;
    leader.longest_round = cpu_time() - started_at;
    leader.settle()?;
    leader.report("a new leader loads and checks everything");
    Ok(())
}

impl Leader {
    fn new(directory: &Path) -> Result<Leader, Box<dyn std::error::Error>> {
        let mut replica =
            Replica::create_first(FileDisk::open(directory)?, Config::new(NodeId(1), ClusterId([1; 16]), 1))?;
        replica.advance(Millis(1))?;

        let view = replica.view();
        let zero = Duration::ZERO;
        let control = Control::new(&view, 1, "", Default::default());
        let observed_revision = view.revision();
        Ok(Leader {
            replica,
            empty_view: view,
            control,
            observed_revision,
            sequence: 0,
            millis: 0,
            planning_time: zero,
            longest_round: zero,
            store_time: zero,
        })
    }

    fn propose(&mut self, command: Command) -> Result<Outcome, String> {
        let started_at = cpu_time();
        self.sequence += 1;
        self.replica.handle(Millis(1), Input::Propose { id: ProposalId(self.sequence), command });

        let effects = self.replica.advance(Millis(1)).map_err(|error| error.to_string())?;
        self.store_time += cpu_time() - started_at;

        let mut outcomes = effects.into_iter().filter_map(|effect| match effect {
            Effect::Answer { outcome, .. } => Some(outcome),
            _ => None,
        });

        outcomes.next_back().ok_or_else(|| "the store did not answer".into())
    }

    fn transact(&mut self, transaction: Transaction, epoch: Option<Epoch>) -> Result<Revision, String> {
        match self.propose(Command::Transact {
            session: SESSION,
            sequence: self.sequence + 1,
            epoch,
            transaction,
        })? {
            Outcome::Applied { revision, .. } => Ok(revision),
            other => Err(format!("a write failed: {other:?}")),
        }
    }

    /// Stores the objects as their clients would, and runs the controllers until they have nothing left to do.
    fn write_and_settle(&mut self, objects: impl IntoIterator<Item = Object>) -> Result<(), String> {
        let put = |object: Object| {
            let key = keys::object(Kind::by_name(object.kind())?, object.namespace(), object.name());
            Some(Op::Put { key: Key::from(&key), value: object.to_vec().into() })
        };
        let mut ops = objects.into_iter().filter_map(put).peekable();

        while ops.peek().is_some() {
            self.transact(
                Transaction { compares: Vec::new(), ops: ops.by_ref().take(WRITES_PER_ROUND).collect() },
                None,
            )?;
            self.plan_round()?;
        }

        self.settle()
    }

    /// Plans once and applies the result. Returns whether anything was written.
    fn plan_round(&mut self) -> Result<bool, String> {
        let view = self.replica.view();
        let started_at = cpu_time();

        let changes = view.changes(std::mem::replace(&mut self.observed_revision, view.revision()));
        for change in changes.map_err(|_| "the history was compacted")? {
            self.control.observe(change);
        }

        let start: Timestamp = START.parse().unwrap_or_default();
        let now = Now { millis: self.millis, wall: start + Duration::from_millis(self.millis) };
        let batches = self.control.plan(&view, now, false);
        let cpu_spent = cpu_time() - started_at;
        let has_writes = !batches.is_empty();
        self.planning_time += cpu_spent;
        self.longest_round = self.longest_round.max(cpu_spent);

        for batch in batches {
            let revision = self.transact(batch.transaction, Some(view.epoch()))?;
            self.control.record_result(batch.id, BatchResult::Applied(revision));
        }

        Ok(has_writes)
    }

    /// Runs rounds until nothing is written and no timer is due within the horizon.
    fn settle(&mut self) -> Result<(), String> {
        let end = self.millis + TIMER_HORIZON_MS;
        loop {
            while self.plan_round()? {}
            match self.control.next_wake().filter(|at| *at <= end) {
                Some(at) => self.millis = at.max(self.millis + 1),
                None => return Ok(()),
            }
        }
    }

    /// Prints the CPU time since the last report, and returns it.
    fn report(&mut self, what: &str) -> Duration {
        let [planning, longest, storing] =
            [&mut self.planning_time, &mut self.longest_round, &mut self.store_time].map(std::mem::take);
        println!("  {what}: {planning:.1?} (longest round {longest:.1?}), and {storing:.1?} in the store");
        planning + storing
    }

    /// Fails unless this many pods are active, on live nodes that are about equally full.
    fn check_placement(&self, pods: usize, nodes: usize, dead_node: Option<&str>) -> Result<(), String> {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for pod in objects(&self.replica.view(), Pod::KIND).filter(|pod| !pod.is_deleting()) {
            *counts.entry(Pod::of(&pod).spec().node_name().into()).or_default() += 1;
        }

        // An unscheduled pod has an empty node name.
        let misplaced_count =
            dead_node.into_iter().chain([""]).filter_map(|node| counts.get(node)).sum::<usize>();
        let active_count = counts.values().sum::<usize>();
        let max_per_node = counts.values().copied().max().unwrap_or(0);
        if (active_count, misplaced_count) != (pods, 0) || max_per_node > 2 * pods / nodes {
            return Err(format!(
                "{active_count} of {pods} pods are active, {misplaced_count} have no live node, and one node has {max_per_node}"
            ));
        }

        Ok(())
    }
}

fn objects<'a>(view: &'a View, kind: &Kind) -> impl Iterator<Item = Object> + use<'a> {
    let entries: Vec<_> = view.prefix(keys::prefix(kind, None).as_bytes(), None).cloned().collect();
    entries.into_iter().filter_map(|entry| Object::from_slice(entry.value()).ok())
}

/// An object with the metadata and defaults that the API server would set.
fn object(kind: &Kind, namespace: &str, name: &str, body: Value) -> Object {
    let mut object = Object(body);
    object.0["apiVersion"] = kind.api_version().into();
    object.0["kind"] = kind.kind.into();

    let uid = format!("{}-{name}", kind.plural);
    object.0["metadata"] = json!({"name": name, "uid": uid, "creationTimestamp": START, "generation": 1});

    if kind.namespaced {
        object.set(&["metadata", "namespace"], namespace.into());
    }

    defaults::apply(kind.type_name, &mut object.0);
    object
}

fn node(number: usize) -> Object {
    let name = format!("node-{number:05}");
    let status = json!({
        "allocatable": {"cpu": "16", "memory": "64Gi", "pods": "110"},
        "conditions": [{"type": "Ready", "status": "True"}],
    });
    let mut node = object(Node::KIND, "", &name, json!({"spec": {}, "status": status}));
    node.set_label("kubernetes.io/hostname", &name);

    node
}

fn changed_node(leader: &Leader, number: usize, change: impl FnOnce(&mut Object)) -> Result<Object, String> {
    let view = leader.replica.view();
    let key = keys::object(Node::KIND, "", node(number).name());
    let stored = view.get(key.as_bytes()).and_then(|entry| Object::from_slice(entry.value()).ok());
    let mut node = stored.ok_or("a node is missing")?;
    change(&mut node);
    Ok(node)
}

fn deployment(namespace: &str, name: &str, replicas: usize) -> Object {
    let requests = json!({"cpu": "100m", "memory": "128Mi"});
    let containers = json!([{"name": "web", "image": "web:1", "resources": {"requests": requests}}]);
    let template = json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": containers}});
    let spec =
        json!({"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template});
    object(Deployment::KIND, namespace, name, json!({"spec": spec}))
}

/// A Deployment and its Service.
fn application(number: usize) -> [Object; 2] {
    let namespace = format!("team-{}", number / DEPLOYMENTS_PER_NAMESPACE);
    let name = format!("app-{number}");
    // Counts up from 10.43.1.0.
    let address = std::net::Ipv4Addr::from(0x0a2b_0100 + number as u32);
    let service = json!({"spec": {"selector": {"app": name}, "clusterIP": address, "ports": [{"port": 80}]}});
    [deployment(&namespace, &name, REPLICAS), object(Service::KIND, &namespace, &name, service)]
}

/// A pod with the status that its node reports.
fn with_running_status((number, mut pod): (usize, Object)) -> Object {
    let conditions = ["PodScheduled", "Initialized", "ContainersReady", "Ready"]
        .map(|name| json!({"type": name, "status": "True", "lastTransitionTime": START}));
    let container =
        json!({"name": "web", "image": "web:1", "ready": true, "state": {"running": {"startedAt": START}}});
    // Counts up from 11.0.0.0.
    let address = std::net::Ipv4Addr::from(0x0b00_0000 + number as u32);
    pod.0["status"] = json!({"phase": "Running", "podIP": address, "conditions": conditions, "containerStatuses": [container]});

    pod
}
