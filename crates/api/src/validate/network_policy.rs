//! Validates NetworkPolicies, where a mistake could allow or block more traffic than intended.

use serde_json::json;

use super::values::{check_one_of, items_with_paths};
use crate::errors::Cause;
use crate::object::Object;
use crate::prefix::Ipv4Net;
use crate::selector::LabelSelector;
use crate::typed::{self, IPBlock, List, NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};

pub fn check(policy: &Object) -> Vec<Cause> {
    let spec = NetworkPolicy::of(policy).spec();
    let mut causes = Vec::from_iter(check_selector("spec", "podSelector", spec.pod_selector()));
    for (at, policy_type) in items_with_paths("spec", "policyTypes", spec.policy_types()) {
        check_one_of("", &at, policy_type, &["Ingress", "Egress"], &mut causes);
    }

    for (at, rule) in items_with_paths("spec", "ingress", spec.ingress()) {
        check_ports(&at, rule.ports(), &mut causes);
        causes.extend(
            items_with_paths(&at, "from", rule.from()).filter_map(|(at, peer)| check_peer(&at, peer)),
        );
    }

    for (at, rule) in items_with_paths("spec", "egress", spec.egress()) {
        check_ports(&at, rule.ports(), &mut causes);
        causes.extend(items_with_paths(&at, "to", rule.to()).filter_map(|(at, peer)| check_peer(&at, peer)));
    }

    causes
}

fn check_selector(at: &str, field: &str, selector: typed::LabelSelector<'_>) -> Option<Cause> {
    if !selector.exists() {
        return None;
    }

    let error = LabelSelector::from_object(selector.json()).err()?;
    Some(Cause::invalid(&format!("{at}.{field}"), selector.json(), &error.0))
}

fn check_ports<'a>(at: &str, ports: List<'a, NetworkPolicyPort<'a>>, causes: &mut Vec<Cause>) {
    for (at, port) in items_with_paths(at, "ports", ports) {
        let invalid_port = |why| Cause::invalid(&format!("{at}.port"), port.port().json(), why);
        let invalid_end = |why| Cause::invalid(&format!("{at}.endPort"), &json!(port.end_port()), why);
        let is_quoted = port.port().as_str().is_some_and(|name| !name.contains(char::is_alphabetic));

        match (port.port().as_int(), port.end_port()) {
            _ if is_quoted => causes.push(invalid_port("must be a name, or a number without quotes")),
            (Some(..=0 | 65536..), _) => causes.push(invalid_port("must be between 1 and 65535")),
            (None, Some(_)) => causes.push(invalid_end("requires a numeric port")),
            (Some(first), Some(last)) if !(first..=65535).contains(&last) => {
                causes.push(invalid_end("must be between port and 65535"))
            }
            _ => check_one_of(&at, "protocol", port.protocol(), &["SCTP", "TCP", "UDP"], causes),
        }
    }
}

fn check_peer(at: &str, peer: NetworkPolicyPeer<'_>) -> Option<Cause> {
    let has_selector = peer.pod_selector().exists() || peer.namespace_selector().exists();
    match (peer.ip_block().exists(), has_selector) {
        (true, false) => check_ip_block(&format!("{at}.ipBlock"), peer.ip_block()),
        (false, true) => check_selector(at, "podSelector", peer.pod_selector())
            .or_else(|| check_selector(at, "namespaceSelector", peer.namespace_selector())),
        _ => Some(Cause::required(at, "must specify either an ipBlock or selectors")),
    }
}

fn check_ip_block(at: &str, block: IPBlock<'_>) -> Option<Cause> {
    // Pods have no IPv6, so such a block matches nothing.
    let text = block.cidr_json().as_str().filter(|cidr| !cidr.contains(':'))?;
    let Ok(cidr) = text.parse::<Ipv4Net>() else {
        let why = "must be a CIDR range such as 192.0.2.0/24";
        return Some(Cause::invalid(&format!("{at}.cidr"), &json!(text), why));
    };

    let is_within = |text: &str| {
        text.parse::<Ipv4Net>().is_ok_and(|part| part.length() > cidr.length() && cidr.overlaps(&part))
    };
    let (at, outside) = items_with_paths(at, "except", block.except()).find(|(_, part)| !is_within(part))?;
    Some(Cause::invalid(&at, &json!(outside), &format!("must be a range within {cidr}")))
}
