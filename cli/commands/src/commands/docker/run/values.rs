//! Parses the values of Docker's flags into their form in a create request. Errors show the valid syntax.

use std::collections::HashMap;

use docker_compat::models::{
    DeviceMapping, EndpointIpamConfig, EndpointSettings, PortBinding, ResourcesUlimits, RestartPolicy,
    RestartPolicyNameEnum,
};
use docker_compat::ports::range;
use docker_compat::size::bytes;
use jiff::SignedDuration;

/// `[[ADDRESS:]HOST:]CONTAINER[/PROTOCOL]`, each port alone or as a range. Returns each container port with its binding.
pub fn ports(text: &str) -> Result<Vec<(String, PortBinding)>, String> {
    let invalid_mapping =
        || format!("-p {text:?} is not a port mapping: use 8080:80, 127.0.0.1:8080:80 or 53:53/udp");
    let (rest, protocol) = text.rsplit_once('/').unwrap_or((text, "tcp"));
    let (host_side, container_ports) = rest.rsplit_once(':').unwrap_or(("", rest));
    let (address, host) = host_side.rsplit_once(':').unwrap_or(("", host_side));
    let address = address.trim_matches(['[', ']']);

    let protocol = protocol.to_lowercase();
    if !matches!(protocol.as_str(), "tcp" | "udp")
        || !(address.is_empty() || address.parse::<std::net::IpAddr>().is_ok())
    {
        return Err(invalid_mapping());
    }

    let container_ports = range(container_ports).ok_or_else(invalid_mapping)?;
    let hosts: Vec<String> = match host {
        "" | "0" => vec![String::new(); container_ports.len()],
        _ => match range(host).ok_or_else(invalid_mapping)? {
            host_ports if host_ports.len() == container_ports.len() => {
                host_ports.map(|port| port.to_string()).collect()
            }
            // Any free port of the range.
            _ if container_ports.len() == 1 => vec![host.into()],
            _ => return Err(format!("-p {text:?}: the two ranges have different lengths")),
        },
    };

    let binding = |host| PortBinding { host_ip: Some(address.into()), host_port: Some(host) };
    Ok(container_ports.zip(hosts).map(|(port, host)| (format!("{port}/{protocol}"), binding(host))).collect())
}

/// `NAME`, or `name=NAME[,alias=ALIAS][,ip=ADDRESS][,mac-address=ADDRESS]`. Returns the name and the endpoint's settings.
pub fn network(text: &str) -> Result<(String, EndpointSettings), String> {
    let mut settings = EndpointSettings::default();
    let addresses: &mut EndpointIpamConfig = settings.ipam_config.get_or_insert_default();
    if !text.contains('=') {
        return Ok((text.into(), settings));
    }

    let mut name = None;
    for field in text.split(',') {
        match field.split_once('=').unwrap_or((field, "")) {
            ("name", value) => name = Some(value),
            ("alias", value) => settings.aliases.get_or_insert_default().push(value.into()),
            ("ip", value) => addresses.ipv4_address = Some(value.into()),
            ("ip6", value) => addresses.ipv6_address = Some(value.into()),
            ("mac-address", value) => settings.mac_address = Some(value.into()),
            (key, _) => {
                return Err(format!(
                    "--network {text:?}: {key:?} is not supported: use name, alias, ip or mac-address"
                ));
            }
        }
    }

    Ok((name.ok_or_else(|| format!("--network {text:?} lacks name=NETWORK"))?.into(), settings))
}

pub fn restart(text: &str) -> Result<RestartPolicy, String> {
    match text {
        _ if let Ok(name) = text.parse() => Ok(RestartPolicy { name: Some(name), maximum_retry_count: None }),
        _ if let Some(Ok(count)) = text.strip_prefix("on-failure:").map(str::parse::<u32>) => {
            Ok(RestartPolicy {
                name: Some(RestartPolicyNameEnum::ON_FAILURE),
                maximum_retry_count: Some(count.into()),
            })
        }
        _ => Err(format!(
            "invalid --restart {text:?}: use no, on-failure, on-failure:3, always or unless-stopped"
        )),
    }
}

