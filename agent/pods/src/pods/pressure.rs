//! Evicts running pods, one at a time, while the disk that holds their files is low on space or inodes.
//!
//! Only writable layers and `emptyDir` volumes count, because an eviction frees nothing else.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::store::{Store, read_object};
use agent_cores::pods::plan;
use agent_disks::disks::space::{Resource, Supply};
use api::typed::Pod;
use api::{Object, containers, keys};
use runtime::Runtime;
use runtime::ids::PodUid;
use runtime::state::DiskUsage;

use super::limits;
use super::shared::Shared;

/// Longer than the disk monitor needs to delete unused images, which comes first.
const INTERVAL: Duration = Duration::from_secs(10);

/// A smaller usage, or growth between two checks, is ignored.
fn significant_amount(resource: Resource) -> u64 {
    match resource {
        Resource::Bytes => 1 << 20,
        Resource::Inodes => 100,
    }
}

/// Its amounts are in the unit of the resource that is low.
#[derive(Debug)]
struct Candidate {
    uid: PodUid,
    priority: i64,
    used: u64,
    requested: u64,
    is_growing: bool,
    is_evictable: bool,
    /// A Docker-style container: it is only stopped, which frees nothing.
    keeps_files: bool,
    /// Its files are about to be deleted anyway.
    is_leaving: bool,
}

/// Runs until the process ends.
pub(super) async fn run(cluster: Arc<Cluster>, runtime: Arc<Runtime>, shared: Arc<Shared>) {
    // The pods' usage at the previous check, of the resources that were already low then.
    let mut previous_usage: HashMap<Resource, HashMap<PodUid, u64>> = HashMap::new();

    loop {
        tokio::time::sleep(INTERVAL).await;
        let directory = cluster.config.data.join("pods");
        let supplies = clock::blocking(move || Supply::of(&directory)).await.unwrap_or_default();

        for supply in supplies {
            let resource = supply.resource;
            let previous = previous_usage.remove(&resource);
            if supply.free >= supply.reserve {
                continue;
            }

            let pods = candidates(&cluster.store, &runtime, resource, previous.as_ref()).await;
            previous_usage.insert(resource, pods.iter().map(|pod| (pod.uid.clone(), pod.used)).collect());

            // The first check only records the usage, from which growth is measured.
            if previous.is_some()
                && let Some(victim) = choose_victim(pods, supply)
            {
                shared.evict(&victim.uid, eviction_message(&victim, resource));
                break;
            }
        }
    }
}

fn eviction_message(Candidate { used, requested, .. }: &Candidate, resource: Resource) -> String {
    match resource {
        Resource::Bytes => format!(
            "The node's disk is almost full. The pod uses {used} bytes of ephemeral-storage, and requests {requested}."
        ),
        Resource::Inodes => {
            format!("The node's disk is almost out of inodes. The pod has {used} files and directories.")
        }
    }
}

async fn candidates(
    store: &Store,
    runtime: &Runtime,
    resource: Resource,
    previous_usage: Option<&HashMap<PodUid, u64>>,
) -> Vec<Candidate> {
    let mut candidate_pods = Vec::new();
    for state in runtime.pods().await {
        let key = keys::object(Pod::KIND, &state.spec.namespace, &state.spec.name);
        let pod: Option<Object> = store.view().get(key.as_bytes()).and_then(read_object);
        let Some(pod) = pod.filter(|pod| pod.uid() == state.spec.uid.as_str()) else { continue };
        if state.released {
            continue;
        }

        let usage = runtime.storage_usage(&state.spec.uid, limits::disk_volumes(&pod)).await;
        let layers = usage.containers.iter().map(|container| container.layer);
        let total: DiskUsage = layers.chain([usage.volumes]).sum();
        let (used, requested) = match resource {
            Resource::Bytes => (total.bytes, limits::storage_request(&pod)),
            Resource::Inodes => (total.inodes, 0),
        };
        let previous = previous_usage.and_then(|previous_usage| previous_usage.get(&state.spec.uid));

        let priority = Pod::of(&pod).spec().priority().unwrap_or(0);
        let keeps_files = pod.annotation_is_true(containers::CONTAINER);
        candidate_pods.push(Candidate {
            priority,
            used,
            requested,
            is_growing: previous.is_some_and(|previous| used >= previous + significant_amount(resource)),
            is_evictable: !api::priority::is_critical(&pod) && limits::is_evictable(&state, &pod),
            keeps_files,
            is_leaving: pod.is_deleting() || plan::is_terminal(&pod) && !keeps_files,
            uid: state.spec.uid,
        });
    }

    candidate_pods
}

