//! Translates a pod spec into the runtime's container spec: environment, mounts, limits and user.
//!
//! An unsupported field is reported as an error, never ignored.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::network::ClusterNetwork;
use api::typed::{
    Container, DnsPolicy, EphemeralContainer, List, Pod, PodSecurityContext, QosClass, ResourceRequirements,
    SeccompType, SecurityContext, ServiceAccountTokenProjection, TerminationMessagePolicy,
};
use api::{Object, containers};
use images::Digest;
use runtime::ids::{ContainerName, PodUid};
use runtime::spec::{ContainerSpec, DnsConfig, PodSpec, Resources, Security, TmpfsOptions};

use super::environment::{environment, expanded};
use super::fields::non_empty;
use super::volumes::mounts;
use crate::node::resolv_conf;

/// The pod's spec cannot be satisfied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    #[error("{0}")]
    Invalid(String),
    #[error("{kind} \"{name}\" not found")]
    Missing { kind: &'static str, name: String },
    #[error("{kind} \"{name}\" has no key \"{key}\"")]
    NoKey { kind: &'static str, name: String, key: String },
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
    pub pod_ip: &'a str,
    pub host_ip: &'a str,
    pub node: &'a str,
    /// The node's capacity.
    pub memory_bytes: i64,
    pub cpus: i64,
}

/// The sandbox of a pod on a node with this host name and resolv.conf.
pub fn sandbox(
    pod: &Object,
    pod_ip: &str,
    host_name: &str,
    resolv_conf: &str,
    network: &ClusterNetwork,
) -> Result<PodSpec, SpecError> {
    let uid = PodUid::new(pod.uid()).map_err(|error| SpecError::Invalid(error.to_string()))?;
    let mut spec = PodSpec::new(uid, pod.namespace(), pod.name());
    let wanted = Pod::of(pod).spec();
    let hostname = containers::said(pod, containers::HOSTNAME).unwrap_or(wanted.hostname());
    let name = non_empty(hostname).unwrap_or(pod.name());
    spec.hostname = name.chars().take(63).collect::<String>().trim_end_matches(['-', '.']).to_string();
    (spec.host_network, spec.host_pid, spec.host_ipc) =
        (wanted.host_network(), wanted.host_pid(), wanted.host_ipc());
    spec.shared_pid = wanted.share_process_namespace() == Some(true);
    spec.sysctls = sysctls(pod)?;
    spec.cpu_shares = Some(weights(pod).iter().map(|(_, shares)| shares).sum());
    let mut names = vec![spec.hostname.clone()];
    if let Some(subdomain) = non_empty(wanted.subdomain()) {
        let full = format!("{}.{subdomain}.{}.svc.cluster.local", spec.hostname, pod.namespace());
        if wanted.set_hostname_as_fqdn() == Some(true) {
            spec.hostname = full.clone();
        }
        names.insert(0, full);
    }
    match pod_ip.parse::<IpAddr>() {
        // A pod on the host's network has the node's host name.
        _ if spec.host_network => spec.hostname = host_name.into(),
        Ok(address) => spec.hosts.push((address, names)),
        Err(_) => {}
    }
    for alias in wanted.host_aliases() {
        if let Ok(address) = alias.ip().parse() {
            spec.hosts.push((address, strings(alias.hostnames())));
        }
    }
    spec.dns = dns(pod, spec.host_network, resolv_conf, network);
    Ok(spec)
}

/// Whether a sysctl belongs to one of the pod's own namespaces. The list is Docker's.
fn is_namespaced(sysctl: &str, pod: Pod<'_>) -> bool {
    let of_ipc = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];
    match sysctl.starts_with("net.") {
        true => !pod.spec().host_network(),
        false => !pod.spec().host_ipc() && of_ipc.iter().any(|prefix| sysctl.starts_with(prefix)),
    }
}

