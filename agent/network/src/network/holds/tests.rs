//! Tests when a wait begins and ends.

use agent_cluster::clock;
use agent_cluster::testing::Bed;
use serde_json::{Value, json};

use super::*;

const LIMIT: Duration = Duration::from_secs(20);

/// A Deployment with one replica, whose Service has been ready since second 0.
struct World {
    bed: Bed,
    holds: Holds<()>,
    start: Instant,
}

impl World {
    fn new() -> World {
        let mut bed = Bed::new(&["host1"]);
        let template = json!({"metadata": {"labels": {"app": "web", "tier": "front"}}});
        bed.create(
            "Deployment",
            json!({"metadata": {"name": "web"}, "spec": {"replicas": 1, "template": template}}),
        );

        let mut world = World { bed, holds: Holds::new(), start: clock::monotonic() };
        assert_eq!(world.observe(0, Supply::Ready), None);
        world
    }

    fn at(&self, second: u64) -> Instant {
        self.start + Duration::from_secs(second)
    }

    fn observe(&mut self, second: u64, supply: Supply) -> Option<Phase> {
        let selector = Labels::from([("app".into(), "web".into())]);
        let request = Request { limit: LIMIT, namespace: "default".into(), selector };

        self.holds.observe(&(), request, supply, self.at(second));
        self.phase_at(second)
    }

    fn phase_at(&mut self, second: u64) -> Option<Phase> {
        self.holds.advance(&self.bed.view(), self.at(second));
        self.holds.phase(&())
    }

    fn waiting_until(&self, second: u64) -> Option<Phase> {
        Some(Phase::Waiting { until: self.at(second) })
    }

    fn create_pod(&mut self, name: &str, app: &str, container: Value) {
        let metadata = json!({"name": name, "labels": {"app": app}});
        let status = json!({"phase": "Running", "containerStatuses": [container]});
        self.bed.create("Pod", json!({"metadata": metadata, "spec": {}, "status": status}));
    }
}

fn ended(seconds: u64, is_replaced: bool) -> Ended {
    Ended { duration: Duration::from_secs(seconds), is_replaced }
}

#[test]
fn wait_lasts_from_the_loss_until_the_replacement() {
    let mut world = World::new();

    assert_eq!(world.observe(100, Supply::Terminating), world.waiting_until(120));
    assert_eq!(world.observe(103, Supply::Nothing), world.waiting_until(120));
    assert_eq!(world.observe(105, Supply::Ready), Some(Phase::Starting { until: world.at(120) }));
    assert_eq!(world.holds.take_ended(), [ended(5, true)]);

    assert_eq!(world.holds.next_expiry(), Some(world.at(120)));
    assert_eq!(world.phase_at(120), None);
    assert_eq!((world.holds.next_expiry(), world.holds.take_ended()), (None, Vec::new()));
}

#[test]
fn wait_that_has_expired_does_not_begin_again() {
    let mut world = World::new();
    world.observe(100, Supply::Nothing);

    assert_eq!(world.phase_at(125), None);
    assert_eq!(world.observe(126, Supply::Nothing), None);
    assert_eq!(world.holds.take_ended(), [ended(20, false)]);
}

#[test]
fn pod_that_outlasts_the_wait_is_waited_for_when_it_ends() {
    let mut world = World::new();
    world.observe(100, Supply::Terminating);

    assert_eq!(world.phase_at(120), None);
    assert_eq!(world.observe(130, Supply::Nothing), world.waiting_until(150));
}

#[test]
fn service_that_never_had_an_endpoint_does_not_wait() {
    let mut world = World::new();
    world.holds.remove(&(), world.at(1));

    assert_eq!(world.observe(2, Supply::Nothing), None);
    assert_eq!(world.observe(3, Supply::Ready), None);
}

#[test]
fn nobody_waits_for_zero_replicas() {
    let mut world = World::new();
    assert_eq!(world.observe(100, Supply::Nothing), world.waiting_until(120));

    world.bed.change("Deployment", "web", |deployment| deployment.0["spec"]["replicas"] = json!(0));
    assert_eq!(world.phase_at(101), None);
    assert_eq!(world.holds.take_ended(), [ended(1, false)]);

    world.create_pod("of-an-operator", "web", json!({"state": {"waiting": {"reason": "ContainerCreating"}}}));
    assert_eq!(world.phase_at(102), world.waiting_until(120));
}

/// The status of a container that started at midnight.
fn crashed(restarts: u32, finished_at: &str) -> Value {
    let last_run = json!({"startedAt": "2027-01-01T00:00:00Z", "finishedAt": finished_at});
    let state = json!({"waiting": {"reason": "CrashLoopBackOff"}});
    json!({"restartCount": restarts, "state": state, "lastState": {"terminated": last_run}})
}

#[test]
fn single_crash_is_waited_for() {
    let mut world = World::new();
    world.create_pod("first", "web", crashed(0, "2027-01-01T00:00:05Z"));
    world.create_pod("after-a-long-run", "web", crashed(3, "2027-01-01T00:01:00Z"));

    assert_eq!(world.observe(100, Supply::Nothing), world.waiting_until(120));
}

#[test]
fn nobody_waits_for_a_crash_loop() {
    let mut world = World::new();
    let crash_loop = crashed(1, "2027-01-01T00:00:05Z");

    world.create_pod("other", "db", crash_loop.clone());
    assert_eq!(world.observe(100, Supply::Nothing), world.waiting_until(120));

    world.create_pod("broken", "web", crash_loop);
    assert_eq!(world.phase_at(101), None);

    // A rollback deletes it.
    world.bed.change("Pod", "broken", |pod| {
        pod.0["metadata"]["deletionTimestamp"] = json!("2027-01-01T00:00:00Z")
    });
    assert_eq!(world.phase_at(102), world.waiting_until(120));
}
