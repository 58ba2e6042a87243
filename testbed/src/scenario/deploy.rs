//! Installs a scenario's images and manifests, and checks whether a cluster and its workloads have converged.

use std::time::Duration;

use rand::rngs::StdRng;
use scenario::file::{Image, Scenario};
use scenario::probe::Prober;
use scenario::readiness::{self, Problem, READY_LIMIT, problem_of};
use serde_json::Value;

use super::session::{COMMAND_LIMIT, OnNodes, RunError, Session, json_items, text_at};
use crate::cluster::NodeState;

const PROBER_MANIFEST: &str = include_str!("prober.yaml");
const BUILD_SCRIPT: &str =
    "dir=$(mktemp -d) && tar -xC $dir && skein build -t \"$0\" $dir; code=$?; rm -rf $dir; exit $code";
const BUILD_TIMEOUT: Duration = Duration::from_secs(1800);
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

pub fn install(
    session: &Session,
    scenario: &Scenario,
    with_prober: bool,
    rng: &mut StdRng,
) -> Result<(), RunError> {
    session.cluster.load_busybox()?;

    for (_, image) in &scenario.images {
        match image {
            Image::Archive(path) => {
                session.note(format!("loading {}", path.display()));
                session.cluster.load_image(path)?;
            }
            Image::Build { directory, tag } => {
                session.note(format!("building {tag}"));
                let mut context = tar::Builder::new(Vec::new());
                context.follow_symlinks(false);
                context.append_dir_all(".", directory)?;

                let argv = ["sh", "-c", BUILD_SCRIPT, tag];
                session
                    .cluster
                    .run(&session.api_node()?, &argv, &context.into_inner()?, BUILD_TIMEOUT)?
                    .ok()?;
            }
        }
    }

    if with_prober {
        session.skein(&["apply", "-f", "-"], PROBER_MANIFEST.as_bytes(), COMMAND_LIMIT)?;
    }

    for step in &scenario.setup {
        step.action.execute(session, rng)?;
    }

    Ok(())
}

pub fn wait_until_ready(session: &Session, probers: &[Prober]) -> Result<(), RunError> {
    let advice = "List the image under 'images' in the scenario, or pass --allow-pulls";
    readiness::wait(session, READY_LIMIT, advice, || problems(session, probers))
}

/// The reasons why the cluster has not converged; empty if it has.
pub fn problems(session: &Session, probers: &[Prober]) -> Result<Vec<Problem>, RunError> {
    let nodes = session.nodes_in(&[NodeState::Running]);
    let mut problems = Vec::new();
    for node in &nodes {
        let status = session.json_within(node, &["cluster", "status"], QUERY_TIMEOUT)?;
        problems.extend(
            membership_problems(&status, &nodes)
                .into_iter()
                .map(|problem| Problem::from(format!("{node} reports {problem}"))),
        );
    }

    let node = session.api_node()?;
    if problems.is_empty() {
        let args = ["get", "nodes,deployments,statefulsets,daemonsets,pods", "-A"];
        problems.extend(
            json_items(&session.json_within(&node, &args, QUERY_TIMEOUT)?["items"]).filter_map(problem_of),
        );
    }

    if problems.is_empty() {
        let check = session.cluster.run(&node, &["skein", "net", "check"], b"", COMMAND_LIMIT)?;
        if !check.success() {
            let stdout = check.stdout.trim().replace('\n', "; ");
            problems.push(format!("skein net check: {stdout}{}", check.stderr.trim()).into());
        }
        problems.extend(probers.iter().filter_map(|prober| prober.check(session).err()).map(Problem::from));
    }

    Ok(problems)
}

fn membership_problems(status: &Value, nodes: &[String]) -> Vec<String> {
    let members = || json_items(&status["members"]);
    let unhealthy_members = members().filter(|member| member["state"] != "alive");
    let mut problems: Vec<String> = unhealthy_members
        .map(|member| format!("{} as {}", text_at(member, "/name"), text_at(member, "/state")))
        .collect();

    let missing_nodes = nodes.iter().filter(|node| !members().any(|member| member["name"] == **node));
    problems.extend(missing_nodes.map(|node| format!("no member {node}")));

    if text_at(status, "/leader").is_empty() {
        problems.push("no leader".to_owned());
    }

    let voter_count = json_items(&status["voters"]).count();
    if nodes.len() >= 3 && voter_count < 3 {
        problems.push(format!("only {voter_count} voters"));
    }

    problems
}
