//! The address that a LoadBalancer Service requests, in its spec or with the annotations of MetalLB and kube-vip,
//! and the rules for sharing one.

use std::net::{Ipv4Addr, Ipv6Addr};

use crate::Object;
use crate::typed::{Service, ServiceType, TrafficPolicy};

/// `true` on a Service whose address annotations may replace the address that it has. The API server sets it when they
/// change. Earlier releases ignored them, and an upgrade must not move an address that clients use.
pub const MOVABLE: &str = "skein.dev/apply-address-annotations";
/// On an AddressPool: the namespaces whose Services may share its addresses with each other, or `*` for all.
pub const SHARED_BY: &str = "skein.dev/shared-by";
/// On a Service: the pool of its address.
pub const POOL: &str = "metallb.io/address-pool";

const METALLB_PREFIXES: [&str; 2] = ["metallb.io/", "metallb.universe.tf/"];
const ADDRESS_ANNOTATIONS: &[&str] =
    &["metallb.io/loadBalancerIPs", "metallb.universe.tf/loadBalancerIPs", "kube-vip.io/loadbalancerIPs"];
const POOL_ANNOTATIONS: &[&str] = &[POOL, "metallb.universe.tf/address-pool"];
const SHARING_KEY_ANNOTATIONS: &[&str] =
    &["metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip"];

/// What a Service asks for. Empty fields leave the choice to the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Request<'a> {
    /// The field or annotation that names an address, and its text.
    pub address: Option<(&'static str, &'a str)>,
    pub pool: Option<&'a str>,
    pub sharing_key: Option<&'a str>,
}

/// The annotations with these names that are set. The first takes precedence.
fn annotations<'a>(
    service: &'a Object,
    names: &'static [&'static str],
) -> impl Iterator<Item = (&'static str, &'a str)> {
    let values = names.iter().filter_map(|name| Some((*name, service.annotation(name)?.trim())));
    values.filter(|(_, text)| !text.is_empty())
}

/// The effective entry of a comma-separated list: the first that is not an IPv6 address.
fn effective_entry(list: &str) -> &str {
    list.split(',').map(str::trim).find(|entry| entry.parse::<Ipv6Addr>().is_err()).unwrap_or(list)
}

