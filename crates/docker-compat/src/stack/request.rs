//! Translates the keys of a service that describe one container into Docker's create request, and that into a pod.

use api::Object;
use api::containers::sandbox::{Endpoint, Link, Sandbox};
use api::containers::{CONTAINER, anonymous_claim};
use bollard_stubs::models::{
    ContainerCreateBody, DeviceMapping, HealthConfig, HostConfig, HostConfigLogConfig, Mount,
    MountBindOptions, MountTmpfsOptions, MountType, MountVolumeOptions, PortMap, ResourcesUlimits,
};
use jiff::SignedDuration;
use serde_json::{Value, json};

use super::keys::Keys;
use super::{Draft, IMAGE_DIGEST, object_name};
use crate::create;

const DOCKER_SOCKETS: [&str; 2] = ["/run/docker.sock", "/var/run/docker.sock"];

pub(super) fn pod(draft: &mut Draft<'_>, image: &str, ports: PortMap) -> Result<Object, String> {
    refuse_sharing(&draft.keys)?;
    if draft.keys.peek("network_mode") == "host" && draft.keys.text("hostname").is_some() {
        draft.keys.ignored("hostname", "on the host's network, a service has the name of its node");
    }

    if draft.keys.peek("hostname").as_str().is_some_and(|name| name.contains("{{")) {
        draft.keys.take("hostname");
        draft.keys.ignored("hostname", "Swarm's templates are not supported");
    }

    let mut request = config(&mut draft.keys)?;
    let mut host = host_config(&mut draft.keys)?;
    let requests = resources(&mut draft.deploy, &mut host)?;
    host.mounts = Some(mounts(draft)?);
    host.port_bindings = Some(ports);

    let endpoints = endpoints(draft)?;
    let has_ndots = host.dns_options.iter().flatten().any(|option| option.contains("ndots:"));
    if !endpoints.is_empty() && host.dns_search.is_none() && !has_ndots {
        // Otherwise a host in one of the node's search domains would hide a service of the same name.
        host.dns_options.get_or_insert_default().push("ndots:0".into());
    }

    request.image = Some(image.into());
    request.host_config = Some(host);

    let (digest, config) = (draft.context.image)(image).unwrap_or_default();
    let context = create::Context {
        name: &object_name(draft.name),
        node: None,
        image: &config,
        reschedule: false,
        container: &|name| Err(format!("a service cannot refer to the container {name}")),
        network: &|name| Ok(name.into()),
        is_missing: &|_| false,
        is_shared_volume: &|_| false,
        new_volume_name: &|| "anonymous".into(),
    };

    let create::Translation { mut pod, warnings, .. } = create::translate_body(request, &context)?;
    for warning in warnings.iter() {
        draft.warn(warning);
    }

    pod.edit_meta().name().remove();
    pod.edit_meta().annotations().key(CONTAINER).remove();

    if !digest.is_empty() {
        pod.set_annotation(IMAGE_DIGEST, &digest);
    }

    let container = &mut pod.0["spec"]["containers"][0];
    container["imagePullPolicy"] = json!("IfNotPresent");

    for (name, amount) in requests {
        container["resources"]["requests"][name] = json!(amount);
    }

    if !endpoints.is_empty() {
        Sandbox { links: links(&mut draft.keys), ..Sandbox::of(&pod)? }.store_with(&mut pod, Some(endpoints));
    }

    volumes(draft, &mut pod);
    Ok(pod)
}

fn refuse_sharing(keys: &Keys) -> Result<(), String> {
    let is_shared = |key: &&str| match keys.peek(key) {
        Value::String(mode) => mode.contains(':'),
        other => create::is_set(other),
    };

    ["network_mode", "pid", "ipc", "volumes_from"].into_iter().find(is_shared).map_or(Ok(()), |key| {
        Err(format!("{key} refers to another container, which may be on another node: remove it, or use 'skein compose'"))
    })
}

fn nanos(duration: Option<SignedDuration>) -> Option<i64> {
    duration.and_then(|duration| duration.as_nanos().try_into().ok())
}

fn config(keys: &mut Keys) -> Result<ContainerCreateBody, String> {
    let variables = keys.pairs("environment");
    for (name, value) in &variables {
        if ["{{.Node.", "{{.Service.", "{{.Task."].iter().any(|template| value.contains(template)) {
            keys.warn(format!(
                "the variable {name} is passed literally: Swarm's templates are not supported"
            ));
        }
    }

    Ok(ContainerCreateBody {
        cmd: keys.arguments("command")?,
        entrypoint: keys.arguments("entrypoint")?,
        env: Some(variables.iter().map(|(name, value)| format!("{name}={value}")).collect()),
        hostname: keys.value("hostname")?,
        labels: keys.value("labels")?,
        open_stdin: keys.value("stdin_open")?,
        stop_signal: keys.value("stop_signal")?,
        stop_timeout: keys.duration("stop_grace_period")?.map(|period| period.as_secs()),
        tty: keys.value("tty")?,
        user: keys.value("user")?,
        working_dir: keys.value("working_dir")?,
        healthcheck: Some(health_check(keys.section("healthcheck"))?),
        ..Default::default()
    })
}

