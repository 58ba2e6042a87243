//! Reads the certificates of TLS Secrets, and keeps their public parts so that a Secret is decrypted only once.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_cluster::identity::pki;
use agent_cluster::store::object_cache::Key;
use agent_objects::objects::sealed::Cipher;
use api::Object;
use api::typed::Secret;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use diagnosis::Certificate;
use jiff::Timestamp;
use parking_lot::Mutex;
use raft_store::{Entry, Revision, View};

static CERTIFICATES: Mutex<BTreeMap<Key, (Revision, Arc<Certificate>)>> = Mutex::new(BTreeMap::new());

pub fn forget_deleted(view: &View) {
    CERTIFICATES.lock().retain(|key, _| view.get(key).is_some());
}

pub fn known(entry: &Entry) -> Option<Arc<Certificate>> {
    let certificates = CERTIFICATES.lock();
    let (revision, certificate) = certificates.get(entry.key())?;

    (*revision == entry.mod_revision()).then(|| certificate.clone())
}

/// `None` if the Secret cannot be decrypted.
pub fn read(entry: &Entry, cipher: &Cipher) -> Option<Arc<Certificate>> {
    let secret = cipher.read(entry).ok()?;
    let error = ingress::review::certificate_error(&secret);
    let certificate = Arc::new(Certificate { error, ..parse(&secret).unwrap_or_default() });

    CERTIFICATES.lock().insert(entry.key().to_vec(), (entry.mod_revision(), certificate.clone()));
    Some(certificate)
}

fn parse(secret: &Object) -> Option<Certificate> {
    let pem = STANDARD.decode(Secret::of(secret).data().get("tls.crt")?).ok()?;
    let pem = std::str::from_utf8(&pem).ok()?.trim_start_matches('\u{feff}');
    let certificate = pki::certificate_der(pem).ok()?;

    let (start_s, end_s) = pki::validity(&certificate).ok()?;
    // The year 9999 means that it never expires, and is partly beyond a timestamp's range.
    let end = Timestamp::from_second(end_s).unwrap_or(Timestamp::MAX);
    let validity = (Timestamp::from_second(start_s).ok()?, end);

    Some(Certificate { validity: Some(validity), names: pki::dns_names(&certificate), error: None })
}
