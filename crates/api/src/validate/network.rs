//! Validates networks and address pools. The API server checks for overlaps with other objects.

use serde_json::json;

use crate::balancer::{self, Range};
use crate::errors::Cause;
use crate::network::{
    ALLOWED_SOURCES, NAME, SETTINGS_NAMESPACE, SMALLEST_BLOCK, allowed_sources, is_name, reserved_overlap,
};
use crate::object::Object;
use crate::prefix::Ipv4Net;

/// Names that are reserved as special values of `skein run --network`.
const TAKEN: [&str; 3] = ["host", "none", "bridge"];

pub fn check(network: &Object) -> Vec<Cause> {
    let invalid =
        |field: &str, why: &str| Cause::invalid(&format!("spec.{field}"), &network.0["spec"][field], why);

    let mut causes = Vec::new();
    if TAKEN.contains(&network.name()) {
        let why = "is a reserved value of --network: choose another name";
        causes.push(Cause::invalid("metadata.name", &json!(network.name()), why));
    }

    if !is_name(network.name()) {
        causes.push(Cause::invalid("metadata.name", &json!(network.name()), NAME));
    }
    if !(1..1 << 24).contains(&network.int("/spec/vni")) {
        causes.push(invalid("vni", "a VXLAN ID must be between 1 and 16777215"));
    }

    let text = network.text("/spec/cidr");
    match text.parse::<Ipv4Net>() {
        Err(_) => causes.push(invalid("cidr", "must be an IPv4 CIDR range such as 10.50.0.0/16")),
        Ok(cidr) if cidr.to_string() != text => {
            causes.push(invalid("cidr", &format!("must not have host bits set: use {cidr}")))
        }
        Ok(cidr) if !(8..=28).contains(&cidr.length()) => {
            causes.push(invalid("cidr", "must be between /8 and /28"))
        }
        Ok(cidr) => {
            causes.extend(special(&balancer::range_of(cidr)).map(|why| invalid("cidr", &why)));
            let gateway = network.text("/spec/gateway");
            let is_inside = |address: std::net::Ipv4Addr| cidr.address() < address && address < cidr.last();
            if !gateway.is_empty() && !gateway.parse().is_ok_and(is_inside) {
                causes.push(invalid("gateway", &format!("must be a host address in the subnet {cidr}")));
            }

            let largest = cidr.length().max(16);
            if !(largest.into()..=SMALLEST_BLOCK.into()).contains(&network.int("/spec/blockSize")) {
                causes.push(invalid("blockSize", &format!("must be between {largest} and {SMALLEST_BLOCK}")));
            }
        }
    }

    causes
}

/// Checks the list of allowed sources on a namespace.
pub fn check_allowed_sources(namespace: &Object) -> Vec<Cause> {
    let invalid = |value, why: &str| {
        Cause::invalid(&format!("metadata.annotations[{ALLOWED_SOURCES}]"), &json!(value), why)
    };

    if let Some(value) = namespace.annotation(ALLOWED_SOURCES)
        && namespace.name() != SETTINGS_NAMESPACE
    {
        return vec![invalid(
            value,
            &format!("applies to the whole cluster: set it on namespace {SETTINGS_NAMESPACE}"),
        )];
    }

    let why = "must be an IPv4 address or a CIDR range without host bits, such as 192.0.2.0/24";
    allowed_sources(namespace).filter_map(Result::err).map(|entry| invalid(entry, why)).collect()
}

pub fn check_update(old: &Object, new: &Object) -> Vec<Cause> {
    let why = "a network is immutable: delete and recreate it";
    (old.0["spec"] != new.0["spec"]).then(|| Cause::forbidden("spec", why)).into_iter().collect()
}

pub fn check_pool(pool: &Object) -> Vec<Cause> {
    let all = pool.list("/spec/addresses");
    let wrong = all.iter().enumerate().filter_map(|(index, text)| {
        let why = match text.as_str().and_then(balancer::range) {
            Some(range) => special(&range)?,
            None => {
                "must be an IPv4 address, a range such as 192.0.2.100-192.0.2.120, or a CIDR such as 192.0.2.96/28".into()
            }
        };

        Some(Cause::invalid(&format!("spec.addresses[{index}]"), text, &why))
    });

    wrong.chain(all.is_empty().then(|| Cause::required("spec.addresses", ""))).collect()
}

fn special(range: &Range) -> Option<String> {
    let found = reserved_overlap(range)?;
    Some(format!("overlaps {found}, which is reserved"))
}
