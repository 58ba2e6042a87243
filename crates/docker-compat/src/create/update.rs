//! Applies Docker's update request to a container's pod, with the rules of a create request.
//!
//! As in Docker, a field that is zero or empty keeps its value.

use api::containers::process::Process;
use api::containers::{PIDS_LIMIT, REMOVE};
use api::typed::Pod;
use api::{Object, canonical};
use bollard_stubs::models::{HostConfig, RestartPolicy, RestartPolicyNameEnum as Policy};
use serde_json::{Value, json};

use super::{is_set, lifecycle, process, take_if_set};

const LIMIT_FIELDS: [&str; 8] = [
    "CpuPeriod",
    "CpuQuota",
    "CpuShares",
    "CpusetCpus",
    "Memory",
    "MemoryReservation",
    "MemorySwap",
    "NanoCpus",
];
/// Docker's minimum. A smaller number is usually one that lacks its unit.
const MIN_MEMORY_BYTES: i64 = 6 << 20;
const RESOURCES_TYPE: &str = "core.v1.ResourceRequirements";

/// A parsed update request.
pub struct Update {
    host: HostConfig,
    changes_limits: bool,
}

impl Update {
    /// Refuses the fields that cannot be changed. An error is a message for the user.
    pub fn parse(request: Value) -> Result<Update, String> {
        let changes_limits = LIMIT_FIELDS.iter().any(|name| is_set(&request[name]));

        for (name, value) in request.as_object().into_iter().flatten().filter(|(_, value)| is_set(value)) {
            let is_known =
                LIMIT_FIELDS.contains(&name.as_str()) || name == "RestartPolicy" || name == "PidsLimit";
            let is_default = name == "MemorySwappiness" && *value == -1;
            if !is_known && !is_default {
                return Err(cannot_update(name));
            }
        }

        let host =
            serde_json::from_value(request).map_err(|error| format!("invalid update request: {error}"))?;
        Ok(Update { host, changes_limits })
    }

    /// Whether it sets a limit on CPU or memory.
    pub fn changes_limits(&self) -> bool {
        self.changes_limits
    }

    pub fn warnings(&self) -> Vec<String> {
        let shares = self.host.cpu_shares.and_then(|shares| u64::try_from(shares).ok());
        Vec::from_iter(process::priority_warning(shares))
    }

    /// After an error, the pod must be discarded.
    pub fn apply(&self, pod: &mut Object) -> Result<(), String> {
        // Zero and -1 both stand for no limit.
        let pids_limit = pod.annotation(PIDS_LIMIT).and_then(|limit| limit.parse().ok()).unwrap_or(0_i64);
        if self.host.pids_limit.is_some_and(|requested| requested.max(0) != pids_limit.max(0)) {
            return Err(cannot_update("PidsLimit"));
        }

        if let Some(restart) = self.host.restart_policy.as_ref().filter(|restart| is_set(&json!(restart))) {
            set_restart_policy(pod, restart)?;
        }
        if self.changes_limits {
            set_limits(pod, self.host.clone())?;
        }
        Ok(())
    }
}

fn cannot_update(field: &str) -> String {
    format!(
        "{field} cannot be updated, only the restart policy and the limits on CPU and memory: omit it, or recreate the container"
    )
}

fn set_restart_policy(pod: &mut Object, restart: &RestartPolicy) -> Result<(), String> {
    if pod.annotation_is_true(REMOVE) && restart.name != Some(Policy::NO) {
        return Err("a container that was created with --rm cannot restart: recreate it without --rm".into());
    }

    lifecycle::set_restart_policy(pod, restart.clone())
}

fn set_limits(pod: &mut Object, mut host: HostConfig) -> Result<(), String> {
    if host.memory.is_some_and(|bytes| bytes != 0 && bytes < MIN_MEMORY_BYTES) {
        return Err("--memory must be at least 6m".into());
    }
    // The pod has only their ratio.
    if host.cpu_period.unwrap_or(0) != 0 && host.cpu_quota.unwrap_or(0) == 0 {
        return Err("--cpu-period cannot be updated alone: add --cpu-quota, or use --cpus".into());
    }

    let mut process = Process::of(pod)?;
    keep_other_limits(&mut host, pod, &process);

    let limits = process::take_cpu_and_memory(&mut host, &mut process)?;
    process.check()?;
    process.store(pod);

    // A LimitRange may have added limits on other resources.
    let resources = &mut pod.0["spec"]["containers"][0]["resources"];
    let mut all_limits = resources["limits"].as_object().cloned().unwrap_or_default();
    all_limits.retain(|name, _| name != "cpu" && name != "memory");
    all_limits.extend(limits.as_object().cloned().unwrap_or_default());

    resources["limits"] = all_limits.into();
    canonical::apply(RESOURCES_TYPE, resources);
    Ok(())
}

