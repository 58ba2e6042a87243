//! Tracks the objects that have been sent to webhooks and policies, and the refusals, for each work item.
//!
//! A reconciliation only reads the tickets, because its step may be discarded. It finds its own by a fingerprint of
//! the object without the parts that differ on every attempt.

use std::collections::{BTreeMap, BTreeSet};

use api::typed::{LimitRange, Namespace, Pod, ResourceQuota};
use api::{Object, service_accounts, webhooks};
use jiff::SignedDuration;
use sha2::{Digest, Sha256};

use crate::cache::Cached;
use crate::key::ObjectKey;
use crate::queue::{Queue, Work};
use crate::step::admission::{Fingerprint, Notes, Refusal, Request, Ticket, Tickets};
use crate::step::{Context, EventRecord, Step};
use crate::template::NewObject;

/// The maximum number of an owner's objects with webhook requests in flight. After a rejection, the limit is one.
const MAX_IN_FLIGHT: usize = 16;
/// How long a webhook's approval stays valid.
const APPROVAL_TTL_MS: u64 = 30_000;
/// The backoff after the first rejection. It doubles with each further one.
const FIRST_BACKOFF_MS: u64 = 500;
const MAX_BACKOFF_MS: u64 = 30_000;

impl Tickets {
    /// The admitted form of this object and its ticket. Otherwise records why there is none, and requests admission if
    /// the limits allow it.
    pub(super) fn redeem(
        &self,
        cx: &Context<'_>,
        owner: &Cached,
        new: &NewObject,
        step: &mut Step,
    ) -> Option<(u64, NewObject)> {
        let fingerprint = fingerprint(new);
        let notes = &mut step.admission;
        let owner_version = (owner.uid().to_string(), owner.object().generation());
        let key = |object: &Object| ObjectKey::new(new.kind, object.namespace(), object.name());
        let unmatched = || self.by_id.iter().filter(|(id, _)| !notes.matched.contains(id));
        let matching = || unmatched().filter(|(_, ticket)| ticket.fingerprint == fingerprint);
        let mut approvals = matching().filter_map(|(id, ticket)| Some((*id, &ticket.admitted.as_ref()?.0)));

        // A StatefulSet's replacement is admitted while the old pod still has its name.
        let is_usable = |object: &Object| key(object) == new.key || cx.cached(&key(object)).is_none();
        if let Some((id, object)) = approvals.find(|(_, object)| is_usable(object)) {
            notes.matched.push(id);
            return Some((id, NewObject { key: key(object), kind: new.kind, object: object.clone() }));
        }

        let pending_id = matching().find(|(_, ticket)| ticket.admitted.is_none()).map(|(id, _)| *id);
        let has_admitted = unmatched().any(|(_, ticket)| ticket.admitted.is_some());
        let refusal = self.refusals.get(&owner_version);
        let owner_tickets = self.by_id.values().filter(|ticket| ticket.owner == owner_version);
        let in_flight =
            owner_tickets.filter(|ticket| ticket.admitted.is_none()).count() + notes.requests.len();
        let wait_ms = refusal.map_or(0, |refusal| refusal.retry_at.saturating_sub(cx.now.millis));
        notes.is_waiting |= wait_ms == 0;
        notes.refusal = notes.refusal.take().or(refusal.map(|refusal| refusal.message.clone()));

        match pending_id {
            Some(id) => notes.matched.push(id),
            None if wait_ms == 0 && in_flight < refusal.map_or(MAX_IN_FLIGHT, |_| 1) => {
                let request =
                    Request { id: 0, owner: owner.kind, kind: new.kind, object: new.object.clone() };
                notes.requests.push((Ticket { fingerprint, owner: owner_version, admitted: None }, request));
            }
            None => notes.is_stalled = !has_admitted || notes.matched.len() >= self.by_id.len(),
        }

        if let Ok(at) = cx.now.wall.checked_add(SignedDuration::from_millis(wait_ms.cast_signed()))
            && wait_ms > 0
        {
            step.wake_at(at);
        }

        None
    }
}

fn fingerprint(new: &NewObject) -> Fingerprint {
    let mut object = new.object.clone();
    let has_generated_name = new.kind == Pod::KIND && Pod::of(&object).spec().hostname() != object.name();
    let volume = Pod::of(&object).spec().volumes().find(|volume| service_accounts::is_automounted(*volume));
    let volume = volume.map(|volume| volume.name().to_string());
    object.edit_meta().uid().remove();
    object.edit_meta().creation_timestamp().remove();
    Pod::edit(&mut object).status().remove();

    if has_generated_name {
        object.edit_meta().name().remove();
    }

    // A Job's labels contain its UID, and a pod's token volume has a random name.
    let mut text = object.0.to_string().replace(new.object.uid(), "");
    if let Some(volume) = volume {
        text = text.replace(&volume, "");
    }

    Sha256::digest(text).into()
}

