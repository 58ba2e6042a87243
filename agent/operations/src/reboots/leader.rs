//! Drives the [`Planner`] on the leader, and starts a run when the window opens.

use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::clock::comparison::Verdict;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::store::{self, TransactionBuilder};
use agent_members::members::probe::Pings;
use agent_objects::objects::Objects;
use api::members::DRAIN_ANNOTATION;
use api::skein_v1::{RebootOptions, RebootState};
use api::typed::{Node, Pod};
use api::{Object, keys};
use control::obstacles::NodePod;
use jiff::Timestamp;
use raft_store::{Epoch, View};
use tracing::debug;

use super::facts::NodeFacts;
use super::planner::{self, Action, Cordon, Input, Notice, Plan, Planner};
use super::{machine, nodes_in_order, put_record, survey};
use crate::monitor::history;
use crate::reboot_record::{self, Record};

const STEP_INTERVAL: Duration = Duration::from_secs(1);
const WINDOW_INTERVAL: Duration = Duration::from_secs(20);
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// The value of [`DRAIN_ANNOTATION`] that tells a run's drain from an operator's.
const DRAIN_MARK: &str = "reboot";

/// Runs on the leader until the store stops.
pub async fn lead(objects: &Objects, pings: &Pings, epoch: Epoch) {
    let cluster = &*objects.keys.cluster;
    let mut driver =
        Driver { cluster, objects, pings, epoch, planner: Planner::default(), action_failure: None };
    let mut changes = cluster.store.subscribe().key(reboot_record::KEY).key(reboot_record::WINDOW_KEY);

    loop {
        let view = changes.view();
        let record = Record::of(&view);
        if planner::is_window_due(record.as_ref(), opening(&view), clock::verdict() == Verdict::Trusted) {
            driver.start_scheduled_run(&view).await;
        }

        let has_window = reboot_record::window(&view).is_some();
        drop(view);

        if record.is_some_and(|record| record.run.is_running()) {
            Box::pin(driver.step()).await;
            tokio::time::sleep(STEP_INTERVAL).await;
            continue;
        }

        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(WINDOW_INTERVAL), if has_window => {}
        }
    }
}

fn opening(view: &View) -> Option<Timestamp> {
    reboot_record::window(view)?.opening(clock::agreed())
}

struct Driver<'a> {
    cluster: &'a Cluster,
    objects: &'a Objects,
    pings: &'a Pings,
    epoch: Epoch,
    planner: Planner,
    action_failure: Option<String>,
}

