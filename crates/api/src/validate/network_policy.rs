//! Validates NetworkPolicies, where a mistake could allow or block more traffic than intended.

use serde_json::Value;

use super::items;
use crate::errors::Cause;
use crate::object::Object;
use crate::prefix::Ipv4Net;
use crate::selector::LabelSelector;

pub fn check(policy: &Object) -> Vec<Cause> {
    let spec = &policy.0["spec"];
    let mut causes = Vec::from_iter(selector("spec", spec, "podSelector"));
    causes.extend(
        items("spec", spec, "policyTypes").filter_map(|(at, said)| one_of(&at, said, &["Ingress", "Egress"])),
    );

    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for (at, rule) in items("spec", spec, direction) {
            causes.extend(items(&at, rule, "ports").filter_map(|(at, said)| port(&at, said)));
            causes.extend(items(&at, rule, peers).filter_map(|(at, said)| peer(&at, said)));
        }
    }

    causes
}

fn one_of(at: &str, said: &Value, known: &[&str]) -> Option<Cause> {
    said.as_str().filter(|word| !known.contains(word)).map(|word| Cause::not_supported(at, word, known))
}

fn selector(at: &str, within: &Value, field: &str) -> Option<Cause> {
    let error = LabelSelector::from_object(within.get(field)?).err()?;
    Some(Cause::invalid(&format!("{at}.{field}"), &within[field], &error.0))
}

fn port(at: &str, said: &Value) -> Option<Cause> {
    let invalid = |field: &str, why| Some(Cause::invalid(&format!("{at}.{field}"), &said[field], why));
    let is_quoted = said["port"].as_str().is_some_and(|name| !name.contains(char::is_alphabetic));
    match (said["port"].as_i64(), said["endPort"].as_i64()) {
        _ if is_quoted => invalid("port", "must be a name, or a number without quotes"),
        (Some(..=0 | 65536..), _) => invalid("port", "must be between 1 and 65535"),
        (None, Some(_)) => invalid("endPort", "requires a numeric port"),
        (Some(first), Some(last)) if !(first..=65535).contains(&last) => {
            invalid("endPort", "must be between port and 65535")
        }
        _ => one_of(&format!("{at}.protocol"), &said["protocol"], &["SCTP", "TCP", "UDP"]),
    }
}

fn peer(at: &str, said: &Value) -> Option<Cause> {
    let selectors = ["podSelector", "namespaceSelector"];
    if said["ipBlock"].is_null() == selectors.iter().all(|field| said[field].is_null()) {
        return Some(Cause::required(at, "must specify either an ipBlock or selectors"));
    }

    let Some(block) = said.get("ipBlock") else {
        return selectors.iter().find_map(|field| selector(at, said, field));
    };

    // Pods have no IPv6, so such a block matches nothing.
    let Ok(cidr) = block["cidr"].as_str().filter(|cidr| !cidr.contains(':'))?.parse::<Ipv4Net>() else {
        return Some(Cause::invalid(
            &format!("{at}.ipBlock.cidr"),
            &block["cidr"],
            "must be a CIDR range such as 192.0.2.0/24",
        ));
    };

    let is_within = |said: &Value| {
        said.as_str()
            .and_then(|text| text.parse::<Ipv4Net>().ok())
            .is_some_and(|part| part.length() > cidr.length() && cidr.overlaps(&part))
    };

    let (at, wrong) = items(&format!("{at}.ipBlock"), block, "except").find(|(_, part)| !is_within(part))?;
    Some(Cause::invalid(&at, wrong, &format!("must be a range within {cidr}")))
}
