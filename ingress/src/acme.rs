//! ACME client (RFC 8555) with the HTTP-01 challenge, and the renewal schedule. The agent stores the
//! accounts, challenge responses and certificates.

use std::collections::BTreeSet;
use std::error::Error;
use std::pin::Pin;
use std::time::Duration;

use api::Object;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use instant_acme::{
    AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, HttpClient, Identifier, NewAccount,
    NewOrder, OrderStatus, RetryPolicy,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde_json::{Value, json};
use x509_parser::extensions::GeneralName;

use crate::certificates::{self, content};

/// The annotation of Secrets that names the authority whose account or certificate they hold.
pub const SERVER: &str = "skein.dev/acme-server";
const ACCOUNT: &str = "account.json";
const POLLING: RetryPolicy = RetryPolicy::new().timeout(Duration::from_secs(90));

pub type Failure = Box<dyn Error + Send + Sync>;

/// The second at which the Secret's certificate has a third of its life left. None: it has none for these names, or one of an authority
/// that is no longer wanted.
pub fn due(secret: &Object, names: &BTreeSet<String>, server: &str) -> Option<i64> {
    let pair = certificates::of(secret)
        .ok()
        .filter(|_| secret.annotation(SERVER).is_none_or(|its| its == server))?;
    let (_, certificate) = x509_parser::parse_x509_certificate(pair.cert.first()?).ok()?;
    let listed = &certificate.subject_alternative_name().ok()??.value.general_names;
    let has = |name: &str| listed.iter().any(|one| matches!(one, GeneralName::DNSName(one) if *one == name));
    let covers = |name: &String| {
        has(name) || name.split_once('.').is_some_and(|(_, domain)| has(&format!("*.{domain}")))
    };
    let (from, until) =
        (certificate.validity().not_before.timestamp(), certificate.validity().not_after.timestamp());
    names.iter().all(covers).then_some(until - (until - from) / 3)
}

pub struct Account(instant_acme::Account);

impl Account {
    /// The one that the Secret holds, else a new one with the data that keep it. `acme` is that part of an issuer.
    pub async fn open(acme: &Value, secret: Option<&Object>) -> Result<(Account, Option<Value>), Failure> {
        let server = acme["server"].as_str().unwrap_or("");
        let builder =
            instant_acme::Account::builder_with_http(Box::new(Https::trusting(acme["caBundle"].as_str())?));
        let kept = secret.filter(|secret| secret.annotation(SERVER) == Some(server));
        if let Some(kept) =
            kept.and_then(|secret| serde_json::from_slice(&content(secret, ACCOUNT).ok()?).ok())
        {
            return Ok((Account(builder.from_credentials(kept).await?), None));
        }
        let contact =
            acme["email"].as_str().filter(|email| !email.is_empty()).map(|email| format!("mailto:{email}"));
        let contact = contact.as_deref();
        let new = NewAccount {
            contact: contact.as_slice(),
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let (account, credentials) = builder.create(&new, server.into(), None).await?;
        Ok((Account(account), Some(json!({ACCOUNT: STANDARD.encode(serde_json::to_vec(&credentials)?)}))))
    }

    /// The data of a Secret for TLS. `publish` has every machine answer a token with its proof.
    pub async fn order<F>(
        &self,
        names: &BTreeSet<String>,
        publish: impl Fn(String, String) -> F,
    ) -> Result<Value, Failure>
    where
        F: Future<Output = Result<(), Failure>>,
    {
        let names: Vec<Identifier> = names.iter().cloned().map(Identifier::Dns).collect();
        let mut order = self.0.new_order(&NewOrder::new(&names)).await?;
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status == AuthorizationStatus::Pending {
                let mut challenge = authorization
                    .challenge(ChallengeType::Http01)
                    .ok_or("the ACME server does not offer the HTTP-01 challenge")?;
                publish(challenge.token.clone(), challenge.key_authorization().as_str().into()).await?;
                challenge.set_ready().await?;
            }
        }
        let status = order.poll_ready(&POLLING).await;
        if !matches!(status, Ok(OrderStatus::Ready)) {
            let mut authorizations = order.authorizations();
            while let Some(mut authorization) = authorizations.next().await.transpose()? {
                let state = authorization.refresh().await?;
                if let Some(problem) = state.challenges.iter().find_map(|challenge| challenge.error.as_ref())
                {
                    return Err(format!(
                        "{} must resolve to the Ingress's address and be reachable on port 80: {problem}",
                        state.identifier()
                    )
                    .into());
                }
            }
            return Err(format!("the ACME order has status {:?}", status?).into());
        }
        let key = order.finalize().await?;
        Ok(
            json!({"tls.crt": STANDARD.encode(order.poll_certificate(&POLLING).await?), "tls.key": STANDARD.encode(key)}),
        )
    }
}

struct Https(Client<HttpsConnector<HttpConnector>, BodyWrapper<Bytes>>);

impl Https {
    /// The authorities of a bundle in base64, else the machine's.
    fn trusting(bundle: Option<&str>) -> Result<Https, Failure> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add_parsable_certificates(match bundle {
            Some(bundle) => {
                CertificateDer::pem_slice_iter(&STANDARD.decode(bundle)?).collect::<Result<_, _>>()?
            }
            None => rustls_native_certs::load_native_certs().certs,
        });
        let tls =
            rustls::ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
        let tls =
            tls.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth();
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_only().enable_http1().build();
        Ok(Https(Client::builder(TokioExecutor::new()).build(connector)))
    }
}

impl HttpClient for Https {
    fn request(
        &self,
        request: hyper::Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, instant_acme::Error>> + Send>> {
        let (uri, answer) = (request.uri().clone(), self.0.request(request));
        Box::pin(async move {
            answer.await.map(BytesResponse::from).map_err(|error| {
                let cause = std::iter::successors(error.source(), |cause| (*cause).source()).last();
                let cause = cause.unwrap_or(&error).to_string();
                let advice = if cause.contains("certificate") {
                    "; set caBundle to the CA that signed the server's certificate"
                } else {
                    ""
                };
                instant_acme::Error::Other(format!("the request to {uri} failed: {cause}{advice}").into())
            })
        })
    }
}
