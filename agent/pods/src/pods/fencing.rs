//! Drives [`Leases`]: reads the store, passes deadlines to the guard, and publishes the node's fencing
//! record.
//!
//! `control::fencing` decides which pods are fenced and for how long.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::store::TransactionBuilder;
use agent_cores::timing;
use api::typed::Pod;
use control::fencing::{self, Leases, Record, RecordUpdate};
use futures_util::future::select_ok;
use raft_store::{NodeId, View};
use runtime::Runtime;
use runtime::ids::PodUid;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{info, warn};

/// How many members are asked at once to relay a read.
const MAX_RELAYS: usize = 4;

/// What the fencing driver shares with the rest of the agent.
#[derive(Default)]
pub struct Fencing {
    pub state: watch::Sender<FencingState>,
    /// Set when the agent is about to stop.
    pub is_stopping: watch::Sender<bool>,
}

#[derive(Default)]
pub struct FencingState {
    /// The UIDs of the exclusive pods that may start.
    pub admitted: BTreeSet<String>,
    /// How often each pod has been thawed, by UID.
    pub thaws: BTreeMap<String, u32>,
    /// The agent is stopping, and no pod has a lease any more.
    pub is_disarmed: bool,
}

/// Gives up all leases, so that the pods keep running while the agent is stopped. Without a quorum this fails, and the guard freezes them.
pub async fn disarm(fencing: &Fencing) {
    fencing.is_stopping.send_replace(true);
    let mut state = fencing.state.subscribe();
    if timeout(timing::DISARM_TIMEOUT, state.wait_for(|state| state.is_disarmed)).await.is_err() {
        warn!(
            "could not disarm fencing: fenced pods will be frozen until the agent is back and reaches a quorum"
        );
    }
}

/// Runs until the process ends.
pub async fn run(cluster: Arc<Cluster>, runtime: Arc<Runtime>, fencing: Arc<Fencing>) {
    let deadlines = runtime.deadlines().into_iter().map(|(uid, deadline)| (uid.to_string(), deadline));
    let leases = Leases::new(cluster.name(), deadlines.collect());

    let mut changes = cluster.store.subscribe().kinds(&[Pod::KIND]).kinds(&fencing::INPUTS).membership();
    let mut stopping = fencing.is_stopping.subscribe();
    let mut driver = Driver { cluster, runtime, fencing, leases, guard_error: None, next_relay: 0 };
    let mut renewal_due_ms = 0;

    loop {
        let view = changes.view();
        let is_stopping = *stopping.borrow_and_update();
        let can_guard =
            !is_stopping && view.members().voters.len() >= fencing::MIN_VOTERS && driver.runtime.can_freeze();

        // While the guard fails, the record stays outdated; that is retried at the interval.
        let is_outdated = driver.leases.is_outdated(&view, can_guard) && driver.guard_error.is_none();
        drop(view);

        let is_due = clock::millis() >= renewal_due_ms
            && (!driver.leases.deadlines().is_empty() || driver.guard_error.is_some());
        if is_outdated || is_due || (is_stopping && driver.leases.is_armed()) {
            renewal_due_ms = clock::millis() + timing::LEASE_RENEWAL.as_millis() as u64;
            driver.renew(can_guard).await;
        }

        driver.publish_state(is_stopping);

        // A slow renewal has used up the interval before the next one.
        let has_leases = !driver.leases.deadlines().is_empty();
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            _ = stopping.changed() => {}
            () = sleep_until(renewal_due_ms), if has_leases => {}
            () = clock::tick(timing::LEASE_RENEWAL), if !has_leases => {}
        }
    }
}

/// `time` is in milliseconds of the clock.
async fn sleep_until(time: u64) {
    tokio::time::sleep(Duration::from_millis(time.saturating_sub(clock::millis()))).await;
}

struct Driver {
    cluster: Arc<Cluster>,
    runtime: Arc<Runtime>,
    fencing: Arc<Fencing>,
    leases: Leases,
    /// Why the guard could not be started the last time.
    guard_error: Option<String>,
    next_relay: usize,
}

impl Driver {
    /// The node's own read can also change its record, but needs the leader and the local disk. While that
    /// read is pending, other nodes keep the existing leases alive.
    async fn renew(&mut self, can_guard: bool) {
        let started_ms = clock::millis();
        let store = self.cluster.store.clone();
        let mut own_read = pin!(timeout(timing::LEASE_OWN_READ, store.durable_view()));
        let mut relay_due_ms = started_ms + timing::LEASE_RELAY_DELAY.as_millis() as u64;

        let view = loop {
            let relayed_read = async {
                sleep_until(relay_due_ms).await;
                let relay_started_ms = clock::millis();
                (relay_started_ms, self.read_through_relays().await)
            };
            let (relay_started_ms, record) = tokio::select! {
                biased;
                view = &mut own_read => break view,
                relayed = relayed_read => relayed,
            };

            if let Some(record) = record {
                self.leases.renew_relayed(relay_started_ms, &record);
            }
            // Also without a renewal: a guard that was killed is started again.
            let _ = self.update_guard().await;
            relay_due_ms = relay_started_ms + timing::LEASE_RENEWAL.as_millis() as u64;
        };

        if let Ok(Some(view)) = view {
            self.renew_from(started_ms, &view, can_guard).await;
        }
    }

