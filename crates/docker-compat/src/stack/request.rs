//! Translates the keys of a service that describe one container into Docker's create request, and that into a pod.

use std::collections::BTreeMap;

use api::Object;
use api::containers::sandbox::{Endpoint, Link, Sandbox};
use api::containers::{CONTAINER, anonymous_claim};
use jiff::SignedDuration;
use serde_json::{Value, json};

use super::keys::Keys;
use super::{Draft, IMAGE_DIGEST, plain};
use crate::create;

const DOCKER_SOCKETS: [&str; 2] = ["/run/docker.sock", "/var/run/docker.sock"];
/// The keys whose value has the same form in the request.
const CONFIG: [(&str, &str); 9] = [
    ("command", "Cmd"),
    ("entrypoint", "Entrypoint"),
    ("hostname", "Hostname"),
    ("labels", "Labels"),
    ("stdin_open", "OpenStdin"),
    ("stop_signal", "StopSignal"),
    ("tty", "Tty"),
    ("user", "User"),
    ("working_dir", "WorkingDir"),
];
const HOST_CONFIG: [(&str, &str); 20] = [
    ("cap_add", "CapAdd"),
    ("cap_drop", "CapDrop"),
    ("cpuset", "CpusetCpus"),
    ("device_cgroup_rules", "DeviceCgroupRules"),
    ("dns_opt", "DnsOptions"),
    ("dns_search", "DnsSearch"),
    ("extra_hosts", "ExtraHosts"),
    ("group_add", "GroupAdd"),
    ("init", "Init"),
    ("ipc", "IpcMode"),
    ("isolation", "Isolation"),
    ("network_mode", "NetworkMode"),
    ("oom_score_adj", "OomScoreAdj"),
    ("pid", "PidMode"),
    ("privileged", "Privileged"),
    ("read_only", "ReadonlyRootfs"),
    ("runtime", "Runtime"),
    ("security_opt", "SecurityOpt"),
    ("sysctls", "Sysctls"),
    ("userns_mode", "UsernsMode"),
];
const NUMBERS: [(&str, &str); 8] = [
    ("cpu_period", "CpuPeriod"),
    ("cpu_quota", "CpuQuota"),
    ("cpu_shares", "CpuShares"),
    ("mem_limit", "Memory"),
    ("mem_reservation", "MemoryReservation"),
    ("memswap_limit", "MemorySwap"),
    ("pids_limit", "PidsLimit"),
    ("shm_size", "ShmSize"),
];

