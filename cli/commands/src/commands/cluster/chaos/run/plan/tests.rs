//! Faults map to bounded drills, and everything else is refused with its line.

use std::path::{Path, PathBuf};

use scenario::fault::NodeNames;
use scenario::file::Site;

use super::*;

const NODES: [&str; 5] = ["alpha", "beta", "gamma", "10-observer", "off"];

fn examples() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/scenarios")
}

fn facts() -> Facts {
    let node = |name: &str| NodeStatus {
        name: name.into(),
        address: [192, 0, 2, 1].into(),
        state: if name == "off" { NodeState::Down } else { NodeState::Running },
    };

    let voters = NODES[..3].iter().map(ToString::to_string).collect();
    Facts {
        nodes: NODES.map(node).into(),
        voters,
        leader: Some("alpha".into()),
        local_node: None,
        has_socket: false,
    }
}

fn read(text: &str) -> Result<Scenario, String> {
    let nodes = NodeNames::Listed(NODES.map(String::from).into());
    let site = Site { nodes, ranges: vec!["172.20.0.0/16".parse().unwrap()], skein: None };
    let scenario = Scenario::parse(text, "test", &examples(), &site);
    scenario.map_err(|error| format!("{}: {}", error.line, error.message))
}

fn plan_of(text: &str, force: bool) -> Result<Plan, String> {
    let scenario = read(&format!("probes: [{{tcp: 'any-node:80', budget: 5s}}]\n{text}"))?;
    let plan = Plan::new(&scenario, &facts(), &mut Objects::new("default"), force);
    plan.map_err(|refusals| {
        refusals.iter().map(|refusal| format!("{}: {}\n", refusal.line, refusal.message)).collect()
    })
}

/// Steps ten seconds apart, from line 3 on.
fn timeline(steps: &str) -> String {
    let step = |(index, step)| format!("- {{at: {}s, do: '{step}'}}\n", index * 10);
    format!("timeline:\n{}", steps.split("; ").enumerate().map(step).collect::<String>())
}

#[test]
fn drill_lasts_until_its_end_step_or_the_last_check() {
    for (steps, expected) in [
        ("kill leader", "kill leader 45"),
        ("kill leader; start", "kill leader 40"),
        ("kill leader; heal; start beta", "kill leader 65"),
        ("stop-agent beta; heal; start beta; kill beta", "stop-agent beta 50, kill beta 45"),
        ("isolate follower; start; heal", "isolate follower 50"),
        ("kill 10-observer; partition beta; heal --all", "kill 10-observer 50, isolate beta 40"),
        ("partition alpha,beta,off,10-observer gamma", "isolate gamma 45"),
    ] {
        let drills = plan_of(&timeline(steps), false).unwrap().drills;
        let drills: Vec<_> =
            drills.iter().map(|d| format!("{} {} {}", d.kind, d.target, d.seconds)).collect();
        assert_eq!(drills.join(", "), expected, "{steps}");
    }
}

#[test]
fn other_steps_are_refused_with_their_line_and_a_remedy() {
    for (steps, expected) in [
        ("heal; reboot alpha", "4: 'reboot alpha' is not possible on an installed cluster: use 'kill'"),
        ("delay alpha 1s", "use 'isolate TARGET', or use 'skein-testbed run'"),
        ("clock alpha -2h", "'clock alpha -2h' is not possible on an installed cluster: a wrong clock"),
        ("fill-disk alpha; add", "\n4: 'add' is not possible"),
        ("partition alpha beta", "cut one node off"),
        ("partition alpha,beta", "cut one node off"),
        ("partition --one-way alpha", "is not possible"),
        ("partition --port 7443 alpha", "is not possible"),
        ("kill alpha; start random", "name a node"),
        ("isolate alpha; start alpha", "4: no earlier step stops alpha"),
        ("kill alpha; isolate alpha", "only one drill"),
        ("kill off", "not alive"),
        ("kill host1", "(alpha, beta, gamma"),
        ("check-freshness", "is not possible on an installed cluster"),
        ("drain alpha", "does not end by itself"),
        ("rollout deployment/web", "this run has not created"),
        ("apply apps/web.yaml; rollout deployment/web -n shop", "this run has not created"),
        ("skein delete pod web", "could change the cluster"),
        ("skein -n get rollout undo web", "could change the cluster"),
        ("skein chaos stop", "could change the cluster"),
        ("skein get pods --context=other", "remove --context"),
        ("skein get pods --nonsense", "invalid command: unexpected argument '--nonsense'"),
    ] {
        let error = plan_of(&timeline(steps), true).unwrap_err();
        assert!(error.contains(expected), "{steps}: {error}");
    }

    for (text, expected) in [
        ("nodes: 3", "2: this cluster has 5 nodes"),
        (
            "images: [{build: apps/shop, tag: 'shop:1'}]",
            "2: a scenario must not replace the cluster's images",
        ),
        ("setup: [skein address-pool add 192.0.2.0/28]", "2: this command could change"),
        ("duration: 1h\ntimeline: [{at: 1s, do: kill beta}]", "3: this drill could last 3634s"),
    ] {
        let error = plan_of(text, true).unwrap_err();
        assert!(error.starts_with(expected), "{text}: {error}");
    }
}