fn sysctls(pod: &Object) -> Result<BTreeMap<String, String>, SpecError> {
    let sysctls = Pod::of(pod).spec().security_context().sysctls().map(|sysctl| {
        let name = sysctl.name().replace('/', ".");
        match is_namespaced(&name, Pod::of(pod)) {
            true => Ok((name, sysctl.value().to_string())),
            false => Err(SpecError::Invalid(format!(
                "the sysctl {name} affects the whole node: set it on the node. A pod may set only namespaced sysctls, such as net.* and kernel.shm*"
            ))),
        }
    });
    sysctls.collect()
}

/// `host` is the node's resolv.conf.
fn dns(pod: &Object, host_network: bool, host: &str, network: &ClusterNetwork) -> DnsConfig {
    let (own, mut node) = (Pod::of(pod).spec().dns_config(), resolv_conf::parse(host));
    let cluster: Vec<IpAddr> = network.dns_addresses().map(IpAddr::V4).into();
    let mut config = match (Pod::of(pod).spec().dns_policy(), host_network) {
        (DnsPolicy::None, _) => DnsConfig::default(),
        (DnsPolicy::Default | DnsPolicy::ClusterFirst, true) => {
            if own.json().as_object().is_none_or(serde_json::Map::is_empty) {
                // The runtime copies the node's file.
                return DnsConfig::default();
            }
            node
        }
        (DnsPolicy::Default, false) => {
            // The cluster's DNS forwards to a local resolver, such as systemd-resolved's, and so keeps its routing by domain.
            node.servers.retain(resolv_conf::is_reachable_from_pods);
            if node.servers.is_empty() { DnsConfig { servers: cluster, ..node } } else { node }
        }
        _ => {
            let namespace = format!("{}.svc.cluster.local", pod.namespace());
            let mut search = vec![namespace, "svc.cluster.local".into(), "cluster.local".into()];
            resolv_conf::inherit_search(&mut search, node.search);
            DnsConfig { servers: cluster, search, options: vec!["ndots:5".into(), "timeout:2".into()] }
        }
    };
    add_new(&mut config.servers, own.nameservers().filter_map(|text| text.parse().ok()));
    add_new(&mut config.search, strings(own.searches()));
    for option in own.options() {
        let name = option.name();
        config.options.retain(|known| known.split(':').next() != Some(name));
        config.options.push(option.value().map_or(name.to_string(), |value| format!("{name}:{value}")));
    }
    config
}

fn add_new<T: PartialEq>(list: &mut Vec<T>, more: impl IntoIterator<Item = T>) {
    for item in more {
        if !list.contains(&item) {
            list.push(item);
        }
    }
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
    let expand = |words: List<'_, &str>| {
        (!words.is_empty()).then(|| words.map(|word| expanded(word, &spec.env)).collect::<Vec<String>>())
    };
    (spec.command, spec.args) = (expand(container.command()), expand(container.args()));
    spec.working_dir = non_empty(container.working_dir()).map(String::from);
    spec.mounts = mounts(pod, container, &spec.env, context)?;
    spec.volume_group = volume_group(pod);
    let target = non_empty(EphemeralContainer::new(container.json()).target_container_name());
    spec.beside = target.and_then(|target| ContainerName::new(target).ok());
    (spec.stdin, spec.stdin_once, spec.tty) = (container.stdin(), container.stdin_once(), container.tty());
    spec.message_path = container.termination_message_path().map(String::from);
    spec.message_from_log =
        container.termination_message_policy() == TerminationMessagePolicy::FallbackToLogsOnError;
    spec.resources = resources(container.resources());
    let class = Pod::of(pod).status().qos_class();
    spec.resources.oom_score_adj = Some(oom_score_adj(class, container.resources(), context.memory_bytes));
    spec.security = security(Pod::of(pod).spec().security_context(), container.security_context());
    if let Some(user) = containers::user(pod) {
        spec.security.user = Some(user.into());
    }
    spec.keeps_files = containers::is(pod, containers::CONTAINER);
    spec.awaits_viewer = containers::is(pod, containers::ATTACHED) && attempt == containers::run(pod);
    spec.filled = filled(pod, container);
    spec.tmpfs = tmpfs(pod, container)?;
    Ok(spec)
}

