//! A cluster in memory, which fails a test that reads beyond the caller's rights.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use api::balancer::Range;
use api::kinds::custom::Names;
use api::skein_v1::{DeliveryFailure, Diagnosis, Health, RootCause, diagnosed_kinds};
use api::typed::{Event, Namespace, Secret};
use api::{Kind, Object, keys};
use control::health;
use ingress::Outcomes;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::{Certificate, ClusterFacts, Direction, Peer, Port, Separation, Source, Summary};

/// 2027-01-15T08:00:00Z.
pub const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);
pub const AN_HOUR_AGO: &str = "2027-01-15T07:00:00Z";
pub const JUST_NOW: &str = "2027-01-15T07:59:58Z";

pub struct Cluster {
    objects: BTreeMap<String, Object>,
    /// The caller's right to read a kind in a namespace.
    pub may_read: fn(&Kind, &str) -> bool,
    pub listeners: Vec<&'static str>,
    /// A node that two machines have run as.
    pub duplicated_node: Option<&'static str>,
    pub separation: Option<Separation>,
    /// Whether the policy `guard` blocks a connection.
    pub is_blocked: fn(Direction, Peer<'_>) -> bool,
    /// The number of objects that were decoded.
    pub reads: Cell<usize>,
    kinds: Vec<&'static Kind>,
    /// `Some` without a quorum.
    pub unreachable_nodes: Option<Vec<String>>,
    pub facts: fn() -> ClusterFacts,
    pub may_read_cluster: bool,
    pub may_quote_output: bool,
    /// That of every Secret.
    pub certificate: Option<Arc<Certificate>>,
    pub outcomes: Vec<Outcomes>,
    pub has_moved_to_another_subnet: bool,
}

/// Parses `KIND/NAME`, which is in namespace `shop`, or `KIND/NAMESPACE/NAME`.
fn parse(title: &str) -> (&'static Kind, &str, &str) {
    let (kind, name) = title.split_once('/').unwrap();
    let gateway_kinds = api::gateway::Resource::ALL.map(api::gateway::Resource::kind);
    let mut known = diagnosed_kinds().into_iter().chain(gateway_kinds).chain([database_kind()]);
    let kind = known.find(|known| known.kind == kind).or_else(|| Kind::by_name(kind)).unwrap();

    let (namespace, name) = name.split_once('/').unwrap_or(("shop", name));
    (kind, if kind.namespaced { namespace } else { "" }, name)
}

fn database_kind() -> &'static Kind {
    let names = Names {
        group: "example.org".into(),
        version: "v1".into(),
        kind: "Database".into(),
        plural: "databases".into(),
        namespaced: true,
        ..Names::default()
    };
    names.intern()
}

pub fn seconds_ago(seconds: i64) -> String {
    Timestamp::from_second(NOW.as_second() - seconds).unwrap().to_string()
}

pub fn condition(name: &str, status: &str, reason: &str, message: &str) -> Value {
    json!({"type": name, "status": status, "reason": reason, "message": message})
}

pub fn owned_by(kind: &str, name: &str) -> Value {
    json!([{"kind": kind, "name": name, "uid": format!("{kind}/{name}"), "controller": true}])
}

/// The status of a container that waits.
pub fn waiting(reason: &str, message: &str) -> Value {
    json!({"state": {"waiting": {"reason": reason, "message": message}}})
}

/// The status of a container that waits for its restart.
pub fn crashed(reason: &str, code: i32, message: &str) -> Value {
    let exit = json!({"reason": reason, "exitCode": code, "message": message, "startedAt": JUST_NOW, "finishedAt": JUST_NOW});
    json!({"restartCount": 3, "state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": exit}})
}

pub fn running(since: &str) -> Value {
    json!({"state": {"running": {"startedAt": since}}})
}