#[test]
fn expectations_and_changes_to_the_runs_own_objects_are_allowed() {
    let steps = "apply apps/web.yaml; rollout deploy/web; skein -n a rollout status deploy/web; skein net check; \
                 skein exec web -- ls --context; apply apps/web.yaml";
    let steps = plan_of(&format!("nodes: 5\n{}", timeline(steps)), false).unwrap().steps;
    assert_eq!(steps[0], "At 0:00.0: create deployment.apps/web in default, create service/web in default");
    assert!(steps[5].starts_with("At 0:50.0: update deployment.apps/web"), "{steps:?}");
}

#[test]
fn overlapping_faults_of_voters_need_force() {
    for steps in
        ["kill alpha; isolate beta", "kill leader; kill random", "kill leader; start beta; kill gamma"]
    {
        let error = plan_of(&timeline(steps), false).unwrap_err();
        assert!(error.contains("1 of 3 voters") && error.contains("--force"), "{steps}: {error}");
        let drills = plan_of(&timeline(steps), true).unwrap().drills;
        assert_eq!((drills[0].loses_quorum, drills[1].loses_quorum), (false, true));
    }

    let scenario = read(&format!("probes: [dns: web]\n{}", timeline("kill alpha"))).unwrap();
    let mut degraded_facts = facts();
    degraded_facts.nodes[1].state = NodeState::Down;
    assert!(Plan::new(&scenario, &degraded_facts, &mut Objects::new("default"), false).is_err());
}

#[test]
fn one_reachable_node_must_be_spared() {
    let is_possible = |steps, reachable: &[&str]| {
        let reachable: Vec<String> = reachable.iter().map(ToString::to_string).collect();
        plan_of(&timeline(steps), true).unwrap().check_reach(&reachable).is_ok()
    };
    assert!(is_possible("kill beta", &["alpha"]) && is_possible("kill leader", &["alpha", "beta"]));
    assert!(!is_possible("kill alpha", &["alpha"]) && !is_possible("kill leader", &["alpha"]));
    assert!(!is_possible("kill beta; kill leader", &["alpha", "beta"]));
}

#[test]
fn probes_use_the_clusters_own_names_and_ranges() {
    let origin = |probe: &str| read(&format!("probes: [{probe}]")).map(|scenario| scenario.probes[0].0.from);
    for probe in ["tcp: 'beta:80'", "tcp: '10.42.0.1:80'", "{tcp: 'shop.example.com:80', from: outside}"] {
        assert_eq!(origin(probe), Ok(Origin::Outside), "{probe}");
    }

    for probe in ["tcp: 'host1:80'", "tcp: '172.20.0.1:80'", "tcp: 'web.shop:80'"] {
        assert_eq!(origin(probe), Ok(Origin::Cluster), "{probe}");
    }

    assert!(origin("{tcp: 'web.shop.svc:80', from: outside}").is_err());
}

#[test]
fn local_node_is_a_target_only_if_no_api_is_needed() {
    let plan = |local_node: &str, has_socket, probe: &str, steps| {
        let facts = Facts { local_node: Some(local_node.into()), has_socket, ..facts() };
        let scenario = read(&format!("probes: [{probe}]\n{}", timeline(steps))).unwrap();
        let plan = Plan::new(&scenario, &facts, &mut Objects::new("default"), true).ok()?;
        Some(plan.describe(&scenario, &facts).last().unwrap().starts_with("This machine is"))
    };

    let outside_probe = "tcp: 'any-node:80'";
    let warned = Some(true);
    let spared = Some(false);

    assert_eq!(plan("alpha", true, outside_probe, "kill leader; start; skein get pods"), warned);
    assert_eq!(plan("alpha", true, outside_probe, "kill leader; skein get pods; start"), None);
    assert_eq!(plan("alpha", true, outside_probe, "kill beta; kill alpha"), None);
    assert_eq!(plan("alpha", true, "dns: web", "kill leader"), None);
    assert_eq!(plan("alpha", false, outside_probe, "kill leader"), None);
    assert_eq!(plan("alpha", true, "dns: web", "kill follower; kill random"), spared);
    assert_eq!(plan("beta", true, "dns: web", "kill leader; skein get pods"), spared);
    assert_eq!(plan("beta", true, "dns: web", "kill leader; start; kill leader"), None);
}

#[test]
fn the_example_is_also_valid_in_the_testbed() {
    Scenario::read(&examples().join("../drills/kill-leader.yaml"), &Site::testbed(None)).unwrap();
}