/// The options of the container's tmpfs mounts, by their paths.
fn tmpfs(pod: &Object, container: Container<'_>) -> Result<BTreeMap<String, TmpfsOptions>, SpecError> {
    let mut all = BTreeMap::<String, TmpfsOptions>::new();
    let items = containers::said(pod, containers::TMPFS).unwrap_or("").split(',');
    for (volume, option) in items.filter_map(|item| item.split_once(':')) {
        let Some(mount) = container.volume_mounts().find(|mount| mount.name() == volume) else { continue };
        let options = all.entry(mount.mount_path().into()).or_default();
        match option.split_once('=').unwrap_or((option, "")) {
            ("mode", mode) if let Ok(mode) = u32::from_str_radix(mode, 8) => options.mode = Some(mode),
            ("uid", id) if let Ok(id) = id.parse() => options.uid = Some(id),
            ("gid", id) if let Ok(id) = id.parse() => options.gid = Some(id),
            ("noexec" | "noatime" | "nodiratime" | "strictatime", "") => options.flags.push(option.into()),
            _ => return Err(SpecError::Unsupported { what: format!("the tmpfs option {option}") }),
        }
    }
    Ok(all)
}

/// The paths of the volumes that are initialized with the image's files.
fn filled(pod: &Object, container: Container<'_>) -> Vec<String> {
    let names = containers::said(pod, containers::FILLED).unwrap_or("");
    let mounts = container.volume_mounts().filter(|mount| names.split(',').any(|name| mount.name() == name));
    mounts.map(|mount| mount.mount_path().into()).collect()
}

fn strings(list: List<'_, &str>) -> Vec<String> {
    list.map(String::from).collect()
}

fn resources(resources: ResourceRequirements<'_>) -> Resources {
    let positive = |value: i64| u64::try_from(value).ok();
    let shares = resources.requests().quantity("cpu").and_then(|cpu| positive(cpu.millis() * 1024 / 1000));
    Resources {
        // Without a request, a container gets the lowest weight.
        cpu_shares: Some(shares.unwrap_or(0).max(2)),
        cpu_quota_millis: resources.limits().quantity("cpu").and_then(|cpu| positive(cpu.millis())),
        memory_limit_bytes: resources.limits().quantity("memory").and_then(|memory| positive(memory.units())),
        pids_limit: None,
        oom_score_adj: None,
    }
}

/// The kubelet's order of OOM kills: best-effort pods, burstable ones from the smallest request up, then
/// guaranteed ones.
fn oom_score_adj(class: QosClass<'_>, resources: ResourceRequirements<'_>, memory_bytes: i64) -> i32 {
    let request = resources.requests().quantity("memory");
    let share = request.map_or(0, |request| request.units().saturating_mul(1000) / memory_bytes.max(1));
    match class {
        QosClass::Guaranteed => -997,
        QosClass::Burstable => i32::try_from((1000 - share).clamp(2, 999)).unwrap_or(999),
        _ => 1000,
    }
}

/// The CPU shares of each main container.
pub fn weights(pod: &Object) -> Vec<(ContainerName, u64)> {
    let weights = Pod::of(pod).spec().containers().filter_map(|container| {
        Some((ContainerName::new(container.name()).ok()?, resources(container.resources()).cpu_shares?))
    });
    weights.collect()
}

/// The group that owns the files in the pod's volumes.
pub fn volume_group(pod: &Object) -> Option<u32> {
    u32::try_from(Pod::of(pod).spec().security_context().fs_group()?).ok()
}

