//! Translates the flags of `skein run` into Docker's create request, without I/O.

use std::collections::HashMap;

use docker_compat::models::{
    ContainerCreateBody, EndpointSettings, HealthConfig, HostConfig, HostConfigLogConfig, NetworkingConfig,
    PortMap,
};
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

impl Environment<'_> {
    /// The settings in `files`, followed by those of `flags`, which override them.
    fn settings(&self, files: &[String], flags: &[String]) -> Result<Vec<String>, String> {
        let mut settings = Vec::new();
        for file in files {
            let text = (self.file)(file)?;
            let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim_start);
            settings
                .extend(lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(String::from));
        }

        settings.extend_from_slice(flags);
        Ok(settings)
    }

    /// A name without `=` gets its value from the user's environment, if it is set there.
    fn complete(&self, variable: String) -> String {
        if !variable.contains('=')
            && let Some(value) = (self.variable)(&variable)
        {
            return format!("{variable}={value}");
        }

        variable
    }
}

pub fn from_flags(
    flags: &Flags,
    is_detached: bool,
    environment: &Environment<'_>,
) -> Result<ContainerCreateBody, String> {
    let variables = environment.settings(&flags.env_file, &flags.env)?;
    let labels = labels::parse(&environment.settings(&flags.label_file, &flags.label)?);
    let healthcheck = health_check(flags)?;

    let mut host = host_config(flags, environment.directory)?;
    let exposed_ports = exposed_ports(flags)?;
    let networks = networks(flags)?;
    host.network_mode = networks.first().map(|(name, _)| name.clone());

    let mut endpoints = HashMap::new();
    for (name, settings) in networks {
        if endpoints.insert(name.clone(), settings).is_some() {
            return Err(format!("--network {name} is given twice"));
        }
    }

    Ok(ContainerCreateBody {
        image: Some(flags.image().into()),
        cmd: Some(flags.command().to_vec()),
        entrypoint: flags.entrypoint.clone().map(|program| vec![program]),
        env: Some(variables.into_iter().map(|variable| environment.complete(variable)).collect()),
        labels: Some(labels.into_iter().collect()),
        tty: Some(flags.tty),
        open_stdin: Some(flags.interactive),
        stdin_once: Some(flags.interactive && !is_detached),
        user: flags.user.clone(),
        working_dir: flags.workdir.clone(),
        hostname: flags.hostname.clone(),
        stop_signal: flags.stop_signal.clone(),
        stop_timeout: Some(flags.stop_timeout),
        healthcheck: Some(healthcheck),
        exposed_ports: Some(exposed_ports),
        host_config: Some(host),
        networking_config: Some(NetworkingConfig { endpoints_config: Some(endpoints) }),
        ..Default::default()
    })
}

/// The request as it is sent. The unsupported flags are added unchecked, because the agent judges them.
pub fn to_json(request: &ContainerCreateBody, flags: &Flags) -> Value {
    let mut body = json!(request);
    for (field, value) in &flags.unsupported.host_config {
        body["HostConfig"][field] = value.clone();
    }

    body
}

fn health_check(flags: &Flags) -> Result<HealthConfig, String> {
    let nanos =
        |flag, text: &Option<String>| text.as_deref().map(|text| values::nanos(flag, text)).transpose();

    let test = match flags.health_cmd.as_deref() {
        _ if flags.no_healthcheck => Some(vec!["NONE".into()]),
        None | Some("") => None,
        Some(command) => Some(vec!["CMD-SHELL".into(), command.into()]),
    };

    Ok(HealthConfig {
        test,
        retries: flags.health_retries,
        interval: nanos("--health-interval", &flags.health_interval)?,
        timeout: nanos("--health-timeout", &flags.health_timeout)?,
        start_period: nanos("--health-start-period", &flags.health_start_period)?,
        start_interval: nanos("--health-start-interval", &flags.health_start_interval)?,
    })
}

