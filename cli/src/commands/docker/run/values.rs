//! Parses the values of Docker's flags into their form in a create request. Errors show the valid syntax.

use docker_compat::ports::range;
use docker_compat::size::bytes;
use serde_json::{Value, json};

/// `[[ADDRESS:]HOST:]CONTAINER[/PROTOCOL]`, each port alone or as a range. Returns each container port with its binding.
pub fn ports(text: &str) -> Result<Vec<(String, Value)>, String> {
    let wrong = || format!("-p {text:?} is not a port mapping: use 8080:80, 127.0.0.1:8080:80 or 53:53/udp");
    let (rest, protocol) = text.rsplit_once('/').unwrap_or((text, "tcp"));
    let (before, inner) = rest.rsplit_once(':').unwrap_or(("", rest));
    let (address, host) = before.rsplit_once(':').unwrap_or(("", before));
    let address = address.trim_matches(['[', ']']);

    let protocol = protocol.to_lowercase();
    if !matches!(protocol.as_str(), "tcp" | "udp")
        || !(address.is_empty() || address.parse::<std::net::IpAddr>().is_ok())
    {
        return Err(wrong());
    }

    let inner = range(inner).ok_or_else(wrong)?;
    let hosts: Vec<String> = match host {
        "" | "0" => vec![String::new(); inner.len()],
        _ => match range(host).ok_or_else(wrong)? {
            outer if outer.len() == inner.len() => outer.map(|port| port.to_string()).collect(),
            // Any free port of the range.
            _ if inner.len() == 1 => vec![host.into()],
            _ => return Err(format!("-p {text:?}: the two ranges have different lengths")),
        },
    };

    Ok(inner
        .zip(hosts)
        .map(|(port, host)| (format!("{port}/{protocol}"), json!({"HostIp": address, "HostPort": host})))
        .collect())
}

/// `NAME`, or `name=NAME[,alias=ALIAS][,ip=ADDRESS][,mac-address=ADDRESS]`. Returns the name and the endpoint's settings.
pub fn network(text: &str) -> Result<(String, Value), String> {
    let mut settings = json!({"Aliases": null, "MacAddress": null, "IPAMConfig": {"IPv4Address": null, "IPv6Address": null}});
    if !text.contains('=') {
        return Ok((text.into(), settings));
    }

    let mut name = None;
    let mut aliases = Vec::new();
    for field in text.split(',') {
        match field.split_once('=').unwrap_or((field, "")) {
            ("name", value) => name = Some(value),
            ("alias", value) => aliases.push(value),
            ("ip", value) => settings["IPAMConfig"]["IPv4Address"] = json!(value),
            ("ip6", value) => settings["IPAMConfig"]["IPv6Address"] = json!(value),
            ("mac-address", value) => settings["MacAddress"] = json!(value),
            (key, _) => {
                return Err(format!(
                    "--network {text:?}: {key:?} is not supported: use name, alias, ip or mac-address"
                ));
            }
        }
    }

    settings["Aliases"] = json!(Some(aliases).filter(|all| !all.is_empty()));
    Ok((name.ok_or_else(|| format!("--network {text:?} lacks name=NETWORK"))?.into(), settings))
}

pub fn restart(text: &str) -> Result<Value, String> {
    match text {
        "" | "no" | "on-failure" | "always" | "unless-stopped" => Ok(json!({"Name": text})),
        _ if let Some(Ok(count)) = text.strip_prefix("on-failure:").map(str::parse::<u32>) => {
            Ok(json!({"Name": "on-failure", "MaximumRetryCount": count}))
        }
        _ => Err(format!(
            "invalid --restart {text:?}: use no, on-failure, on-failure:3, always or unless-stopped"
        )),
    }
}

/// 0 is the default, and -1 is unlimited.
pub fn size(flag: &str, text: Option<&str>) -> Result<Value, String> {
    match text {
        None | Some("0") => Ok(Value::Null),
        Some("-1") => Ok(json!(-1)),
        Some(text) => bytes(text).map(Value::from).map_err(|why| format!("{flag} {why}")),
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
    let duration = api::duration::parse(text);
    let nanos = duration.and_then(|duration| i64::try_from(duration.as_nanos()).ok());
    nanos.ok_or_else(|| format!("{flag} {text:?} is not a duration: use a value such as 30s or 1m30s"))
}

/// `NAME=SOFT[:HARD]`
pub fn ulimit(text: &str) -> Result<Value, String> {
    let parsed = text.split_once('=').and_then(|(name, limits)| {
        let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
        Some(json!({"Name": name, "Soft": soft.parse::<i64>().ok()?, "Hard": hard.parse::<i64>().ok()?}))
    });

    parsed.ok_or_else(|| {
        format!("invalid --ulimit {text:?}: use NAME=SOFT or NAME=SOFT:HARD, such as nofile=4096:8192")
    })
}

/// `PATH[:CONTAINER_PATH][:PERMISSIONS]`
pub fn device(text: &str) -> Result<Value, String> {
    let (path, target, permissions) = match text.split(':').collect::<Vec<_>>()[..] {
        [path] => (path, "", ""),
        [path, target] if target.starts_with('/') => (path, target, ""),
        [path, permissions] => (path, "", permissions),
        [path, target, permissions] => (path, target, permissions),
        _ => return Err(format!("invalid --device {text:?}: use /dev/NAME, or /dev/NAME:/PATH:rwm")),
    };

    Ok(json!({"PathOnHost": path, "PathInContainer": target, "CgroupPermissions": permissions}))
}

/// An object from values of the form `NAME=VALUE`.
pub fn pairs(flag: &str, texts: &[String]) -> Result<Value, String> {
    let pairs = texts
        .iter()
        .map(|text| text.split_once('=').ok_or_else(|| format!("invalid {flag} {text:?}: use NAME=VALUE")));
    pairs.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_written_as_with_docker() {
        for (text, wanted) in [
            ("8080:80", ":8080 80/tcp"),
            ("80", ": 80/tcp"),
            ("0:80", ": 80/tcp"),
            ("[::1]:8080:80", "::1:8080 80/tcp"),
            ("127.0.0.1::80", "127.0.0.1: 80/tcp"),
            ("53:53/UDP", ":53 53/udp"),
            ("90-91:80-81", ":90 80/tcp, :91 81/tcp"),
            ("8000-8010:80", ":8000-8010 80/tcp"),
        ] {
            let shown = |(port, outer): (String, Value)| {
                format!("{}:{} {port}", outer["HostIp"], outer["HostPort"]).replace('"', "")
            };
            assert_eq!(ports(text).unwrap().into_iter().map(shown).collect::<Vec<_>>().join(", "), wanted);
        }

        for bad in ["", "a:80", "80:a", "80:0", "70000:80", "1-3:1-2", "80/sctp", "host:80:80", "8080:80:"] {
            assert!(ports(bad).is_err(), "{bad}");
        }
    }
}