fn health_check(mut keys: Keys) -> Result<HealthConfig, String> {
    let test = if keys.take("disable") == true {
        keys.take("test");
        Some(vec!["NONE".into()])
    } else {
        keys.value("test")?
    };

    Ok(HealthConfig {
        test,
        retries: keys.value("retries")?,
        interval: nanos(keys.duration("interval")?),
        timeout: nanos(keys.duration("timeout")?),
        start_period: nanos(keys.duration("start_period")?),
        start_interval: nanos(keys.duration("start_interval")?),
    })
}

fn nano_cpus(cpus: f64) -> i64 {
    (cpus * 1000.0).round() as i64 * 1_000_000
}

fn host_config(keys: &mut Keys) -> Result<HostConfig, String> {
    Ok(HostConfig {
        cap_add: keys.value("cap_add")?,
        cap_drop: keys.value("cap_drop")?,
        cpuset_cpus: keys.value("cpuset")?,
        device_cgroup_rules: keys.value("device_cgroup_rules")?,
        dns_options: keys.value("dns_opt")?,
        dns_search: keys.value("dns_search")?,
        extra_hosts: keys.value("extra_hosts")?,
        group_add: keys.value("group_add")?,
        init: keys.value("init")?,
        ipc_mode: keys.value("ipc")?,
        isolation: keys.value("isolation")?,
        network_mode: keys.value("network_mode")?,
        oom_score_adj: keys.value("oom_score_adj")?,
        pid_mode: keys.value("pid")?,
        privileged: keys.value("privileged")?,
        readonly_rootfs: keys.value("read_only")?,
        runtime: keys.value("runtime")?,
        security_opt: keys.value("security_opt")?,
        sysctls: keys.value("sysctls")?,
        userns_mode: keys.value("userns_mode")?,

        cpu_period: keys.number("cpu_period")?,
        cpu_quota: keys.number("cpu_quota")?,
        cpu_shares: keys.number("cpu_shares")?,
        memory: keys.number("mem_limit")?,
        memory_reservation: keys.number("mem_reservation")?,
        memory_swap: keys.number("memswap_limit")?,
        pids_limit: keys.number("pids_limit")?,
        shm_size: keys.number("shm_size")?,
        nano_cpus: keys.number("cpus")?.map(nano_cpus),

        tmpfs: Some(keys.texts("tmpfs").iter().map(|text| crate::mounts::split_tmpfs(text)).collect()),
        ulimits: Some(ulimits(&keys.take("ulimits"))),
        devices: Some(keys.items("devices").into_iter().map(device).collect::<Result<_, _>>()?),
        log_config: Some(log_config(keys.section("logging"))?),
        ..Default::default()
    })
}

/// Each limit is a number, or a mapping with `soft` and `hard`.
fn ulimits(limits: &Value) -> Vec<ResourcesUlimits> {
    let limits = limits.as_object().into_iter().flatten().map(|(name, limit)| ResourcesUlimits {
        name: Some(name.clone()),
        soft: limit.as_i64().or(limit["soft"].as_i64()),
        hard: limit.as_i64().or(limit["hard"].as_i64()),
    });
    limits.collect()
}

fn device(mut keys: Keys) -> Result<DeviceMapping, String> {
    Ok(DeviceMapping {
        path_on_host: keys.value("source")?,
        path_in_container: keys.value("target")?,
        cgroup_permissions: keys.value("permissions")?,
    })
}

fn log_config(mut keys: Keys) -> Result<HostConfigLogConfig, String> {
    Ok(HostConfigLogConfig { typ: keys.value("driver")?, config: keys.value("options")? })
}

/// Adds the limits to `host`, and returns the requests.
fn resources(deploy: &mut Keys, host: &mut HostConfig) -> Result<Vec<(&'static str, String)>, String> {
    let mut resources = deploy.section("resources");
    let mut limits = resources.section("limits");
    let mut reservations = resources.section("reservations");

    host.nano_cpus = limits.number("cpus")?.map(nano_cpus).or(host.nano_cpus);
    host.memory = limits.number("memory")?.or(host.memory);
    host.pids_limit = limits.number("pids")?.or(host.pids_limit);

    let cpu =
        reservations.number::<f64>("cpus")?.map(|cpus| ("cpu", format!("{}m", (cpus * 1000.0).round())));
    Ok(cpu.into_iter().chain(reservations.text("memory").map(|bytes| ("memory", bytes))).collect())
}

