//! Decides when a certificate is renewed: at the time that its CA suggests (ARI, RFC 9773), or else by its
//! lifetime. Times are Unix seconds.

use std::collections::BTreeSet;

use api::Object;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http_client::BufferedClient;
use jiff::Timestamp;
use serde::Deserialize;
use x509_parser::extensions::{GeneralName, ParsedExtension};

use super::http::retry_after;
use crate::certificates;

/// The annotation of Secrets that names the CA whose account or certificate they hold.
pub const SERVER_ANNOTATION: &str = "skein.dev/acme-server";
pub(super) const HOUR: i64 = 3600;
pub(super) const DAY: i64 = 24 * HOUR;
const SHORT_LIVED: i64 = 10 * DAY;

#[derive(Clone, Debug, PartialEq)]
pub struct Certificate {
    pub not_before: i64,
    pub not_after: i64,
    /// Its ARI identifier, if skein ordered it.
    pub id: Option<String>,
}

impl Certificate {
    /// The Secret's certificate, unless it lacks one of the names or comes from another ACME server.
    pub fn from_secret(secret: &Object, names: &BTreeSet<String>, server: &str) -> Option<Certificate> {
        // A certificate from a self-signed or CA issuer is treated as coming from another server.
        let issuer = secret
            .annotation(crate::signing::SPEC_DIGEST_ANNOTATION)
            .or(secret.annotation(SERVER_ANNOTATION));
        if issuer.is_some_and(|issuer| issuer != server) {
            return None;
        }

        let pair = certificates::from_secret(secret).ok()?;
        let (_, certificate) = x509_parser::parse_x509_certificate(pair.cert.first()?).ok()?;

        let alt_names = &certificate.subject_alternative_name().ok()??.value.general_names;
        let has_name = |name: &str| {
            alt_names.iter().any(|entry| matches!(entry, GeneralName::DNSName(entry) if *entry == name))
        };
        let is_covered = |name: &String| {
            has_name(name) || name.split_once('.').is_some_and(|(_, domain)| has_name(&format!("*.{domain}")))
        };

        let authority_key =
            certificate.iter_extensions().find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
                _ => None,
            });
        let id = issuer.and(authority_key).map(|authority_key| {
            [authority_key.0, certificate.raw_serial()].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".")
        });

        names.iter().all(is_covered).then(|| Certificate {
            not_before: certificate.validity().not_before.timestamp(),
            not_after: certificate.validity().not_after.timestamp(),
            id,
        })
    }

    pub fn lifetime(&self) -> i64 {
        self.not_after - self.not_before
    }

    fn renewal_margin(&self) -> i64 {
        self.lifetime() / if self.lifetime() < SHORT_LIVED { 2 } else { 3 }
    }

    /// From this time on, renewal is overdue.
    pub fn overdue_at(&self) -> i64 {
        self.not_after - self.renewal_margin() / 2
    }

    pub fn renews_at(&self, window: Option<&Window>) -> i64 {
        let Some(window) = window else { return self.not_after - self.renewal_margin() };
        let start = window.start.as_second();
        let end = window.end.as_second();

        // Serial numbers are random, so this spreads renewals, and every leader picks the same time.
        let id_bytes = self.id.as_deref().unwrap_or("").bytes();
        let offset = id_bytes.fold(0, |offset, byte| (offset * 131 + i64::from(byte)) % (end - start).max(1));

        (start + offset).min(self.overdue_at())
    }
}

/// The period in which the CA wants a certificate renewed. For a revoked one, it is in the past.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Window {
    pub start: Timestamp,
    pub end: Timestamp,
}

/// The CA's renewal information (ARI) for a certificate.
#[derive(Debug, Default, PartialEq)]
pub struct RenewalInfo {
    /// `None` if the CA does not offer ARI, or the request failed.
    pub window: Option<Window>,
    pub refresh_at: i64,
}

impl RenewalInfo {
    pub async fn fetch(http: &BufferedClient, server: &str, id: &str, now: i64) -> RenewalInfo {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Document {
            renewal_info: Option<String>,
            suggested_window: Option<Window>,
        }

        let mut requested_refresh = None;
        let mut get = async |url: &str| {
            let response = http.get(url).await.ok()?;
            requested_refresh = retry_after(&response, now);
            serde_json::from_slice::<Document>(response.body()).ok().filter(|_| response.status() == 200)
        };

        let document = match get(server).await {
            Some(Document { renewal_info: Some(url), .. }) => {
                get(&format!("{}/{id}", url.trim_end_matches('/'))).await
            }
            directory => directory,
        };

        let default_refresh = now + if document.is_some() { 6 * HOUR } else { HOUR };
        RenewalInfo {
            window: document
                .and_then(|document| document.suggested_window)
                .filter(|window| window.start < window.end),
            refresh_at: requested_refresh.unwrap_or(default_refresh).clamp(now + 60, now + DAY),
        }
    }
}
