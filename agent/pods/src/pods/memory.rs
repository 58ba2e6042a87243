//! Keeps the memory limit of this node's pods in place, and stops a build or a pod when they come close to it.
//!
//! [`agent_cores::pods::memory`] decides. A leak that is faster than this meets the limit, where the kernel decides.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::{clock, memory, store};
use agent_cores::pods::memory::{Budget, Consumer, History, Role, choose_victim};
use agent_cores::pods::plan;
use agent_network::network::BUILD_STEP_PREFIX;
use api::memory::EVICTION_MESSAGE;
use api::typed::Pod;
use api::{Object, containers};
use runtime::ids::PodUid;
use runtime::{PodMemory, Runtime};
use tokio::task::JoinHandle;
use tracing::warn;

use super::allocations::Amounts;
use super::shared::Shared;

/// While the pods use less than half of their memory.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const SAMPLE_INTERVAL_MS: u64 = 10_000;
/// The time for an evicted pod to show that it is stopping.
const EVICTION_PAUSE_MS: u64 = 3_000;
/// The pressure is reported for this long after it has ended, so that the replacements go elsewhere.
const PRESSURE_MS: u64 = 300_000;

struct Monitor {
    cluster: Arc<Cluster>,
    runtime: Arc<Runtime>,
    shared: Arc<Shared>,
    history: History<PodUid>,
    /// The stops of Docker-style containers.
    stops: BTreeMap<PodUid, JoinHandle<()>>,
    next_sample_ms: u64,
    next_eviction_ms: u64,
    pressure_ends_ms: u64,
    has_limit_failed: bool,
}

/// Runs until the store stops.
pub(super) async fn run(cluster: Arc<Cluster>, runtime: Arc<Runtime>, shared: Arc<Shared>) {
    let mut changes = cluster.store.subscribe().key(memory::PROTECTION_KEY);
    let mut monitor = Monitor {
        cluster,
        runtime,
        shared,
        history: History::default(),
        stops: BTreeMap::new(),
        next_sample_ms: 0,
        next_eviction_ms: 0,
        pressure_ends_ms: 0,
        has_limit_failed: false,
    };

    loop {
        let budget = memory::budget(&changes.view(), &monitor.cluster.config);
        monitor.apply_limit(budget).await;

        let interval = match budget {
            Some(budget) => monitor.check(budget).await,
            None => IDLE_INTERVAL,
        };
        if budget.is_none() || clock::millis() >= monitor.pressure_ends_ms {
            monitor.report(None);
        }

        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = clock::tick(interval) => {}
        }
    }
}

impl Monitor {
    async fn apply_limit(&mut self, budget: Option<Budget>) {
        let result = self.runtime.limit_pod_memory(budget.map(|budget| budget.limit)).await;
        if let Err(error) = &result
            && !self.has_limit_failed
        {
            warn!(%error, "cannot set the memory limit of the pods; retrying");
        }

        self.has_limit_failed = result.is_err();
    }

    /// Returns the time until the next check.
    async fn check(&mut self, budget: Budget) -> Duration {
        let used = self.runtime.total_pod_memory().await;
        if used < budget.allocatable / 2 {
            self.history = History::default();
            return IDLE_INTERVAL;
        }

        let now_ms = clock::millis();
        if used > budget.allocatable {
            self.pressure_ends_ms = now_ms + PRESSURE_MS;

            if now_ms >= self.next_eviction_ms {
                self.relieve(used, budget).await;
            }
        } else if now_ms >= self.next_sample_ms {
            self.next_sample_ms = now_ms + SAMPLE_INTERVAL_MS;

            let pods = self.runtime.pod_memory().await;
            self.history.record(pods.into_iter().map(|pod| (pod.state.spec.uid, pod.bytes)).collect());
        }

        BUSY_INTERVAL
    }

