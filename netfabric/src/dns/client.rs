//! Name resolution as a particular pod sees it: in several networks, with links, and with its own upstream servers.

use std::net::SocketAddr;
use std::path::PathBuf;

use super::DOMAIN;
use super::custom::CustomRecords;
use super::records::{LookupResult, Records};
use crate::net::Ipv4Net;

/// The DNS settings of a pod that needs more than the defaults for its source address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Client {
    /// The ranges of all its networks, in lookup order. The first match wins.
    pub networks: Vec<Ipv4Net>,
    /// Its namespace, if the server applies the search list on the client's behalf.
    pub namespace: Option<String>,
    /// Replaces the node's search domains.
    pub search: Option<Vec<String>>,
    /// Per-client aliases (links), as pairs of alias and target in lower case.
    pub links: Vec<(String, String)>,
    pub upstream: Upstream,
}

/// Where a client's queries for names outside the cluster go.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Upstream {
    /// To the node's servers.
    #[default]
    Node,
    /// To these servers. If `netns` is set, queries are sent from it, so they reach only what the client can reach.
    Own { servers: Vec<SocketAddr>, netns: Option<PathBuf> },
}

/// The records that one client sees.
pub struct Scope<'a> {
    pub(super) networks: Vec<&'a Records>,
    /// Set for a client that may resolve the Services of every network.
    pub(super) all_networks: Option<&'a Records>,
    pub(super) client: Option<&'a Client>,
    pub(super) node_search: &'a [String],
    pub(super) custom: &'a CustomRecords,
}

impl<'a> Scope<'a> {
    /// Looks up `name`, which must be in lower case and have no trailing dot.
    pub fn find(&self, name: &str) -> LookupResult<'a> {
        let mut links = self.client.iter().flat_map(|client| &client.links);
        let name = links.find(|(alias, _)| alias == name).map_or(name, |(_, target)| target);

        let namespace = self.client.and_then(|client| client.namespace.as_ref());
        let expansions = namespace.into_iter().flat_map(|namespace| {
            [
                format!("{name}.{namespace}.svc.{DOMAIN}"),
                format!("{name}.svc.{DOMAIN}"),
                format!("{name}.{DOMAIN}"),
            ]
        });

        // An entry without records is only the ancestor of a name.
        let find_with_records = |name: &str| {
            let mut results = self.networks.iter().map(|records| records.find(name));
            results
                .find(|result| matches!(result, LookupResult::Found(record_set) if !record_set.is_empty()))
                .or_else(|| self.all_networks?.find_service_anywhere(name).map(LookupResult::Found))
        };
        let result = expansions
            .into_iter()
            .find_map(|name| find_with_records(&name))
            .or_else(|| find_with_records(name));
        let result =
            result.or_else(|| Some(self.networks.first()?.find(name))).unwrap_or(LookupResult::External);

        if result != LookupResult::External || *self.upstream() != Upstream::Node {
            return result;
        }

        let find_expanded = || self.search_expansions(name).iter().find_map(|name| self.custom.find(name));
        self.custom.find(name).or_else(find_expanded).map_or(LookupResult::External, LookupResult::Found)
    }

    /// The search-domain expansions to query upstream before `name` itself. A name with dots is not expanded,
    /// because it may be absolute.
    pub(super) fn search_expansions(&self, name: &str) -> Vec<String> {
        let is_short = !name.is_empty() && !name.contains('.');
        let Some(client) = self.client.filter(|client| is_short && client.namespace.is_some()) else {
            return Vec::new();
        };

        let domains = client.search.as_deref().unwrap_or(self.node_search);
        domains.iter().map(|domain| format!("{name}.{domain}")).collect()
    }

    pub(super) fn upstream(&self) -> &'a Upstream {
        static NO_UPSTREAM: Upstream = Upstream::Own { servers: Vec::new(), netns: None };

        match self.client.map_or(&Upstream::Node, |client| &client.upstream) {
            // A query would carry data out of an internal network.
            Upstream::Node | Upstream::Own { netns: None, .. }
                if self.networks.iter().all(|records| records.is_internal) =>
            {
                &NO_UPSTREAM
            }
            upstream => upstream,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::dns::{NamedPod, NamedService, ServiceAddresses};

    #[test]
    fn platform_client_resolves_only_the_services_of_other_networks() {
        let address = Ipv4Addr::new(10, 44, 0, 2);
        let names = vec!["example.com".into(), "db.other.svc.cluster.local".into()];
        let pod = NamedPod { namespace: "shop".into(), address, names };
        let service = NamedService {
            name: "web".into(),
            namespace: "shop".into(),
            addresses: ServiceAddresses::Vip(Ipv4Addr::new(10, 43, 1, 1)),
            endpoints: Vec::new(),
            ports: Vec::new(),
        };

        let tenant = (Ipv4Net::around(address, 16), Records::build("shop", [&service], [&pod]));
        let mut records = Records::build("default", [], []).with_networks(vec![tenant]);
        let platform_pod = Ipv4Addr::new(10, 42, 0, 2);
        records.set_platform_clients([platform_pod].into());

        let is_known = |from, name| matches!(records.seen_by(from).find(name), LookupResult::Found(_));
        assert!(is_known(platform_pod, "web.shop.svc.cluster.local"));
        assert!(!is_known(Ipv4Addr::new(10, 42, 0, 3), "web.shop.svc.cluster.local"));
        assert!(!is_known(platform_pod, "example.com"));
        assert!(!is_known(platform_pod, "db.other.svc.cluster.local"));
    }

    #[test]
    fn client_resolves_names_only_in_its_networks() {
        let network = |name: &str, second_octet: u8| {
            let address = Ipv4Addr::new(10, second_octet, 0, 2);
            let pod = NamedPod { namespace: "n".into(), address, names: vec![format!("in-{name}")] };
            (Ipv4Net::around(address, 16), Records::build(name, [], [&pod]))
        };

        let [(_, default), front, back] = [network("default", 42), network("front", 44), network("back", 45)];
        let client = Client {
            networks: vec![front.0, back.0],
            namespace: Some("n".into()),
            links: vec![("db".into(), "in-back".into()), ("other".into(), "in-default".into())],
            ..Client::default()
        };

        let in_both_networks = Ipv4Addr::new(10, 44, 0, 9);
        let in_front_only = Ipv4Addr::new(10, 44, 0, 8);
        let mut records = default.with_networks(vec![front, back]);
        records.set_client(in_both_networks, "uid", Some(client));
        records.set_search(&["lan".into()]);

        let is_known = |from, name| matches!(records.seen_by(from).find(name), LookupResult::Found(_));
        for name in ["in-front", "in-back", "in-back.back", "in-back.n", "in-back.n.svc.cluster.local", "db"]
        {
            assert!(is_known(in_both_networks, name), "{name}");
            assert_eq!(is_known(in_front_only, name), name == "in-front", "{name}");
        }

        for name in ["in-default", "other", "n", "svc"] {
            assert_eq!(records.seen_by(in_both_networks).find(name), LookupResult::External, "{name}");
        }

        assert_eq!(records.seen_by(in_both_networks).search_expansions("nas"), ["nas.lan"]);
        assert!(records.seen_by(in_both_networks).search_expansions("example.com").is_empty());
        assert!(records.seen_by(in_front_only).search_expansions("nas").is_empty());
    }
}
