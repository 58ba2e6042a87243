//! The hosts that an object asks for, and when two of them overlap.

use std::fmt;

use api::gateway::Hostname;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    All,
    Exact(String),
    /// An Ingress's wildcard, without its asterisk. It matches one label.
    Wildcard(String),
    /// A wildcard of the Gateway API, without its asterisk. It matches any number of labels.
    DeepWildcard(String),
}

impl Host {
    pub fn of_ingress(text: &str) -> Host {
        // As in the proxy, which drops the asterisk of a wildcard.
        match text.trim_start_matches('*') {
            "" => Host::All,
            suffix if suffix.starts_with('.') => Host::Wildcard(suffix.into()),
            name => Host::Exact(name.into()),
        }
    }

    pub fn of_gateway(hostname: &Hostname) -> Host {
        match Host::of_ingress(hostname.as_str()) {
            Host::Wildcard(suffix) => Host::DeepWildcard(suffix),
            host => host,
        }
    }

    /// Whether this host would get requests for one that is taken. A catch-all does not reserve the named hosts.
    pub fn overlaps(&self, taken: &Host) -> bool {
        match (self, taken) {
            (Host::All, _) => true,
            (_, Host::All) => false,
            _ => self.covers(taken) || taken.covers(self),
        }
    }

    fn covers(&self, other: &Host) -> bool {
        match (self, other) {
            (Host::Wildcard(suffix), Host::Exact(name)) => {
                name.find('.').is_some_and(|dot| name[dot..] == *suffix)
            }
            (
                Host::DeepWildcard(suffix),
                Host::Exact(end) | Host::Wildcard(end) | Host::DeepWildcard(end),
            ) => end.ends_with(suffix),
            _ => self == other,
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Host::All => Ok(()),
            Host::Exact(name) => f.write_str(name),
            Host::Wildcard(suffix) | Host::DeepWildcard(suffix) => write!(f, "*{suffix}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_overlap_as_the_proxy_matches_them() {
        let host = |text: &str| match text.strip_prefix("gateway ") {
            Some(hostname) => Host::of_gateway(&hostname.into()),
            None => Host::of_ingress(text),
        };

        for (new, taken, expected) in [
            ("a.example", "a.example", true),
            ("a.example", "*.example", true),
            ("*.example", "a.example", true),
            ("*", "a.example", true),
            ("", "a.example", true),
            ("a.example", "", false),
            ("a.example", "b.example", false),
            ("a.b.example", "*.example", false),
            ("a.b.example", "gateway *.example", true),
            ("gateway *.example", "*.b.example", true),
            ("gateway *.b.example", "gateway *.example", true),
            ("gateway *.example", "*.example", true),
            ("gateway *.b.example", "*.example", false),
            ("gateway *.b.example", "b.example", false),
        ] {
            assert_eq!(host(new).overlaps(&host(taken)), expected, "{new} {taken}");
        }
    }
}
