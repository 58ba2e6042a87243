//! Keeps the last ten minutes of this node's and its pods' CPU and memory usage in memory, for the console's charts.
//!
//! A chart that is sampled only while it is open could not show what has just happened. Pods' disk usage is
//! left out, because it means walking their files.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use serde_json::{Value, json};

use super::Monitor;
use super::usage::{self, NodeUsage, ResourceUsage};

/// The report that other nodes request. It is followed by a pod's UID, or by nothing for the node itself.
pub(super) const PATH_PREFIX: &str = "stats/recent/";

const INTERVAL: Duration = Duration::from_secs(15);
const KEPT_POINTS: usize = 40;

/// The usage in the interval that ended at a time of [`clock::millis`].
type Series = VecDeque<(u64, ResourceUsage)>;

#[derive(Default)]
pub(super) struct RecentUsage {
    node: Series,
    /// By UID.
    pods: BTreeMap<String, Series>,
}

impl RecentUsage {
    fn record(&mut self, now_ms: u64, sample: &NodeUsage) {
        self.node.push_back((now_ms, sample.used));
        if self.node.len() > KEPT_POINTS {
            self.node.pop_front();
        }

        for (uid, pod) in &sample.pods {
            self.pods.entry(uid.clone()).or_default().push_back((now_ms, pod.total()));
        }

        // A pod that is between two runs keeps its points.
        let oldest_ms = self.node.front().map_or(now_ms, |(time_ms, _)| *time_ms);
        for series in self.pods.values_mut() {
            series.retain(|(time_ms, _)| *time_ms >= oldest_ms);
        }
        self.pods.retain(|_, series| !series.is_empty());
    }

    /// The points of a pod, or of the node if `uid` is empty, oldest first. They have ages, because clocks differ.
    pub(super) fn points(&self, uid: &str, now_ms: u64) -> Value {
        let series = if uid.is_empty() { Some(&self.node) } else { self.pods.get(uid) };
        let points = series.into_iter().flatten().map(|(time_ms, used)| {
            json!({
                "ageMs": now_ms.saturating_sub(*time_ms),
                "nanocores": used.nanocores,
                "memoryBytes": used.memory_bytes,
            })
        });

        points.collect()
    }
}

/// Samples until the process ends.
pub async fn run(monitor: Arc<Monitor>) {
    let mut earlier_reading = usage::read(&monitor.runtime).await;
    let mut earlier_ms = clock::millis();

    loop {
        tokio::time::sleep(INTERVAL).await;

        let reading = usage::read(&monitor.runtime).await;
        let now_ms = clock::millis();
        let sample = reading.with_rates_since(&earlier_reading, now_ms - earlier_ms);
        monitor.recent.lock().record(now_ms, &sample);

        earlier_reading = sample;
        earlier_ms = now_ms;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::usage::PodUsage;

    #[test]
    fn old_points_and_departed_pods_are_forgotten() {
        let with_pod = NodeUsage { pods: [("u".into(), PodUsage::default())].into(), ..NodeUsage::default() };
        let mut recent = RecentUsage::default();
        recent.record(0, &with_pod);

        let last_ms = KEPT_POINTS as u64;
        for now_ms in 1..last_ms {
            recent.record(now_ms, &NodeUsage::default());
        }
        assert_eq!(recent.points("u", 100), json!([{"ageMs": 100, "nanocores": 0, "memoryBytes": 0}]));

        recent.record(last_ms, &NodeUsage::default());
        assert!(recent.pods.is_empty());
        assert_eq!(recent.points("u", 100), json!([]));
        assert_eq!(recent.points("", 100)[0]["ageMs"], 99);
        assert_eq!(recent.node.len(), KEPT_POINTS);
    }
}
