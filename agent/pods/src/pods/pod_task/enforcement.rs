//! Enforces a pod's limits: sets its PID limit, and periodically checks its `emptyDir` size limits and
//! `ephemeral-storage` limits. A pod without such limits is not measured.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::config::Config;
use agent_cluster::events::Report;
use agent_cluster::store::read_object;
use api::typed::{Pod, StorageMedium};
use api::{Object, containers, keys};
use raft_store::Entry;
use runtime::Runtime;
use runtime::ids::{PodUid, VolumeName};
use runtime::spec::PodSpec;
use tokio::sync::{mpsc, watch};
use tracing::warn;

use super::PodTask;
use crate::pods::limits;
use crate::pods::spec::SpecError;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, PartialEq, Eq)]
struct VolumeLimit {
    volume: VolumeName,
    bytes: u64,
    /// As the pod's author wrote it.
    text: String,
}

/// Reports each exceeded storage limit, until the receiver is dropped.
pub(super) fn watch(
    config: &Config,
    runtime: &Arc<Runtime>,
    uid: &PodUid,
    pod: watch::Receiver<Option<Object>>,
) -> mpsc::Receiver<String> {
    let (sender, violations) = mpsc::channel(1);
    let limits = pod.borrow().as_ref().map(limits).unwrap_or_default();
    let has_storage_limit =
        config.evicts_for_storage && pod.borrow().as_ref().is_some_and(|pod| limits::storage_limit(pod) > 0);

    if has_storage_limit || !limits.is_empty() {
        let runtime = runtime.clone();
        let uid = uid.clone();
        clock::spawn_in_span(async move {
            while tokio::time::timeout(CHECK_INTERVAL, sender.closed()).await.is_err() {
                let current = if has_storage_limit { pod.borrow().clone() } else { None };
                if let Some(pod) = current
                    && let Some(state) = runtime.pod(&uid).await
                    && limits::is_evictable(&state, &pod)
                {
                    let usage = runtime.storage_usage(&uid, limits::disk_volumes(&pod)).await;
                    if let Some(message) = limits::eviction_message(&pod, &usage) {
                        let _ = sender.try_send(message);
                    }
                }

                for VolumeLimit { volume, bytes, text } in &limits {
                    if runtime.volume_bytes(&uid, volume).await > *bytes {
                        // The kubelet's message, including the trailing space.
                        let message =
                            format!("Usage of EmptyDir volume \"{volume}\" exceeds the limit \"{text}\". ");
                        let _ = sender.try_send(message);
                    }
                }
            }
        });
    }

    violations
}

impl PodTask {
    /// A pod keeps the limits that it was first set up with, also across reboots.
    pub(super) async fn set_limits(&self, pod: &Object, spec: &mut PodSpec) -> Result<(), SpecError> {
        if let Some(existing) = self.host.runtime.pod(&self.uid).await {
            spec.has_limits = existing.spec.has_limits;
            spec.pids_limit = existing.spec.pids_limit;
        } else {
            spec.pids_limit = limits::pids_limit(pod, self.cluster.config.pod_max_pids)?;
            spec.has_limits = true;
        }

        Ok(())
    }

    /// The message of a pending eviction. A Docker-style container is stopped instead, so that it keeps its files.
    pub(super) async fn take_eviction(&mut self, pod: Option<&Object>) -> Option<String> {
        let message = self.pending_eviction.take().or_else(|| self.shared.take_eviction(&self.uid))?;
        let Some(pod) = pod.filter(|pod| pod.annotation_is_true(containers::CONTAINER)) else {
            return Some(message);
        };

        let key = keys::object(Pod::KIND, pod.namespace(), pod.name());
        let mark_stopped = |entry: Option<&Entry>| {
            let old = read_object(entry?)?.without_resource_version();
            if old.uid() != pod.uid() || containers::stop_grace_seconds(&old).is_some() {
                return None;
            }

            let mut new = old.clone();
            new.set_annotation(containers::STOPPED, &containers::restart_grace_seconds(pod).to_string());
            api::managed::system::record(Pod::KIND, &old, &mut new, clock::wall());
            Some(new.to_vec())
        };

        match self.cluster.store.update(&key, None, mark_stopped).await {
            Ok(Some(_)) => {
                Report::warning(Pod::KIND, pod, "Stopped", &message).send_in_background(&self.cluster)
            }
            Ok(None) => {}
            Err(error) => {
                warn!(pod = pod.name(), %error, "cannot stop a container that uses too much disk space")
            }
        }

        None
    }
}

/// The size limits to check. The kernel enforces those of in-memory volumes.
fn limits(pod: &Object) -> Vec<VolumeLimit> {
    let limits = Pod::of(pod).spec().volumes().filter_map(|volume| {
        let size =
            Some(volume.empty_dir()).filter(|empty| empty.medium() != StorageMedium::Memory)?.size_limit();
        let bytes = u64::try_from(size.quantity()?.units()).ok().filter(|bytes| *bytes > 0)?;

        Some(VolumeLimit {
            volume: VolumeName::new(volume.name()).ok()?,
            bytes,
            text: size.json().as_str()?.into(),
        })
    });

    limits.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_disk_volumes_with_a_limit_are_checked() {
        let volume = |name: &str, empty_dir| json!({"name": name, "emptyDir": empty_dir});
        let volumes = [
            volume("a", json!({"sizeLimit": "1Mi"})),
            volume("b", json!({})),
            volume("c", json!({"sizeLimit": "1Mi", "medium": "Memory"})),
            volume("d", json!({"sizeLimit": "0"})),
            json!({"name": "e", "hostPath": {"path": "/"}}),
        ];

        let expected =
            VolumeLimit { volume: VolumeName::new("a").unwrap(), bytes: 1 << 20, text: "1Mi".into() };
        assert_eq!(limits(&Object(json!({"spec": {"volumes": volumes}}))), [expected]);
    }
}