impl Driver<'_> {
    async fn start_scheduled_run(&self, view: &View) {
        let options = RebootOptions { if_required: true, ..RebootOptions::default() };
        let run = planner::new_run(
            clock::uuid(),
            None,
            clock::agreed(),
            options,
            nodes_in_order(self.cluster, view),
        );
        let record = Record::new(run, self.cluster.identity.epoch, opening(view));

        self.commit(put_record(view, &record)).await;
    }

    /// Whatever fails is planned again in the next step.
    async fn step(&mut self) {
        let cluster = self.cluster;
        let Some(record) = Record::of(&cluster.store.view()) else { return };
        let Some(current) = record.run.active() else { return };

        // The report must be newer than the record, and the other facts newer than the report, which can be slow.
        let checks_requirement = record.run.options.if_required && current.boot_id.is_none();
        let report = survey::boot_report(cluster, &current.node, &record.run.id, checks_requirement).await;
        let Some(view) = cluster.store.linearizable_view().await else { return };
        if Record::of(&view).as_ref() != Some(&record) {
            return;
        }

        let Ok(mut facts) = survey::facts(cluster, self.pings, &view, vec![current.node.clone()]).await
        else {
            return;
        };
        let input = Input {
            wall: clock::agreed(),
            cluster_epoch: cluster.identity.epoch,
            opening: opening(&view),
            node: facts.pop().map(|facts| NodeFacts { report, ..facts }),
            action_failure: self.action_failure.take(),
        };

        let plan = self.planner.plan(clock::millis(), &record, &input);
        if plan.record != record && !self.commit(self.transaction(&view, &current.node, &plan)).await {
            return;
        }

        self.action_failure = match plan.action {
            Some(Action::Evict(pods)) => self.evict(&view, &pods).await,
            Some(Action::Reboot { boot_id }) => self.send_order(&current.node, boot_id).await,
            None => None,
        };
    }

    fn transaction(&self, view: &View, node_name: &str, plan: &Plan) -> TransactionBuilder {
        let mut transaction = put_record(view, &plan.record);

        // A drill's start also writes to the history, so it and an order cannot overlook each other.
        if let Some(Notice { reason, detail }) = &plan.notice {
            transaction = history::append(transaction, view, reason, node_name, detail);
        }

        let Some(node) = store::get(view, Node::KIND, "", node_name) else { return transaction };
        if let Some(Notice { reason, detail }) = &plan.notice {
            let new_report =
                if plan.record.run.state == RebootState::Failed { Report::warning } else { Report::normal };
            transaction = new_report(Node::KIND, &node, reason, detail).add_to_transaction(
                transaction,
                view,
                self.cluster.name(),
            );
        }

        if let Some(cordon) = plan.cordon {
            let old = node.without_resource_version();
            let mut new = with_cordon(&old, cordon);
            api::managed::system::record(Node::KIND, &old, &mut new, clock::agreed());

            let key = keys::object(Node::KIND, "", node_name);
            transaction =
                transaction.expect_unchanged(&key, view.get(key.as_bytes())).put(&key, new.to_vec());
        }

        transaction
    }

    async fn commit(&self, transaction: TransactionBuilder) -> bool {
        let result = self.cluster.store.transact(transaction.build(), Some(self.epoch)).await;
        result.inspect_err(|error| debug!(%error, "cannot record the progress of a reboot")).is_ok()
    }

    /// Evicts those pods that would be recreated. Returns the first failure.
    async fn evict(&self, view: &View, pods: &[NodePod]) -> Option<String> {
        let pods: Vec<Object> =
            pods.iter().filter_map(|pod| store::get(view, Pod::KIND, &pod.namespace, &pod.name)).collect();
        let obstacles = match self
            .objects
            .replacement_obstacles(view, *self.cluster.network(), &pods, WEBHOOK_TIMEOUT)
            .await
        {
            Ok(obstacles) => obstacles,
            Err(error) => return Some(error.to_string()),
        };

        let mut first_failure = None;
        for pod in &pods {
            let failure = if let Some(obstacle) = obstacles.get(pod.uid()) {
                format!("would not be recreated: {obstacle}")
            } else if let Err(error) = self.objects.evict_for_controller(view, pod).await {
                format!("cannot be evicted: {error}")
            } else {
                continue;
            };
            first_failure.get_or_insert(format!("pod {}/{} {failure}", pod.namespace(), pod.name()));
        }

        first_failure
    }

    /// Returns the node's refusal. After a lost response, its next report tells whether it has accepted.
    async fn send_order(&self, node: &str, boot_id: String) -> Option<String> {
        let cluster = self.cluster;
        let response = if node == cluster.name() {
            machine::reboot(cluster, self.pings, &boot_id).await
        } else {
            let id = cluster.roster.by_name(node)?.node_id();
            cluster.mesh.request(id, Request::Reboot { boot_id }).await.ok()?
        };

        if let Response::Refused(reason) = response { Some(reason) } else { None }
    }
}

/// An operator's drain is left alone, whether it came before the run's or after it.
fn with_cordon(node: &Object, cordon: Cordon) -> Object {
    let mark = node.annotation(DRAIN_ANNOTATION);
    let is_drained = mark.is_some() && Node::of(node).spec().unschedulable();
    let mut node = node.clone();

    match cordon {
        Cordon::Set if !is_drained => {
            node.set_annotation(DRAIN_ANNOTATION, DRAIN_MARK);
            Node::edit(&mut node).spec().unschedulable().set(true);
        }
        Cordon::Restore { was_cordoned } if mark == Some(DRAIN_MARK) => {
            node.edit_meta().annotations().key(DRAIN_ANNOTATION).remove();
            if !was_cordoned {
                Node::edit(&mut node).spec().unschedulable().remove();
            }
        }
        Cordon::Set | Cordon::Restore { .. } => {}
    }

    node
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_run_removes_only_its_own_cordon() {
        let plain =
            Object(json!({"metadata": {"annotations": {"a": "b"}}, "spec": {"podCIDR": "10.42.0.0/24"}}));
        let mut cordoned = plain.clone();
        Node::edit(&mut cordoned).spec().unschedulable().set(true);
        let mut drained = cordoned.clone();
        drained.set_annotation(DRAIN_ANNOTATION, "true");

        for (node, was_cordoned) in [(&plain, false), (&cordoned, true), (&drained, true)] {
            let during = with_cordon(node, Cordon::Set);
            assert!(
                Node::of(&during).spec().unschedulable() && during.annotation(DRAIN_ANNOTATION).is_some()
            );
            assert_eq!(with_cordon(&during, Cordon::Restore { was_cordoned }), *node);
        }

        assert_eq!(with_cordon(&drained, Cordon::Restore { was_cordoned: false }), drained);
    }
}
