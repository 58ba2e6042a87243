//! Validates Endpoints. Addresses that mean something different on each node, such as loopback, are rejected.

use std::net::Ipv4Addr;

use serde_json::Value;

use super::pod::one_of;
use crate::errors::Cause;
use crate::object::Object;

pub fn check(object: &Object) -> Vec<Cause> {
    let mut causes = Vec::new();
    for (index, subset) in object.list("/subsets").iter().enumerate() {
        let at = format!("subsets[{index}]");
        let items =
            |field: &str| subset[field].as_array().cloned().unwrap_or_default().into_iter().enumerate();

        for field in ["addresses", "notReadyAddresses"] {
            for (place, address) in items(field) {
                if let Some(why) = problem(&address["ip"]) {
                    causes.push(Cause::invalid(&format!("{at}.{field}[{place}].ip"), &address["ip"], why));
                }
            }
        }

        let is_alone = items("ports").len() < 2;
        for (place, port) in items("ports") {
            let at = format!("{at}.ports[{place}]");
            if !(1..=65_535).contains(&port["port"].as_i64().unwrap_or(0)) {
                let why = "must be between 1 and 65535, inclusive";
                causes.push(Cause::invalid(&format!("{at}.port"), &port["port"], why));
            }

            if !is_alone && port["name"].as_str().unwrap_or("").is_empty() {
                causes.push(Cause::required(&format!("{at}.name"), ""));
            }

            one_of(&at, &port, "protocol", &["SCTP", "TCP", "UDP"], &mut causes);
        }
    }

    causes
}

fn problem(ip: &Value) -> Option<&'static str> {
    match ip.as_str().and_then(|text| text.parse::<Ipv4Addr>().ok()) {
        None => Some("must be a valid IPv4 address"),
        Some(ip) if ip.is_unspecified() => Some("may not be unspecified (0.0.0.0)"),
        Some(ip) if ip.is_loopback() => Some("may not be in the loopback range (127.0.0.0/8)"),
        Some(ip) if ip.is_link_local() => Some("may not be in the link-local range (169.254.0.0/16)"),
        Some(ip) if ip.is_multicast() => Some("may not be in the multicast range (224.0.0.0/4)"),
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn addresses_mean_the_same_on_every_machine() {
        for (ip, port, expected) in [
            ("10.1.2.3", 80, ""),
            ("127.0.0.1", 80, "subsets[0].addresses[0].ip"),
            ("169.254.1.1", 80, "subsets[0].addresses[0].ip"),
            ("example.org", 80, "subsets[0].addresses[0].ip"),
            ("10.1.2.3", 0, "subsets[0].ports[0].port"),
        ] {
            let subset = json!({"addresses": [{"ip": ip}], "ports": [{"port": port}]});
            let causes = check(&Object(json!({"subsets": [subset]})));
            let fields: Vec<String> = causes.into_iter().map(|cause| cause.field).collect();
            assert_eq!(fields.join(" "), expected, "{ip}:{port}");
        }
    }
}
