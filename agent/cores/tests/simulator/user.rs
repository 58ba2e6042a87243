//! What a user does through any running agent: workloads, joins, drains and rollouts. The objects are written as the API server
//! would store them.

use std::rc::Rc;

use api::duration::rfc3339;
use api::kinds::Kind;
use api::typed::{DaemonSet, Deployment, Job, Namespace, Node, Pod, Service, StatefulSet};
use api::{Object, annotations, defaults};
use jiff::{SignedDuration, Timestamp};
use raft_store::{Compare, Expect, Key, NodeId, Transaction};
use serde_json::{Value, json};

use crate::agent::Agent;
use crate::containers::CONTAINER;
use crate::machine::START_WALL_MS;
use crate::objects::{self, MEMBER_PREFIX, NAMESPACE};
use crate::world::World;

pub const WEB: &str = "web";
pub const DATABASE: &str = "db";
pub const DAEMON: &str = "daemon";
/// Changed by a rollout.
pub const VERSION_LABEL: &str = "version";
const GRACE_SECONDS: i64 = 5;

/// Its request may fail, or end with the agent.
fn through_any_agent(world: &World, action: impl AsyncFnOnce(Rc<Agent>) + 'static) {
    let agents = world.agents();
    if !agents.is_empty() {
        let agent = world.pick(&agents);
        agent.spawn(action(agent.clone()));
    }
}

fn submit(world: &World, transaction: Transaction) {
    through_any_agent(world, async |agent| {
        let _ = agent.transact(transaction, None).await;
    });
}

fn creation(world: &World, kind: &Kind, name: &str, spec: Value) -> Transaction {
    let now = Timestamp::from_millisecond(START_WALL_MS + world.now_ms() as i64).unwrap();
    let mut object = Object(json!({
        "apiVersion": kind.api_version(), "kind": kind.kind, "spec": spec,
        "metadata": {"name": name, "uid": format!("{}-{name}", kind.singular), "creationTimestamp": rfc3339(now)},
    }));

    if kind.namespaced {
        object.set(&["metadata", "namespace"], json!(NAMESPACE));
    }
    if kind.counts_generation {
        object.set(&["metadata", "generation"], json!(1));
    }
    if kind == Node::KIND {
        object.set_label("kubernetes.io/hostname", name);
        object.set(
            &["status", "conditions"],
            json!([{"type": "Ready", "status": "False", "reason": "Joining"}]),
        );
    }
    if kind == Job::KIND {
        object.set_annotation(annotations::FAILOVER_DELAY, "false");
    }
    defaults::apply(kind.type_name, &mut object.0);

    let key = objects::key(kind, name);
    let compares = vec![Compare { key: Key::from(&key), expect: Expect::Absent }];
    Transaction { compares, ..objects::put(&key, object.to_vec()) }
}

fn template(app: &str, restart_policy: &str) -> Value {
    json!({
        "metadata": {"labels": {"app": app, VERSION_LABEL: "0"}},
        "spec": {
            "restartPolicy": restart_policy, "terminationGracePeriodSeconds": GRACE_SECONDS,
            "containers": [{"name": CONTAINER, "image": "app:1"}],
        },
    })
}

/// Stores a member. Its machine is started once that has succeeded.
pub fn join(world: &World, id: NodeId) {
    let name = objects::node_name(id);
    let address = format!("192.0.{}.{}:7443", id.0 / 256, id.0 % 256);
    let member = json!({"name": name, "id": id.0, "address": address, "api_port": 6443});

    let mut transaction = creation(world, Node::KIND, &name, json!({}));
    transaction.ops.extend(objects::put(&format!("{MEMBER_PREFIX}{name}"), member.to_string()).ops);
    submit(world, transaction);
}

pub fn create_namespace(world: &World) {
    submit(world, creation(world, Namespace::KIND, NAMESPACE, json!({})));
}

