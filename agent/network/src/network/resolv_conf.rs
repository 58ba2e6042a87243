//! The node's /etc/resolv.conf, and the part of it that pods inherit.

use std::net::IpAddr;

use api::typed::{Pod, PodDNSConfig, PodSpec};
use api::{Object, containers, stacks};
use runtime::spec::DnsConfig;

/// musl ignores a `search` line of more than 255 characters.
const MAX_SEARCH_LENGTH: usize = 255 - "search".len();

pub fn read() -> String {
    std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default()
}

/// Parses a resolv.conf. The last `search` or `domain` line wins.
pub fn parse(text: &str) -> DnsConfig {
    let mut config = DnsConfig::default();
    for line in text.lines() {
        let mut words = line.split_whitespace().take_while(|word| !word.starts_with(['#', ';']));
        match words.next() {
            Some("nameserver") => {
                config.servers.extend(words.next().and_then(|ip| ip.parse::<IpAddr>().ok()))
            }
            Some("search" | "domain") => {
                // systemd-resolved writes `search .` when there is no domain.
                let domains = words.map(|domain| domain.trim_end_matches('.').to_lowercase());
                config.search = domains.filter(|domain| !domain.is_empty()).collect();
            }
            Some("options") => config.options.extend(words.map(String::from)),
            _ => {}
        }
    }

    config
}

/// Appends the node's search domains to a pod's, as far as they fit.
pub fn inherit_search(search: &mut Vec<String>, node_domains: Vec<String>) {
    for domain in node_domains {
        let length: usize = search.iter().chain([&domain]).map(|domain| domain.len() + 1).sum();
        if length < MAX_SEARCH_LENGTH && !search.contains(&domain) {
            search.push(domain);
        }
    }
}

/// Whether a pod with its own network namespace reaches this server. Pods have only IPv4, and their own loopback.
pub fn is_reachable_from_pods(server: &IpAddr) -> bool {
    server.is_ipv4() && !server.is_loopback() && !server.is_unspecified()
}

/// Adds a pod's own options, which replace those of the same name.
pub fn set_options(config: &mut DnsConfig, pod_config: PodDNSConfig<'_>) {
    for option in pod_config.options() {
        let name = option.name();
        config.options.retain(|existing| existing.split(':').next() != Some(name));
        config.options.push(option.value().map_or(name.to_string(), |value| format!("{name}:{value}")));
    }
}

/// The domains of `--dns-search`, which replace the node's. `.` stands for none.
pub fn search_override(pod_config: PodDNSConfig<'_>) -> Option<Vec<String>> {
    let domains = pod_config.searches().map(|domain| domain.trim_end_matches('.').to_lowercase());
    (!pod_config.searches().is_empty()).then(|| domains.filter(|domain| !domain.is_empty()).collect())
}

/// Whether a pod gets the file of [`of_container`]: a container does, and so does a stack's service with its own servers.
pub fn is_docker_style(pod: &Object) -> bool {
    let has_own_servers = !Pod::of(pod).spec().dns_config().nameservers().is_empty();
    pod.annotation_is_true(containers::CONTAINER) || (pod.label(stacks::STACK).is_some() && has_own_servers)
}

/// The resolv.conf of a Docker-style container. The cluster's server completes its short names and forwards to its
/// `--dns`, so neither appears here: some resolvers try every entry, and take the first "no such name".
pub fn of_container(pod: PodSpec<'_>, node_resolv_conf: &str, cluster_dns: &[IpAddr]) -> DnsConfig {
    let pod_config = pod.dns_config();
    let mut config = DnsConfig {
        servers: cluster_dns.into(),
        search: Vec::new(),
        options: vec!["ndots:0".into(), "timeout:2".into()],
    };

    if pod.host_network() {
        if pod_config.nameservers().is_empty()
            && pod_config.searches().is_empty()
            && pod_config.options().is_empty()
        {
            // The runtime copies the node's file.
            return DnsConfig::default();
        }

        config = parse(node_resolv_conf);
        if !pod_config.nameservers().is_empty() {
            config.servers = pod_config.nameservers().filter_map(|text| text.parse().ok()).collect();
        }
    }

    config.search = search_override(pod_config).unwrap_or(config.search);
    set_options(&mut config, pod_config);
    config
}
