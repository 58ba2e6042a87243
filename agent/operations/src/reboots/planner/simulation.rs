//! Runs the planner against a model of a cluster with seeded faults. A tick is one second.
//!
//! All nodes vote. They run two replicas of a web server, and the first two have the copies of a volume.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use api::skein_v1::obstacles::{Absence, BrokenLinks, Obstacle, ObstacleKind, QuorumCheck};
use control::obstacles::{Replicas, Tie, last_replicas};

use super::*;

const SEEDS: u64 = 300;
const FAULT_TICKS: u64 = 300;
const MAX_TICKS: u64 = 2_000;
const NEVER: u64 = u64::MAX;

#[derive(Default)]
struct Machine {
    boot: u64,
    up_at: u64,
    /// When an accepted order takes it down.
    down_at: Option<u64>,
    synced_at: u64,
    is_cordoned: bool,
    was_cordoned: bool,
}

struct Replica {
    node: Option<String>,
    ready_at: u64,
}

struct World {
    seed: u64,
    random: DefaultHasher,
    has_faults: bool,
    now: u64,
    machines: BTreeMap<String, Machine>,
    replicas: Vec<Replica>,
    /// The end of a drill or an upgrade.
    busy_until: u64,
    cluster_epoch: u64,
    is_window_open: bool,
    planner: Planner,
    record: Record,
    /// Earlier records with the cordoned nodes of their time, which a recovery can bring back.
    old_states: Vec<(Record, BTreeSet<String>)>,
    /// Every order that has been sent. The network can deliver it again.
    orders: Vec<(String, String)>,
    /// The runs and nodes of the accepted orders.
    accepted: BTreeSet<(String, String)>,
    cancelled_runs: BTreeSet<String>,
}

