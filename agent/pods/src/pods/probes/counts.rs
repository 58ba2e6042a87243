//! Counts the results of each pod's probes, for `/metrics/probes`. The counts outlast a container's restarts.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use runtime::Runtime;
use runtime::ids::PodUid;

use super::{Kind, ProbeId};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Series {
    pub container: String,
    pub kind: Kind,
    pub is_success: bool,
}

static COUNTS: Mutex<BTreeMap<PodUid, BTreeMap<Series, u64>>> = Mutex::new(BTreeMap::new());

pub async fn record(runtime: &Runtime, uid: &PodUid, probe: &ProbeId, is_success: bool) {
    // Each new pod clears out the former ones.
    let is_new = !COUNTS.lock().contains_key(uid);
    if is_new {
        let pods = runtime.pods().await;
        COUNTS.lock().retain(|uid, _| pods.iter().any(|pod| pod.spec.uid == *uid));
    }

    let series = Series { container: probe.container.clone(), kind: probe.kind, is_success };
    *COUNTS.lock().entry(uid.clone()).or_default().entry(series).or_default() += 1;
}

pub fn of_pod(uid: &PodUid) -> BTreeMap<Series, u64> {
    COUNTS.lock().get(uid).cloned().unwrap_or_default()
}
