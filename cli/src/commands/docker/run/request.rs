//! Translates the flags of `skein run` into Docker's create request, without I/O.

use docker_compat::{labels, mounts};
use serde_json::{Value, json};

use super::flags::Flags;
use super::values;

/// What the flags refer to on the user's machine.
pub struct Environment<'a> {
    pub variable: &'a dyn Fn(&str) -> Option<String>,
    pub file: &'a dyn Fn(&str) -> Result<String, String>,
    pub directory: &'a str,
}

pub fn of(flags: &Flags, is_detached: bool, environment: &Environment<'_>) -> Result<Value, String> {
    // Files come first, so that flags override them.
    let with_files = |files: &[String], own: &[String]| -> Result<Vec<String>, String> {
        let texts: Vec<String> =
            files.iter().map(|file| (environment.file)(file)).collect::<Result<_, _>>()?;
        let lines =
            texts.iter().flat_map(|text| text.trim_start_matches('\u{feff}').lines()).map(str::trim_start);

        Ok(lines
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
            .map(String::from)
            .chain(own.to_vec())
            .collect())
    };

    let variables =
        with_files(&flags.env_file, &flags.env)?.into_iter().map(|line| match line.contains('=') {
            false if let Some(value) = (environment.variable)(&line) => format!("{line}={value}"),
            _ => line,
        });

    let mut request = json!({
        "Image": flags.image(), "Cmd": flags.command(), "Entrypoint": flags.entrypoint.as_ref().map(|entry| [entry]),
        "Env": variables.collect::<Value>(), "Labels": labels::parse(&with_files(&flags.label_file, &flags.label)?),
        "Tty": flags.tty, "OpenStdin": flags.interactive, "StdinOnce": flags.interactive && !is_detached,
        "User": flags.user, "WorkingDir": flags.workdir, "Hostname": flags.hostname,
        "StopSignal": flags.stop_signal, "StopTimeout": flags.stop_timeout, "Healthcheck": health_check(flags)?,
        "HostConfig": {
            "AutoRemove": flags.rm, "RestartPolicy": values::restart(&flags.restart)?, "Init": flags.init,
            "Privileged": flags.privileged, "CapAdd": flags.cap_add, "CapDrop": flags.cap_drop, "GroupAdd": flags.group_add,
            "SecurityOpt": flags.security_opt, "PidMode": flags.pid, "IpcMode": flags.ipc,
            "Sysctls": values::pairs("--sysctl", &flags.sysctl)?,
            "Devices": flags.device.iter().map(|text| values::device(text)).collect::<Result<Value, _>>()?,
            "LogConfig": {"Type": flags.log_driver, "Config": values::pairs("--log-opt", &flags.log_opt)?},
        },
    });

    let parts =
        [limits(flags)?, storage(flags, environment.directory, &mut request)?, network(flags, &mut request)?];
    let fields = parts
        .iter()
        .filter_map(Value::as_object)
        .flatten()
        .map(|(name, value)| (name.as_str(), value.clone()));

    for (name, value) in fields.chain(flags.unsupported.host_config.clone()) {
        request["HostConfig"][name] = value;
    }

    Ok(request)
}

fn health_check(flags: &Flags) -> Result<Value, String> {
    let nanos =
        |flag, text: &Option<String>| text.as_deref().map(|text| values::nanos(flag, text)).transpose();

    let test = match &flags.health_cmd {
        _ if flags.no_healthcheck => Some(vec!["NONE"]),
        command => {
            command.as_deref().filter(|command| !command.is_empty()).map(|command| vec!["CMD-SHELL", command])
        }
    };

    Ok(json!({
        "Test": test, "Retries": flags.health_retries,
        "Interval": nanos("--health-interval", &flags.health_interval)?,
        "Timeout": nanos("--health-timeout", &flags.health_timeout)?,
        "StartPeriod": nanos("--health-start-period", &flags.health_start_period)?,
        "StartInterval": nanos("--health-start-interval", &flags.health_start_interval)?,
    }))
}

fn limits(flags: &Flags) -> Result<Value, String> {
    Ok(json!({
        "NanoCpus": flags.cpus.as_deref().map(values::nano_cpus).transpose()?, "CpuShares": flags.cpu_shares,
        "CpuQuota": flags.cpu_quota, "CpuPeriod": flags.cpu_period, "CpusetCpus": flags.cpuset_cpus,
        "Memory": values::size("--memory", flags.memory.as_deref())?,
        "MemorySwap": values::size("--memory-swap", flags.memory_swap.as_deref())?,
        "MemoryReservation": values::size("--memory-reservation", flags.memory_reservation.as_deref())?,
        "ShmSize": values::size("--shm-size", flags.shm_size.as_deref())?, "OomScoreAdj": flags.oom_score_adj,
        // In a request, 0 means unset.
        "PidsLimit": flags.pids_limit.map(|limit| if limit == 0 { -1 } else { limit }),
        "Ulimits": flags.ulimit.iter().map(|text| values::ulimit(text)).collect::<Result<Value, _>>()?,
    }))
}