    async fn relieve(&mut self, used: u64, budget: Budget) {
        self.stops.retain(|_, stop| !stop.is_finished());

        let pods = self.runtime.pod_memory().await;
        let consumers: Vec<Consumer> = pods.iter().map(|pod| self.consumer(pod)).collect();
        let shortage = format!(
            "pods and builds have used more than the {} MiB that are allocatable",
            budget.allocatable >> 20
        );

        let Some(index) = choose_victim(&consumers, used, budget) else {
            if self.cluster.memory_pressure.borrow().is_none() {
                let largest = pods
                    .iter()
                    .max_by_key(|pod| pod.bytes)
                    .map(|pod| format!("; {} uses the most", title(pod)));
                self.report(Some(shortage + &largest.unwrap_or_default()));
            }
            return;
        };

        let Consumer { role, used, requested, .. } = consumers[index];
        let uid = &pods[index].state.spec.uid;
        let message = format!("{shortage}, so {} was stopped", title(&pods[index]));
        warn!(used_bytes = used, "{message}");

        self.report(Some(message));
        self.next_eviction_ms = clock::millis() + EVICTION_PAUSE_MS;

        if role == Role::Build {
            if let Err(error) = self.runtime.kill_pod_without_waiting(uid).await {
                warn!(%error, "cannot stop a build that uses too much memory");
            }
            return;
        }

        let message = format!(
            "{EVICTION_MESSAGE} The pod uses {} MiB, and requests {} MiB.",
            used >> 20,
            requested >> 20
        );
        match self.object_of(&pods[index]).filter(|pod| pod.annotation_is_true(containers::CONTAINER)) {
            Some(container) => self.stop_container(&pods[index], &container, &message),
            None => self.shared.evict(uid, message),
        }
    }

    /// Its memory is freed with its processes, so it keeps its files, and its restart policy applies as after a crash.
    fn stop_container(&mut self, measured: &PodMemory, pod: &Object, message: &str) {
        Report::warning(Pod::KIND, pod, "Stopped", message).send_in_background(&self.cluster);

        let runtime = self.runtime.clone();
        let uid = measured.state.spec.uid.clone();
        let names = Vec::from_iter(measured.state.containers.iter().map(|container| container.name.clone()));
        let grace = Duration::from_secs(u64::try_from(containers::restart_grace_seconds(pod)).unwrap_or(0));

        let stop = clock::spawn(async move {
            if let Err(error) = runtime.stop_containers(&uid, &names, None, grace).await {
                warn!(%error, "cannot stop a container that uses too much memory");
            }
        });
        self.stops.insert(measured.state.spec.uid.clone(), stop);
    }

    fn object_of(&self, measured: &PodMemory) -> Option<Arc<Object>> {
        let spec = &measured.state.spec;
        let pod = store::get_shared(&self.cluster.store.view(), Pod::KIND, &spec.namespace, &spec.name);

        pod.filter(|pod| pod.uid() == spec.uid.as_str())
    }

    fn consumer(&self, measured: &PodMemory) -> Consumer {
        let spec = &measured.state.spec;
        let growth = self.history.growth(&spec.uid, measured.bytes);
        let consumer =
            Consumer { role: Role::Leaving, priority: 0, used: measured.bytes, requested: 0, growth };
        if is_build(measured) {
            return Consumer { role: Role::Build, ..consumer };
        }

        let Some(pod) = self.object_of(measured) else { return consumer };
        let is_stopping =
            self.stops.contains_key(&spec.uid) || containers::stop_grace_seconds(&pod).is_some();

        let role = if measured.is_frozen {
            Role::Exempt
        } else if plan::is_terminal(&pod) || is_stopping {
            Role::Leaving
        } else if api::priority::is_critical(&pod) {
            Role::Exempt
        } else {
            Role::Pod
        };

        Consumer {
            role,
            priority: Pod::of(&pod).spec().priority().unwrap_or(0),
            requested: Amounts::requested_by(&pod).memory_bytes.unsigned_abs(),
            ..consumer
        }
    }

    fn report(&self, message: Option<String>) {
        self.cluster
            .memory_pressure
            .send_if_modified(|current| std::mem::replace(current, message) != *current);
    }
}

fn is_build(pod: &PodMemory) -> bool {
    pod.state.spec.uid.as_str().starts_with(BUILD_STEP_PREFIX)
}

fn title(pod: &PodMemory) -> String {
    let spec = &pod.state.spec;
    if is_build(pod) { "a build".into() } else { format!("pod {}/{}", spec.namespace, spec.name) }
}