pub(super) fn pod(
    draft: &mut Draft<'_>,
    image: &str,
    ports: BTreeMap<String, Vec<Value>>,
) -> Result<Object, String> {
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
    host["Mounts"] = mounts(draft)?;
    host["PortBindings"] = json!(ports);

    let endpoints = endpoints(draft)?;
    if !endpoints.is_empty()
        && host["DnsSearch"].is_null()
        && !host["DnsOptions"].to_string().contains("ndots:")
    {
        // Otherwise a host in one of the node's search domains would hide a service of the same name.
        let own = host["DnsOptions"].as_array().into_iter().flatten().cloned();
        host["DnsOptions"] = own.chain([json!("ndots:0")]).collect();
    }

    request["Image"] = json!(image);
    request["HostConfig"] = host;

    let (digest, config) = (draft.context.image)(image).unwrap_or_default();
    let context = create::Context {
        name: &plain(draft.name),
        node: None,
        image: &config,
        reschedule: false,
        container: &|name| Err(format!("a service cannot refer to the container {name}")),
        network: &|name| Ok(name.into()),
        is_missing: &|_| false,
        is_shared_volume: &|_| false,
        new_volume_name: &|| "anonymous".into(),
    };

    let create::Translation { mut pod, warnings, .. } = create::translate(request, &context)?;
    for warning in warnings.iter() {
        draft.warn(warning);
    }

    pod.metadata_mut().remove("name");
    pod.0["metadata"]["annotations"].as_object_mut().map(|all| all.remove(CONTAINER));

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

fn config(keys: &mut Keys) -> Result<Value, String> {
    let mut config: Value = CONFIG.into_iter().map(|(key, field)| (field, keys.take(key))).collect();
    let variables = keys.pairs("environment");
    for (name, value) in &variables {
        if ["{{.Node.", "{{.Service.", "{{.Task."].iter().any(|template| value.contains(template)) {
            keys.warn(format!(
                "the variable {name} is passed literally: Swarm's templates are not supported"
            ));
        }
    }

    config["Env"] = variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
    config["StopTimeout"] = json!(keys.duration("stop_grace_period")?.map(|period| period.as_secs()));

    let mut check = keys.section("healthcheck");
    let mut health = json!({"Test": check.take("test"), "Retries": check.take("retries")});
    if check.take("disable") == true {
        health["Test"] = json!(["NONE"]);
    }

    for (key, field) in [
        ("interval", "Interval"),
        ("timeout", "Timeout"),
        ("start_period", "StartPeriod"),
        ("start_interval", "StartInterval"),
    ] {
        health[field] = json!(nanos(check.duration(key)?));
    }

    config["Healthcheck"] = health;
    Ok(config)
}

fn nano_cpus(cpus: f64) -> Value {
    json!((cpus * 1000.0).round() as i64 * 1_000_000)
}

fn host_config(keys: &mut Keys) -> Result<Value, String> {
    let mut host: Value = HOST_CONFIG.into_iter().map(|(key, field)| (field, keys.take(key))).collect();
    for (key, field) in NUMBERS {
        host[field] = json!(keys.number::<i64>(key)?);
    }

    host["NanoCpus"] = keys.number("cpus")?.map(nano_cpus).unwrap_or_default();
    let tmpfs = keys.texts("tmpfs");
    host["Tmpfs"] =
        json!(BTreeMap::from_iter(tmpfs.iter().map(|text| text.split_once(':').unwrap_or((text, "")))));

    let ulimits = keys.take("ulimits");
    let ulimits = ulimits.as_object().into_iter().flatten().map(|(name, limit)| {
        let part = |name: &str| limit.as_i64().or(limit[name].as_i64());
        json!({"Name": name, "Soft": part("soft"), "Hard": part("hard")})
    });
    host["Ulimits"] = ulimits.collect();

    let devices = keys.items("devices").into_iter().map(|mut one| {
        json!({"PathOnHost": one.take("source"), "PathInContainer": one.take("target"), "CgroupPermissions": one.take("permissions")})
    });
    host["Devices"] = devices.collect();

    let mut logging = keys.section("logging");
    host["LogConfig"] = json!({"Type": logging.take("driver"), "Config": logging.take("options")});
    Ok(host)
}

/// Adds the limits to `host`, and returns the requests.
fn resources(deploy: &mut Keys, host: &mut Value) -> Result<Vec<(&'static str, String)>, String> {
    let mut resources = deploy.section("resources");
    let mut limits = resources.section("limits");
    let mut reservations = resources.section("reservations");

    for cpus in limits.number("cpus")? {
        host["NanoCpus"] = nano_cpus(cpus);
    }

    for (key, field) in [("memory", "Memory"), ("pids", "PidsLimit")] {
        for limit in limits.number::<i64>(key)? {
            host[field] = json!(limit);
        }
    }

    let cpu =
        reservations.number::<f64>("cpus")?.map(|cpus| ("cpu", format!("{}m", (cpus * 1000.0).round())));
    Ok(cpu.into_iter().chain(reservations.text("memory").map(|bytes| ("memory", bytes))).collect())
}

fn mounts(draft: &mut Draft<'_>) -> Result<Value, String> {
    let all = draft.keys.items("volumes").into_iter().map(|mut keys| {
        let mut mount = json!({
            "Type": keys.take("type"), "Source": keys.take("source"), "Target": keys.take("target"),
            "ReadOnly": keys.take("read_only"), "Consistency": keys.take("consistency"),
        });
        let mut bind = keys.section("bind");
        let mut volume = keys.section("volume");
        let mut tmpfs = keys.section("tmpfs");

        // Containers have no SELinux label.
        bind.take("selinux");

        if bind.take("create_host_path") == false {
            bind.ignored("create_host_path", "a missing directory is created");
        }

        if let Some(key) = mount["Source"].as_str().filter(|_| mount["Type"] == "volume") {
            mount["Source"] =
                json!(draft.resources.volumes.get(key).ok_or(format!("volume {key} is not defined"))?);
        }

        mount["BindOptions"] = json!({"Propagation": bind.take("propagation")});
        mount["VolumeOptions"] = json!({"NoCopy": volume.take("nocopy"), "Subpath": volume.take("subpath")});
        mount["TmpfsOptions"] =
            json!({"SizeBytes": tmpfs.number::<i64>("size")?, "Mode": tmpfs.take("mode")});

        Ok(mount)
    });

    all.collect()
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
            draft.tie = Some("a bind mount or a device");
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
    let mut all = Vec::new();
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
        all.push(((network.is_internal, std::cmp::Reverse(priority)), endpoint));
    }

    all.sort_by_key(|(order, _)| *order);
    let all = all.into_iter().map(|(_, one)| Endpoint { mac: one.mac.or(mac.take()), ..one });
    Ok(all.collect())
}

fn links(keys: &mut Keys) -> Vec<Link> {
    let texts = keys.texts("links");
    let pairs = texts.iter().filter_map(|text| text.split_once(':'));
    pairs.map(|(service, alias)| Link { container: service.into(), alias: alias.into() }).collect()
}
