//! Tracks pods that the cluster gave up while this node was unreachable. They are still running here, and are
//! stopped gracefully.
//!
//! Their objects are gone, so this module keeps a copy of each until it has stopped, and delays new pods that
//! would share its name or volumes.

use std::collections::BTreeMap;

use agent_cores::pods::fields::{claim_names, termination_grace_seconds};
use api::stacks::STACK;
use api::typed::Pod;
use api::{Object, duration, written};
use jiff::{SignedDuration, Timestamp};
use parking_lot::{Mutex, MutexGuard};
use runtime::Runtime;
use runtime::ids::PodUid;

/// The copy of a pod's object that its task saved on this node.
pub fn load_saved_pod(runtime: &Runtime, uid: &PodUid) -> Option<Object> {
    Object::from_slice(&std::fs::read(runtime.document_path(uid)).ok()?).ok()
}

#[derive(Default)]
pub struct Replaced(Mutex<BTreeMap<PodUid, Object>>);

impl Replaced {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<PodUid, Object>> {
        self.0.lock()
    }

    /// Keeps the pod's last known object. Its grace period starts now, unless it was already terminating.
    pub fn add(&self, uid: &PodUid, mut pod: Object, now: Timestamp) {
        if !pod.is_deleting() {
            let grace = termination_grace_seconds(&pod);
            let end = now.checked_add(SignedDuration::from_secs(grace)).unwrap_or(Timestamp::MAX);
            pod.edit_meta().deletion_timestamp().set(&duration::rfc3339(end));
            pod.edit_meta().deletion_grace_period_seconds().set(grace);
        }

        self.lock().entry(uid.clone()).or_insert(pod);
    }

    pub fn get(&self, uid: &PodUid) -> Option<Object> {
        self.lock().get(uid).cloned()
    }

    /// Returns whether the pod was listed.
    pub fn remove(&self, uid: &PodUid) -> bool {
        self.lock().remove(uid).is_some()
    }

    /// Whether a replaced pod with this pod's name, or one of its volumes, has yet to stop.
    pub fn blocks(&self, pod: &Object) -> bool {
        let claims = claim_names(pod);
        self.lock()
            .values()
            .filter(|replaced_pod| {
                replaced_pod.namespace() == pod.namespace() && replaced_pod.uid() != pod.uid()
            })
            .any(|replaced_pod| {
                replaced_pod.name() == pod.name()
                    || claim_names(replaced_pod).iter().any(|claim| claims.contains(claim))
                    || writes_same_data(replaced_pod, pod)
            })
    }
}

/// A stack's bind mounts count as volumes.
fn writes_same_data(replaced_pod: &Object, pod: &Object) -> bool {
    let mut old_data = written::by(Pod::of(replaced_pod).spec());
    pod.label(STACK).is_some() && old_data.any(|data| written::includes(Pod::of(pod).spec(), data))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(uid: &str, name: &str, claim: &str) -> Object {
        let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]);
        Object(json!({
            "metadata": {"uid": uid, "namespace": "default", "name": name},
            "spec": {"terminationGracePeriodSeconds": 60, "volumes": volumes},
        }))
    }

    #[test]
    fn replaced_pod_blocks_its_name_and_claims() {
        let replaced = Replaced::default();
        let uid = PodUid::new("old").unwrap();
        replaced.add(&uid, pod("old", "db-0", "data"), Timestamp::UNIX_EPOCH);
        assert_eq!(replaced.get(&uid).unwrap().text("/metadata/deletionTimestamp"), "1970-01-01T00:01:00Z");

        assert!(replaced.blocks(&pod("new", "db-0", "other")) && replaced.blocks(&pod("new", "web", "data")));
        assert!(
            !replaced.blocks(&pod("new", "web", "other")) && !replaced.blocks(&pod("old", "db-0", "data"))
        );
        assert!(replaced.remove(&uid) && !replaced.blocks(&pod("new", "db-0", "data")));
    }
}
