//! Loads TLS certificates from Secrets.

use std::sync::{Arc, LazyLock};

use api::Object;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};

/// The fallback certificate for hosts without one. A browser warning is more informative than a failed handshake.
pub static FALLBACK: LazyLock<Option<Arc<CertifiedKey>>> = LazyLock::new(|| {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).ok()?;
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, "skein has no certificate for this name");
    load_pair(params.self_signed(&key).ok()?.pem().as_bytes(), key.serialize_pem().as_bytes()).ok()
});

pub fn secret_value(secret: &Object, key: &str) -> Result<Vec<u8>, String> {
    let bytes = secret.0["data"][key].as_str().and_then(|text| STANDARD.decode(text).ok());
    bytes.ok_or_else(|| format!("the key {key:?} is missing"))
}

/// Like [`from_secret`], with the Secret's name in the error.
pub fn load(secret: Object) -> Result<Arc<CertifiedKey>, String> {
    from_secret(&secret).map_err(|reason| format!("Secret {}: {reason}", secret.name()))
}

/// The first certificate that is valid for a host, or else the first.
pub fn choose(choices: &[Arc<CertifiedKey>], host: &str) -> Option<Arc<CertifiedKey>> {
    if let [only] = choices {
        return Some(only.clone());
    }

    let has_name = |pair: &CertifiedKey| {
        let certificate = ParsedCertificate::try_from(pair.cert.first()?).ok()?;
        verify_server_name(&certificate, &ServerName::try_from(host).ok()?).ok()
    };

    choices.iter().find(|pair| has_name(pair).is_some()).or(choices.first()).cloned()
}

pub fn from_secret(secret: &Object) -> Result<Arc<CertifiedKey>, String> {
    load_pair(&secret_value(secret, "tls.crt")?, &secret_value(secret, "tls.key")?)
}

fn load_pair(chain: &[u8], key: &[u8]) -> Result<Arc<CertifiedKey>, String> {
    let [chain, key] = [chain, key].map(|file| file.strip_prefix("\u{feff}".as_bytes()).unwrap_or(file));
    let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<Vec<_>, _>>().ok();
    let chain = chain.filter(|chain| !chain.is_empty()).ok_or("tls.crt contains no PEM certificates")?;

    let key =
        PrivateKeyDer::from_pem_slice(key).map_err(|_| "tls.key contains no unencrypted PEM private key")?;
    let key = portable::tls::provider()
        .key_provider
        .load_private_key(key)
        .map_err(|_| "tls.key must be RSA of 2048 to 4096 bits, P-256, P-384 or Ed25519")?;

    let pair = CertifiedKey::new(chain, key);
    match pair.keys_match() {
        Err(rustls::Error::InconsistentKeys(_)) => {
            Err("tls.key does not match the first certificate in tls.crt".into())
        }
        // Other oddities, such as an X.509 version 1 certificate, are left for clients to accept or reject.
        _ => Ok(Arc::new(pair)),
    }
}
