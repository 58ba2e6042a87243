//! Ends the connections that may depend on keys that a rotation has dropped.
//!
//! A watch or an exec is authenticated only when it starts, so it would otherwise outlive the key of its token.

use std::sync::Arc;

use agent_cluster::identity::credential::Credential;
use agent_cluster::identity::pki;
use rustls_pki_types::CertificateDer;

/// Returns when a connection must end. It was accepted with `roots`, and `certificate` has authenticated it.
pub async fn wait(credential: Credential, mut roots: Arc<str>, certificate: Option<CertificateDer<'static>>) {
    let mut changes = credential.watch();

    loop {
        let new_roots = changes.borrow_and_update().roots.clone();
        if new_roots != roots && must_end(&roots, &new_roots, certificate.as_ref()) {
            return;
        }
        roots = new_roots;

        // `credential` keeps the channel open.
        let _ = changes.changed().await;
    }
}

fn must_end(old_roots: &str, new_roots: &str, certificate: Option<&CertificateDer<'_>>) -> bool {
    if let Some(certificate) = certificate {
        return !pki::names_issuer_among(certificate, new_roots);
    }

    // The connection may carry any token, and a token key is dropped together with its CA.
    let kept = pki::certificates_der(new_roots);
    pki::certificates_der(old_roots).iter().any(|root| !kept.contains(root))
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_cluster::identity::pki::Authority;

    #[test]
    fn only_clients_of_the_new_ca_stay_connected_when_the_old_one_is_dropped() {
        let [old, new] = ["old", "new"].map(|name| Authority::create(name).unwrap());
        let both = format!("{}{}", old.certificate, new.certificate);
        let [old_client, new_client] = [&old, &new].map(|authority| {
            let credential = authority.sign_client("ann", &[], jiff::Timestamp::UNIX_EPOCH).unwrap();
            pki::certificate_der(&credential.certificate).unwrap()
        });

        let ended = |from: &str, to: &str| {
            [None, Some(&old_client), Some(&new_client)].map(|client| must_end(from, to, client))
        };
        assert_eq!(ended(&old.certificate, &both), [false, false, false]);
        assert_eq!(ended(&both, &new.certificate), [true, true, false]);
        assert_eq!(ended(&old.certificate, &new.certificate), [true, true, false]);
    }
}