impl Cluster {
    /// Two nodes, and an Ingress, a Service and a Deployment named `web`, whose pod `web-1` runs on `host1`.
    pub fn site() -> Cluster {
        let mut cluster = Cluster {
            objects: BTreeMap::new(),
            may_read: |_, _| true,
            listeners: vec!["0.0.0.0:8080"],
            duplicated_node: None,
            separation: None,
            is_blocked: |_, _| false,
            reads: Cell::new(0),
            kinds: Vec::new(),
            unreachable_nodes: None,
            facts: ClusterFacts::default,
            may_read_cluster: true,
            may_quote_output: true,
            certificate: None,
            outcomes: Vec::new(),
            has_moved_to_another_subnet: false,
        };

        let ready = json!([condition("Ready", "True", "", "")]);
        cluster.add("Namespace/shop", json!({}));
        cluster.add("Node/host1", json!({"status": {"conditions": ready}}));
        cluster.add("Node/host2", json!({"status": {"conditions": ready}}));
        cluster.add(
            "StorageClass/local-path",
            json!({"provisioner": "skein.dev/local-path", "volumeBindingMode": "WaitForFirstConsumer"}),
        );

        let labels = json!({"app": "web"});
        let counts = json!({"replicas": 1, "updatedReplicas": 1, "readyReplicas": 1});
        let template = json!({"metadata": {"labels": labels}});
        cluster
            .add("Deployment/web", json!({"spec": {"replicas": 1, "template": template}, "status": counts}));
        cluster
            .add("ReplicaSet/web-a", json!({"metadata": {"ownerReferences": owned_by("Deployment", "web")}}));

        let container =
            json!({"name": "c", "image": "web:1", "ports": [{"name": "web", "containerPort": 8080}]});
        let status = json!({"name": "c", "ready": true, "state": running(AN_HOUR_AGO)["state"]});
        cluster.add(
            "Pod/web-1",
            json!({
                "metadata": {"labels": labels, "ownerReferences": owned_by("ReplicaSet", "web-a")},
                "spec": {"nodeName": "host1", "containers": [container]},
                "status": {
                    "phase": "Running", "podIP": "10.42.0.5", "startTime": AN_HOUR_AGO,
                    "conditions": ready, "containerStatuses": [status],
                },
            }),
        );

        cluster.add(
            "Service/web",
            json!({"spec": {"selector": labels, "ports": [{"port": 80, "targetPort": 8080}]}}),
        );
        let endpoint = json!({"addresses": ["10.42.0.5"], "conditions": {"ready": true}, "targetRef": {"name": "web-1"}});
        cluster.add(
            "EndpointSlice/web-x",
            json!({
                "metadata": {"labels": {"kubernetes.io/service-name": "web"}},
                "ports": [{"name": "", "port": 8080}], "endpoints": [endpoint],
            }),
        );

        let path = json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}});
        cluster.add(
            "Ingress/web",
            json!({
                "metadata": {"annotations": {control::ingresses::SERVED: "true"}},
                "spec": {"rules": [{"host": "web.test", "http": {"paths": [path]}}]},
            }),
        );

        cluster
    }

    /// The title is also the object's UID.
    pub fn add(&mut self, title: &str, fields: Value) {
        let (kind, namespace, name) = parse(title);
        let mut object = Object(fields);
        for (field, value) in
            [("name", name), ("namespace", namespace), ("uid", title), ("creationTimestamp", AN_HOUR_AGO)]
        {
            object.set(&["metadata", field], json!(value));
        }

        let object = object.with_resource_version(self.objects.len() as u64);
        if !self.kinds.contains(&kind) {
            self.kinds.push(kind);
        }
        self.objects.insert(keys::object(kind, namespace, name), object);
    }

    pub fn remove(&mut self, title: &str) {
        let (kind, namespace, name) = parse(title);
        self.objects.remove(&keys::object(kind, namespace, name)).unwrap();
    }

    pub fn object(&mut self, title: &str) -> &mut Object {
        let (kind, namespace, name) = parse(title);
        self.objects.get_mut(&keys::object(kind, namespace, name)).unwrap()
    }

    /// Sets a field by its path, whose parts are separated by dots.
    pub fn set(&mut self, title: &str, path: &str, value: Value) {
        let mut field = &mut self.object(title).0;
        for part in path.split('.') {
            field = match part.parse::<usize>() {
                Ok(index) => &mut field[index],
                Err(_) => &mut field[part],
            };
        }

        *field = value;
    }

    pub fn warn(&mut self, title: &str, reason: &str, message: &str) {
        let (_, _, name) = parse(title);
        let event = json!({
            "involvedObject": {"uid": title}, "type": "Warning", "reason": reason, "message": message, "lastTimestamp": JUST_NOW,
        });
        self.add(&format!("Event/{name}.{}", self.objects.len()), event);
    }

    /// Adds a warning that was recorded `count` times, between these numbers of seconds ago.
    pub fn repeat_warning(&mut self, title: &str, reason: &str, count: u32, (first, last): (i64, i64)) {
        let (kind, _, name) = parse(title);
        let event = json!({
            "involvedObject": {"uid": title, "kind": kind.kind, "name": name}, "type": "Warning", "reason": reason,
            "message": "the details", "count": count, "firstTimestamp": seconds_ago(first), "lastTimestamp": seconds_ago(last),
        });
        self.add(&format!("Event/{name}.{}", self.objects.len()), event);
    }

    /// Gives the container of `web-1` this status, and makes the pod unready.
    pub fn break_pod(&mut self, mut status: Value) {
        status["name"] = json!("c");
        self.set("Pod/web-1", "status.containerStatuses", json!([status]));
        self.set("Pod/web-1", "status.conditions", json!([condition("Ready", "False", "", "")]));
        self.set("Deployment/web", "status.readyReplicas", json!(0));
        self.set("EndpointSlice/web-x", "endpoints", json!([]));
    }

    /// Leaves `web-1` without a node, with the scheduler's message.
    pub fn unschedule(&mut self, message: &str) {
        self.break_pod(json!({}));
        self.set("Pod/web-1", "spec.nodeName", Value::Null);

        let verdict = condition(
            "PodScheduled",
            "False",
            "Unschedulable",
            &format!("0/2 nodes are available: {message}"),
        );
        self.set("Pod/web-1", "status", json!({"phase": "Pending", "conditions": [verdict]}));
    }

    /// Mounts the claim `data` in `web-1`.
    pub fn mount_claim(&mut self) {
        self.set(
            "Pod/web-1",
            "spec.volumes",
            json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]),
        );
    }

    /// Mounts a claim whose data is on this node.
    pub fn mount_volume_on(&mut self, node: &str) {
        self.mount_claim();
        self.add(
            "PersistentVolumeClaim/data",
            json!({"spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}}),
        );

        let rule = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
        let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}});
        self.add("PersistentVolume/pv", json!({"spec": {"nodeAffinity": affinity}}));
    }

    pub fn set_node_health(&mut self, name: &str, state: health::Health) {
        let node = self.object(&format!("Node/{name}"));
        *node = health::with_health(node, state, NOW);
    }

    pub fn kill_node(&mut self, name: &str) {
        self.set_node_health(name, health::Health::Dead);
    }

    pub fn diagnose(&self, title: &str) -> Diagnosis {
        let (kind, namespace, name) = parse(title);
        crate::of_object(self, NOW, kind, namespace, name).unwrap()
    }

    /// Checks an object's health and the reason of its first cause, whose message or remedy must have a text.
    #[track_caller]
    pub fn expect(&self, title: &str, health: Health, reason: &str, text: &str) -> RootCause {
        expect(self.diagnose(title), health, reason, text)
    }

    /// Checks that the Deployment fails, and the Ingress for the same cause.
    #[track_caller]
    pub fn expect_outage(&self, reason: &str, text: &str) -> RootCause {
        let cause = self.expect("Deployment/web", Health::Failing, reason, text);
        let of_ingress = self.expect("Ingress/web", Health::Failing, reason, text);

        assert_eq!((&of_ingress.message, of_ingress.chain.last()), (&cause.message, cause.chain.last()));
        of_ingress
    }

    /// Each as `KIND/NAME REASON`.
    pub fn problems(&self) -> Vec<String> {
        let list = crate::problems(self, NOW, None).problems.into_iter();
        list.map(|entry| format!("{}/{} {}", entry.object.kind, entry.object.name, entry.causes[0].reason))
            .collect()
    }

    fn stored(&self, kind: &Kind, namespace: &str, name_prefix: &str) -> Vec<&Object> {
        assert!(
            kind == Namespace::KIND || (self.may_read)(kind, namespace),
            "{} in {namespace:?} was listed",
            kind.plural
        );

        let prefix = keys::object(kind, namespace, name_prefix);
        let entries = self.objects.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&prefix));
        entries.map(|(_, object)| object).collect()
    }
}

