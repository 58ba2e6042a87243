//! Sets TXT records on an acme-dns server, to which a domain delegates its challenges with a CNAME record.

use std::collections::BTreeMap;

use api::typed::AcmeDnsSolver;
use hickory_proto::rr::Name;
use http_client::BufferedClient;
use hyper::Request;
use hyper::header::CONTENT_TYPE;
use serde::Deserialize;
use serde_json::json;

use super::record::{TxtRecord, absolute};
use crate::acme::http::Failure;

/// An account keeps its latest values, enough for a name and its wildcard.
pub const MAX_VALUES: usize = 2;

pub struct AcmeDns {
    url: String,
    /// By domain.
    accounts: BTreeMap<String, Account>,
    http: BufferedClient,
}

/// The server's response to a registration.
#[derive(Deserialize)]
struct Account {
    username: String,
    password: String,
    subdomain: String,
    fulldomain: String,
}

impl AcmeDns {
    pub fn new(solver: AcmeDnsSolver<'_>, accounts: &str, http: BufferedClient) -> Result<AcmeDns, Failure> {
        // The parser's message could quote a password.
        let accounts = serde_json::from_str(accounts).map_err(|_| {
            format!(
                "Secret {} must hold a JSON object that maps each domain to its username, password, subdomain and \
                 fulldomain",
                solver.account_secret_ref().name()
            )
        })?;

        Ok(AcmeDns { url: solver.host().trim_end_matches('/').into(), accounts, http })
    }

    fn account(&self, domain: &str) -> Result<&Account, String> {
        self.accounts.get(domain).ok_or_else(|| {
            format!("the solver's Secret has no acme-dns account for {domain}: register one, and add it")
        })
    }

    pub fn record_name(&self, domain: &str) -> Result<Name, Failure> {
        absolute(&self.account(domain)?.fulldomain)
    }

    pub async fn add(&self, record: &TxtRecord) -> Result<(), Failure> {
        let url = &self.url;
        let account = self.account(&record.zone)?;
        let body = json!({"subdomain": account.subdomain, "txt": record.value});
        let request = Request::post(format!("{url}/update"))
            .header(CONTENT_TYPE, "application/json")
            .header("x-api-user", &account.username)
            .header("x-api-key", &account.password)
            .body(body.to_string().into())?;

        let response =
            self.http.send(request).await.map_err(|error| format!("cannot reach {url}: {error}"))?;
        if !response.status().is_success() {
            let advice = "check the account, and that its allowfrom includes the nodes";
            return Err(format!("{url} returned {} for {}: {advice}", response.status(), record.zone).into());
        }

        Ok(())
    }
}
