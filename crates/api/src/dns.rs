//! The cluster-wide DNS settings, which are annotations of the namespace `kube-system`, and the `kube-dns` Service.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde_json::json;

use crate::Object;
use crate::errors::Cause;
use crate::names::{self, NameForm};
use crate::network::SETTINGS_NAMESPACE;

pub const RECORDS: &str = "skein.dev/dns-records";
pub const FORWARDERS: &str = "skein.dev/dns-forwarders";
pub const SETTINGS: [&str; 2] = [RECORDS, FORWARDERS];
/// The Service in `kube-system` that has the address of the cluster's DNS.
pub const SERVICE: &str = "kube-dns";

/// What a custom name resolves to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    Addresses(Vec<Ipv4Addr>),
    Alias(String),
}

/// Names are in lower case and have no trailing dot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// A name may start with `*.`.
    pub records: BTreeMap<String, Target>,
    /// The servers for each domain.
    pub forwarders: BTreeMap<String, Vec<SocketAddr>>,
}

impl Settings {
    /// The valid entries, and an error for each of the others.
    pub fn of(namespace: &Object) -> (Settings, Vec<Cause>) {
        let mut settings = Settings::default();
        let mut causes = Vec::new();
        for annotation in SETTINGS {
            let text = namespace.annotation(annotation).unwrap_or("");
            for entry in text.split(|c: char| c == ',' || c.is_whitespace()).filter(|item| !item.is_empty()) {
                let result = match (annotation, entry.split_once('=')) {
                    (RECORDS, Some((name, value))) => settings.add_record(name, value),
                    (RECORDS, None) => Err("must be NAME=ADDRESS or NAME=OTHER-NAME, without spaces"),
                    (_, Some((domain, server))) => settings.add_forwarder(domain, server),
                    (_, None) => Err("must be DOMAIN=ADDRESS or DOMAIN=ADDRESS:PORT, without spaces"),
                };
                causes.extend(result.err().map(|why| Cause::invalid(&field(annotation), &json!(entry), why)));
            }
        }

        (settings, causes)
    }

    fn add_record(&mut self, name: &str, value: &str) -> Result<(), &'static str> {
        let name = match name.strip_prefix("*.") {
            Some(domain) => format!("*.{}", external_name(domain)?),
            None => external_name(name)?,
        };

        let new = match value.parse() {
            Ok(address) => Target::Addresses(vec![address]),
            Err(_) => {
                Target::Alias(dns_name(value).ok_or("the value must be an IPv4 address or a DNS name")?)
            }
        };

        match (self.records.get_mut(&name), new) {
            (_, Target::Alias(other)) if other == name => return Err("a name cannot be an alias of itself"),
            (None, new) => _ = self.records.insert(name, new),
            (Some(Target::Addresses(addresses)), Target::Addresses(new)) => {
                addresses.retain(|address| !new.contains(address));
                addresses.extend(new);
            }
            _ => return Err("a name that is an alias can have only one entry"),
        }

        Ok(())
    }

    fn add_forwarder(&mut self, domain: &str, server: &str) -> Result<(), &'static str> {
        if domain == "." || domain.starts_with('*') {
            return Err(
                "name a domain, which includes its subdomains; for all names, use 'skein agent --upstream-dns'",
            );
        }

        let domain = external_name(domain)?;
        let server = server.parse().or_else(|_| server.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, 53)));
        let server = server.ok().filter(|server| server.port() != 0 && !server.ip().is_unspecified());
        let server = server.ok_or("the server must be an IP address, with an optional port")?;
        self.forwarders.entry(domain).or_default().push(server);

        Ok(())
    }
}

fn dns_name(text: &str) -> Option<String> {
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_mistyped_address = name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let is_valid =
        names::problem(NameForm::Subdomain, &name).is_none() && name.split('.').all(|label| label.len() < 64);
    (is_valid && !is_mistyped_address).then_some(name)
}

fn external_name(text: &str) -> Result<String, &'static str> {
    match dns_name(text) {
        None => Err("the part before = must be a DNS name, such as nas.example.com"),
        Some(name) if format!(".{name}").ends_with(".cluster.local") => {
            Err("names in cluster.local belong to Services: create a Service instead")
        }
        Some(name) => Ok(name),
    }
}

