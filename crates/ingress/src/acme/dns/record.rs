//! The TXT record of a challenge, and the forms of domain names.

use hickory_proto::rr::Name;
use serde::{Deserialize, Serialize};

use crate::acme::http::Failure;

pub const TTL_S: u32 = 60;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TxtRecord {
    /// As the provider identifies it: by name for RFC 2136, by ID for Cloudflare, by the account's domain for acme-dns.
    pub zone: String,
    pub name: String,
    pub value: String,
}

/// The zone in which a provider would publish a record.
pub struct ProviderZone {
    /// As in [`TxtRecord::zone`].
    pub id: String,
    /// `None` if the provider does not tell.
    pub name: Option<Name>,
}

pub fn absolute(text: &str) -> Result<Name, Failure> {
    let mut name =
        Name::from_ascii(text).map_err(|error| format!("{text:?} is not a domain name: {error}"))?;
    name.set_fqdn(true);
    Ok(name)
}

/// In lowercase and without the final dot.
pub fn relative(name: &Name) -> String {
    name.to_lowercase().to_ascii().trim_end_matches('.').into()
}

/// The name and its parents without the root: the candidates for its zone, the closest first.
pub fn ancestors(name: &Name) -> Vec<Name> {
    (1..=name.iter().len()).rev().map(|labels| name.trim_to(labels)).collect()
}