/// The next pod to evict, in the kubelet's order, among those that are to blame. None if evicting them all would
/// not restore the reserve.
fn choose_victim(mut pods: Vec<Candidate>, supply: Supply) -> Option<Candidate> {
    let Supply { resource, reserve, free } = supply;

    pods.retain(|pod| pod.used >= (reserve / 10).max(significant_amount(resource)));
    if pods.iter().any(|pod| pod.is_leaving) {
        return None;
    }

    // An idle pod is not evicted because of a larger one whose files cannot be freed.
    let largest_unfreeable =
        pods.iter().filter(|pod| !pod.is_evictable || pod.keeps_files).map(|pod| pod.used).max();
    pods.retain(|pod| pod.is_evictable && (pod.is_growing || Some(pod.used) > largest_unfreeable));

    if pods.iter().map(|pod| pod.used).sum::<u64>() + free < reserve {
        return None;
    }

    let excess = |pod: &Candidate| i128::from(pod.used) - i128::from(pod.requested);
    // Pods above their request come first, then those of lower priority, then the larger excess.
    pods.into_iter().min_by_key(|pod| (excess(pod) <= 0, pod.priority, Reverse(excess(pod))))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sizes are in MiB.
    fn pod(name: &str, priority: i64, used: u64, requested: u64) -> Candidate {
        Candidate {
            uid: PodUid::new(name).unwrap(),
            priority,
            used: used << 20,
            requested: requested << 20,
            is_growing: name.contains("growing"),
            is_evictable: name != "exempt",
            keeps_files: name.contains("container"),
            is_leaving: name == "leaving",
        }
    }

    /// The victim when 100 of 400 MiB are missing.
    fn victim_name(pods: Vec<Candidate>) -> String {
        let supply = Supply { resource: Resource::Bytes, reserve: 400 << 20, free: 300 << 20 };
        choose_victim(pods, supply).map(|pod| pod.uid.to_string()).unwrap_or_default()
    }

    #[test]
    fn pods_are_evicted_in_order_and_only_if_that_relieves_the_disk() {
        assert_eq!(victim_name(vec![pod("within", 0, 500, 600), pod("above", 9, 50, 0)]), "above");
        assert_eq!(
            victim_name(vec![pod("high", 9, 500, 0), pod("low", 0, 50, 0), pod("tiny", -1, 39, 0)]),
            "low"
        );
        assert_eq!(victim_name(vec![pod("small", 0, 50, 0), pod("large", 0, 500, 0)]), "large");
        assert_eq!(victim_name(vec![pod("small", 0, 50, 0)]), "");
        assert_eq!(victim_name(vec![pod("leaving", 0, 500, 0), pod("next", 0, 500, 0)]), "");
    }

    #[test]
    fn idle_pod_is_not_evicted_for_anothers_files() {
        for (largest, evicted) in
            [("exempt", ""), ("container", ""), ("growing-container", "growing-container")]
        {
            assert_eq!(victim_name(vec![pod(largest, 0, 500, 0), pod("quiet", -1, 200, 0)]), evicted);
        }

        assert_eq!(victim_name(vec![pod("container", 0, 500, 0), pod("growing", 0, 200, 0)]), "growing");
        assert_eq!(victim_name(vec![pod("container", 0, 100, 0), pod("larger", 0, 200, 0)]), "larger");
    }
}