/// Completes a request with the container's present limits.
fn keep_other_limits(host: &mut HostConfig, pod: &Object, process: &Process) {
    let container = Pod::of(pod).spec().containers().next();
    let limit = |name| container.and_then(|container| container.resources().limits().quantity(name));

    // A quota replaces the number of CPUs, and -1 removes it.
    if host.cpu_quota.unwrap_or(0) == 0 {
        keep(&mut host.nano_cpus, limit("cpu").map(|cpu| cpu.millis().saturating_mul(1_000_000)));
    }
    keep(&mut host.cpu_shares, process.cpu_shares.map(u64::cast_signed));
    keep(&mut host.cpuset_cpus, process.cpuset_cpus.clone());

    keep(&mut host.memory, limit("memory").map(|memory| memory.units()));
    keep(&mut host.memory_swap, process.memory_swap);
    keep(&mut host.memory_reservation, process.memory_reservation.map(u64::cast_signed));
}

fn keep<T: Default + PartialEq>(requested: &mut Option<T>, present: Option<T>) {
    *requested = take_if_set(requested).or(present);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::create::{Context, translate};

    fn created(host: &Value) -> Object {
        let context = Context {
            name: "web",
            node: None,
            image: &Value::Null,
            reschedule: false,
            find_container: &|_| Err("no such container".into()),
            resolve_network: &|_| Ok("default".into()),
            is_missing: &|_| false,
            is_shared_volume: &|_| false,
            new_volume_name: &String::new,
        };

        let mut pod = translate(json!({"Image": "app:1", "HostConfig": host}), &context).unwrap().pod;
        canonical::apply(RESOURCES_TYPE, &mut pod.0["spec"]["containers"][0]["resources"]);
        pod
    }

    fn updated(host: &Value, request: &Value) -> Result<Object, String> {
        let mut pod = created(host);
        Update::parse(request.clone())?.apply(&mut pod)?;
        Ok(pod)
    }

    fn host_config() -> Value {
        json!({
            "RestartPolicy": {"Name": "on-failure", "MaximumRetryCount": 3}, "PidsLimit": 50, "OomScoreAdj": 5,
            "Memory": 64 << 20, "MemorySwap": 256 << 20, "MemoryReservation": 32 << 20,
            "NanoCpus": 1_500_000_000, "CpuShares": 2048, "CpusetCpus": "0",
        })
    }

    #[test]
    fn an_updated_container_equals_one_created_with_the_new_setting() {
        for (field, value) in [
            ("RestartPolicy", json!({"Name": "no"})),
            ("RestartPolicy", json!({"Name": "unless-stopped"})),
            ("RestartPolicy", json!({"Name": "on-failure"})),
            ("Memory", json!(128 << 20)),
            ("MemorySwap", json!(-1)),
            ("MemoryReservation", json!(1 << 20)),
            ("NanoCpus", json!(250_000_000)),
            ("CpuShares", json!(4096)),
            ("CpusetCpus", json!("0-1")),
            ("PidsLimit", json!(50)),
        ] {
            let mut expected = host_config();
            expected[field] = value.clone();

            assert_eq!(updated(&host_config(), &json!({field: value})), Ok(created(&expected)), "{field}");
        }
    }

    #[test]
    fn the_zeros_of_dockers_cli_change_nothing() {
        let request = json!({
            "Memory": 0, "NanoCpus": 0, "CpusetCpus": "", "BlkioWeight": 0, "Devices": null, "PidsLimit": null,
            "MemorySwappiness": -1, "RestartPolicy": {"Name": "", "MaximumRetryCount": 0},
        });

        assert_eq!(updated(&host_config(), &request), Ok(created(&host_config())));
    }

    #[test]
    fn a_quota_replaces_or_removes_the_cpu_limit() {
        let host = json!({"NanoCpus": 2_000_000_000});
        let half = json!({"CpuQuota": 25_000, "CpuPeriod": 50_000});

        assert_eq!(updated(&host, &half), Ok(created(&json!({"NanoCpus": 500_000_000}))));
        assert_eq!(updated(&host, &json!({"CpuQuota": -1})), Ok(created(&json!({}))));
    }

    #[test]
    fn what_cannot_be_updated_is_refused() {
        for (request, words) in [
            (json!({"BlkioWeight": 500}), "BlkioWeight cannot be updated"),
            (json!({"PidsLimit": 0}), "recreate the container"),
            (json!({"Memory": 512}), "at least 6m"),
            (json!({"Memory": 512 << 20}), "--memory-swap"),
            (json!({"Memory": 16 << 20}), "--memory-reservation"),
            (json!({"Memory": "1g"}), "invalid update request"),
            (json!({"CpuPeriod": 50_000}), "add --cpu-quota"),
            (json!({"CpusetCpus": "first"}), "--cpuset-cpus"),
            (json!({"RestartPolicy": {"Name": "always", "MaximumRetryCount": 1}}), "on-failure"),
        ] {
            let why = updated(&host_config(), &request).unwrap_err();
            assert!(why.contains(words), "{request}: {why}");
        }

        let always = json!({"RestartPolicy": {"Name": "always"}});
        assert!(updated(&json!({"AutoRemove": true}), &always).unwrap_err().contains("without --rm"));
    }
}
