//! State shared by the worker and its pod tasks: a way to wake each task, the resources that the pods hold, the
//! pods that were replaced, and the queue and the results of their starts.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api::Object;
use api::typed::Pod;
use parking_lot::{Mutex, MutexGuard};
use runtime::ids::PodUid;
use tokio::sync::Notify;

use super::allocations::{Allocations, Amounts, Shortage};
use super::replaced::Replaced;
use super::sizes::Record;
use super::start_check::StartResults;
use super::start_queue::StartQueue;

#[derive(Default)]
pub struct Shared {
    wakes: Mutex<HashMap<PodUid, Arc<Notify>>>,
    /// The messages of evictions that the pods' tasks have yet to carry out.
    evictions: Mutex<HashMap<PodUid, String>>,
    allocations: Mutex<Allocations>,
    pub replaced: Replaced,
    pub starts: StartResults,
    pub start_queue: StartQueue,
    is_confirmed: AtomicBool,
}

impl Shared {
    pub fn new(max_pod_starts: Option<u32>) -> Shared {
        Shared { start_queue: StartQueue::new(max_pod_starts), ..Shared::default() }
    }

    /// Whether the worker's wait for a quorum after the agent's start is over.
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::Acquire)
    }

    pub fn confirm(&self) {
        self.is_confirmed.store(true, Ordering::Release);
    }

    fn wakes(&self) -> MutexGuard<'_, HashMap<PodUid, Arc<Notify>>> {
        self.wakes.lock()
    }

    /// What wakes this pod's task.
    pub fn waker(&self, uid: &PodUid) -> Arc<Notify> {
        self.wakes().entry(uid.clone()).or_default().clone()
    }

    pub fn evict(&self, uid: &PodUid, message: String) {
        self.evictions.lock().insert(uid.clone(), message);
        self.wake(uid);
    }

    pub fn take_eviction(&self, uid: &PodUid) -> Option<String> {
        self.evictions.lock().remove(uid)
    }

    /// Counts the resources of a pod whose task may not have run yet.
    pub fn add_pod(&self, uid: &PodUid, pod: &Object) {
        if !Pod::of(pod).has_ended() {
            let amounts = || Amounts::requested_by(&Record::assumed(pod).allocated_pod(pod.clone()));
            self.allocations.lock().add(uid, amounts);
        }
    }

    /// Records the resources that a pod holds, if any.
    pub fn hold(&self, uid: &PodUid, amounts: Option<Amounts>) {
        let deferred = self.allocations.lock().set(uid, amounts);
        for uid in &deferred {
            self.wake(uid);
        }
    }

    /// Like [`Shared::hold`], provided that the node has room.
    pub fn resize(&self, uid: &PodUid, wanted: Amounts, capacity: Amounts) -> Result<(), Shortage> {
        let mut allocations = self.allocations.lock();
        allocations.check(uid, wanted, capacity)?;
        let deferred = allocations.set(uid, Some(wanted));
        drop(allocations);

        for uid in &deferred {
            self.wake(uid);
        }
        Ok(())
    }

    pub fn forget(&self, uid: &PodUid) {
        self.hold(uid, None);
        self.take_eviction(uid);
        self.starts.forget(uid);
        self.wakes().remove(uid);
        if self.replaced.remove(uid) {
            self.wake_all();
        }
    }

    /// The pod of a build step has no task.
    pub fn wake(&self, uid: &PodUid) {
        if let Some(notify) = self.wakes().get(uid) {
            notify.notify_one();
        }
    }

    pub fn wake_all(&self) {
        for notify in self.wakes().values() {
            notify.notify_one();
        }
    }
}
