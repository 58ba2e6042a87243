//! `skein chaos run`, started on a node of the cluster that it disrupts. No test asserts a failover time.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::world::{World, web_deployment};

const RUN_COMMAND: &str = "skein chaos run /srv/scenario.yaml --directory /srv/report";

struct ScenarioRunner<'w> {
    world: &'w World,
    /// The node that runs the command.
    node: usize,
}

impl ScenarioRunner<'_> {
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

    /// No drill is running, and the objects are those of before.
    fn cluster_state(&self) -> String {
        let line =
            "skein chaos status; skein get namespaces,deployments,daemonsets,services,configmaps -A -o name";
        self.world.run(self.node, &["sh", "-c", line])
    }
}

#[test]
fn scenario_runs_drills_checks_budgets_and_cleans_up() {
    let world = World::cluster(3, "scenario-drills");
    // The command runs on the node that is the leader at the time, or on another.
    let runner_on = |is_leader: bool| {
        let leader = world.status(0).unwrap()["leader"].as_str().unwrap().to_owned();
        let node = (0..3).find(|index| (world.host(*index).name() == leader) == is_leader).unwrap();
        (ScenarioRunner { world: &world, node }, leader)
    };

    world.run(0, &["skein", "tag", "small:1", "busybox:1.37"]);
    world.apply(0, &web_deployment("shop", 3));
    world.run(0, &["skein", "expose", "deployment", "shop", "--port", "8080"]);

    let config = |key: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": {key: "1"}});
    let kubeconfig = world.run(0, &["skein", "kubeconfig"]);
    for runner in (0..3).map(|node| ScenarioRunner { world: &world, node }) {
        runner.write("web.yaml", include_str!("../../../../examples/drills/web.yaml"));
        runner.write("shop.yaml", &web_deployment("shop", 1).to_string());
        runner.write("old.yaml", &config("old").to_string());
        runner.write("new.yaml", &config("new").to_string());
        runner.write("kubeconfig", &kubeconfig);
    }

    let example = include_str!("../../../../examples/drills/kill-leader.yaml");
    let confirmed_run = format!("{RUN_COMMAND} --yes");

    // Refused runs and a dry run change nothing.
    let (runner, _) = runner_on(true);
    assert!(runner.expect(2, &confirmed_run, example).contains("skein chaos enable"));

    world.run(0, &["skein", "chaos", "enable"]);
    let initial_state = runner.cluster_state();
    assert!(
        runner
            .expect(0, &format!("{RUN_COMMAND} --dry-run"), example)
            .contains("create namespace/chaos-example")
    );
    assert!(runner.expect(2, RUN_COMMAND, example).contains("--yes"));

    let refusal = runner.expect(2, &confirmed_run, "probes: [dns: shop]\nmanifests: [shop.yaml]");
    assert!(refusal.contains("scenario.yaml:2: ") && refusal.contains("already exists"), "{refusal}");
    assert_eq!(runner.cluster_state(), initial_state);

    // As from a laptop. One application is the run's own, and the other already runs.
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

    let (runner, leader) = runner_on(false);
    runner.expect(0, &format!("{confirmed_run} --kubeconfig /srv/kubeconfig"), within_budget);
    assert_eq!(runner.events("fault"), [format!("kill {leader}")]);
    assert!(runner.events("leader").len() >= 2 && runner.report()["passed"] == true);
    assert_eq!(runner.cluster_state(), initial_state);

    // On the target itself. The drill outlasts the timeline, so its end cannot hide the outage.
    let (runner, leader) = runner_on(true);
    let over_budget = format!(
        "manifests: [web.yaml]
probes:
  - {{name: api, tcp: '{leader}:6443', budget: 2s}}
  - {{name: web, http: 'http://any-node:30089/', budget: 60s}}
timeline: [{{at: 1s, do: kill leader}}]
duration: 2s"
    );

    assert!(runner.expect(1, &confirmed_run, &over_budget).contains("which may be a target"));
    assert_eq!(runner.failed_checks(), ["budget:api"]);
    assert_eq!(runner.cluster_state(), initial_state);

    // A failed step ends the run.
    let command = "probes: [{command: 'true'}]\nduration: 10m\ntimeline:\n- {at: 0s, do: isolate follower}\n";
    runner.expect(
        1,
        &confirmed_run,
        &format!("{command}- {{at: 1s, do: skein get pod missing}}\n- {{at: 2s, do: heal}}"),
    );

    assert_eq!((runner.failed_checks(), runner.events("repair").len()), (vec![json!("steps")], 0));
    assert_eq!(runner.cluster_state(), initial_state);

    // So does SIGINT, with exit code 130.
    let interrupt = format!(
        "{confirmed_run} >/srv/out & until grep -q ' fault ' /srv/out; do sleep 0.1; done; kill -INT $!; wait $!"
    );
    runner.expect(130, &interrupt, &command.replace("isolate", "stop-agent"));
    assert_eq!(runner.report()["interrupted"], true);
    assert_eq!(runner.cluster_state(), initial_state);
}
