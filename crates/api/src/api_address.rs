//! The cluster's stable API address and the extra names in its nodes' certificates.

use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};

use crate::Object;
use crate::names::{self, NameForm};

/// The store key of the [`Setting`].
pub const KEY: &str = "s/api-address";
/// Namespace and name of the Service that has the address.
pub const SERVICE: (&str, &str) = ("kube-system", "skein-api");
/// The port at the address, whatever port each node uses.
pub const PORT: u16 = 6443;
/// Every TLS handshake carries the names.
pub const MAX_NAMES: usize = 64;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Setting {
    pub address: Option<Ipv4Addr>,
    /// DNS names and IP addresses, as [`parse_name`] returns them.
    pub names: Vec<String>,
}

impl Setting {
    /// What every node's certificate must cover besides the node itself.
    pub fn certificate_names(&self) -> Vec<String> {
        let address = self.address.map(|address| address.to_string());
        self.names.iter().cloned().chain(address.filter(|address| !self.names.contains(address))).collect()
    }
}

pub fn is_service(service: &Object) -> bool {
    (service.namespace(), service.name()) == SERVICE
}

/// The canonical form of a DNS name or IP address for a certificate.
pub fn parse_name(text: &str) -> Result<String, String> {
    if let Ok(address) = text.parse::<IpAddr>() {
        return Ok(address.to_string());
    }

    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let host = name.strip_prefix("*.").filter(|rest| rest.contains('.')).unwrap_or(&name);

    // A name that ends in a number is a mistyped address.
    let is_valid = names::problem(NameForm::Subdomain, host).is_none()
        && host.split('.').all(|label| label.len() <= 63)
        && host.rsplit('.').next().is_some_and(|last| last.contains(|c: char| !c.is_ascii_digit()));

    is_valid.then_some(name).ok_or_else(|| {
        format!("{text:?} is not a DNS name or IP address: write it without a scheme or port, as in api.example.com")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_made_canonical_or_rejected() {
        for (text, name) in [("API.Example.com.", "api.example.com"), ("2001:DB8:0::1", "2001:db8::1")] {
            assert_eq!(parse_name(text).as_deref(), Ok(name));
        }

        assert!(parse_name("*.example.com").is_ok());
        for text in
            ["", "*", "*.com", "https://a.example", "a.example:6443", "10.0.0.256", "a b", "é.example"]
        {
            assert!(parse_name(text).is_err(), "{text}");
        }
    }
}
