//! Validates ServiceCIDRs and IPAddresses.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::json;

use super::values::{check_immutable, check_name, items_with_paths};
use crate::errors::Cause;
use crate::names::NameForm;
use crate::object::Object;
use crate::typed::{IPAddress, ServiceCIDR};

pub fn check_range(object: &Object) -> Vec<Cause> {
    let cidrs = ServiceCIDR::of(object).spec().cidrs();
    let mut causes = Vec::new();
    let mut ranges = Vec::new();

    for (at, text) in items_with_paths("spec", "cidrs", cidrs.clone()) {
        match text.parse::<IpNet>() {
            Ok(range) if range.trunc().to_string() == text => ranges.push(range),
            _ => causes.push(Cause::invalid(
                &at,
                &json!(text),
                "must be a range in canonical form, such as 10.43.0.0/16",
            )),
        }
    }

    let ipv4_count = ranges.iter().filter(|range| range.addr().is_ipv4()).count();
    if cidrs.is_empty() {
        causes.push(Cause::required("spec.cidrs", "must have at least one range"));
    } else if ipv4_count > 1 || ranges.len() - ipv4_count > 1 {
        causes.push(Cause::invalid("spec.cidrs", cidrs.json(), "may have only one range of each IP family"));
    }

    causes
}

/// A range of the other family can be added.
pub fn check_range_update(old: &Object, new: &Object) -> Vec<Cause> {
    let old_ranges: Vec<&str> = ServiceCIDR::of(old).spec().cidrs().collect();
    let new_ranges: Vec<&str> = ServiceCIDR::of(new).spec().cidrs().collect();
    if new_ranges.starts_with(&old_ranges) {
        return Vec::new();
    }

    vec![Cause::invalid("spec.cidrs", &json!(new_ranges), "field is immutable")]
}

pub fn check_address(object: &Object) -> Vec<Cause> {
    let name = object.name();
    let mut causes = Vec::new();
    if !name.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().to_string() == name) {
        causes.push(Cause::invalid("metadata.name", &json!(name), "must be an IP address in canonical form"));
    }

    let parent = IPAddress::of(object).spec().parent_ref();
    if !parent.exists() {
        causes.push(Cause::required("spec.parentRef", ""));
    }

    for (field, value, form) in [
        ("group", parent.group(), NameForm::Subdomain),
        ("resource", parent.resource(), NameForm::PathSegment),
        ("namespace", parent.namespace(), NameForm::PathSegment),
        ("name", parent.name(), NameForm::PathSegment),
    ] {
        if !value.is_empty() {
            check_name(&format!("spec.parentRef.{field}"), value, form, &mut causes);
        }
    }

    causes
}

pub fn check_address_update(old: &Object, new: &Object) -> Vec<Cause> {
    let old = IPAddress::of(old).spec().parent_ref();
    let new = IPAddress::of(new).spec().parent_ref();

    Vec::from_iter(check_immutable("spec.parentRef", old.json(), new.json()))
}