impl World {
    fn new(seed: u64, has_faults: bool) -> World {
        let size = [1, 3, 3, 5][(seed % 4) as usize];
        let names: Vec<String> = (0..size).map(|index| index.to_string()).collect();
        let machine = |name: &String| {
            let is_cordoned = name == "2" && seed.is_multiple_of(3);
            (name.clone(), Machine { is_cordoned, was_cordoned: is_cordoned, ..Machine::default() })
        };

        let options =
            RebootOptions { allow_quorum_loss: size == 1, timeout_seconds: 90, ..RebootOptions::default() };
        let user = (!seed.is_multiple_of(5)).then(|| "root".into());
        let run = new_run("first".into(), user, Timestamp::UNIX_EPOCH, options, names.clone());

        World {
            seed,
            random: DefaultHasher::new(),
            has_faults,
            now: 0,
            machines: names.iter().map(machine).collect(),
            replicas: (0..2).map(|_| Replica { node: Some("0".into()), ready_at: 0 }).collect(),
            busy_until: 0,
            cluster_epoch: 0,
            is_window_open: true,
            planner: Planner::default(),
            record: Record::new(run, 0, None),
            old_states: Vec::new(),
            orders: Vec::new(),
            accepted: BTreeSet::new(),
            cancelled_runs: BTreeSet::new(),
        }
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.seed.hash(&mut self.random);
        self.random.finish() % bound
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> Option<T> {
        items.get(self.below(items.len().max(1) as u64) as usize).cloned()
    }

    fn fault(&mut self, one_in: u64) -> bool {
        self.has_faults && self.now < FAULT_TICKS && self.below(one_in) == 0
    }

    fn nodes_with(&self, predicate: impl Fn(&Machine) -> bool) -> BTreeSet<String> {
        self.machines.iter().filter(|(_, machine)| predicate(machine)).map(|(name, _)| name.clone()).collect()
    }

    fn down_nodes(&self) -> BTreeSet<String> {
        self.nodes_with(|machine| machine.up_at > self.now)
    }

    fn quorum_without(&self, node: &str) -> QuorumCheck {
        QuorumCheck::without(
            node,
            &self.machines.keys().cloned().collect(),
            &Absence::Silent.of_all(self.down_nodes()),
            &BrokenLinks::new(),
        )
    }

    fn has_degraded_volume(&self, node: &str) -> bool {
        let holders = ["0", "1"];
        let stale_nodes = self.nodes_with(|machine| machine.synced_at > self.now);
        holders.contains(&node) && holders.iter().any(|holder| stale_nodes.contains(*holder))
    }

    fn ready_count(&self) -> usize {
        self.replicas.iter().filter(|replica| replica.ready_at <= self.now).count()
    }

    fn take_down(&mut self, node: &str) {
        let up_at = if self.fault(20) { NEVER } else { self.now + 1 + self.below(30) };
        let synced_at = up_at.saturating_add(self.below(30));

        let machine = self.machines.get_mut(node).unwrap();
        *machine = Machine { boot: machine.boot + 1, up_at, synced_at, down_at: None, ..*machine };
        for replica in self.replicas.iter_mut().filter(|replica| replica.node.as_deref() == Some(node)) {
            *replica = Replica { node: None, ready_at: NEVER };
        }
    }

    fn crash(&mut self) {
        let nodes = Vec::from_iter(self.machines.keys().cloned());
        let node = self.pick(&nodes).unwrap();
        self.take_down(&node);

        if nodes.len() > 3 && self.fault(3) {
            self.machines.remove(&node);
        }
    }

    fn inject_faults(&mut self) {
        if self.fault(40) {
            self.planner = Planner::default();
        }
        if self.fault(150) {
            self.crash();
        }
        if self.fault(100) {
            self.busy_until = self.now + self.below(40);
        }
        // The window closes, or the wall clock jumps.
        if self.fault(100) {
            self.is_window_open = !self.is_window_open;
        }
        if self.fault(150) {
            cancel(&mut self.record.run, "jane");
            self.cancelled_runs.insert(self.record.run.id.clone());
        }
        if self.fault(10)
            && let Some((node, boot_id)) = self.pick(&self.orders.clone())
        {
            self.deliver(&node, &boot_id);
        }

        if self.fault(600)
            && let Some((record, cordoned_nodes)) = self.pick(&self.old_states.clone())
        {
            self.cluster_epoch += 1;
            self.record = record;
            for (name, machine) in &mut self.machines {
                machine.is_cordoned = cordoned_nodes.contains(name);
            }
        }
    }

    /// An impatient operator starts again at once, with the other end of the list.
    fn restart_after_cancellation(&mut self) {
        let last = &self.record.run;
        if last.state == RebootState::Cancelled && self.cluster_epoch == 0 {
            let nodes = self.machines.keys().rev().cloned().collect();
            self.record.run =
                new_run(self.now.to_string(), Some("root".into()), last.started, last.options, nodes);
        }
    }

    fn facts(&self, node: &str) -> Option<NodeFacts> {
        let machine = self.machines.get(node)?;
        let mut unhealthy_nodes = self.down_nodes();
        let is_up = !unhealthy_nodes.remove(node);
        let report = BootReport {
            boot_id: machine.boot.to_string(),
            is_rebooting: machine.down_at.is_some(),
            ..BootReport::default()
        };

        let local_replicas =
            self.replicas.iter().enumerate().filter(|(_, replica)| replica.node.as_deref() == Some(node));
        let pods = local_replicas.map(|(index, replica)| NodePod {
            name: index.to_string(),
            workload: "web".into(),
            is_ready: replica.ready_at <= self.now,
            tie: (self.machines.len() == 1).then_some(Tie::NoOtherNode),
            ..NodePod::default()
        });
        let unschedulable = self.replicas.iter().filter(|replica| replica.node.is_none()).count();

        let pods: Vec<NodePod> = pods.collect();
        let workloads =
            [("web".into(), Replicas { desired: 2, ready: self.ready_count(), unschedulable })].into();

        let mut obstacles = last_replicas(&pods, &workloads);
        obstacles.extend(self.quorum_without(node).obstacle());
        for name in unhealthy_nodes {
            obstacles.push(Obstacle::new(
                ObstacleKind::UnhealthyNode,
                &name,
                format!("{name} is not healthy"),
            ));
        }
        if self.has_degraded_volume(node) {
            obstacles.push(Obstacle::new(ObstacleKind::UnhealthyVolume, "db", "degraded".into()));
        }
        if self.busy_until > self.now {
            obstacles.push(Obstacle::new(ObstacleKind::Drill, "", "a drill".into()));
        }

        Some(NodeFacts {
            report: is_up.then_some(report),
            is_healthy: is_up,
            is_cordoned: machine.is_cordoned,
            has_successor: false,
            handover_ms: 0,
            obstacles,
            pods,
            workloads,
        })
    }

    fn lead(&mut self) {
        let Some(node) = self.record.run.active().map(|current| current.node.clone()) else { return };
        let input = Input {
            cluster_epoch: self.cluster_epoch,
            opening: self.is_window_open.then_some(Timestamp::UNIX_EPOCH),
            node: self.facts(&node),
            ..Input::default()
        };
        let plan = self.planner.plan(self.now * 1_000, &self.record, &input);

        let is_write_lost = self.fault(10);
        if is_write_lost {
            return;
        }
        if plan.record != self.record {
            self.old_states.push((self.record.clone(), self.nodes_with(|machine| machine.is_cordoned)));
            self.record = plan.record;
        }
        if let Some((cordon, machine)) = plan.cordon.zip(self.machines.get_mut(&node)) {
            machine.is_cordoned = cordon != Cordon::Restore { was_cordoned: false };
        }

        match plan.action {
            Some(Action::Evict(pods)) => self.evict(&pods),
            Some(Action::Reboot { boot_id }) => self.send_order(&node, &boot_id),
            None => {}
        }
    }

    fn evict(&mut self, pods: &[NodePod]) {
        let was_serving = self.ready_count() > 0;
        for pod in pods {
            self.replicas[pod.name.parse::<usize>().unwrap()] = Replica { node: None, ready_at: NEVER };
        }

        assert_eq!(self.ready_count() > 0, was_serving, "seed {}: the last replica was evicted", self.seed);
    }

    fn send_order(&mut self, node: &str, boot_id: &str) {
        let seed = self.seed;
        let has_replica = self.replicas.iter().any(|replica| replica.node.as_deref() == Some(node));
        assert!(self.down_nodes().is_empty(), "seed {seed}: another node is down");
        assert!(!self.has_degraded_volume(node), "seed {seed}: a copy is stale");
        assert!(self.busy_until <= self.now, "seed {seed}: a drill or an upgrade is running");
        assert!(self.machines.len() == 1 || !has_replica, "seed {seed}: the node is not drained");
        assert!(self.is_window_open || self.record.run.user.is_some(), "seed {seed}: the window is closed");

        self.orders.push((node.into(), boot_id.into()));
        if self.fault(8) {
            self.crash();
        }
        if !self.fault(3) {
            self.deliver(node, boot_id);
        }
    }

    /// The checks of `machine::accept`.
    fn deliver(&mut self, node: &str, boot_id: &str) {
        let is_current = |machine: &Machine| machine.boot.to_string() == boot_id && machine.down_at.is_none();
        let run = &self.record.run;
        if !self.machines.get(node).is_some_and(is_current)
            || !self.record.orders(node, boot_id, self.cluster_epoch)
            || !(run.options.allow_quorum_loss || self.quorum_without(node).holds)
        {
            return;
        }

        let seed = self.seed;
        assert!(
            self.nodes_with(|machine| machine.down_at.is_some()).is_empty(),
            "seed {seed}: two nodes at once"
        );
        assert!(!self.cancelled_runs.contains(&run.id), "seed {seed}: the run was cancelled");
        assert!(self.accepted.insert((run.id.clone(), node.into())), "seed {seed}: a second reboot");

        let down_at = self.now + 1 + self.below(20);
        self.machines.get_mut(node).unwrap().down_at = Some(down_at);
    }

    fn schedule(&mut self) {
        let candidates =
            Vec::from_iter(self.nodes_with(|machine| machine.up_at <= self.now && !machine.is_cordoned));
        while let Some(index) = self.replicas.iter().position(|replica| replica.node.is_none())
            && let Some(node) = self.pick(&candidates)
        {
            self.replicas[index] = Replica { node: Some(node), ready_at: self.now + 1 + self.below(15) };
        }
    }

    fn run(&mut self) {
        while self.record.run.is_running() {
            self.now += 1;
            assert!(self.now < MAX_TICKS, "seed {}: the run does not end: {:?}", self.seed, self.record);

            for node in self.nodes_with(|machine| machine.down_at == Some(self.now)) {
                self.take_down(&node);
            }
            self.inject_faults();
            self.schedule();

            if self.down_nodes().len() * 2 < self.machines.len() {
                self.lead();
                self.restart_after_cancellation();
            } else {
                self.planner = Planner::default();
                self.repair_machines();
            }
        }

        let changed_nodes = self.nodes_with(|machine| machine.is_cordoned != machine.was_cordoned);
        assert!(changed_nodes.is_empty(), "seed {}: the cordon of {changed_nodes:?} has changed", self.seed);
    }

    /// Without a quorum, nothing happens until an operator does this.
    fn repair_machines(&mut self) {
        for machine in self.machines.values_mut().filter(|machine| machine.up_at == NEVER) {
            machine.up_at = self.now + 100;
            machine.synced_at = machine.up_at;
        }
    }
}

#[test]
fn without_faults_every_node_reboots_once() {
    for seed in 0..24 {
        let mut world = World::new(seed, false);
        world.run();

        assert_eq!(world.record.run.state, RebootState::Succeeded, "seed {seed}: {:?}", world.record);
        assert!(world.machines.values().all(|machine| machine.boot == 1), "seed {seed}");
        assert_eq!(world.ready_count(), 2, "seed {seed}");
    }
}

#[test]
fn every_run_is_safe_and_ends_despite_faults() {
    let mut endings = String::new();
    for seed in 0..SEEDS {
        let mut world = World::new(seed, true);
        world.run();

        endings += &format!("{:?} {}\n", world.record.run.state, world.record.run.message);
    }

    for ending in ["Succeeded", "has not returned", "was removed", "was recovered", "is not healthy"] {
        assert!(endings.contains(ending), "no seed ends with {ending:?}");
    }
}
