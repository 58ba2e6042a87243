//! The cluster-wide settings for load balancers and proxies in front of the Ingress proxy. They are annotations
//! of the namespace `kube-system`, named after the keys of ingress-nginx's ConfigMap.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::json;

use crate::Object;
use crate::errors::Cause;
use crate::network::SETTINGS_NAMESPACE;
use crate::typed::ConfigMap;

pub const FORWARDED_HEADERS: &str = "skein.dev/use-forwarded-headers";
pub const PROXY_PROTOCOL: &str = "skein.dev/use-proxy-protocol";
pub const RANGES: &str = "skein.dev/proxy-real-ip-cidr";
const SETTINGS: [&str; 3] = [FORWARDED_HEADERS, PROXY_PROTOCOL, RANGES];

/// IPv4 and IPv6 address ranges.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ranges(Vec<IpNet>);

impl Ranges {
    /// Parses addresses and CIDR ranges, separated by commas.
    pub fn parse(text: &str) -> Option<Ranges> {
        let entries = text.split(',').map(str::trim).filter(|entry| !entry.is_empty());
        let range =
            |entry: &str| entry.parse().ok().or_else(|| entry.parse::<IpAddr>().ok().map(IpNet::from));
        entries.map(range).collect::<Option<_>>().map(Ranges)
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|range| range.contains(&address))
    }

    /// Whether a deny list of these ranges applies to a client. A list that names no IPv6 range and denies all of
    /// IPv4 was written to deny everybody, so it denies IPv6 clients too.
    pub fn denies(&self, client: IpAddr) -> bool {
        let is_ipv4_only = self.0.iter().all(|range| range.addr().is_ipv4());
        let denies_everybody = is_ipv4_only && self.0.iter().any(|range| range.prefix_len() == 0);

        denies_everybody || self.contains(client)
    }
}

/// Which peers may report a client's address, and how. By default, none.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TrustedProxies {
    pub ranges: Ranges,
    pub use_forwarded_headers: bool,
    pub use_proxy_protocol: bool,
}

impl TrustedProxies {
    pub fn of(namespace: &Object) -> Result<TrustedProxies, Cause> {
        let text = |name| namespace.annotation(name).unwrap_or("");
        let invalid = |name, why| Cause::invalid(&field(name), &json!(text(name)), why);
        let flag = |name| super::flag(namespace, name).map(|value| value == Some(true));
        let proxies = TrustedProxies {
            ranges: Ranges::parse(text(RANGES)).ok_or_else(|| {
                invalid(RANGES, "must be addresses or CIDR ranges, such as 192.0.2.0/24,198.51.100.7")
            })?,
            use_forwarded_headers: flag(FORWARDED_HEADERS)?,
            use_proxy_protocol: flag(PROXY_PROTOCOL)?,
        };

        if proxies.is_enabled() && proxies.ranges.0.is_empty() {
            let why =
                "list the addresses of your load balancers; 0.0.0.0/0 lets any client choose its address";
            return Err(Cause::required(&field(RANGES), why));
        }

        Ok(proxies)
    }

    fn is_enabled(&self) -> bool {
        self.use_forwarded_headers || self.use_proxy_protocol
    }
}

fn field(annotation: &str) -> String {
    format!("metadata.annotations[{annotation}]")
}

/// Validates a Namespace.
pub fn check(namespace: &Object) -> Vec<Cause> {
    if namespace.name() == SETTINGS_NAMESPACE {
        return Vec::from_iter(TrustedProxies::of(namespace).err());
    }

    let why = format!("applies to the whole cluster: set it on namespace {SETTINGS_NAMESPACE}");
    let misplaced_error =
        |name| Some(Cause::invalid(&field(name), &json!(namespace.annotation(name)?), &why));
    SETTINGS.into_iter().filter_map(misplaced_error).collect()
}

