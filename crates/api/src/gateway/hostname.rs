//! The host names of listeners and routes. Unlike in an Ingress, a wildcard matches any number of labels.

use serde::Deserialize;

/// A name, a wildcard such as `*.example.com`, or the empty string for all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub struct Hostname(String);

impl Hostname {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether it matches a request's host.
    pub fn matches(&self, host: &str) -> bool {
        match self.0.strip_prefix('*') {
            Some(suffix) => host.len() > suffix.len() && host.ends_with(suffix),
            None => self.0.is_empty() || self.0 == host,
        }
    }

    /// Whether it matches every host that `other` does.
    pub fn covers(&self, other: &Hostname) -> bool {
        // The asterisk of `other` counts as a label.
        self.matches(&other.0)
    }

    /// The hosts that both match.
    pub fn intersection<'a>(&'a self, other: &'a Hostname) -> Option<&'a Hostname> {
        if self.covers(other) { Some(other) } else { other.covers(self).then_some(self) }
    }
}

impl From<&str> for Hostname {
    fn from(text: &str) -> Hostname {
        Hostname(text.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intersection_is_the_narrower_name() {
        for (first, second, expected) in [
            ("", "", Some("")),
            ("", "*.test", Some("*.test")),
            ("a.test", "a.test", Some("a.test")),
            ("*.test", "*.test", Some("*.test")),
            ("*.test", "a.b.test", Some("a.b.test")),
            ("*.test", "*.b.test", Some("*.b.test")),
            ("*.b.test", "b.test", None),
            ("*.b.test", "a.bb.test", None),
            ("a.test", "b.test", None),
        ] {
            let first = Hostname::from(first);
            let second = Hostname::from(second);

            assert_eq!(first.intersection(&second).map(Hostname::as_str), expected, "{first:?} {second:?}");
            assert_eq!(second.intersection(&first).map(Hostname::as_str), expected, "{second:?} {first:?}");
        }
    }
}
