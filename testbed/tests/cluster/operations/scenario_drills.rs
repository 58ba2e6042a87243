//! `skein chaos run`, started on a node of the cluster that it disrupts. No test asserts a failover time.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cases::{cases, run_in_order};
use crate::support::world::{World, web_deployment};

const RUN_COMMAND: &str = "skein chaos run /srv/scenario.yaml --directory /srv/report";
const CONFIRMED_RUN: &str = "skein chaos run /srv/scenario.yaml --directory /srv/report --yes";

const EXAMPLE: &str = include_str!("../../../../examples/drills/kill-leader.yaml");
/// It lasts longer than any test, unless something ends it.
const LONG_ISOLATION: &str =
    "probes: [{command: 'true'}]\nduration: 10m\ntimeline:\n- {at: 0s, do: isolate follower}\n";

struct ScenarioRunner<'w> {
    world: &'w World,
    /// The node that runs the command.
    node: usize,
}

impl ScenarioRunner<'_> {
    fn on_leader(world: &World) -> ScenarioRunner<'_> {
        ScenarioRunner { world, node: world.leader(0).unwrap() }
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.world.host(self.node).srv_path().join(name), text).unwrap();
    }

    /// Runs a shell line with this scenario, and returns everything that it printed.
    #[track_caller]
    fn expect(&self, code: i32, line: &str, scenario: &str) -> String {
        self.write("scenario.yaml", scenario);
        let command = self.world.host(self.node).command(["sh", "-c", line]);
        let output = command.timeout(Duration::from_secs(240)).run().unwrap();
        let text = format!("{}{}", output.stderr, output.stdout);
        assert_eq!(output.code(), Some(code), "{text}");

        println!("{text}");
        text
    }

    fn report(&self) -> Value {
        let directory = self.world.host(self.node).srv_path().join("report");
        assert!(fs::read_to_string(directory.join("report.html")).unwrap().contains("<svg"));
        fs::read_to_string(directory.join("report.json")).unwrap().parse().unwrap()
    }

    fn failed_checks(&self) -> Vec<Value> {
        let checks = self.report()["checks"].as_array().unwrap().clone();
        checks
            .iter()
            .filter(|check| check["verdict"] == "failed")
            .map(|check| check["name"].clone())
            .collect()
    }

    fn events(&self, kind: &str) -> Vec<Value> {
        let events = self.report()["events"].as_array().unwrap().clone();
        events.iter().filter(|event| event["kind"] == kind).map(|event| event["text"].clone()).collect()
    }

    /// Returns the state that a run must restore.
    fn enable_drills(&self) -> String {
        self.world.run(self.node, &["skein", "chaos", "enable"]);
        self.cluster_state()
    }

    /// No drill is running, and the objects are those of before.
    fn cluster_state(&self) -> String {
        let line =
            "skein chaos status; skein get namespaces,deployments,daemonsets,services,configmaps -A -o name";
        self.world.run(self.node, &["sh", "-c", line])
    }
}

#[test]
fn scenario_runs_drills_checks_budgets_and_cleans_up() {
    let world = &World::cluster(3, "scenario-drills");

    world.run(0, &["skein", "tag", "small:1", "busybox:1.37"]);
    world.apply(0, &web_deployment("shop", 3));
    world.run(0, &["skein", "expose", "deployment", "shop", "--port", "8080"]);

    let config = |key: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": {key: "1"}});
    let kubeconfig = world.run(0, &["skein", "kubeconfig"]);
    for runner in (0..3).map(|node| ScenarioRunner { world, node }) {
        runner.write("web.yaml", include_str!("../../../../examples/drills/web.yaml"));
        runner.write("shop.yaml", &web_deployment("shop", 1).to_string());
        runner.write("old.yaml", &config("old").to_string());
        runner.write("new.yaml", &config("new").to_string());
        runner.write("kubeconfig", &kubeconfig);
    }

    run_in_order(cases![
        run_is_refused_until_drills_are_enabled(world),
        dry_and_refused_runs_change_nothing(world),
        remote_run_passes_within_its_budget(world),
        run_on_its_own_target_exceeds_its_budget(world),
        failed_step_ends_the_run(world),
        interrupt_ends_the_run(world),
    ]);
}