fn storage(flags: &Flags, directory: &str, request: &mut Value) -> Result<Value, String> {
    let mut binds = Vec::new();
    let mut tmpfs = json!({});

    for text in &flags.volume {
        binds.push(match (mounts::volume(text, directory)?.source, text.split_once(':')) {
            (mounts::Source::Host { path, .. }, Some((_, rest))) if !path.contains(':') => {
                format!("{path}:{rest}")
            }
            (mounts::Source::Host { path, .. }, _) => {
                return Err(format!("-v cannot mount {path}, which contains ':': use --mount"));
            }
            _ => text.clone(),
        });
    }

    for text in &flags.tmpfs {
        let (path, options) = text.split_once(':').unwrap_or((text, ""));
        tmpfs[path] = json!(options);
    }

    let long = flags.mount.iter().map(|text| mounts::mount(text, directory).map(|mount| mount.to_request()));
    request["HostConfig"]["ReadonlyRootfs"] = json!(flags.read_only);
    Ok(
        json!({"Binds": binds, "Mounts": long.collect::<Result<Value, _>>()?, "Tmpfs": tmpfs, "VolumesFrom": flags.volumes_from}),
    )
}

/// The first path of a request that is mounted from the node.
pub fn host_path(request: &Value) -> Option<&str> {
    let list = |name: &str| request["HostConfig"][name].as_array().into_iter().flatten();
    let binds = list("Binds").filter_map(|bind| Some(bind.as_str()?.split_once(':')?.0));
    let long = list("Mounts").filter_map(|mount| mount["Source"].as_str());

    binds
        .chain(long)
        .chain(list("Devices").filter_map(|device| device["PathOnHost"].as_str()))
        .find(|path| path.starts_with('/'))
}

fn network(flags: &Flags, request: &mut Value) -> Result<Value, String> {
    let mut bindings = json!({});
    let mut exposed = json!({});
    let mut endpoints = json!({});

    for text in &flags.publish {
        for (port, binding) in values::ports(text)? {
            match bindings[&port].as_array_mut() {
                Some(list) => list.push(binding),
                None => bindings[&port] = json!([binding]),
            }
        }
    }

    for text in &flags.expose {
        let ports = values::ports(text).ok().filter(|_| !text.contains(':'));
        for (port, _) in
            ports.ok_or_else(|| format!("invalid --expose {text:?}: use 80, 53/udp or 8000-8010"))?
        {
            exposed[port] = json!({});
        }
    }

    let mut networks =
        flags.network.iter().map(|text| values::network(text)).collect::<Result<Vec<_>, _>>()?;

    let own = [
        ("/Aliases", json!(Some(&flags.network_alias).filter(|all| !all.is_empty()))),
        ("/MacAddress", json!(flags.mac_address)),
        ("/IPAMConfig/IPv4Address", json!(flags.ip)),
        ("/IPAMConfig/IPv6Address", json!(flags.unsupported.ip6)),
    ];

    for (pointer, value) in own.into_iter().filter(|(_, value)| !value.is_null()) {
        if networks.is_empty() {
            // The namespace's network.
            networks.push(values::network("")?);
        }

        match networks[0].1.pointer_mut(pointer) {
            Some(field) if field.is_null() => *field = value,
            _ => {
                return Err(
                    "an alias or address is given both in --network and by its own flag: use one".into()
                );
            }
        }
    }

    for (name, settings) in &networks {
        if !std::mem::replace(&mut endpoints[name], settings.clone()).is_null() {
            return Err(format!("--network {name} is given twice"));
        }
    }

    request["ExposedPorts"] = exposed;
    request["NetworkingConfig"] = json!({"EndpointsConfig": endpoints});
    Ok(json!({
        "NetworkMode": networks.first().map(|(name, _)| name), "PortBindings": bindings, "PublishAllPorts": flags.publish_all,
        "Links": flags.link, "ExtraHosts": flags.add_host, "Dns": flags.dns, "DnsSearch": flags.dns_search, "DnsOptions": flags.dns_option,
    }))
}
