//! Records an event when the kernel kills a process for lack of memory, and its container survives that.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::store::get_shared;
use api::typed::Pod;
use runtime::Runtime;
use runtime::ids::{ContainerName, PodUid};
use runtime::state::{ContainerStatus, PodState};

const INTERVAL: Duration = Duration::from_secs(10);

/// Runs until the process ends.
pub(super) async fn run(cluster: Arc<Cluster>, runtime: Arc<Runtime>) {
    // By container and attempt. A first reading only starts the count, because an earlier agent may have reported it.
    let mut known_kills: HashMap<(PodUid, ContainerName, u32), u64> = HashMap::new();

    loop {
        clock::tick(INTERVAL).await;

        let mut kills = HashMap::new();
        for pod in runtime.pods().await {
            for container in pod
                .containers
                .iter()
                .filter(|container| matches!(container.status, ContainerStatus::Running(_)))
            {
                let key = (pod.spec.uid.clone(), container.name.clone(), container.attempt);
                let count = runtime.oom_kills(&pod.spec.uid, &container.name);

                if known_kills.get(&key).is_some_and(|known| count > *known) {
                    report(&cluster, &pod, &container.name);
                }
                kills.insert(key, count);
            }
        }

        known_kills = kills;
    }
}

fn report(cluster: &Cluster, state: &PodState, container: &ContainerName) {
    let pod = get_shared(&cluster.store.view(), Pod::KIND, &state.spec.namespace, &state.spec.name);
    let Some(pod) = pod.filter(|pod| pod.uid() == state.spec.uid.as_str()) else { return };

    let message = format!(
        "A process of container {container} was killed for lack of memory: raise its limit, or make the program use less"
    );
    Report::warning(Pod::KIND, &pod, "ProcessOutOfMemory", &message).send_in_background(cluster);
}