/// The container's settings override the pod's.
fn security(pod: PodSecurityContext<'_>, container: SecurityContext<'_>) -> Security {
    let id = |number: i64| u32::try_from(number).ok();
    let seccomp =
        Some(container.seccomp_profile()).filter(|own| own.exists()).unwrap_or(pod.seccomp_profile());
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
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn oom_scores_follow_the_qos_class() {
        let asks = |memory: &str| json!({"requests": {"memory": memory}});
        for (class, resources, score) in [
            (QosClass::BestEffort, json!({}), 1000),
            (QosClass::Burstable, json!({"requests": {"cpu": "1"}}), 999),
            (QosClass::Burstable, asks("256Mi"), 750),
            (QosClass::Burstable, asks("1Gi"), 2),
            (QosClass::Burstable, asks("8Ei"), 2),
            (QosClass::Guaranteed, asks("64Mi"), -997),
        ] {
            let found = oom_score_adj(class, ResourceRequirements::new(&resources), 1 << 30);
            assert_eq!(found, score, "{class:?} {resources}");
        }
    }

    #[test]
    fn a_host_network_pod_has_the_nodes_name_and_no_own_address() {
        let made = |host_network: bool| {
            let alias = json!({"ip": "10.0.0.9", "hostnames": ["alias"]});
            let spec = json!({"hostNetwork": host_network, "hostAliases": [alias]});
            let pod = Object(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": spec}));
            sandbox(&pod, "10.42.0.2", "machine", "", &ClusterNetwork::default())
                .map(|made| (made.hostname, made.hosts.len()))
                .unwrap()
        };
        assert_eq!((made(false), made(true)), (("p".into(), 2), ("machine".into(), 1)));
    }

    #[test]
    fn dns_config_is_merged_into_the_dns_policy() {
        let host = "# by hand\nnameserver 9.9.9.9\nsearch old\nsearch lan\noptions ndots:2 edns0\n";
        let own = json!({
            "nameservers": ["1.1.1.1", "9.9.9.9"], "searches": ["lan", "own"],
            "options": [{"name": "ndots", "value": "3"}, {"name": "rotate"}],
        });
        let made = |policy: &str, own: &Value, host_network| {
            let pod = Object(json!({"spec": {"dnsPolicy": policy, "dnsConfig": own}}));
            let dns = dns(&pod, host_network, host, &ClusterNetwork::default());
            let servers = dns.servers.iter().map(ToString::to_string).collect::<Vec<_>>();
            [servers, dns.search, dns.options].map(|words| words.join(" "))
        };
        let merged = ["9.9.9.9 1.1.1.1", "lan own", "edns0 ndots:3 rotate"];
        assert_eq!(made("Default", &own, false), merged);
        assert_eq!(made("ClusterFirst", &own, true), merged);
        assert_eq!(made("None", &own, false), ["1.1.1.1 9.9.9.9", "lan own", "ndots:3 rotate"]);
        assert_eq!(made("Default", &Value::Null, true), ["", "", ""], "the node's file is copied");
        assert!(made("ClusterFirst", &Value::Null, false)[1].ends_with(" cluster.local lan"));
        let [servers, search, _] = made("ClusterFirst", &own, false);
        assert!(
            servers.starts_with("10.43.0.10") && servers.ends_with("9.9.9.9") && search.ends_with("lan own")
        );
    }

    #[test]
    fn pods_get_no_loopback_resolver_and_no_overlong_search_list() {
        let made = |policy: &str, host: &str| {
            dns(&Object(json!({"spec": {"dnsPolicy": policy}})), false, host, &Default::default())
        };
        let stub = "nameserver 127.0.0.53\noptions edns0\nsearch .\n";
        assert_eq!(made("Default", stub).servers, made("ClusterFirst", stub).servers);
        assert_eq!((made("Default", stub).search.len(), made("ClusterFirst", stub).search.len()), (0, 3));
        let mixed = made("Default", "nameserver ::1\nnameserver 9.9.9.9\ndomain lan.");
        assert_eq!((mixed.servers, mixed.search), (vec![IpAddr::from([9; 4])], vec!["lan".to_string()]));
        let long = made("ClusterFirst", &format!("search {} lan", "a".repeat(220)));
        assert_eq!(long.search[3..], ["lan"]);
    }

    #[test]
    fn limits_become_cgroup_numbers() {
        let wanted = json!({"requests": {"cpu": "250m"}, "limits": {"cpu": "1", "memory": "64Mi"}});
        let found = resources(ResourceRequirements::new(&wanted));
        assert_eq!(
            (found.cpu_shares, found.cpu_quota_millis, found.memory_limit_bytes),
            (Some(256), Some(1000), Some(64 << 20))
        );
    }
}