fn run_is_refused_until_drills_are_enabled(world: &World) {
    let runner = ScenarioRunner::on_leader(world);
    assert!(runner.expect(2, CONFIRMED_RUN, EXAMPLE).contains("skein chaos enable"));
}

fn dry_and_refused_runs_change_nothing(world: &World) {
    let runner = ScenarioRunner::on_leader(world);
    let initial_state = runner.enable_drills();

    assert!(
        runner
            .expect(0, &format!("{RUN_COMMAND} --dry-run"), EXAMPLE)
            .contains("create namespace/chaos-example")
    );
    assert!(runner.expect(2, RUN_COMMAND, EXAMPLE).contains("--yes"));

    let refusal = runner.expect(2, CONFIRMED_RUN, "probes: [dns: shop]\nmanifests: [shop.yaml]");
    assert!(refusal.contains("scenario.yaml:2: ") && refusal.contains("already exists"), "{refusal}");
    assert_eq!(runner.cluster_state(), initial_state);
}

/// As from a laptop. One application is the run's own, and the other already runs.
fn remote_run_passes_within_its_budget(world: &World) {
    let within_budget = "manifests: [web.yaml, old.yaml]
probes:
  - {http: 'http://any-node:30089/', expect: hello from web}
  - {name: shop, http: 'http://shop:8080/', expect: hello, every: 1s, timeout: 5s}
  - {dns: shop, every: 1s, timeout: 5s}
timeline:
  - {at: 0s, do: apply new.yaml}
  - {at: 1s, do: kill leader}
  - {at: 6s, do: skein wait --for=condition=Available deployment/web -n chaos-example --timeout=25s}
  - {at: 8s, do: start}
duration: 10s
budget: 60s";

    let runner = ScenarioRunner { world, node: world.follower() };
    let initial_state = runner.enable_drills();
    let leader = world.host(world.leader(0).unwrap()).name();

    runner.expect(0, &format!("{CONFIRMED_RUN} --kubeconfig /srv/kubeconfig"), within_budget);
    assert_eq!(runner.events("fault"), [format!("kill {leader}")]);
    assert!(runner.events("leader").len() >= 2 && runner.report()["passed"] == true);
    assert_eq!(runner.cluster_state(), initial_state);
}

/// The drill outlasts the timeline, so its end cannot hide the outage.
fn run_on_its_own_target_exceeds_its_budget(world: &World) {
    let runner = ScenarioRunner::on_leader(world);
    let initial_state = runner.enable_drills();

    let leader = world.host(runner.node).name();
    let over_budget = format!(
        "manifests: [web.yaml]
probes:
  - {{name: api, tcp: '{leader}:6443', budget: 2s}}
  - {{name: web, http: 'http://any-node:30089/', budget: 60s}}
timeline: [{{at: 1s, do: kill leader}}]
duration: 2s"
    );

    assert!(runner.expect(1, CONFIRMED_RUN, &over_budget).contains("which may be a target"));
    assert_eq!(runner.failed_checks(), ["budget:api"]);
    assert_eq!(runner.cluster_state(), initial_state);
}

fn failed_step_ends_the_run(world: &World) {
    let runner = ScenarioRunner::on_leader(world);
    let initial_state = runner.enable_drills();

    runner.expect(
        1,
        CONFIRMED_RUN,
        &format!("{LONG_ISOLATION}- {{at: 1s, do: skein get pod missing}}\n- {{at: 2s, do: heal}}"),
    );

    assert_eq!((runner.failed_checks(), runner.events("repair").len()), (vec![json!("steps")], 0));
    assert_eq!(runner.cluster_state(), initial_state);
}

fn interrupt_ends_the_run(world: &World) {
    let runner = ScenarioRunner::on_leader(world);
    let initial_state = runner.enable_drills();

    let interrupt = format!(
        "{CONFIRMED_RUN} >/srv/out & until grep -q ' fault ' /srv/out; do sleep 0.1; done; kill -INT $!; wait $!"
    );
    runner.expect(130, &interrupt, &LONG_ISOLATION.replace("isolate", "stop-agent"));
    assert_eq!(runner.report()["interrupted"], true);
    assert_eq!(runner.cluster_state(), initial_state);
}
