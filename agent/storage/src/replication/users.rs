//! Finds and kills the pods on this node that use a replicated volume.

use std::io;
use std::path::Path;
use std::sync::Arc;

use agent_cluster::store;
use agent_disks::volumes::replicated::{self, DATA_DIRECTORY};
use agent_pods::pods::claims;
use api::Object;
use api::typed::{PersistentVolume, PersistentVolumeClaim, Pod};
use raft_store::View;
use runtime::Runtime;
use runtime::state::{ContainerStatus, PodState};
use tracing::warn;

/// The claim through which pods reach a volume.
pub struct Claim {
    namespace: String,
    name: String,
}

impl Claim {
    /// `None` unless the two are bound to each other.
    pub fn of(view: &View, volume: &Object) -> Option<Claim> {
        let reference = PersistentVolume::of(volume).spec().claim_ref();
        let claim = store::get(view, PersistentVolumeClaim::KIND, reference.namespace(), reference.name())?;
        let is_bound = PersistentVolumeClaim::of(&claim).spec().volume_name() == volume.name();

        is_bound.then(|| Claim { namespace: claim.namespace().into(), name: claim.name().into() })
    }

    /// The pods on any node that mount the claim, and have not ended.
    pub fn pods(&self, view: &View) -> Vec<Arc<Object>> {
        let mut pods = store::list_shared(view, Pod::KIND, Some(&self.namespace));
        pods.retain(|pod| !Pod::of(pod).has_ended() && claims::is_mounted_by(pod, &self.name));
        pods
    }
}

/// The pods that have a running container, and mount the claim or the device.
pub async fn running_pods(runtime: &Runtime, claim: Option<&Claim>, minor: Option<u16>) -> Vec<PodState> {
    let mut pods = runtime.pods().await;
    pods.retain(|pod| {
        let pids = running_pids(pod);
        let has_claim =
            claim.is_some_and(|claim| claims::may_use(runtime, pod, &claim.namespace, &claim.name));
        let has_mount = minor.is_some_and(|minor| pids.iter().any(|pid| mounts_data(*pid, minor)));

        has_mount || (has_claim && pod.sandboxed && !pod.released)
    });
    pods
}

fn running_pids(pod: &PodState) -> Vec<i32> {
    let mut pids = Vec::new();
    for container in &pod.containers {
        if let ContainerStatus::Running(started) = &container.status {
            pids.push(started.pid);
        }
    }

    pids
}

/// A container that mounts the host's whole tree sees the file system's root, and does not count.
fn mounts_data(pid: i32, minor: u16) -> bool {
    let data = Path::new("/").join(DATA_DIRECTORY);
    replicated::mounts(minor, Some(pid))
        .is_ok_and(|mounts| mounts.iter().any(|mount| mount.root.starts_with(&data)))
}

/// A process that is blocked in a write cannot exit yet, but it runs none of its code again.
pub async fn kill(runtime: &Runtime, claim: Option<&Claim>, minor: Option<u16>) -> io::Result<()> {
    for pod in running_pods(runtime, claim, minor).await {
        if !running_pids(&pod).is_empty() {
            warn!(pod = pod.spec.name, "killing a pod, because this node may no longer write to its volume");
        }
        runtime.kill_pod_without_waiting(&pod.spec.uid).await.map_err(io::Error::other)?;
    }

    Ok(())
}
