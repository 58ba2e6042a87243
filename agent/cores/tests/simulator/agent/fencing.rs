//! Drives the leases of fenced pods, through the node's own reads and through other members.

use std::pin::pin;
use std::rc::Rc;

use agent_cores::timing;
use api::keys;
use api::typed::Pod;
use control::fencing::{self, Leases, Record, RecordUpdate};
use futures_util::future::{Either, select, select_ok};
use raft_store::View;

use super::store::ReadSource;
use super::{Agent, millis};
use crate::bug::Bug;
use crate::channels::Mailbox;
use crate::objects;

const MAX_RELAYS: usize = 4;

struct Driver {
    agent: Rc<Agent>,
    leases: Leases,
    next_relay: usize,
}

pub async fn run(agent: Rc<Agent>) {
    let deadlines = agent.machine.containers.borrow().deadlines.clone();
    let leases = Leases::new(&objects::node_name(agent.id), deadlines);
    let mut driver = Driver { agent: agent.clone(), leases, next_relay: 0 };

    let kinds = fencing::INPUTS.into_iter().chain([Pod::KIND]);
    let prefixes: Vec<String> = kinds.map(|kind| keys::prefix(kind, None)).collect();
    let interval_ms = millis(timing::LEASE_RENEWAL);
    let mut renewal_due_ms = 0;

    loop {
        let view = agent.store.view();
        let can_guard = view.members().voters.len() >= fencing::MIN_VOTERS;
        let is_due = agent.now_ms() >= renewal_due_ms && !driver.leases.deadlines().is_empty();
        if driver.leases.is_outdated(&view, can_guard) || is_due {
            renewal_due_ms = agent.now_ms() + interval_ms;
            driver.renew(can_guard).await;
        }

        if *agent.admitted.borrow() != *driver.leases.admitted() {
            agent.admitted.replace(driver.leases.admitted().clone());
            agent.pods_changed.notify();
        }

        let has_leases = !driver.leases.deadlines().is_empty();
        let wait_ms = if has_leases { renewal_due_ms.saturating_sub(agent.now_ms()) } else { interval_ms };
        agent.timeout(wait_ms, agent.store.changed(&view, &prefixes)).await;
    }
}

impl Driver {
    async fn renew(&mut self, can_guard: bool) {
        let agent = self.agent.clone();
        let started_ms = agent.now_ms();
        let mut own_read = pin!(agent.timeout(millis(timing::LEASE_OWN_READ), agent.read(ReadSource::Disk)));
        let mut relay_due_ms = started_ms + millis(timing::LEASE_RELAY_DELAY);

        let view = loop {
            let relayed_read = async {
                agent.sleep_until(relay_due_ms).await;
                (agent.now_ms(), self.read_through_relays().await)
            };
            let (relay_started_ms, record) = match select(own_read.as_mut(), pin!(relayed_read)).await {
                Either::Left((view, _)) => break view.flatten(),
                Either::Right((relayed, _)) => relayed,
            };

            if let Some(record) = record {
                self.leases.renew_relayed(relay_started_ms, &record);
            }
            self.update_guard();
            relay_due_ms = relay_started_ms + millis(timing::LEASE_RENEWAL);
        };

        if let Some(view) = view {
            self.renew_from(started_ms, &view, can_guard).await;
        } else if agent.world.has(Bug::LeaseWithoutRead) {
            self.renew_from(started_ms, &agent.store.view(), can_guard).await;
        }
    }

    async fn renew_from(&mut self, started_ms: u64, view: &View, can_guard: bool) {
        let update = self.leases.renew(started_ms, view, can_guard);
        self.update_guard();
        let Some(RecordUpdate { key, revision, node }) = update else { return };

        let writer = self.agent.clone();
        let results = Rc::new(Mailbox::default());
        let sender = results.clone();
        self.agent.spawn(async move {
            sender.push(writer.transact(objects::replace(&key, revision, Some(&node)), None).await);
        });

        // A slow write must not delay the next renewal.
        self.agent.timeout(millis(timing::LEASE_RENEWAL), results.ready()).await;
    }

    async fn read_through_relays(&mut self) -> Option<Record> {
        let agent = &self.agent;
        let mut members = agent.other_members();
        if members.is_empty() || !self.leases.is_armed() {
            return None;
        }

        self.next_relay = (self.next_relay + MAX_RELAYS) % members.len();
        members.rotate_left(self.next_relay);

        let requests = members.into_iter().take(MAX_RELAYS).map(|member| {
            let name = objects::node_name(agent.id);
            let confirm = async move |relay: Rc<Agent>| {
                Some(fencing::confirmed_record(&relay.read(ReadSource::Memory).await?, &name))
            };

            Box::pin(async move {
                let response = agent.timeout(millis(timing::LEASE_READ), agent.call(member, confirm)).await;
                response.flatten().flatten().ok_or(())
            })
        });
        select_ok(requests).await.ok().map(|(record, _)| record)
    }

    fn update_guard(&mut self) {
        let agent = &self.agent;
        let mut containers = agent.machine.containers.borrow_mut();
        self.leases.prune_deadlines(|uid| containers.sandboxes.contains_key(uid));

        let is_thawing = containers.deadlines.values().any(|deadline| *deadline <= agent.now_ms());
        containers.deadlines.clone_from(self.leases.deadlines());
        drop(containers);

        if is_thawing {
            agent.world.check_fencing();
            agent.pods_changed.notify();
        }
    }
}