#[track_caller]
pub fn expect(diagnosis: Diagnosis, health: Health, reason: &str, text: &str) -> RootCause {
    let cause = diagnosis.causes.first().cloned().unwrap_or_default();
    let has_text = cause.message.contains(text) || cause.remedy.contains(text);

    assert!(diagnosis.health == health && cause.reason == reason && has_text, "{diagnosis:#?}");
    cause
}

/// Each link as `KIND/NAME`, with a `!` if it cannot be read.
pub fn chain(cause: &RootCause) -> String {
    let links = cause.chain.iter();
    let links = links.map(|link| {
        format!("{}/{}{}", link.object.kind, link.object.name, if link.readable { "" } else { "!" })
    });
    links.collect::<Vec<_>>().join(" ")
}

impl Source for Cluster {
    fn allows(&self, _: &str, kind: &Kind, namespace: &str, _: &str) -> bool {
        (self.may_read)(kind, namespace)
    }

    fn allows_cluster(&self, _: &str) -> bool {
        self.may_read_cluster
    }

    fn may_quote_output(&self) -> bool {
        self.may_quote_output
    }

    fn unreachable_nodes(&self) -> Option<&[String]> {
        self.unreachable_nodes.as_deref()
    }

    fn cluster(&self) -> ClusterFacts {
        assert!(self.may_read_cluster, "the cluster's status was read");
        (self.facts)()
    }

