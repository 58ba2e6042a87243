//! Records events, as shown by `kubectl describe` and `skein events`.
//!
//! A repeated event increments a count. Recording is best effort: an event that cannot be written is dropped.

mod component;

use std::collections::BTreeSet;

use api::kinds::Kind;
use api::typed::Event;
use api::{Object, duration, keys};
use raft_store::View;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};
use tracing::debug;

use crate::clock::{self, spawn};
use crate::cluster::Cluster;
use crate::config::short_timers::Timer;
use crate::store::{Store, TransactError, TransactionBuilder, read_object};

/// The object that an event is about. It may be a custom resource.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Subject {
    pub api_version: String,
    pub kind: String,
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

impl Subject {
    pub fn of(kind: &Kind, object: &Object) -> Subject {
        Subject {
            api_version: kind.api_version(),
            kind: kind.kind.into(),
            namespace: object.namespace().into(),
            name: object.name().into(),
            uid: object.uid().into(),
        }
    }
}

/// An event to record.
#[derive(Debug, Clone)]
pub struct Report {
    involved_object: serde_json::Value,
    namespace: String,
    name: String,
    reason: String,
    message: String,
    warning: bool,
    component: &'static str,
}

impl Report {
    pub fn normal(kind: &Kind, object: &Object, reason: &str, message: &str) -> Report {
        Report::normal_about(&Subject::of(kind, object), reason, message)
    }

    pub fn warning(kind: &Kind, object: &Object, reason: &str, message: &str) -> Report {
        Report::warning_about(&Subject::of(kind, object), reason, message)
    }

    pub fn normal_about(subject: &Subject, reason: &str, message: &str) -> Report {
        Report::new(subject, reason, message, false)
    }

    pub fn warning_about(subject: &Subject, reason: &str, message: &str) -> Report {
        Report::new(subject, reason, message, true)
    }

    fn new(subject: &Subject, reason: &str, message: &str, warning: bool) -> Report {
        let namespace = if subject.namespace.is_empty() { "default" } else { &subject.namespace };
        let involved = json!({
            "kind": subject.kind, "apiVersion": subject.api_version, "namespace": subject.namespace, "name": subject.name, "uid": subject.uid,
        });

        // Identical reports get the same name, so that they are counted as one event.
        let digest = Sha256::digest(format!("{involved}{reason}{message}"));
        let name = format!("{}.{}", subject.name, hex::encode(&digest[..8]));
        Report {
            involved_object: involved,
            namespace: namespace.into(),
            name,
            reason: reason.into(),
            message: message.into(),
            warning,
            component: component::of_agent(&subject.kind, reason),
        }
    }

    /// Attributes it to the scheduler or a controller, instead of this node.
    pub fn by_controller(mut self, kind: &Kind) -> Report {
        self.component = component::of_controller(kind, &self.reason);
        self
    }

    /// Writes it now.
    pub async fn send(self, cluster: &Cluster) {
        self.write(&cluster.store, cluster.name()).await;
    }

    /// Writes it in the background.
    pub fn send_in_background(self, cluster: &Cluster) {
        let store = cluster.store.clone();
        let source = cluster.name().to_owned();
        spawn(async move { self.write(&store, &source).await });
    }

    /// Writes several events in one transaction, or one by one if that conflicts.
    pub async fn send_all(reports: Vec<Report>, cluster: &Cluster) {
        let mut names = BTreeSet::new();
        let (distinct_reports, duplicates): (Vec<Report>, Vec<Report>) = reports
            .into_iter()
            .partition(|report| names.insert((report.namespace.clone(), report.name.clone())));

        let view = cluster.store.view();
        let plan = distinct_reports.iter().fold(TransactionBuilder::new(), |plan, report| {
            report.add_to_transaction(plan, &view, cluster.name())
        });
        let conflicting_reports = match cluster.store.transact(plan.build(), None).await {
            Ok(_) => Vec::new(),
            Err(TransactError::CompareFailed { .. }) => distinct_reports,
            Err(error) => {
                debug!(count = distinct_reports.len(), %error, "cannot record events");
                Vec::new()
            }
        };

        for report in conflicting_reports.into_iter().chain(duplicates) {
            report.send(cluster).await;
        }
    }

    async fn write(self, store: &Store, source: &str) {
        let plan = self.add_to_transaction(TransactionBuilder::new(), &store.view(), source);
        if let Err(error) = store.transact(plan.build(), None).await {
            debug!(namespace = self.namespace, name = self.name, reason = self.reason, %error, "cannot record an event");
        }
    }

    /// Whether both are counted in one Event, which a transaction can write only once.
    pub fn is_same(&self, other: &Report) -> bool {
        self.namespace == other.namespace && self.name == other.name
    }

    /// Makes it part of another write. `source` is the name of this node.
    pub fn add_to_transaction(
        &self,
        plan: TransactionBuilder,
        view: &View,
        source: &str,
    ) -> TransactionBuilder {
        let key = keys::object(Event::KIND, &self.namespace, &self.name);
        let now = duration::rfc3339(clock::agreed());

        let existing_entry = view.get(key.as_bytes());
        let (mut event, plan) = match existing_entry
            .and_then(|entry| read_object(entry).map(|event| (event, entry.mod_revision())))
        {
            Some((event, revision)) => {
                (event.without_resource_version(), plan.expect_revision(&key, revision.0))
            }
            None => (self.new_event(&now, source), plan.expect_absent(&key)),
        };

        let count = Event::of(&event).count() + 1;
        Event::edit(&mut event).count().set(count);
        Event::edit(&mut event).last_timestamp().set(&now);

        plan.put_with_ttl(&key, event.to_vec(), Timer::EventLifetime.get())
    }

    fn new_event(&self, now: &str, source: &str) -> Object {
        Object(json!({
            "apiVersion": "v1", "kind": "Event",
            "metadata": {"name": self.name, "namespace": self.namespace, "uid": clock::uuid(), "creationTimestamp": now},
            "involvedObject": self.involved_object, "reason": self.reason, "message": self.message,
            "type": if self.warning { "Warning" } else { "Normal" },
            "source": {"component": self.component, "host": source}, "firstTimestamp": now, "count": 0,
            "reportingComponent": api::selector::OWN_REPORTER, "reportingInstance": source,
        }))
    }
}