/// The warning for a key that has the name of a setting, with any prefix, in a place where it has no effect.
pub(super) fn misplaced_warning(key: &str) -> Option<String> {
    let setting = SETTINGS.iter().find(|setting| setting.rsplit('/').next() == key.rsplit('/').next())?;
    Some(format!(
        "{key} has no effect on skein's Ingress controller here: annotate namespace {SETTINGS_NAMESPACE} with {setting}"
    ))
}

/// Warnings about the settings of a Namespace that have no effect.
pub fn namespace_warnings(namespace: &Object) -> Vec<String> {
    let keys = namespace.meta().annotations().iter().map(|(key, _)| key);
    let mut warnings: Vec<String> =
        keys.filter(|key| !SETTINGS.contains(key)).filter_map(misplaced_warning).collect();
    if TrustedProxies::of(namespace)
        .is_ok_and(|proxies| !proxies.is_enabled() && !proxies.ranges.0.is_empty())
    {
        warnings.push(format!(
            "{RANGES} has no effect unless {FORWARDED_HEADERS} or {PROXY_PROTOCOL} is \"true\""
        ));
    }

    warnings
}

/// Warnings for ingress-nginx's own ConfigMap, which skein does not read.
pub fn config_map_warnings(config_map: &Object) -> Vec<String> {
    let data = ConfigMap::of(config_map).data().iter().filter(|_| config_map.name().contains("nginx"));
    data.filter_map(|(key, _)| misplaced_warning(key)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn named(name: &str, annotations: Value) -> Object {
        Object(json!({"metadata": {"name": name, "annotations": annotations}}))
    }

    #[test]
    fn invalid_and_incomplete_settings_are_rejected() {
        for (name, annotations, expected) in [
            ("kube-system", json!({PROXY_PROTOCOL: "true"}), "list the addresses"),
            ("kube-system", json!({FORWARDED_HEADERS: "true", RANGES: " ,"}), "list the addresses"),
            ("kube-system", json!({FORWARDED_HEADERS: "yes", RANGES: "10.0.0.1"}), "\"true\" or \"false\""),
            ("kube-system", json!({RANGES: "10.0.0.0/33"}), "CIDR ranges"),
            ("default", json!({PROXY_PROTOCOL: "true"}), "set it on namespace kube-system"),
        ] {
            assert!(check(&named(name, annotations))[0].message.contains(expected), "{expected}");
        }

        let valid = named("kube-system", json!({PROXY_PROTOCOL: "True", RANGES: "10.0.0.1, 2001:db8::/32"}));
        assert!(check(&valid).is_empty() && namespace_warnings(&valid).is_empty());
    }

    #[test]
    fn denying_all_of_ipv4_denies_ipv6_unless_the_list_names_it() {
        let client = "2001:db8::1".parse().unwrap();
        for (list, is_denied) in [
            ("0.0.0.0/0", true),
            ("2001:db8::/32", true),
            ("192.0.2.0/24", false),
            ("0.0.0.0/0, 2001:db8:bad::/48", false),
        ] {
            assert_eq!(Ranges::parse(list).unwrap().denies(client), is_denied, "{list}");
        }
    }

    #[test]
    fn settings_without_effect_produce_warnings() {
        let nginx = json!({"nginx.ingress.kubernetes.io/use-proxy-protocol": "true"});
        let config_map =
            json!({"metadata": {"name": "ingress-nginx-controller"}, "data": {"use-proxy-protocol": "true"}});
        for warnings in [
            namespace_warnings(&named("kube-system", nginx.clone())),
            namespace_warnings(&named("kube-system", json!({RANGES: "10.0.0.1"}))),
            crate::ingress::warnings(&named("web", nginx)),
            crate::ingress::warnings(&named("web", json!({PROXY_PROTOCOL: "true"}))),
            config_map_warnings(&Object(config_map)),
        ] {
            assert!(warnings.len() == 1 && warnings[0].contains(PROXY_PROTOCOL), "{warnings:?}");
        }
    }
}