    fn removed_images(&self) -> std::collections::BTreeMap<String, String> {
        [("docker.io/library/removed:1".into(), "0123456789ab".into())].into()
    }

    fn changed_during_backup(&self) -> Vec<String> {
        Vec::new()
    }

    fn failing_receivers(&self) -> Vec<(String, DeliveryFailure)> {
        assert!(self.may_read_cluster, "the receivers were read");
        Vec::new()
    }

    fn kinds(&self, namespace: &str) -> Vec<&'static Kind> {
        self.kinds.iter().copied().filter(|kind| kind.namespaced != namespace.is_empty()).collect()
    }

    fn warning_events(&self, namespace: &str) -> Vec<Object> {
        self.list(Event::KIND, namespace, "")
    }

    fn certificate(&self, namespace: &str, secret: &str) -> Option<Arc<Certificate>> {
        self.exists(Secret::KIND, namespace, secret).then(|| self.certificate.clone())?
    }

    fn proxy_outcomes(&self, _: &Object) -> Vec<Outcomes> {
        self.outcomes.clone()
    }

    fn is_outside_node_networks(&self, _: &Range) -> bool {
        self.has_moved_to_another_subnet
    }

    fn exists(&self, kind: &Kind, namespace: &str, name: &str) -> bool {
        assert!((self.may_read)(kind, namespace), "{} {name} was looked up", kind.kind);
        self.objects.contains_key(&keys::object(kind, namespace, name))
    }

    fn get(&self, kind: &Kind, namespace: &str, name: &str) -> Option<Object> {
        assert!(kind != Secret::KIND && (self.may_read)(kind, namespace), "{} {name} was read", kind.kind);
        self.reads.set(self.reads.get() + 1);
        self.objects.get(&keys::object(kind, namespace, name)).cloned()
    }

    fn list(&self, kind: &Kind, namespace: &str, name_prefix: &str) -> Vec<Object> {
        let objects = self.stored(kind, namespace, name_prefix);
        self.reads.set(self.reads.get() + objects.len());
        objects.into_iter().cloned().collect()
    }

    fn summaries(&self, kind: &Kind, namespace: &str) -> Vec<Arc<Summary>> {
        self.stored(kind, namespace, "")
            .into_iter()
            .map(|object| Arc::new(Summary::of(kind, object)))
            .collect()
    }

    fn duplicates(&self, node: &Object) -> Option<String> {
        (self.duplicated_node == Some(node.name())).then(|| "one and another".into())
    }

    fn listeners(&self, _: &Object) -> Option<Vec<SocketAddr>> {
        Some(self.listeners.iter().map(|address| address.parse().unwrap()).collect())
    }

    fn separation(&self, _: &Object, _: &Object, _: &[Ipv4Addr]) -> Option<Separation> {
        self.separation.clone()
    }

    fn blocking_policies(
        &self,
        _: &Object,
        direction: Direction,
        peer: Peer<'_>,
        _: Port<'_>,
    ) -> Vec<String> {
        Vec::from_iter((self.is_blocked)(direction, peer).then(|| "guard".into()))
    }
}