/// The tickets of all work items.
#[derive(Debug, Default)]
pub struct Admissions {
    by_work: BTreeMap<Work, Tickets>,
    /// The work that waits for a change of a namespace's quotas, LimitRanges or labels.
    waiting_for_limits: BTreeMap<String, BTreeSet<Work>>,
    last_id: u64,
    pub requests: Vec<Request>,
    pub events: Vec<EventRecord>,
}

impl Admissions {
    pub fn tickets_of(&self, work: &Work) -> &Tickets {
        self.by_work.get(work).unwrap_or(Tickets::NONE)
    }

    /// Collects a step's admission requests, whether or not the step is applied.
    pub fn collect_notes(&mut self, work: &Work, notes: &mut Notes) {
        if !notes.is_held_back() {
            if let Some(tickets) = self.by_work.get_mut(work) {
                tickets.last_event_message = None;
            }
            return;
        }

        let tickets = self.by_work.entry(work.clone()).or_default();
        for (ticket, request) in notes.requests.drain(..) {
            self.last_id += 1;
            tickets.by_id.insert(self.last_id, ticket);
            self.requests.push(Request { id: self.last_id, ..request });
        }

        let is_new = |event: &EventRecord| tickets.last_event_message.as_ref() != Some(&event.message);
        if let Some(event) = notes.event.take().filter(is_new) {
            tickets.last_event_message = Some(event.message.clone());
            self.events.push(event);
        }

        if let Some(namespace) = notes.limited_by.take() {
            self.waiting_for_limits.entry(namespace).or_default().insert(work.clone());
        }
    }

    /// Each ticket creates at most one object, even if its transaction is rejected.
    pub fn consume_tickets(&mut self, work: &Work, notes: &Notes) {
        if let Some(tickets) = self.by_work.get_mut(work) {
            tickets.by_id.retain(|id, _| !notes.redeemed.contains(id));
        }
    }

    /// Records the webhooks' response, and returns the work item that waits for it.
    pub fn record_response(&mut self, id: u64, result: Result<Object, String>, now_ms: u64) -> Option<Work> {
        let (work, tickets) = self.by_work.iter_mut().find(|(_, tickets)| tickets.by_id.contains_key(&id))?;
        let ticket = tickets.by_id.remove(&id)?;
        match result {
            Ok(object) => {
                tickets.refusals.retain(|owner, refusal| *owner != ticket.owner || refusal.retry_at > now_ms);
                tickets
                    .by_id
                    .insert(id, Ticket { admitted: Some((object, now_ms + APPROVAL_TTL_MS)), ..ticket });
            }
            Err(message) => match tickets.refusals.get(&ticket.owner) {
                // Another object of the same attempt.
                Some(refusal) if refusal.retry_at > now_ms => {}
                last => {
                    let backoff_ms =
                        last.map_or(FIRST_BACKOFF_MS, |last| (2 * last.backoff_ms).min(MAX_BACKOFF_MS));
                    let refusal = Refusal { message, backoff_ms, retry_at: now_ms + backoff_ms };
                    tickets.refusals.insert(ticket.owner, refusal);
                }
            },
        }

        Some(work.clone())
    }

    pub fn expire(&mut self, now_ms: u64) {
        self.by_work.retain(|_, tickets| {
            tickets
                .by_id
                .retain(|_, ticket| ticket.admitted.as_ref().is_none_or(|(_, until)| *until > now_ms));
            let is_idle = tickets.by_id.is_empty();
            tickets.refusals.retain(|_, refusal| !is_idle || refusal.retry_at + MAX_BACKOFF_MS >= now_ms);
            !is_idle || !tickets.refusals.is_empty() || tickets.last_event_message.is_some()
        });
    }

    /// Queues all work that was refused without calling a webhook.
    pub fn retry_refused(&mut self, queue: &mut Queue) {
        queue.extend(std::mem::take(&mut self.waiting_for_limits).into_values().flatten());
    }

    /// Queues the work that may be decided differently after this object has changed.
    pub fn on_change(&mut self, cached: &Cached, queue: &mut Queue) {
        let namespace = match cached.kind.id() {
            ResourceQuota::ID | LimitRange::ID => cached.namespace(),
            Namespace::ID => cached.name(),
            // Responses from the old webhooks and policies are ignored.
            _ if webhooks::KINDS.contains(&cached.kind) || webhooks::POLICY_KINDS.contains(&cached.kind) => {
                return queue.extend(std::mem::take(&mut self.by_work).into_keys());
            }
            _ => return,
        };

        queue.extend(self.waiting_for_limits.remove(namespace).unwrap_or_default());
    }
}
