//! Parses the values of Docker's flags: ports, sizes and restart policies. Errors show the valid syntax.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::commands::containers::names;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    pub address: Option<String>,
    pub host: Option<u16>,
    pub container: u16,
    pub protocol: &'static str,
}

/// `[[ADDRESS:]HOST:]CONTAINER[/PROTOCOL]`, each port alone or as a range.
pub fn ports(text: &str) -> Result<Vec<Port>, String> {
    let wrong = || format!("-p {text:?} is not a port mapping: use 8080:80, 127.0.0.1:8080:80 or 53:53/udp");
    let (rest, protocol) = match text.rsplit_once('/') {
        Some((rest, protocol)) if protocol.eq_ignore_ascii_case("udp") => (rest, "UDP"),
        Some((rest, protocol)) if protocol.eq_ignore_ascii_case("tcp") => (rest, "TCP"),
        Some(_) => return Err(wrong()),
        None => (text, "TCP"),
    };
    let range = |text: &str| -> Option<(u16, u16)> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let (first, last) = (first.parse().ok()?, last.parse().ok()?);
        (first > 0 && first <= last).then_some((first, last))
    };
    let (before, container) =
        rest.rsplit_once(':').map_or((None, rest), |(before, last)| (Some(before), last));
    let container = range(container).ok_or_else(wrong)?;
    let (address, host) = match before {
        None => (None, None),
        Some(before) => match before.rsplit_once(':') {
            Some((address, host)) => (Some(address.trim_matches(['[', ']'])), Some(host)),
            None => (None, Some(before)),
        },
    };
    let address = address.filter(|address| !address.is_empty());
    if address.is_some_and(|address| address.parse::<std::net::IpAddr>().is_err()) {
        return Err(wrong());
    }
    let named = host.filter(|host| !host.is_empty()).map(|host| range(host).ok_or_else(wrong)).transpose()?;
    let host = named.unwrap_or(container);
    if host.1 - host.0 != container.1 - container.0 {
        return Err(format!("-p {text:?}: the two ranges have different lengths"));
    }
    let pairs = (host.0..=host.1).zip(container.0..=container.1);
    let port = |(host, container)| Port {
        address: address.map(String::from),
        host: named.map(|_| host),
        container,
        protocol,
    };
    Ok(pairs.map(port).collect())
}

pub fn hostname(name: &str) -> Result<String, String> {
    match names::of_object(name) {
        Ok(_) if name.len() < 64 => Ok(name.into()),
        _ => Err(format!("invalid --hostname {name:?}: use at most 63 letters, digits, '_', '.' and '-'")),
    }
}

/// `512m`, `1.5g`, `1000` (bytes).
pub fn bytes(text: &str) -> Result<u64, String> {
    let wrong = || format!("{text:?} is not a size: use a value such as 512m or 2g");
    let lower = text.trim().to_ascii_lowercase();
    let number = lower.trim_end_matches("ib").trim_end_matches('b');
    let (number, shift) = match number.chars().last() {
        Some('k') => (&number[..number.len() - 1], 10),
        Some('m') => (&number[..number.len() - 1], 20),
        Some('g') => (&number[..number.len() - 1], 30),
        Some('t') => (&number[..number.len() - 1], 40),
        _ => (number, 0),
    };
    let number: f64 = number.parse().map_err(|_| wrong())?;
    let count = number * (1u64 << shift) as f64;
    if number > 0.0 && count.is_finite() { Ok(count as u64) } else { Err(wrong()) }
}

/// The policy of a pod that does the same, and how often at most.
pub fn restart(text: &str) -> Result<(&'static str, Option<u32>), String> {
    match text {
        "no" | "" => Ok(("Never", None)),
        "on-failure" | "on-failure:0" => Ok(("OnFailure", None)),
        "always" | "unless-stopped" => Ok(("Always", None)),
        _ if let Some(Ok(count)) = text.strip_prefix("on-failure:").map(str::parse) => {
            Ok(("OnFailure", Some(count)))
        }
        _ => Err(format!(
            "invalid --restart {text:?}: use no, on-failure, on-failure:3, always or unless-stopped"
        )),
    }
}

/// `NAME:ADDRESS` or `NAME=ADDRESS`
pub fn host_aliases(texts: &[String]) -> Result<Value, String> {
    let mut aliases = Vec::new();
    for text in texts {
        let found = text.split_once(['=', ':']);
        let found =
            found.filter(|(_, address)| address.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_ok());
        let (name, address) =
            found.ok_or_else(|| format!("invalid --add-host {text:?}: use NAME:ADDRESS"))?;
        aliases.push(json!({"ip": address.trim_matches(['[', ']']), "hostnames": [name]}));
    }
    Ok(json!(aliases))
}

/// `KEY=VALUE` or `KEY`: labels where they can be, else annotations, which take any text.
pub fn labels(texts: &[String]) -> [BTreeMap<String, String>; 2] {
    let [mut labels, mut annotations] = [BTreeMap::new(), BTreeMap::new()];
    for text in texts {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        let is_label = api::names::is_label_key(key) && api::names::is_label_value(value);
        let map = if is_label { &mut labels } else { &mut annotations };
        map.insert(key.to_string(), value.to_string());
    }
    [labels, annotations]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(address: Option<&str>, host: u16, container: u16, protocol: &'static str) -> Port {
        Port { address: address.map(String::from), host: (host > 0).then_some(host), container, protocol }
    }

    #[test]
    fn ports_are_written_as_with_docker() {
        for (text, wanted) in [
            ("8080:80", vec![port(None, 8080, 80, "TCP")]),
            ("80", vec![port(None, 0, 80, "TCP")]),
            ("127.0.0.1:8080:80", vec![port(Some("127.0.0.1"), 8080, 80, "TCP")]),
            ("[::1]:8080:80", vec![port(Some("::1"), 8080, 80, "TCP")]),
            ("127.0.0.1::80", vec![port(Some("127.0.0.1"), 0, 80, "TCP")]),
            ("53:53/udp", vec![port(None, 53, 53, "UDP")]),
            ("90-91:80-81", vec![port(None, 90, 80, "TCP"), port(None, 91, 81, "TCP")]),
        ] {
            assert_eq!(ports(text), Ok(wanted), "{text}");
        }
        for bad in ["", "a:80", "80:a", "0:80", "70000:80", "1-3:1-2", "80/sctp", "host:80:80", "8080:80:"] {
            assert!(ports(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn sizes_are_powers_of_1024() {
        let sizes = ["512m", "1.5g", "1000", "2GiB", "64KB"].map(|text| bytes(text).unwrap());
        assert_eq!(sizes, [512 << 20, 3 << 29, 1000, 2 << 30, 64 << 10]);
        assert!(["", "m", "-1", "0", "12x"].iter().all(|bad| bytes(bad).is_err()));
    }
}
