//! ACME client (RFC 8555) with the HTTP-01 and DNS-01 challenges. The agent stores the accounts, challenge
//! responses and certificates.

pub mod dns;
mod history;
mod http;
mod registration;
mod renewal;
mod self_check;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use http_client::BufferedClient;
use hyper::{Method, Request, StatusCode};
use instant_acme::{
    AuthorizationStatus, BodyWrapper, BytesResponse, CertificateIdentifier, ChallengeStatus, ChallengeType,
    Error, HttpClient, Identifier, NewOrder, Order, OrderStatus, RetryPolicy,
};
use serde_json::Value;

use crate::clock;
pub use history::{History, self_check_delay_s};
pub use http::{Failure, client_trusting};
pub use registration::{Opened, Registration, is_unknown_account};
pub use renewal::{Certificate, RenewalInfo, SERVER_ANNOTATION, Window};
pub use self_check::{CHALLENGE_PATH, SelfCheckError, self_check};

const POLL_POLICY: RetryPolicy = RetryPolicy::new().timeout(Duration::from_secs(90));

/// The requests of one attempt to obtain a certificate. Once the CA rate-limits it, no further requests are made.
#[derive(Clone)]
pub struct Session {
    http: BufferedClient,
    /// The latest `Retry-After` of any response, and of one with status 429 or 503, in Unix seconds.
    retry_after: Arc<AtomicI64>,
    throttled_until: Arc<AtomicI64>,
}

impl Session {
    pub fn new(http: BufferedClient) -> Session {
        Session { http, retry_after: Arc::default(), throttled_until: Arc::default() }
    }

    /// The time before which the CA wants no further attempt, in Unix seconds.
    pub fn retry_after(&self) -> Option<i64> {
        Some(self.retry_after.load(Relaxed)).filter(|time| *time > 0)
    }

    fn is_throttled(&self) -> bool {
        clock::wall().as_second() < self.throttled_until.load(Relaxed)
    }

    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, Failure> {
        let (head, body) = request.into_parts();
        let url = head.uri.clone();
        let is_post = head.method == Method::POST;

        if url.scheme_str() != Some("https") {
            return Err(format!("the ACME server refers to {url}, which does not use HTTPS").into());
        }

        let request = Request::from_parts(head, body.collect().await?.to_bytes());
        let response = self.http.send(request).await.map_err(|error| {
            let advice = if error.to_string().contains("certificate") {
                "set caBundle to the CA that signed the server's certificate"
            } else {
                "check the issuer's server, and HTTPS_PROXY and NO_PROXY on the leader"
            };
            format!("the request to {url} failed: {error}; {advice}")
        })?;

        let status = response.status();
        if let Some(time) = http::retry_after(&response, clock::wall().as_second()) {
            self.retry_after.fetch_max(time, Relaxed);
            if matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
                self.throttled_until.fetch_max(time, Relaxed);
            }
        }

        // instant-acme expects a problem document after a POST, and ignores the status of a GET.
        let document: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        if !(status.is_success() || is_post && document["type"].is_string()) {
            let detail = document["detail"].as_str().map(|detail| format!(": {detail}")).unwrap_or_default();
            return Err(format!("{url} returned {status}{detail}").into());
        }

        Ok(response.map(Full::new).into())
    }
}

impl HttpClient for Session {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let response = self.clone().send(request);
        Box::pin(async { response.await.map_err(Error::Other) })
    }
}

pub struct OrderRequest<'a> {
    pub names: &'a BTreeSet<String>,
    /// The names that are proved with DNS-01. The others use HTTP-01.
    pub dns_names: BTreeSet<String>,
    /// The ARI identifier of the current certificate.
    pub replaces: Option<&'a str>,
    /// One that the CA offers.
    pub profile: Option<&'a str>,
    /// In DER.
    pub signing_request: &'a [u8],
}

impl OrderRequest<'_> {
    fn challenge_type(&self, name: &str) -> ChallengeType {
        if self.dns_names.contains(name) { ChallengeType::Dns01 } else { ChallengeType::Http01 }
    }
}

/// What the CA must find in order to validate the names that it does not know yet.
#[derive(Default)]
pub struct Proofs {
    /// The key authorizations that every node must serve, by token.
    pub http: BTreeMap<String, String>,
    /// The values of TXT records, by name of the certificate.
    pub dns: BTreeMap<String, String>,
}

