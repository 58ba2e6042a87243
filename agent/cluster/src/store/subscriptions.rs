//! Wakes each driver only for the keys that it depends on.
//!
//! The replica's thread publishes a view first and then matches its changes against the subscriptions, once
//! for all drivers. A wake-up means "read again": it may be spurious, but none is ever lost.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};

use api::keys;
use api::kinds::Kind;
use parking_lot::Mutex;
use raft_store::{Epoch, Members, Revision, Version, View};
use tokio::sync::watch;

use super::driver_backlog::DriverBacklog;

type SubscriptionId = u64;

#[derive(Default)]
struct Registry {
    next_id: SubscriptionId,
    wakers: HashMap<SubscriptionId, watch::Sender<()>>,
    prefixes: Vec<(String, SubscriptionId)>,
    keys: HashMap<Vec<u8>, BTreeSet<SubscriptionId>>,
    membership: BTreeSet<SubscriptionId>,
}

impl Registry {
    fn wake<'a>(&self, ids: impl IntoIterator<Item = &'a SubscriptionId>) {
        for waker in ids.into_iter().filter_map(|id| self.wakers.get(id)) {
            waker.send_replace(());
        }
    }

    fn remove_key(&mut self, key: &str, id: SubscriptionId) {
        if self.keys.get_mut(key.as_bytes()).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            self.keys.remove(key.as_bytes());
        }
    }
}

/// The publishing side. Dropping it ends all subscriptions.
pub struct Dispatcher {
    registry: Arc<Mutex<Registry>>,
    revision: Revision,
    membership: (Members, Epoch, Version),
    /// The changes since all prefix subscribers were last woken.
    backlog: DriverBacklog,
}

impl Dispatcher {
    pub fn new(view: &View) -> Dispatcher {
        Dispatcher {
            registry: Arc::default(),
            revision: view.revision(),
            membership: (view.members().clone(), view.epoch(), view.version()),
            backlog: DriverBacklog::default(),
        }
    }

    /// Each view must be sent to `views` before it is dispatched.
    pub fn subscriptions(&self, views: watch::Receiver<View>) -> Subscriptions {
        Subscriptions { registry: Arc::downgrade(&self.registry), views }
    }

    /// Wakes the subscribers of what has changed since the last view, or all of them if that is unknown.
    pub fn dispatch(&mut self, view: &View, now: u64) {
        let registry = self.registry.lock();
        let mut ids_to_wake = BTreeSet::new();
        let since = std::mem::replace(&mut self.revision, view.revision());
        match view.changes(since) {
            Ok(changes) if since <= view.revision() => {
                for change in changes {
                    let key = change.key();
                    let matching_prefixes =
                        registry.prefixes.iter().filter(|(prefix, _)| key.starts_with(prefix.as_bytes()));
                    ids_to_wake.extend(
                        matching_prefixes
                            .map(|(_, id)| id)
                            .chain(registry.keys.get(key).into_iter().flatten()),
                    );
                    self.backlog.add(change, now);
                }
            }
            _ => ids_to_wake.extend(registry.wakers.keys()),
        }

        let (members, epoch, version) = &self.membership;
        if (members, *epoch, *version) != (view.members(), view.epoch(), view.version()) {
            self.membership = (view.members().clone(), view.epoch(), view.version());
            ids_to_wake.extend(&registry.membership);
        }

        registry.wake(ids_to_wake);
        drop(registry);
        self.tick(now);
    }

    /// Wakes the prefix subscribers before their position falls out of the history, which would force them to
    /// reread everything.
    pub fn tick(&mut self, now: u64) {
        if self.backlog.is_overdue(now) {
            self.backlog = DriverBacklog::default();
            let registry = self.registry.lock();
            registry.wake(registry.prefixes.iter().map(|(_, id)| id));
        }
    }
}

/// Creates subscriptions.
#[derive(Clone)]
pub struct Subscriptions {
    registry: Weak<Mutex<Registry>>,
    views: watch::Receiver<View>,
}

impl Subscriptions {
    pub fn subscribe(&self) -> Subscription {
        let (waker, woken) = watch::channel(());
        let id = self.update(|registry| {
            registry.next_id += 1;
            registry.wakers.insert(registry.next_id, waker);
            registry.next_id
        });

        Subscription { source: self.clone(), id: id.unwrap_or_default(), keys: BTreeSet::new(), woken }
    }

    fn update<T>(&self, change: impl FnOnce(&mut Registry) -> T) -> Option<T> {
        self.registry.upgrade().map(|registry| change(&mut registry.lock()))
    }
}

/// The store has stopped.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the store has stopped")]
pub struct Stopped;

/// One task's interest in the store. Extending it counts as a change, so the task may read before or after it
/// subscribes.
pub struct Subscription {
    source: Subscriptions,
    id: SubscriptionId,
    keys: BTreeSet<String>,
    woken: watch::Receiver<()>,
}

impl Subscription {
    /// Adds all objects of these kinds.
    pub fn kinds(self, kinds: &[&Kind]) -> Subscription {
        kinds.iter().fold(self, |subscription, kind| subscription.prefix(keys::prefix(kind, None)))
    }

    /// Adds all keys with this prefix. The task is also woken often enough to keep up with the history.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Subscription {
        self.source.update(|registry| registry.prefixes.push((prefix.into(), self.id)));
        self.woken.mark_changed();
        self
    }

    /// Adds one exact key.
    pub fn key(mut self, key: impl Into<String>) -> Subscription {
        self.set_keys(self.keys.clone().into_iter().chain([key.into()]));
        self
    }

    /// Adds the Raft membership, the leader epoch and the cluster version.
    pub fn membership(mut self) -> Subscription {
        self.source.update(|registry| registry.membership.insert(self.id));
        self.woken.mark_changed();
        self
    }

    /// Replaces the exact keys. Only a key that is new to the set counts as a change.
    pub fn set_keys(&mut self, keys: impl IntoIterator<Item = String>) {
        let old_keys = std::mem::replace(&mut self.keys, keys.into_iter().collect());
        self.source.update(|registry| {
            for key in old_keys.difference(&self.keys) {
                registry.remove_key(key, self.id);
            }

            for key in self.keys.difference(&old_keys) {
                registry.keys.entry(key.clone().into_bytes()).or_default().insert(self.id);
                self.woken.mark_changed();
            }
        });
    }

    /// The newest local state. It includes every change signalled so far, so those no longer wake the task.
    pub fn view(&mut self) -> View {
        self.woken.mark_unchanged();
        self.source.views.borrow().clone()
    }

    /// Waits for a change since the last call of this method or of [`Subscription::view`]. Cancel safe.
    pub async fn changed(&mut self) -> Result<(), Stopped> {
        self.woken.changed().await.map_err(|_| Stopped)
    }

    /// The first view that satisfies `condition`, which must read only what is subscribed to.
    pub async fn wait_for(&mut self, mut condition: impl FnMut(&View) -> bool) -> Result<View, Stopped> {
        loop {
            if let Some(view) = Some(self.view()).filter(&mut condition) {
                return Ok(view);
            }
            self.changed().await?;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.set_keys([]);
        self.source.update(|registry| {
            registry.wakers.remove(&self.id);
            registry.prefixes.retain(|(_, id)| *id != self.id);
            registry.membership.remove(&self.id);
        });
    }
}

#[cfg(test)]
mod tests;
