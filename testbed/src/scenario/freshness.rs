//! Changes a Service's endpoints and a network policy, and records which Ready nodes follow.
//!
//! Every request goes from outside to a node's port, and from there to that node's own witness pod. The result
//! therefore depends only on the node's rules, and not on the links between nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use scenario::probe::Probe;
use scenario::session::is_ready;
use serde_json::{Value, json};

use super::checks::Change;
use super::session::{COMMAND_LIMIT, OnNodes, RunError, Session, json_items, text_at};
use crate::clock;

const WITNESS_MANIFEST: &str = include_str!("freshness.yaml");
pub const NAMESPACE: &str = "testbed-freshness";
/// The settings rotate. With only two, a node that has missed two changes would look current.
const SETTING_COUNT: u16 = 3;
/// The first of the witness's ports that the Service's `endpoint` port leads to in turn.
const FIRST_TARGET_PORT: u16 = 8080;
/// The first of the witness's ports that the policy allows in turn. Each has a fixed node port.
const FIRST_GATE_PORT: u16 = 9080;
/// How long a node may be both Ready and out of date.
const STALE_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const MIN_DENIAL_TIMEOUT: Duration = Duration::from_millis(300);

pub struct Freshness {
    /// By the name of the Service's port.
    node_ports: BTreeMap<String, u16>,
    setting: AtomicU16,
}

impl Freshness {
    pub fn install(session: &Session) -> Result<Freshness, RunError> {
        session.skein(&["apply", "-f", "-"], WITNESS_MANIFEST.as_bytes(), COMMAND_LIMIT)?;
        apply(session, &[service(0), policy("witness", [FIRST_GATE_PORT])])?;

        let service = session.json(&session.api_node()?, &["get", "service", "witness", "-n", NAMESPACE])?;
        let node_port = |port: &Value| {
            let number = u16::try_from(port["nodePort"].as_u64()?).ok()?;
            Some((text_at(port, "/name").to_owned(), number))
        };
        let node_ports = json_items(&service["spec"]["ports"]).filter_map(node_port).collect();

        Ok(Freshness { node_ports, setting: AtomicU16::new(0) })
    }

    /// Makes the next change, and waits until each node either serves it or is not Ready.
    pub fn make_change(&self, session: &Session) -> Result<Change, RunError> {
        let setting = (self.setting.load(Ordering::Relaxed) + 1) % SETTING_COUNT;
        self.setting.store(setting, Ordering::Relaxed);

        let objects = [service(setting), policy("witness", [FIRST_GATE_PORT + setting])];
        session
            .wait("a change of endpoints and policy", COMMAND_LIMIT, || apply(session, &objects).map(Ok))?;

        let mut change = Change { at_ms: session.now_ms(), ..Change::default() };
        let wait_result = session.wait("every Ready node to serve the change", STALE_TIMEOUT, || {
            self.observe(session, setting, &mut change)?;
            Ok(if change.stale.is_empty() { Ok(()) } else { Err(String::new()) })
        });
        change.took_ms = session.now_ms() - change.at_ms;

        match wait_result {
            Err(error) if change.stale.is_empty() || session.is_interrupted() => Err(error),
            _ => {
                session.note(change.to_string());
                Ok(change)
            }
        }
    }

    /// Sends requests through the Ready nodes that have not served the change yet.
    fn observe(&self, session: &Session, setting: u16, change: &mut Change) -> Result<(), RunError> {
        let nodes = session.json(&session.api_node()?, &["get", "nodes"])?;
        let ready_nodes = json_items(&nodes["items"]).filter(|node| is_ready(node));
        let ready_nodes: BTreeSet<String> =
            ready_nodes.map(|node| text_at(node, "/metadata/name").to_owned()).collect();

        let results: Vec<(String, Vec<String>)> = clock::threads(|scope| {
            let threads: Vec<_> = ready_nodes
                .difference(&change.current)
                .map(|node| scope.spawn(move || (node.clone(), self.problems(session, node, setting))))
                .collect();
            let thread_results = threads.into_iter().map(|thread| thread.join());
            thread_results
                .map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
                .collect()
        });

        change.stale.clear();
        for (node, problems) in results {
            if problems.is_empty() {
                change.current.insert(node);
            } else {
                change.stale.insert(node, problems.join("; "));
            }
        }
        Ok(())
    }

    fn problems(&self, session: &Session, node: &str, setting: u16) -> Vec<String> {
        let get = |name: &str, timeout: Duration| {
            let port = self.node_ports.get(name).ok_or(format!("the Service has no node port for {name}"))?;
            Probe::http(name, node, *port, "/", timeout).attempt(session, "")
        };
        let mut problems = Vec::new();

        let target = (FIRST_TARGET_PORT + setting).to_string();
        match get("endpoint", REQUEST_TIMEOUT) {
            Ok(reached_port) if reached_port.trim() == target => {}
            Ok(reached_port) => problems
                .push(format!("its Service leads to port {} instead of {target}", reached_port.trim())),
            Err(error) => problems.push(format!("its Service fails: {error}")),
        }

        let started_at = clock::now();
        if let Err(error) = get(&gate(setting), REQUEST_TIMEOUT) {
            problems.push(format!("a request that the policy allows fails: {error}"));
        }

        // A denial is a timeout, which means something only if an allowed request is much faster.
        let denial_timeout = (started_at.elapsed() * 3).clamp(MIN_DENIAL_TIMEOUT, REQUEST_TIMEOUT);
        let previous_setting = (setting + SETTING_COUNT - 1) % SETTING_COUNT;
        if get(&gate(previous_setting), denial_timeout).is_ok() {
            problems.push("a request that the policy denies gets through".to_owned());
        }
        problems
    }
}

/// Adds a second policy, so that every node keeps allowing what the next change denies.
pub fn open_all_gates(session: &Session) -> Result<(), RunError> {
    apply(session, &[policy("sabotage", FIRST_GATE_PORT..FIRST_GATE_PORT + SETTING_COUNT)])
}

fn apply(session: &Session, objects: &[Value]) -> Result<(), RunError> {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    session.skein(&["apply", "-f", "-"], list.to_string().as_bytes(), COMMAND_LIMIT).map(drop)
}

fn gate(setting: u16) -> String {
    format!("gate-{setting}")
}

fn service(setting: u16) -> Value {
    let mut ports = vec![json!({"name": "endpoint", "port": 80, "targetPort": FIRST_TARGET_PORT + setting})];
    ports.extend((0..SETTING_COUNT).map(|each| json!({"name": gate(each), "port": FIRST_GATE_PORT + each})));

    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "witness", "namespace": NAMESPACE},
        "spec": {"type": "NodePort", "externalTrafficPolicy": "Local", "selector": {"app": "witness"}, "ports": ports},
    })
}

/// Allows these gates and all targets, so that old endpoints and an old policy show separately.
fn policy(name: &str, gates: impl IntoIterator<Item = u16>) -> Value {
    let allowed_ports = (FIRST_TARGET_PORT..FIRST_TARGET_PORT + SETTING_COUNT).chain(gates);
    let ports: Vec<Value> = allowed_ports.map(|port| json!({"port": port})).collect();

    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": name, "namespace": NAMESPACE},
        "spec": {"podSelector": {}, "ingress": [{"ports": ports}]},
    })
}