pub fn create_workloads(world: &World, web_replicas: usize) {
    let spec = |app| json!({"selector": {"matchLabels": {"app": app}}, "template": template(app, "Always")});
    let mut web = spec(WEB);
    web["replicas"] = json!(web_replicas);

    let mut database = spec(DATABASE);
    database["replicas"] = json!(3);
    database["podManagementPolicy"] = json!(world.pick(&["Parallel", "OrderedReady"]));
    let service = json!({"selector": {"app": WEB}, "clusterIP": "10.43.0.10", "ports": [{"port": 80}]});

    submit(world, creation(world, Deployment::KIND, WEB, web));
    submit(world, creation(world, StatefulSet::KIND, DATABASE, database));
    submit(world, creation(world, DaemonSet::KIND, DAEMON, spec(DAEMON)));
    submit(world, creation(world, Service::KIND, WEB, service));
}

/// Half of the Jobs run one fenced pod at a time.
pub fn create_job(world: &World) {
    let name = format!("job{}", world.now_ms());
    let selector = json!({"batch.kubernetes.io/controller-uid": format!("job-{name}")});
    let mut template = template("job", "Never");
    template["metadata"]["labels"] = selector.clone();
    template["metadata"]["labels"]["job-name"] = json!(name);

    let mut spec =
        json!({"selector": {"matchLabels": selector}, "template": template, "backoffLimit": 1_000});
    if world.random(0..2) == 0 {
        spec["completions"] = json!(3);
        spec["parallelism"] = json!(1);
        spec["podReplacementPolicy"] = json!("Failed");
    } else {
        spec["completions"] = json!(8);
        spec["parallelism"] = json!(4);
    }

    submit(world, creation(world, Job::KIND, &name, spec));
}

fn change_spec(world: &World, kind: &Kind, name: &str, change: impl Fn(&mut Value) + 'static) {
    let key = objects::key(kind, name);
    let counts_generation = kind.counts_generation;
    let with_change = move |old: Object| {
        let mut new = old.clone();
        change(&mut new.0["spec"]);
        if new == old {
            return None;
        }

        if counts_generation {
            new.set(&["metadata", "generation"], json!(old.generation() + 1));
        }
        Some(new)
    };

    through_any_agent(world, async move |agent| {
        let _ = agent.update(&key, None, with_change).await;
    });
}

pub fn roll_out(world: &World, kind: &Kind, name: &str) {
    let version = world.now_ms().to_string();
    change_spec(world, kind, name, move |spec| {
        spec["template"]["metadata"]["labels"][VERSION_LABEL] = json!(version)
    });
}

pub fn scale(world: &World, kind: &Kind, name: &str, replicas: u64) {
    change_spec(world, kind, name, move |spec| spec["replicas"] = json!(replicas));
}

pub fn set_cordoned(world: &World, node: NodeId, is_cordoned: bool) {
    change_spec(world, Node::KIND, &objects::node_name(node), move |spec| {
        spec["unschedulable"] = json!(is_cordoned)
    });
}

pub fn drain(world: &World, node: NodeId) {
    set_cordoned(world, node, true);

    through_any_agent(world, async move |agent| {
        let is_evicted = |pod: &&Object| {
            Pod::of(pod).spec().node_name() == objects::node_name(node) && pod.label("app") != Some(DAEMON)
        };

        for pod in objects::list(&agent.store.view(), Pod::KIND).iter().filter(is_evicted) {
            let delete = |stored: Object| {
                let is_wanted = stored.uid() == pod.uid() && !stored.is_deleting();
                is_wanted.then(|| terminating(stored, agent.agreed_time()))
            };
            let _ = agent.update(&objects::key(Pod::KIND, pod.name()), None, delete).await;
        }
    });
}

fn terminating(mut pod: Object, now: Timestamp) -> Object {
    let deadline = now + SignedDuration::from_secs(GRACE_SECONDS);
    pod.set(&["metadata", "deletionTimestamp"], json!(rfc3339(deadline)));
    pod.set(&["metadata", "deletionGracePeriodSeconds"], json!(GRACE_SECONDS));
    pod.set(&["metadata", "generation"], json!(pod.generation() + 1));

    if !Pod::of(&pod).has_ended() {
        control::job_tracking::mark_interrupted(&mut pod, false);
    }
    pod
}