pub struct Account {
    account: instant_acme::Account,
    session: Session,
}

impl Account {
    pub fn offers_profile(&self, name: &str) -> bool {
        self.account.profiles().any(|profile| profile.name == name)
    }

    /// Returns the certificate chain in PEM. `publish` returns once the CA can find the proofs.
    pub async fn order<F>(
        &self,
        request: &OrderRequest<'_>,
        publish: impl FnOnce(Proofs) -> F,
    ) -> Result<String, Failure>
    where
        F: Future<Output = Result<(), Failure>>,
    {
        let mut order = self.new_order(request).await?;

        // A name and its wildcard share a record name, so all proofs are published before the CA looks for any.
        let proofs = pending_proofs(&mut order, request).await?;
        publish(proofs).await?;
        start_validation(&mut order, request).await?;

        let status = order.poll_ready(&POLL_POLICY).await;
        if !matches!(status, Ok(OrderStatus::Ready)) {
            if !self.session.is_throttled() {
                check_authorizations(&mut order, request).await?;
            }
            return Err(format!("the ACME order has status {:?}", status?).into());
        }

        order.finalize_csr(request.signing_request).await?;
        Ok(order.poll_certificate(&POLL_POLICY).await?)
    }

    async fn new_order(&self, request: &OrderRequest<'_>) -> Result<Order, Error> {
        let names: Vec<Identifier> = request.names.iter().cloned().map(Identifier::Dns).collect();
        let new_order = || match request.profile {
            Some(profile) => NewOrder::new(&names).profile(profile),
            None => NewOrder::new(&names),
        };

        if let Some((key, serial)) = request.replaces.and_then(|id| id.split_once('.')) {
            let id = CertificateIdentifier { authority_key_identifier: key.into(), serial: serial.into() };
            // The CA may lack ARI, or the certificate may belong to another account or be replaced already.
            let order = self.account.new_order(&new_order().replaces(id)).await;
            if order.is_ok() || self.session.is_throttled() {
                return order;
            }
        }

        self.account.new_order(&new_order()).await
    }
}

async fn pending_proofs(order: &mut Order, request: &OrderRequest<'_>) -> Result<Proofs, Failure> {
    let mut proofs = Proofs::default();
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        if authorization.status != AuthorizationStatus::Pending {
            continue;
        }

        let name = authorization.identifier().to_string();
        let uses_dns = request.dns_names.contains(&name);
        let Some(challenge) = authorization.challenge(request.challenge_type(&name)) else {
            let kind = if uses_dns { "DNS-01" } else { "HTTP-01" };
            return Err(format!("the ACME server does not offer the {kind} challenge for {name}").into());
        };

        let key_authorization = challenge.key_authorization();
        if uses_dns {
            proofs.dns.insert(name, key_authorization.dns_value());
        } else {
            proofs.http.insert(challenge.token.clone(), key_authorization.as_str().into());
        }
    }

    Ok(proofs)
}

async fn start_validation(order: &mut Order, request: &OrderRequest<'_>) -> Result<(), Failure> {
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        let challenge_type = request.challenge_type(&authorization.identifier().to_string());

        // An interrupted order may have started the validation already.
        if authorization.status == AuthorizationStatus::Pending
            && let Some(mut challenge) = authorization.challenge(challenge_type)
            && challenge.status == ChallengeStatus::Pending
        {
            challenge.set_ready().await?;
        }
    }

    Ok(())
}

/// Fails with the CA's reason if it could not validate a name.
async fn check_authorizations(order: &mut Order, request: &OrderRequest<'_>) -> Result<(), Failure> {
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        let state = authorization.refresh().await?;
        if let Some(problem) = state.challenges.iter().find_map(|challenge| challenge.error.as_ref()) {
            let name = state.identifier().to_string();
            let requirement = if request.dns_names.contains(&name) {
                "must have its TXT record on the name servers that the CA sees"
            } else {
                "must resolve to the Ingress's address and be reachable on port 80"
            };
            return Err(format!("{name} {requirement}: {problem}").into());
        }
    }

    Ok(())
}