fn host_config(flags: &Flags, directory: &str) -> Result<HostConfig, String> {
    Ok(HostConfig {
        auto_remove: Some(flags.rm),
        restart_policy: Some(values::restart(&flags.restart)?),
        init: Some(flags.init),
        privileged: Some(flags.privileged),
        cap_add: Some(flags.cap_add.clone()),
        cap_drop: Some(flags.cap_drop.clone()),
        group_add: Some(flags.group_add.clone()),
        security_opt: Some(flags.security_opt.clone()),
        pid_mode: flags.pid.clone(),
        ipc_mode: flags.ipc.clone(),
        sysctls: Some(values::pairs("--sysctl", &flags.sysctl)?),
        devices: parse_each(&flags.device, values::device)?,
        device_requests: parse_each(&flags.gpus, docker_compat::devices::parse_gpus)?,
        log_config: Some(HostConfigLogConfig {
            typ: flags.log_driver.clone(),
            config: Some(values::pairs("--log-opt", &flags.log_opt)?),
        }),

        nano_cpus: flags.cpus.as_deref().map(values::nano_cpus).transpose()?,
        cpu_shares: flags.cpu_shares,
        cpu_quota: flags.cpu_quota,
        cpu_period: flags.cpu_period,
        cpuset_cpus: flags.cpuset_cpus.clone(),
        memory: values::size("--memory", flags.memory.as_deref())?,
        memory_swap: values::size("--memory-swap", flags.memory_swap.as_deref())?,
        memory_reservation: values::size("--memory-reservation", flags.memory_reservation.as_deref())?,
        shm_size: values::size("--shm-size", flags.shm_size.as_deref())?,
        oom_score_adj: flags.oom_score_adj,
        // In a request, 0 means unset.
        pids_limit: flags.pids_limit.map(|limit| if limit == 0 { -1 } else { limit }),
        ulimits: parse_each(&flags.ulimit, values::ulimit)?,

        binds: parse_each(&flags.volume, |text| bind(text, directory))?,
        mounts: parse_each(&flags.mount, |text| Ok(mounts::mount(text, directory)?.to_request()))?,
        tmpfs: Some(flags.tmpfs.iter().map(|text| mounts::split_tmpfs(text)).collect()),
        volumes_from: Some(flags.volumes_from.clone()),
        readonly_rootfs: Some(flags.read_only),

        port_bindings: Some(port_bindings(flags)?),
        publish_all_ports: Some(flags.publish_all),
        links: Some(flags.link.clone()),
        extra_hosts: Some(flags.add_host.clone()),
        dns: Some(flags.dns.clone()),
        dns_search: Some(flags.dns_search.clone()),
        dns_options: Some(flags.dns_option.clone()),
        ..Default::default()
    })
}

/// A list field from the values of a repeated flag.
fn parse_each<T>(
    texts: &[String],
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Option<Vec<T>>, String> {
    texts.iter().map(|text| parse(text)).collect::<Result<_, _>>().map(Some)
}

/// The value of `-v`, with an absolute host path.
fn bind(text: &str, directory: &str) -> Result<String, String> {
    match (mounts::volume(text, directory)?.source, text.split_once(':')) {
        (mounts::Source::Host { path, .. }, Some((_, rest))) if !path.contains(':') => {
            Ok(format!("{path}:{rest}"))
        }
        (mounts::Source::Host { path, .. }, _) => {
            Err(format!("-v cannot mount {path}, which contains ':': use --mount"))
        }
        _ => Ok(text.into()),
    }
}

/// The first path of a request that is mounted from the node.
pub fn host_path(request: &ContainerCreateBody) -> Option<&str> {
    let host = request.host_config.as_ref()?;
    let binds = host.binds.iter().flatten().filter_map(|bind| Some(bind.split_once(':')?.0));
    let mounts = host.mounts.iter().flatten().filter_map(|mount| mount.source.as_deref());
    let devices = host.devices.iter().flatten().filter_map(|device| device.path_on_host.as_deref());

    binds.chain(mounts).chain(devices).find(|path| path.starts_with('/'))
}

fn port_bindings(flags: &Flags) -> Result<PortMap, String> {
    let mut bindings = PortMap::new();
    for text in &flags.publish {
        for (port, binding) in values::ports(text)? {
            bindings.entry(port).or_default().get_or_insert_default().push(binding);
        }
    }

    Ok(bindings)
}

fn exposed_ports(flags: &Flags) -> Result<Vec<String>, String> {
    let mut exposed_ports = Vec::new();
    for text in &flags.expose {
        match values::ports(text) {
            Ok(ports) if !text.contains(':') => exposed_ports.extend(ports.into_iter().map(|(port, _)| port)),
            _ => return Err(format!("invalid --expose {text:?}: use 80, 53/udp or 8000-8010")),
        }
    }

    Ok(exposed_ports)
}

/// The networks in the order of their flags. The flags for aliases and addresses apply to the first.
fn networks(flags: &Flags) -> Result<Vec<(String, EndpointSettings)>, String> {
    let mut networks =
        flags.network.iter().map(|text| values::network(text)).collect::<Result<Vec<_>, _>>()?;

    let aliases = Some(flags.network_alias.clone()).filter(|aliases| !aliases.is_empty());
    let ip6 = &flags.unsupported.ip6;
    if aliases.is_none() && flags.mac_address.is_none() && flags.ip.is_none() && ip6.is_none() {
        return Ok(networks);
    }

    if networks.is_empty() {
        // The namespace's network.
        networks.push(values::network("")?);
    }

    let (_, settings) = &mut networks[0];
    let addresses = settings.ipam_config.get_or_insert_default();
    set_once(&mut settings.aliases, aliases)?;
    set_once(&mut settings.mac_address, flags.mac_address.clone())?;
    set_once(&mut addresses.ipv4_address, flags.ip.clone())?;
    set_once(&mut addresses.ipv6_address, ip6.clone())?;

    Ok(networks)
}

fn set_once<T>(field: &mut Option<T>, value: Option<T>) -> Result<(), String> {
    if let Some(value) = value
        && field.replace(value).is_some()
    {
        return Err("an alias or address is given both in --network and by its own flag: use one".into());
    }

    Ok(())
}
