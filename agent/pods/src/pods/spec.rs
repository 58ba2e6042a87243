//! Translates a pod spec into the runtime's container spec: environment, mounts, limits and user.
//!
//! An unsupported field is reported as an error, never ignored.

mod apparmor;
mod process;
mod sandbox;
mod task;

use std::collections::BTreeMap;

use agent_cores::pods::fields::{first_container, non_empty};
use api::stacks::task::Task;
use api::typed::{
    Container, EphemeralContainer, List, Pod, PodSecurityContext, QosClass, ResourceRequirements,
    SeccompType, SecurityContext, ServiceAccountTokenProjection, TerminationMessagePolicy,
};
use api::{Object, containers};
use images::Digest;
use runtime::ids::ContainerName;
use runtime::spec::{ContainerSpec, MountSource, Resources, Security, TmpfsOptions};

use super::allowance::Allowance;
use super::environment::{environment, expand_variables};
use super::volumes::mounts;
pub use sandbox::{sandbox, sysctls};

/// The pod's spec cannot be satisfied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    #[error("{0}")]
    Invalid(String),
    #[error("{kind} \"{name}\" not found")]
    Missing { kind: &'static str, name: String },
    #[error("{kind} \"{name}\" has no key \"{key}\"")]
    NoKey { kind: &'static str, name: String, key: String },
    #[error("the container's {subject} exceed {limit_mib} MiB: refer to less data, or less often")]
    TooLarge { subject: &'static str, limit_mib: usize },
    #[error("cannot get a service account token: {0}")]
    Token(String),
    #[error("{what} is not supported in this release")]
    Unsupported { what: String },
}

/// Returns a projected token, `None` to leave its file out, or why it is unavailable.
type TokenLookup<'a> =
    dyn Fn(ServiceAccountTokenProjection<'_>) -> Result<Option<String>, String> + Sync + 'a;

/// What a pod's containers may look up.
pub struct PodContext<'a> {
    pub config_map: &'a (dyn Fn(&str) -> Option<Object> + Sync),
    pub secret: &'a (dyn Fn(&str) -> Option<Object> + Sync),
    pub token: &'a TokenLookup<'a>,
    /// The services of a namespace.
    pub services: &'a (dyn Fn(&str) -> Vec<Object> + Sync),
    /// The image of an image volume, by the volume's name.
    pub volume_image: &'a (dyn Fn(&str) -> Option<Digest> + Sync),
    pub pod_ip: &'a str,
    pub host_ip: &'a str,
    pub node: &'a str,
    /// The node's capacity.
    pub memory_bytes: i64,
    pub cpus: i64,
}

/// One attempt of a container.
pub fn container(
    pod: &Object,
    container: Container<'_>,
    attempt: u32,
    image: Digest,
    context: &PodContext<'_>,
) -> Result<ContainerSpec, SpecError> {
    let id = ContainerName::new(container.name()).map_err(|error| SpecError::Invalid(error.to_string()))?;
    let mut spec = ContainerSpec::new(id, image);
    spec.attempt = attempt;
    spec.image_name = non_empty(container.image()).map(String::from);
    spec.env = environment(pod, container, context)?;

    // An empty list leaves the image's value in effect.
    let mut allowance = Allowance::for_arguments();
    let mut expand = |words: List<'_, &str>| -> Result<Option<Vec<String>>, SpecError> {
        if words.is_empty() {
            return Ok(None);
        }
        words
            .map(|word| expand_variables(word, &spec.env, &mut allowance))
            .collect::<Result<_, _>>()
            .map(Some)
    };
    spec.command = expand(container.command())?;
    spec.args = expand(container.args())?;

    spec.working_dir = non_empty(container.working_dir()).map(String::from);
    spec.mounts = mounts(pod, container, &spec.env, context)?;
    spec.volume_group = volume_group(pod);

    let target = non_empty(EphemeralContainer::new(container.json()).target_container_name());
    spec.beside = target.and_then(|target| ContainerName::new(target).ok());
    spec.stdin = container.stdin();
    spec.stdin_once = container.stdin_once();
    spec.tty = container.tty();
    spec.message_path = container.termination_message_path().map(String::from);
    spec.message_from_log =
        container.termination_message_policy() == TerminationMessagePolicy::FallbackToLogsOnError;

    spec.resources = resources(container.resources());
    let class = Pod::of(pod).status().qos_class();
    spec.resources.oom_score_adj = Some(oom_score_adj(class, container.resources(), context.memory_bytes));
    spec.resources.oom_kills_all = !is_from_docker(pod);

    spec.security = security(Pod::of(pod).spec().security_context(), container.security_context());
    spec.security.apparmor = apparmor::profile(pod, container)?;

    let task = Task::of(pod).map_err(SpecError::Invalid)?;
    if let Some(user) =
        task.joined(container.name()).map_or(containers::user(pod), |joined| joined.user.as_deref())
    {
        spec.security.user = Some(user.into());
    }

    spec.keeps_files = pod.annotation_is_true(containers::CONTAINER);
    spec.syncs_files = spec.keeps_files && !pod.annotation_is_true(containers::REMOVE);
    spec.awaits_viewer =
        pod.annotation_is_true(containers::ATTACHED) && attempt == containers::current_run(pod);
    spec.filled = prefilled_paths(pod, container);
    spec.tmpfs = tmpfs(pod, container)?;
    process::apply(pod, container, &mut spec)?;
    task::apply(pod, &task, &mut spec).map_err(SpecError::Invalid)?;

    Ok(spec)
}

/// Whether a pod stands for a Docker container or a service of a stack. Unlike the kubelet, Docker lets the kernel
/// OOM-kill single processes.
fn is_from_docker(pod: &Object) -> bool {
    let labels = Pod::of(pod).metadata().labels();
    pod.annotation_is_true(containers::CONTAINER) || labels.get(docker_compat::stack::STACK).is_some()
}

/// What the runtime needs to open the files of a stopped container. Volumes that come from images or other objects are
/// left out, and the runtime supplies the image.
pub fn stopped_container(pod: &Object) -> Result<ContainerSpec, SpecError> {
    let context = PodContext {
        config_map: &|_| Some(Object(serde_json::json!({}))),
        secret: &|_| Some(Object(serde_json::json!({}))),
        token: &|_| Ok(None),
        services: &|_| Vec::new(),
        volume_image: &|_| Some(Digest::of(b"")),
        pod_ip: "",
        host_ip: "",
        node: "",
        memory_bytes: 0,
        cpus: 0,
    };

    let mut spec = container(pod, first_container(pod), 0, Digest::of(b""), &context)?;
    spec.mounts
        .retain(|mount| !matches!(mount.source, MountSource::Files { .. } | MountSource::Image { .. }));
    Ok(spec)
}

/// The options of the container's tmpfs mounts, by their paths.
fn tmpfs(pod: &Object, container: Container<'_>) -> Result<BTreeMap<String, TmpfsOptions>, SpecError> {
    let mut by_path = BTreeMap::<String, TmpfsOptions>::new();
    let items = pod.annotation(containers::TMPFS).unwrap_or("").split(',');
    for (volume, option) in items.filter_map(|item| item.split_once(':')) {
        let Some(mount) = container.volume_mounts().find(|mount| mount.name() == volume) else { continue };
        let options = by_path.entry(mount.mount_path().into()).or_default();
        match option.split_once('=').unwrap_or((option, "")) {
            ("mode", mode) if let Ok(mode) = u32::from_str_radix(mode, 8) => options.mode = Some(mode),
            ("uid", id) if let Ok(id) = id.parse() => options.uid = Some(id),
            ("gid", id) if let Ok(id) = id.parse() => options.gid = Some(id),
            ("noexec" | "noatime" | "nodiratime" | "strictatime", "") => options.flags.push(option.into()),
            _ => return Err(SpecError::Unsupported { what: format!("the tmpfs option {option}") }),
        }
    }

    Ok(by_path)
}

/// The paths of the volumes that are initialized with the image's files.
fn prefilled_paths(pod: &Object, container: Container<'_>) -> Vec<String> {
    let names = pod.annotation(containers::FILLED).unwrap_or("");
    let mounts = container.volume_mounts().filter(|mount| names.split(',').any(|name| mount.name() == name));
    mounts.map(|mount| mount.mount_path().into()).collect()
}

fn strings(list: List<'_, &str>) -> Vec<String> {
    list.map(String::from).collect()
}

fn resources(resources: ResourceRequirements<'_>) -> Resources {
    let non_negative = |value: i64| u64::try_from(value).ok();
    let shares =
        resources.requests().quantity("cpu").and_then(|cpu| non_negative(cpu.millis() * 1024 / 1000));
    Resources {
        // Without a request, a container gets the lowest weight.
        cpu_shares: Some(shares.unwrap_or(0).max(2)),
        cpu_quota_millis: resources.limits().quantity("cpu").and_then(|cpu| non_negative(cpu.millis())),
        memory_limit_bytes: resources
            .limits()
            .quantity("memory")
            .and_then(|memory| non_negative(memory.units())),
        ..Resources::default()
    }
}

/// The limits with which a Docker-style container would start now.
pub fn container_limits(pod: &Object) -> Result<Resources, SpecError> {
    limits_of(pod, first_container(pod))
}

/// The limits with which a container would start now.
pub fn limits_of(pod: &Object, container: Container<'_>) -> Result<Resources, SpecError> {
    let mut limits = resources(container.resources());

    process::apply_limits(&process::of(pod, container)?, &mut limits);
    Ok(limits)
}

/// The kubelet's order of OOM kills: best-effort pods, burstable ones from the smallest request up, then
/// guaranteed ones.
fn oom_score_adj(class: QosClass<'_>, resources: ResourceRequirements<'_>, memory_bytes: i64) -> i32 {
    let request = resources.requests().quantity("memory");
    let per_mille = request.map_or(0, |request| request.units().saturating_mul(1000) / memory_bytes.max(1));
    match class {
        QosClass::Guaranteed => -997,
        QosClass::Burstable => i32::try_from((1000 - per_mille).clamp(2, 999)).unwrap_or(999),
        _ => 1000,
    }
}

/// The CPU shares of each main container.
pub fn cpu_shares_by_container(pod: &Object) -> Vec<(ContainerName, u64)> {
    let weights = Pod::of(pod).spec().containers().filter_map(|container| {
        let annotation_shares = process::of(pod, container).ok().and_then(|process| process.cpu_shares);
        let shares = annotation_shares.or(resources(container.resources()).cpu_shares)?;
        Some((ContainerName::new(container.name()).ok()?, shares.min(1 << 32)))
    });
    weights.collect()
}

/// The CPU shares of the whole pod.
pub fn pod_cpu_shares(pod: &Object) -> u64 {
    let containers: u64 = cpu_shares_by_container(pod).iter().map(|(_, shares)| shares).sum();
    let overhead = api::resources::overhead(Pod::of(pod).spec(), "cpu").millis() * 1024 / 1000;

    containers + u64::try_from(overhead).unwrap_or(0)
}

/// The group that owns the files in the pod's volumes.
pub fn volume_group(pod: &Object) -> Option<u32> {
    u32::try_from(Pod::of(pod).spec().security_context().fs_group()?).ok()
}

/// The container's settings override the pod's.
fn security(pod: PodSecurityContext<'_>, container: SecurityContext<'_>) -> Security {
    let id = |number: i64| u32::try_from(number).ok();
    let seccomp =
        Some(container.seccomp_profile()).filter(|profile| profile.exists()).unwrap_or(pod.seccomp_profile());
    Security {
        user: container.run_as_user().or(pod.run_as_user()).and_then(id).map(|id| id.to_string()),
        group: container.run_as_group().or(pod.run_as_group()).and_then(id),
        supplementary_groups: pod.supplemental_groups().chain(pod.fs_group()).filter_map(id).collect(),
        privileged: container.privileged() == Some(true),
        add_capabilities: strings(container.capabilities().add()),
        drop_capabilities: strings(container.capabilities().drop()),
        read_only_root: container.read_only_root_filesystem() == Some(true),
        no_new_privileges: container.allow_privilege_escalation() == Some(false),
        non_root: container.run_as_non_root().or(pod.run_as_non_root()) == Some(true),
        seccomp_unconfined: seccomp.type_() == SeccompType::Unconfined,
        ..Security::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn oom_scores_follow_the_qos_class() {
        let requests = |memory: &str| json!({"requests": {"memory": memory}});
        for (class, resources, score) in [
            (QosClass::BestEffort, json!({}), 1000),
            (QosClass::Burstable, json!({"requests": {"cpu": "1"}}), 999),
            (QosClass::Burstable, requests("256Mi"), 750),
            (QosClass::Burstable, requests("1Gi"), 2),
            (QosClass::Burstable, requests("8Ei"), 2),
            (QosClass::Guaranteed, requests("64Mi"), -997),
        ] {
            let adjustment = oom_score_adj(class, ResourceRequirements::new(&resources), 1 << 30);
            assert_eq!(adjustment, score, "{class:?} {resources}");
        }
    }

    #[test]
    fn oom_kills_all_only_in_kubernetes_pods() {
        let kills_all = |metadata| {
            let pod = Object(json!({"metadata": metadata, "spec": {"containers": [{"name": "c"}]}}));
            stopped_container(&pod).unwrap().resources.oom_kills_all
        };

        assert!(kills_all(json!({})));
        assert!(!kills_all(json!({"annotations": {containers::CONTAINER: "true"}})));
        assert!(!kills_all(json!({"labels": {docker_compat::stack::STACK: "shop"}})));
    }

    #[test]
    fn limits_become_cgroup_numbers() {
        let requirements = json!({"requests": {"cpu": "250m"}, "limits": {"cpu": "1", "memory": "64Mi"}});
        let cgroup_values = resources(ResourceRequirements::new(&requirements));
        assert_eq!(
            (cgroup_values.cpu_shares, cgroup_values.cpu_quota_millis, cgroup_values.memory_limit_bytes),
            (Some(256), Some(1000), Some(64 << 20))
        );
    }
}