    async fn renew_from(&mut self, started_ms: u64, view: &View, can_guard: bool) {
        let mut update = self.leases.renew(started_ms, view, can_guard);
        let error = self.update_guard().await.err().map(|error| error.to_string());
        if let Some(error) = &error {
            if self.guard_error.as_ref() != Some(error) {
                warn!(%error, "cannot start the fencing guard: this node's fenced pods will not be replaced automatically");
            }

            // Without a guard, the record must not promise that this node freezes its pods.
            update = self.leases.renew(started_ms, view, false);
            let _ = self.update_guard().await;
        }
        self.guard_error = error;

        if let Some(RecordUpdate { key, revision, node }) = update {
            let write = TransactionBuilder::new().expect_revision(&key, revision.0).put(&key, node.to_vec());
            let store = self.cluster.store.clone();
            let write_task = clock::spawn(async move { store.transact(write.build(), None).await });

            // A slow write must not delay the next renewal. Whatever its outcome, a later read shows it.
            let _ = timeout(timing::LEASE_RENEWAL, write_task).await;
        }
    }

    /// Asks other members to do the read, for a node that has lost its link to the leader, or whose disk is behind.
    async fn read_through_relays(&mut self) -> Option<Record> {
        let cluster = &self.cluster;
        let mut members: Vec<NodeId> = cluster.roster.all().iter().map(|member| member.node_id()).collect();
        members.retain(|member| *member != cluster.me());

        if members.is_empty() || !self.leases.is_armed() {
            return None;
        }

        self.next_relay = (self.next_relay + MAX_RELAYS) % members.len();
        members.rotate_left(self.next_relay);

        let requests = members.into_iter().take(MAX_RELAYS).map(|member| {
            Box::pin(async move {
                match cluster
                    .mesh
                    .request_with_timeout(member, Request::ConfirmLeases, timing::LEASE_READ)
                    .await
                {
                    Ok(Response::Leases(record)) => Ok(Record::parse(&record)),
                    _ => Err(()),
                }
            })
        });

        select_ok(requests).await.ok().map(|(record, _)| record)
    }

    /// Hands the deadlines to the guard, and counts the pods that this thaws.
    async fn update_guard(&mut self) -> std::io::Result<()> {
        let runtime = &self.runtime;
        let local_uids: BTreeSet<String> =
            runtime.pods().await.iter().map(|pod| pod.spec.uid.to_string()).collect();
        self.leases.prune_deadlines(|uid| local_uids.contains(uid));

        let old_deadlines = runtime.deadlines();
        if old_deadlines.is_empty() && self.leases.deadlines().is_empty() {
            return Ok(());
        }

        let deadlines = self.leases.deadlines().iter();
        let deadlines: BTreeMap<PodUid, u64> = deadlines
            .filter_map(|(uid, deadline)| Some((PodUid::new(uid.as_str()).ok()?, *deadline)))
            .collect();

        let now = clock::millis();
        // Announced before the guard acts, so that no pod task sees a thawed pod with its old probe results.
        self.fencing.state.send_if_modified(|state| {
            state.thaws.retain(|uid, _| local_uids.contains(uid));
            let thawed_pods = old_deadlines
                .iter()
                .filter(|(uid, old)| **old <= now && deadlines.get(uid).is_none_or(|new| *new > now));
            for (uid, _) in thawed_pods.filter(|(uid, _)| local_uids.contains(uid.as_str())) {
                info!(pod = %uid, "lease renewed: thawing the pod");
                *state.thaws.entry(uid.to_string()).or_default() += 1;
            }

            // The pod tasks are woken below, once the guard has acted.
            false
        });

        let is_thawing = old_deadlines.values().any(|deadline| *deadline <= now);
        let result = runtime.set_deadlines(deadlines).await;
        self.fencing.state.send_if_modified(|_| is_thawing);

        result
    }

    fn publish_state(&self, is_stopping: bool) {
        self.fencing.state.send_if_modified(|state| {
            let is_disarmed = is_stopping && !self.leases.is_armed();
            let is_changed = state.admitted != *self.leases.admitted() || state.is_disarmed != is_disarmed;
            state.admitted.clone_from(self.leases.admitted());
            state.is_disarmed = is_disarmed;
            is_changed
        });
    }
}

/// Does the linearizable read for another member.
pub async fn confirm_leases(cluster: &Cluster, from: NodeId) -> Response {
    match (cluster.roster.get(from), cluster.store.linearizable_view().await) {
        (Some(member), Some(view)) => {
            Response::Leases(fencing::confirmed_record(&view, &member.name).to_json())
        }
        _ => Response::NotYet,
    }
}