pub fn field(annotation: &str) -> String {
    format!("metadata.annotations[{annotation}]")
}

/// Whether a write to a Namespace changes the settings.
pub fn is_changed(old: Option<&Object>, new: &Object) -> bool {
    SETTINGS.iter().any(|name| old.and_then(|old| old.annotation(name)) != new.annotation(name))
}

/// Validates a Namespace.
pub fn check(namespace: &Object) -> Vec<Cause> {
    if namespace.name() == SETTINGS_NAMESPACE {
        return Settings::of(namespace).1;
    }

    let why = format!("applies to the whole cluster: set it on namespace {SETTINGS_NAMESPACE}");
    let misplaced = |name| Some(Cause::invalid(&field(name), &json!(namespace.annotation(name)?), &why));
    SETTINGS.into_iter().filter_map(misplaced).collect()
}

/// The warning for CoreDNS's ConfigMaps, and for a `kube-dns` Service that selects pods or is exposed.
pub fn warning(name: &str, namespace: &str) -> Option<String> {
    (namespace == SETTINGS_NAMESPACE && ["coredns", "coredns-custom", SERVICE].contains(&name)).then(|| {
        format!(
            "{name} has no effect on the cluster's DNS, which is built into skein: annotate namespace \
             {SETTINGS_NAMESPACE} with {RECORDS}=NAME=ADDRESS,... or {FORWARDERS}=DOMAIN=SERVER,..."
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn namespace(name: &str, annotation: &str, text: &str) -> Object {
        Object(json!({"metadata": {"name": name, "annotations": {annotation: text}}}))
    }

    #[test]
    fn entries_are_normalized_and_accumulate() {
        let text = "NAS.lan.=192.0.2.1, nas.lan=192.0.2.2\n*.apps.lan=web.shop.svc.cluster.local.";
        let (settings, causes) = Settings::of(&namespace("kube-system", RECORDS, text));
        assert_eq!(causes, []);
        assert_eq!(
            settings.records["nas.lan"],
            Target::Addresses(vec![[192, 0, 2, 1].into(), [192, 0, 2, 2].into()])
        );
        assert_eq!(settings.records["*.apps.lan"], Target::Alias("web.shop.svc.cluster.local".into()));

        let (settings, _) =
            Settings::of(&namespace("kube-system", FORWARDERS, "corp=192.0.2.1,corp=[::1]:54"));
        assert_eq!(
            settings.forwarders["corp"],
            ["192.0.2.1:53", "[::1]:54"].map(|item| item.parse().unwrap())
        );
    }

    #[test]
    fn invalid_entries_are_rejected_with_the_reason() {
        for (annotation, text, expected) in [
            (RECORDS, "192.0.2.1 nas.lan", "NAME=ADDRESS"),
            (RECORDS, "192.0.2.1=nas.lan", "before ="),
            (RECORDS, "a.*.lan=192.0.2.1", "before ="),
            (RECORDS, "=192.0.2.1", "before ="),
            (RECORDS, "nas.lan=192.0.2.256", "IPv4 address"),
            (RECORDS, "nas.lan=2001:db8::1", "IPv4 address"),
            (RECORDS, "nas.lan=", "IPv4 address"),
            (RECORDS, "a=b,a=192.0.2.1", "only one entry"),
            (RECORDS, "a=A.", "itself"),
            (RECORDS, "*.cluster.local=192.0.2.1", "create a Service"),
            (FORWARDERS, "svc.cluster.local=192.0.2.1", "create a Service"),
            (FORWARDERS, ".=192.0.2.1", "--upstream-dns"),
            (FORWARDERS, "corp=dns.corp", "IP address"),
            (FORWARDERS, "corp=192.0.2.1:0", "IP address"),
        ] {
            assert!(
                check(&namespace("kube-system", annotation, text))[0].message.contains(expected),
                "{text}"
            );
        }

        assert!(check(&namespace("default", RECORDS, "a=b"))[0].message.contains("namespace kube-system"));
    }
}
