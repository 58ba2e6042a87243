//! Remembers rejected peers that presented a node certificate of this cluster.
//!
//! Such a peer either joined while this node was down, or was removed. Its certificate does not tell which, so the
//! record grants no access: it only explains why this node has no leader.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;

use super::tls;
use crate::identity::pki;
use crate::identity::roster::Roster;

/// A peer that has made no attempt for this long is forgotten.
const RETENTION_MS: u64 = 60_000;
/// The operator needs only a few names.
const CAPACITY: usize = 5;

pub struct UnknownNodes {
    ca_certificate: String,
    /// By the hash of the peer's key.
    attempts: Mutex<BTreeMap<[u8; 32], Attempt>>,
}

struct Attempt {
    name: String,
    expires_ms: u64,
}

impl UnknownNodes {
    pub fn new(ca_certificate: &str) -> UnknownNodes {
        UnknownNodes { ca_certificate: ca_certificate.into(), attempts: Mutex::default() }
    }

    /// Notes a certificate whose key is not on the member list.
    pub fn record(&self, certificate: &CertificateDer<'_>, now_ms: u64) {
        let Some(name) = tls::certified_node(&self.ca_certificate, certificate) else { return };
        let Ok(key) = pki::key_hash(certificate) else { return };

        let mut attempts = self.attempts.lock();
        attempts.retain(|other, attempt| *other != key && now_ms < attempt.expires_ms);
        if attempts.len() < CAPACITY {
            attempts.insert(key, Attempt { name, expires_ms: now_ms + RETENTION_MS });
        }
    }

    /// The recent peers that are still not on the member list.
    pub fn names(&self, roster: &Roster, now_ms: u64) -> BTreeSet<String> {
        let attempts = self.attempts.lock();
        let unknown = attempts
            .iter()
            .filter(|(key, attempt)| now_ms < attempt.expires_ms && roster.by_key(key).is_none());

        unknown.map(|(_, attempt)| attempt.name.clone()).collect()
    }
}

/// The advice for a node without a leader that has met these nodes.
pub fn advice(own_name: &str, names: BTreeSet<String>) -> Option<String> {
    if names.is_empty() {
        return None;
    }

    let names = Vec::from_iter(names).join(", ");
    Some(format!(
        "nodes of this cluster are running that this node does not know: {names}. Run 'skein cluster status' on one \
         of them. If it shows a leader, the members were replaced while this node was down, and it cannot verify the \
         new ones: stop its agent, run 'skein node reset' here and 'skein node rm {own_name}' there, and join again. \
         If it shows none, do not reset this node: start the missing voters, and stop the agents of removed nodes"
    ))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use jiff::Timestamp;

    use super::*;
    use crate::identity::pki::Authority;

    #[test]
    fn only_this_clusters_nodes_are_recorded_and_expire() {
        let issued = Timestamp::from_second(1_600_000_000).unwrap();
        let node = |authority: &Authority, name: &str| {
            let request = pki::signing_request(&pki::new_key().unwrap()).unwrap();
            authority.sign_member(&request, name, &[], issued, Duration::from_secs(60)).unwrap()
        };
        let own_ca = Authority::create("test").unwrap();
        let foreign_ca = Authority::create("test").unwrap();
        let user = own_ca.sign_client("system:node:user", &[], issued).unwrap().certificate.clone();

        let unknown = UnknownNodes::new(&own_ca.certificate);
        for certificate in [node(&own_ca, "host4"), node(&foreign_ca, "host5"), user] {
            unknown.record(&pki::certificate_der(&certificate).unwrap(), 0);
        }

        assert_eq!(Vec::from_iter(unknown.names(&Roster::default(), 1)), ["host4"]);
        assert!(unknown.names(&Roster::default(), RETENTION_MS).is_empty());
    }
}
