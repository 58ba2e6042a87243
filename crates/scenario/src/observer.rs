//! Polls a cluster for leader changes and pod moves, records them, and prints when probes fail and recover.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;

use crate::clock;
use crate::probe::Prober;
use crate::report::{EventKind, terminal};
use crate::session::{Session, is_ready, json_items, repeat_until_stopped, text_at};

const LEADER_INTERVAL: Duration = Duration::from_millis(200);
const PODS_INTERVAL: Duration = Duration::from_millis(400);
const PODS_TIMEOUT: Duration = Duration::from_secs(3);
/// A probe is printed as recovered once it has succeeded for this long.
const RECOVERED_MS: u64 = 1500;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pod {
    pub uid: String,
    pub name: String,
    /// `NAMESPACE/NAME` of its Deployment or other controller; of the pod itself in a StatefulSet.
    pub workload: String,
    pub node: String,
    pub address: String,
    pub ready: bool,
}

#[derive(Default)]
pub struct Observer {
    pods: Mutex<Vec<Pod>>,
    leader: Mutex<Option<String>>,
}

/// Pairs pods that became ready with the pods that they replace.
#[derive(Default)]
struct MoveTracker {
    seen_uids: BTreeSet<String>,
    /// Pods that were ready once, ordered by when they were last seen ready.
    unreplaced: Vec<Pod>,
}

impl Pod {
    pub fn list(list: &Value) -> Vec<Pod> {
        json_items(&list["items"]).map(Pod::from_json).collect()
    }

    fn from_json(pod: &Value) -> Pod {
        let name = text_at(pod, "/metadata/name");
        let owner = text_at(pod, "/metadata/ownerReferences/0/name");
        let workload = match text_at(pod, "/metadata/ownerReferences/0/kind") {
            "ReplicaSet" => owner.rsplit_once('-').map_or(owner, |(deployment, _)| deployment),
            "" | "StatefulSet" | "DaemonSet" => name,
            _ => owner,
        };

        Pod {
            uid: text_at(pod, "/metadata/uid").to_owned(),
            name: name.to_owned(),
            workload: format!("{}/{workload}", text_at(pod, "/metadata/namespace")),
            node: text_at(pod, "/spec/nodeName").to_owned(),
            address: text_at(pod, "/status/podIP").to_owned(),
            ready: is_ready(pod) && pod["metadata"]["deletionTimestamp"].is_null(),
        }
    }
}

impl MoveTracker {
    /// The replaced pods, each with its replacement.
    fn advance(&mut self, pods: &[Pod]) -> Vec<(Pod, Pod)> {
        let mut moves = Vec::new();
        let is_serving = |old: &Pod| pods.iter().any(|pod| pod.uid == old.uid && pod.ready);
        self.unreplaced.sort_by_key(is_serving);

        for new in pods {
            if !new.ready || !self.seen_uids.insert(new.uid.clone()) {
                continue;
            }

            let lost_index =
                self.unreplaced.iter().rposition(|old| old.workload == new.workload && !is_serving(old));
            if let Some(index) = lost_index {
                moves.push((self.unreplaced.remove(index), new.clone()));
            }
            self.unreplaced.push(new.clone());
        }

        // A rollout starts the new pod before it stops the old one, which then awaits no replacement.
        let is_workload_ready =
            |old: &Pod| pods.iter().filter(|pod| pod.workload == old.workload).all(|pod| pod.ready);
        let has_workload = |old: &Pod| pods.iter().any(|pod| pod.workload == old.workload);
        self.unreplaced.retain(|old| is_serving(old) || !has_workload(old) || !is_workload_ready(old));

        moves
    }
}

impl Observer {
    /// The pods as last seen.
    pub fn pods(&self) -> Vec<Pod> {
        self.pods.lock().clone()
    }

    pub fn run(&self, session: &Session, probers: &[Prober], stop: &AtomicBool) {
        clock::threads(|scope| {
            for prober in probers {
                scope.spawn(|| prober.run(session, stop));
                scope.spawn(|| print_failures(session, prober, stop));
            }

            scope.spawn(|| repeat_until_stopped(stop, LEADER_INTERVAL, || self.poll_leader(session)));
            let mut moves = MoveTracker::default();
            repeat_until_stopped(stop, PODS_INTERVAL, || self.poll_pods(session, &mut moves));
        });
    }

    fn poll_leader(&self, session: &Session) {
        let leader = session.cluster.leader();
        if std::mem::replace(&mut *self.leader.lock(), leader.clone()) != leader {
            let text = match &leader {
                Some(node) => format!("{node} is the leader"),
                None if session.cluster.is_observable() => "no leader".to_owned(),
                None => "leaders and pod moves cannot be observed from here".to_owned(),
            };
            session.record(session.now_ms(), EventKind::Leader, text, leader.into_iter().collect());
        }
    }

    fn poll_pods(&self, session: &Session, moves: &mut MoveTracker) {
        let Some(leader) = self.leader.lock().clone() else { return };
        let Ok(list) = session.cluster.pods(&leader, PODS_TIMEOUT) else { return };

        let pods = Pod::list(&list);
        for (old, new) in moves.advance(&pods).into_iter().filter(|(old, new)| old.node != new.node) {
            let text = format!("{}: {} → {}", new.workload, old.node, new.node);
            session.record(session.now_ms(), EventKind::PodMove, text, vec![old.node, new.node]);
        }

        *self.pods.lock() = pods;
    }
}

fn print_failures(session: &Session, prober: &Prober, stop: &AtomicBool) {
    let name = &prober.probe.name;
    let mut last_failure_ms = None;
    let mut samples_seen = 0;
    repeat_until_stopped(stop, Duration::from_millis(100), || {
        let now_ms = session.now_ms();
        let error = prober.next_failure(&mut samples_seen);
        if last_failure_ms.is_none()
            && let Some(error) = &error
        {
            terminal::progress(now_ms, terminal::RED, "probe", &format!("{name} fails: {error}"));
        }

        if error.is_some() || prober.current_error().is_some() {
            last_failure_ms = Some(now_ms);
        } else if last_failure_ms.take_if(|failed_ms| now_ms > *failed_ms + RECOVERED_MS).is_some() {
            terminal::progress(now_ms, terminal::GREEN, "probe", &format!("{name} succeeds again"));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(uid: &str, node: &str, ready: bool) -> Pod {
        let name = uid.into();
        let workload = "default/web".into();
        let address = String::new();
        Pod { uid: uid.into(), name, workload, node: node.into(), address, ready }
    }

    #[test]
    fn replacement_is_paired_with_the_lost_pod() {
        let mut moves = MoveTracker::default();
        assert_eq!(moves.advance(&[pod("a", "host1", true)]), []);
        assert_eq!(moves.advance(&[pod("a", "host1", true), pod("b", "host2", true)]), []);
        assert_eq!(moves.advance(&[pod("b", "host2", true)]), []);
        assert_eq!(moves.advance(&[pod("c", "host3", false)]), []);
        assert_eq!(
            moves.advance(&[pod("c", "host3", true)]),
            [(pod("b", "host2", true), pod("c", "host3", true))]
        );
    }
}