/// 0 is the default, and -1 is unlimited.
pub fn size(flag: &str, text: Option<&str>) -> Result<Option<i64>, String> {
    match text {
        None | Some("0") => Ok(None),
        Some("-1") => Ok(Some(-1)),
        Some(text) => {
            bytes(text).map(|count| Some(count.cast_signed())).map_err(|why| format!("{flag} {why}"))
        }
    }
}

/// 0 is no limit.
pub fn nano_cpus(text: &str) -> Result<i64, String> {
    let number = text.parse::<f64>().ok().filter(|number| (0.0..1e6).contains(number));
    number
        .map(|number| (number * 1e9).round() as i64)
        .ok_or_else(|| format!("--cpus {text:?} is not a positive number such as 1.5"))
}

pub fn nanos(flag: &str, text: &str) -> Result<i64, String> {
    let duration = text.parse().ok().map(SignedDuration::from_secs).or_else(|| api::duration::parse(text));
    let nanos = duration.and_then(|duration| i64::try_from(duration.as_nanos()).ok());
    nanos.ok_or_else(|| format!("{flag} {text:?} is not a duration: use a value such as 30s or 1m30s"))
}

/// `NAME=SOFT[:HARD]`
pub fn ulimit(text: &str) -> Result<ResourcesUlimits, String> {
    let ulimit = text.split_once('=').and_then(|(name, limits)| {
        let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
        Some(ResourcesUlimits {
            name: Some(name.into()),
            soft: Some(soft.parse().ok()?),
            hard: Some(hard.parse().ok()?),
        })
    });

    ulimit.ok_or_else(|| {
        format!("invalid --ulimit {text:?}: use NAME=SOFT or NAME=SOFT:HARD, such as nofile=4096:8192")
    })
}

/// `PATH[:CONTAINER_PATH][:PERMISSIONS]`, or `VENDOR/CLASS=NAME`
pub fn device(text: &str) -> Result<DeviceMapping, String> {
    let (path, target, permissions) = match text.split(':').collect::<Vec<_>>()[..] {
        // The name of a CDI device can contain colons.
        _ if api::devices::split_qualified(text).is_some() => (text, "", ""),
        [path] => (path, "", ""),
        [path, target] if target.starts_with('/') => (path, target, ""),
        [path, permissions] => (path, "", permissions),
        [path, target, permissions] => (path, target, permissions),
        _ => return Err(format!("invalid --device {text:?}: use /dev/NAME, or /dev/NAME:/PATH:rwm")),
    };

    Ok(DeviceMapping {
        path_on_host: Some(path.into()),
        path_in_container: Some(target.into()),
        cgroup_permissions: Some(permissions.into()),
    })
}

/// A map from values of the form `NAME=VALUE`.
pub fn pairs(flag: &str, texts: &[String]) -> Result<HashMap<String, String>, String> {
    let pairs = texts.iter().map(|text| match text.split_once('=') {
        Some((name, value)) => Ok((name.into(), value.into())),
        None => Err(format!("invalid {flag} {text:?}: use NAME=VALUE")),
    });
    pairs.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_written_as_with_docker() {
        for (text, expected) in [
            ("8080:80", ":8080 80/tcp"),
            ("80", ": 80/tcp"),
            ("0:80", ": 80/tcp"),
            ("[::1]:8080:80", "::1:8080 80/tcp"),
            ("127.0.0.1::80", "127.0.0.1: 80/tcp"),
            ("53:53/UDP", ":53 53/udp"),
            ("90-91:80-81", ":90 80/tcp, :91 81/tcp"),
            ("8000-8010:80", ":8000-8010 80/tcp"),
        ] {
            let describe = |(port, binding): (String, PortBinding)| {
                format!("{}:{} {port}", binding.host_ip.unwrap(), binding.host_port.unwrap())
            };
            assert_eq!(
                ports(text).unwrap().into_iter().map(describe).collect::<Vec<_>>().join(", "),
                expected
            );
        }

        for bad in ["", "a:80", "80:a", "80:0", "70000:80", "1-3:1-2", "80/sctp", "host:80:80", "8080:80:"] {
            assert!(ports(bad).is_err(), "{bad}");
        }
    }
}
