//! Validates Endpoints. Addresses that mean something different on each node, such as loopback, are rejected.

use std::net::Ipv4Addr;

use super::values::{PORT_RULE, check_one_of, is_port, items_with_paths};
use crate::errors::Cause;
use crate::object::Object;
use crate::typed::Endpoints;

pub fn check(object: &Object) -> Vec<Cause> {
    let mut causes = Vec::new();
    for (index, subset) in Endpoints::of(object).subsets().enumerate() {
        let at = format!("subsets[{index}]");
        let ready = items_with_paths(&at, "addresses", subset.addresses());
        let not_ready = items_with_paths(&at, "notReadyAddresses", subset.not_ready_addresses());
        for (at, address) in ready.chain(not_ready) {
            if let Some(why) = address_problem(address.ip()) {
                causes.push(Cause::invalid(&format!("{at}.ip"), address.ip_json(), why));
            }
        }

        for (at, port) in items_with_paths(&at, "ports", subset.ports()) {
            if !is_port(port.port()) {
                causes.push(Cause::invalid(&format!("{at}.port"), port.port_json(), PORT_RULE));
            }
            if subset.ports().len() > 1 && port.name().is_empty() {
                causes.push(Cause::required(&format!("{at}.name"), ""));
            }

            check_one_of(&at, "protocol", port.protocol(), &["SCTP", "TCP", "UDP"], &mut causes);
        }
    }

    causes
}

fn address_problem(ip: &str) -> Option<&'static str> {
    match ip.parse::<Ipv4Addr>().ok() {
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
