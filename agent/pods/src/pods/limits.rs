//! Decides a pod's PID limit, and whether it exceeds its `ephemeral-storage` limits.
//!
//! Neither applies to a pod that an agent without these limits has set up (`PodSpec::has_limits`).

use agent_cores::pods::fields::is_sidecar;
use api::typed::{Amount, Container, Map, Pod, ResourceRequirements, StorageMedium};
use api::{Object, containers};
use runtime::ids::VolumeName;
use runtime::state::{PodState, StorageUsage};

use super::spec::SpecError;

/// The highest default for the number of processes and threads in a pod.
const MAX_DEFAULT_PIDS: u64 = 32_768;

/// The pod's annotation, else the agent's setting, else a quarter of what the kernel allows. None is unlimited.
pub fn pids_limit(pod: &Object, agent_limit: Option<i64>) -> Result<Option<u64>, SpecError> {
    let invalid = |text| {
        SpecError::Invalid(format!(
            "invalid {} {text:?}: use a number, or -1 for no limit",
            containers::PIDS_LIMIT
        ))
    };
    let annotation_limit =
        pod.annotation(containers::PIDS_LIMIT).map(|text| text.parse().map_err(|_| invalid(text)));

    Ok(match annotation_limit.transpose()?.or(agent_limit) {
        // The kernel rejects values above its highest PID.
        Some(limit) => u64::try_from(limit.min(1 << 22)).ok().filter(|limit| *limit > 0),
        None => {
            let read_kernel_limit =
                |name| std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).ok()?.trim().parse().ok();
            let kernel_limits = ["pid_max", "threads-max"].into_iter().filter_map(read_kernel_limit);
            Some(kernel_limits.map(|limit: u64| limit / 4).fold(MAX_DEFAULT_PIDS, u64::min))
        }
    })
}

/// Whether the pod may be evicted for its use of the disk.
pub fn is_evictable(state: &PodState, pod: &Object) -> bool {
    state.spec.has_limits
        && pod.annotation(containers::STORAGE_EVICTION) != Some("false")
        && containers::stop_grace_seconds(pod).is_none()
}

pub fn disk_volumes(pod: &Object) -> Vec<VolumeName> {
    let volumes = Pod::of(pod)
        .spec()
        .volumes()
        .filter(|volume| volume.empty_dir().exists() && volume.empty_dir().medium() != StorageMedium::Memory);
    volumes.filter_map(|volume| VolumeName::new(volume.name()).ok()).collect()
}

fn ephemeral_storage_bytes(amounts: Map<'_, Amount<'_>>) -> u64 {
    amounts.quantity("ephemeral-storage").and_then(|amount| u64::try_from(amount.units()).ok()).unwrap_or(0)
}

pub fn storage_limit(pod: &Object) -> u64 {
    pod_total(pod, |resources| ephemeral_storage_bytes(resources.limits()))
}

pub fn storage_request(pod: &Object) -> u64 {
    pod_total(pod, |resources| ephemeral_storage_bytes(resources.requests()))
}

/// The sum over containers and sidecars, or the amount of the largest init container if that is more.
fn pod_total(pod: &Object, amount: fn(ResourceRequirements<'_>) -> u64) -> u64 {
    let spec = Pod::of(pod).spec();
    let amount = |container: Container<'_>| amount(container.resources());
    let long_running_containers =
        spec.containers().chain(spec.init_containers().filter(|init| is_sidecar(*init)));
    spec.init_containers()
        .map(amount)
        .fold(long_running_containers.map(amount).fold(0, u64::saturating_add), u64::max)
}

/// The eviction message, if a container or the whole pod is above its limit.
pub fn eviction_message(pod: &Object, usage: &StorageUsage) -> Option<String> {
    let spec = Pod::of(pod).spec();
    let mut total_bytes = usage.volumes.bytes;
    for container in spec.containers().chain(spec.init_containers()) {
        let Some(entry) = usage.containers.iter().find(|entry| container.name() == entry.name.as_str())
        else {
            continue;
        };

        let name = &entry.name;
        let used_bytes = entry.layer.bytes + entry.logs.bytes;
        let limit = ephemeral_storage_bytes(container.resources().limits());
        if limit > 0 && used_bytes > limit {
            return Some(format!(
                "Container {name} uses {used_bytes} bytes, more than its ephemeral-storage limit of {limit}."
            ));
        }

        total_bytes += used_bytes;
    }

    let limit = storage_limit(pod);
    (limit > 0 && total_bytes > limit).then(|| {
        format!(
            "The pod uses {total_bytes} bytes, more than its containers' total ephemeral-storage limit of {limit}."
        )
    })
}