fn mounts(draft: &mut Draft<'_>) -> Result<Vec<Mount>, String> {
    draft.keys.items("volumes").into_iter().map(|keys| mount(draft, keys)).collect()
}

fn mount(draft: &Draft<'_>, mut keys: Keys) -> Result<Mount, String> {
    let mut bind = keys.section("bind");
    let mut volume = keys.section("volume");
    let mut tmpfs = keys.section("tmpfs");

    // Containers have no SELinux label.
    bind.take("selinux");

    if bind.take("create_host_path") == false {
        bind.ignored("create_host_path", "a missing directory is created");
    }

    let typ = keys.value("type")?;
    let mut source: Option<String> = keys.value("source")?;
    if typ == Some(MountType::VOLUME)
        && let Some(key) = &source
    {
        source =
            Some(draft.resources.volumes.get(key).ok_or(format!("volume {key} is not defined"))?.clone());
    }

    Ok(Mount {
        typ,
        source,
        target: keys.value("target")?,
        read_only: keys.value("read_only")?,
        consistency: keys.value("consistency")?,
        bind_options: Some(MountBindOptions {
            propagation: bind.value("propagation")?,
            ..Default::default()
        }),
        volume_options: Some(MountVolumeOptions {
            no_copy: volume.value("nocopy")?,
            subpath: volume.value("subpath")?,
            ..Default::default()
        }),
        tmpfs_options: Some(MountTmpfsOptions {
            size_bytes: tmpfs.number("size")?,
            mode: tmpfs.value("mode")?,
            options: None,
        }),
        image_options: None,
    })
}

/// Gives each pod its own anonymous volumes, and notes what ties it to a node.
fn volumes(draft: &mut Draft<'_>, pod: &mut Object) {
    let mounts = pod.list("/spec/containers/0/volumeMounts").to_vec();
    for (volume, mount) in pod.0["spec"]["volumes"].as_array_mut().into_iter().flatten().zip(mounts) {
        if anonymous_claim(volume).is_some() {
            *volume = json!({"name": volume["name"], "emptyDir": {}});
            let path = mount["mountPath"].as_str().unwrap_or("");
            draft.warn(&format!(
                "the data in {path} is deleted when a pod is replaced: to keep it, mount a named volume"
            ));
        } else if volume.get("hostPath").is_some() {
            draft.pinned_by = Some("a bind mount or a device");
            if DOCKER_SOCKETS.iter().any(|path| volume["hostPath"]["path"] == *path) {
                volume["hostPath"] = json!({"path": "/run/skein/docker.sock", "type": "Socket"});
                draft.warn(
                    "Docker's socket shows the containers of its node, but no services of stacks: to route to these, use an Ingress or static routes",
                );
            }
        }
    }
}

/// The network with the default route and the published ports comes first.
fn endpoints(draft: &mut Draft<'_>) -> Result<Vec<Endpoint>, String> {
    let stack = draft.context.name;
    let name = draft.name;
    let mut names = vec![name.into(), format!("{stack}_{name}"), format!("tasks.{name}")];
    names.extend(draft.keys.text("container_name"));

    let mut mac = draft.keys.text("mac_address");
    let mut endpoints = Vec::new();
    for (key, mut keys) in draft.keys.entries("networks") {
        let network = draft.resources.networks.get(&key).ok_or(format!("network {key} is not defined"))?;
        let mut aliases = [names.clone(), keys.texts("aliases")].concat();
        aliases.sort();
        aliases.dedup();

        let priority =
            [keys.number::<i64>("gw_priority")?, keys.number("priority")?].map(Option::unwrap_or_default);
        let address = keys.number("ipv4_address")?;
        let mac = keys.text("mac_address");
        let endpoint = Endpoint { network: network.name.clone(), aliases, address, mac };
        // Networks that are not internal come first, then those with a higher priority.
        endpoints.push(((network.is_internal, std::cmp::Reverse(priority)), endpoint));
    }

    endpoints.sort_by_key(|(order, _)| *order);
    // The service's MAC address goes to the first endpoint.
    let endpoints =
        endpoints.into_iter().map(|(_, endpoint)| Endpoint { mac: endpoint.mac.or(mac.take()), ..endpoint });
    Ok(endpoints.collect())
}

fn links(keys: &mut Keys) -> Vec<Link> {
    let texts = keys.texts("links");
    let pairs = texts.iter().filter_map(|text| text.split_once(':'));
    pairs.map(|(service, alias)| Link { container: service.into(), alias: alias.into() }).collect()
}