impl<'a> Request<'a> {
    pub fn of_spec(service: &'a Object) -> Request<'a> {
        let address = Service::of(service).spec().load_balancer_ip();
        Request {
            address: (!address.is_empty()).then_some(("loadBalancerIP", address)),
            ..Request::default()
        }
    }

    pub fn of(service: &'a Object) -> Request<'a> {
        let first = |names| annotations(service, names).next();
        let annotated_address = first(ADDRESS_ANNOTATIONS).map(|(name, list)| (name, effective_entry(list)));
        Request {
            address: Request::of_spec(service).address.or(annotated_address),
            pool: first(POOL_ANNOTATIONS).map(|(_, pool)| pool),
            sharing_key: first(SHARING_KEY_ANNOTATIONS).map(|(_, key)| key),
        }
    }
}

/// Whether the annotations may replace the address that the Service has.
pub fn is_movable(service: &Object) -> bool {
    service.annotation(MOVABLE) == Some("true")
}

/// Sets [`MOVABLE`] if an update changes the requested address or pool, or omits it.
pub fn mark_movable(old: &Object, new: &mut Object) {
    let before = Request::of(old);
    let after = Request::of(new);
    let has_changed = (before.address.map(|(_, text)| text), before.pool)
        != (after.address.map(|(_, text)| text), after.pool);
    let is_annotated =
        annotations(new, ADDRESS_ANNOTATIONS).chain(annotations(new, POOL_ANNOTATIONS)).next().is_some();

    if is_annotated && (has_changed || is_movable(old)) {
        new.set_annotation(MOVABLE, "true");
    }
}

/// Why two Services cannot both have an address of this pool, if there is a reason. The text may be shown to the
/// owner of `service`, so it does not reveal the other's key.
pub fn sharing_conflict(service: &Object, other: &Object, pool: Option<&Object>) -> Option<String> {
    let key = |service| Request::of(service).sharing_key;
    if key(service).is_none() || key(service) != key(other) {
        return Some(format!(
            "choose another address, or give both the same {} annotation",
            SHARING_KEY_ANNOTATIONS[0]
        ));
    }

    let is_allowed = |service: &Object| {
        let namespaces = pool.and_then(|pool| pool.annotation(SHARED_BY)).unwrap_or("");
        namespaces.split(',').map(str::trim).any(|entry| entry == "*" || entry == service.namespace())
    };
    let is_same_namespace = service.namespace() == other.namespace();

    if !(is_same_namespace || is_allowed(service) && is_allowed(other)) {
        return Some(format!(
            "to share it between namespaces, an administrator must annotate address pool {} with {SHARED_BY}={},{}",
            pool.map_or("", Object::name),
            other.namespace(),
            service.namespace()
        ));
    }

    let spec = Service::of(service).spec();
    let other_spec = Service::of(other).spec();

    let mut ports = spec.ports().map(|port| (port.port(), port.protocol()));
    if let Some((port, protocol)) =
        ports.find(|ports| other_spec.ports().any(|port| (port.port(), port.protocol()) == *ports))
    {
        return Some(format!("both use port {port}/{}, so they cannot share it", protocol.as_str()));
    }

    let has_same_pods = is_same_namespace
        && !spec.selector().is_empty()
        && spec.selector().json() == other_spec.selector().json();
    let is_local =
        [spec, other_spec].iter().any(|spec| spec.external_traffic_policy() == TrafficPolicy::Local);

    (is_local && !has_same_pods)
        .then(|| "to share it, both need externalTrafficPolicy: Cluster, or the same selector".into())
}

/// Warnings about the annotations of other load balancers that have no effect on a Service, or only in part.
pub fn warnings(service: &Object) -> Vec<String> {
    let spec = Service::of(service).spec();
    let request = Request::of(service);

    if spec.load_balancer_class().is_some_and(|class| !class.is_empty()) {
        return Vec::new();
    }

    let is_foreign =
        |name: &str| METALLB_PREFIXES.iter().chain(&["kube-vip.io/"]).any(|prefix| name.starts_with(prefix));

    let warning = |(name, text): (&str, &str)| {
        let Some(names) = [ADDRESS_ANNOTATIONS, POOL_ANNOTATIONS, SHARING_KEY_ANNOTATIONS]
            .into_iter()
            .find(|names| names.contains(&name))
        else {
            return Some(format!("{name} has no effect: skein's load balancer ignores it"));
        };
        if spec.type_() != ServiceType::LoadBalancer {
            return Some(format!("{name} has no effect: the Service's type is not LoadBalancer"));
        }

        let (winner, value) = annotations(service, names).next()?;
        let address = request.address.filter(|_| names == ADDRESS_ANNOTATIONS);
        match address {
            Some((source, address)) if address != effective_entry(text.trim()) => {
                Some(format!("{name} has no effect: {source} takes precedence"))
            }
            Some((_, address)) if address.parse::<Ipv4Addr>().is_err() => Some(format!(
                "{name} must be an IPv4 address such as 192.0.2.100: the Service gets no address"
            )),
            Some((_, address)) if address != text.trim() => {
                Some(format!("{name}: a Service has one IPv4 address, so only {address} is used"))
            }
            None if value != text.trim() => Some(format!("{name} has no effect: {winner} takes precedence")),
            _ => None,
        }
    };

    let foreign = service.meta().annotations().iter().filter(|(name, _)| is_foreign(name));
    foreign.filter_map(warning).chain(source_ranges_warning(service)).collect()
}

/// Kubernetes reads this annotation if the field is empty.
fn source_ranges_warning(service: &Object) -> Option<String> {
    const NAME: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

    let is_annotated = annotations(service, &[NAME]).next().is_some();
    let is_open = Service::of(service).spec().load_balancer_source_ranges().is_empty();

    (is_annotated && is_open).then(|| {
        format!("{NAME} has no effect, so every client is allowed: set spec.loadBalancerSourceRanges")
    })
}

/// Explains how to apply annotations that request an address other than the Service's current one.
pub fn not_applied_warning(service: &Object) -> String {
    format!(
        "its annotations request another address, but date from a release that ignored them. To move it, run 'skein annotate service {} -n {} {MOVABLE}=true'",
        service.name(),
        service.namespace()
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn service(annotations: Value) -> Object {
        Object(json!({"metadata": {"annotations": annotations}, "spec": {"type": "LoadBalancer"}}))
    }

    #[test]
    fn annotations_without_full_effect_cause_a_warning() {
        for (annotations, expected) in [
            (
                json!({ADDRESS_ANNOTATIONS[0]: " 192.0.2.1", ADDRESS_ANNOTATIONS[1]: "192.0.2.1", POOL_ANNOTATIONS[1]: "a", SHARING_KEY_ANNOTATIONS[0]: "k"}),
                "",
            ),
            (json!({ADDRESS_ANNOTATIONS[0]: "2001:db8::1, 192.0.2.1"}), "only 192.0.2.1 is used"),
            (json!({ADDRESS_ANNOTATIONS[2]: "soon"}), "must be an IPv4 address"),
            (
                json!({ADDRESS_ANNOTATIONS[0]: "192.0.2.1", ADDRESS_ANNOTATIONS[2]: "192.0.2.2"}),
                "takes precedence",
            ),
            (json!({POOL_ANNOTATIONS[0]: "a", POOL_ANNOTATIONS[1]: "b"}), "takes precedence"),
            (json!({"metallb.io/ip-allocated-from-pool": "a"}), "ignores it"),
            (
                json!({"service.beta.kubernetes.io/load-balancer-source-ranges": "192.0.2.0/24"}),
                "set spec.loadBalancerSourceRanges",
            ),
        ] {
            let messages = warnings(&service(annotations));
            assert_eq!(messages.len(), usize::from(!expected.is_empty()), "{messages:?}");
            assert!(messages.concat().contains(expected), "{messages:?}");
        }
    }

    #[test]
    fn only_a_changed_request_makes_an_address_movable() {
        let update = |old: &Object, annotations: Value| {
            let mut new = service(annotations);
            mark_movable(old, &mut new);
            new
        };

        let old = service(json!({ADDRESS_ANNOTATIONS[1]: "192.0.2.1"}));
        assert!(!is_movable(&update(&old, json!({ADDRESS_ANNOTATIONS[0]: "192.0.2.1"}))));

        let changed = update(&old, json!({ADDRESS_ANNOTATIONS[1]: "192.0.2.2"}));
        assert!(
            is_movable(&changed)
                && is_movable(&update(&changed, json!({ADDRESS_ANNOTATIONS[1]: "192.0.2.2"})))
        );
        assert!(!is_movable(&update(&changed, json!({}))));
    }
}
