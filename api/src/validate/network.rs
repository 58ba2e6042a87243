//! Rules for networks and address pools.
//!
//! Decides what each must hold by itself. What it overlaps is for the API server to say.

use std::net::Ipv4Addr;

use serde_json::json;

use crate::balancer::{self, Range};
use crate::errors::Cause;
use crate::network::{NAME, SMALLEST_BLOCK, is_name};
use crate::object::Object;
use crate::prefix::Ipv4Net;

/// Words of `skein run --network`.
const TAKEN: [&str; 3] = ["host", "none", "bridge"];
/// "This network", loopback, link-local, multicast and above (RFC 6890).
const SPECIAL: [(Ipv4Addr, u8); 4] = [
    (Ipv4Addr::UNSPECIFIED, 8),
    (Ipv4Addr::LOCALHOST, 8),
    (Ipv4Addr::new(169, 254, 0, 0), 16),
    (Ipv4Addr::new(224, 0, 0, 0), 3),
];

pub fn check(network: &Object) -> Vec<Cause> {
    let invalid =
        |field: &str, why: &str| Cause::invalid(&format!("spec.{field}"), &network.0["spec"][field], why);
    let mut causes = Vec::new();
    if TAKEN.contains(&network.name()) {
        let why = "has a meaning of its own for --network: choose another name";
        causes.push(Cause::invalid("metadata.name", &json!(network.name()), why));
    }
    if !is_name(network.name()) {
        causes.push(Cause::invalid("metadata.name", &json!(network.name()), NAME));
    }
    if !(1..1 << 24).contains(&network.int("/spec/vni")) {
        causes.push(invalid("vni", "a VXLAN id is between 1 and 16777215"));
    }
    let text = network.text("/spec/cidr");
    match text.parse::<Ipv4Net>() {
        Err(_) => causes.push(invalid("cidr", "must be a range of IPv4 such as 10.50.0.0/16")),
        Ok(cidr) if cidr.to_string() != text => causes.push(invalid("cidr", &format!("write it as {cidr}"))),
        Ok(cidr) if !(8..=28).contains(&cidr.length()) => {
            causes.push(invalid("cidr", "must be between /8 and /28"))
        }
        Ok(cidr) => {
            causes.extend(special(&balancer::range_of(cidr)).map(|why| invalid("cidr", &why)));
            let largest = cidr.length().max(16);
            if !(largest.into()..=SMALLEST_BLOCK.into()).contains(&network.int("/spec/blockSize")) {
                causes.push(invalid("blockSize", &format!("must be between {largest} and {SMALLEST_BLOCK}")));
            }
        }
    }
    causes
}

pub fn check_update(old: &Object, new: &Object) -> Vec<Cause> {
    let why = "a network stays as it was made: remove it and create it anew";
    (old.0["spec"] != new.0["spec"]).then(|| Cause::forbidden("spec", why)).into_iter().collect()
}

pub fn check_pool(pool: &Object) -> Vec<Cause> {
    let all = pool.list("/spec/addresses");
    let wrong = all.iter().enumerate().filter_map(|(index, text)| {
        let why = match text.as_str().and_then(balancer::range) {
            Some(range) => special(&range)?,
            None => {
                "must be an address of IPv4, a range such as 192.0.2.100-192.0.2.120, or 192.0.2.96/28".into()
            }
        };
        Some(Cause::invalid(&format!("spec.addresses[{index}]"), text, &why))
    });
    wrong.chain(all.is_empty().then(|| Cause::required("spec.addresses", ""))).collect()
}

fn special(range: &Range) -> Option<String> {
    let mut all = SPECIAL.into_iter().map(|(address, length)| Ipv4Net::around(address, length));
    let found = all.find(|special| balancer::overlap(range, &balancer::range_of(*special)))?;
    Some(format!("overlaps {found}, which is reserved"))
}
