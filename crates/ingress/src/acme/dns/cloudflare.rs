//! Changes TXT records through Cloudflare's API.

use api::typed::CloudflareSolver;
use bytes::Bytes;
use hickory_proto::rr::Name;
use http_client::BufferedClient;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Method, Request};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;

use super::record::{ProviderZone, TTL_S, TxtRecord, ancestors, relative};
use crate::acme::http::Failure;

const API_URL: &str = "https://api.cloudflare.com/client/v4";
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');
const PERMISSIONS: &str = "the token needs the permissions Zone:Read and DNS:Edit";

pub struct Cloudflare {
    pub(super) url: String,
    headers: HeaderMap,
    http: BufferedClient,
}

#[derive(Deserialize)]
struct Envelope<T> {
    result: Option<T>,
    #[serde(default)]
    errors: Vec<Problem>,
}

#[derive(Deserialize)]
struct Problem {
    message: String,
}

#[derive(Deserialize)]
struct Zone {
    id: String,
}

#[derive(Deserialize)]
struct StoredRecord {
    id: String,
    content: String,
}

impl Cloudflare {
    /// `credential` is an API token, or the account's global key.
    pub fn new(
        solver: CloudflareSolver<'_>,
        credential: &str,
        http: BufferedClient,
    ) -> Result<Cloudflare, Failure> {
        let header = |text: &str| {
            HeaderValue::from_str(text)
                .map_err(|_| "the credentials for Cloudflare contain control characters")
        };

        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if solver.api_token_secret_ref().exists() {
            headers.insert(AUTHORIZATION, header(&format!("Bearer {credential}"))?);
        } else {
            headers.insert("x-auth-email", header(solver.email())?);
            headers.insert("x-auth-key", header(credential)?);
        }

        Ok(Cloudflare { url: API_URL.into(), headers, http })
    }

    /// The closest zone in the account.
    pub async fn zone_of(&self, name: &Name) -> Result<ProviderZone, Failure> {
        for candidate in ancestors(name) {
            let path = format!("zones?name={}", escape(&relative(&candidate)));
            let mut zones: Vec<Zone> = self.call(Method::GET, &path, Bytes::new()).await?;
            if let Some(zone) = zones.pop() {
                return Ok(ProviderZone { id: zone.id, name: Some(candidate) });
            }
        }

        Err(format!("Cloudflare lists no zone for {name}: {PERMISSIONS}").into())
    }

    pub async fn add(&self, record: &TxtRecord) -> Result<(), Failure> {
        // Cloudflare rejects a duplicate.
        if !self.ids_of(record).await?.is_empty() {
            return Ok(());
        }

        let content = format!("\"{}\"", record.value);
        let body = json!({"type": "TXT", "name": record.name, "content": content, "ttl": TTL_S});
        self.call::<IgnoredAny>(Method::POST, &records_path(record), body.to_string().into()).await?;
        Ok(())
    }

    pub async fn remove(&self, record: &TxtRecord) -> Result<(), Failure> {
        for id in self.ids_of(record).await? {
            let path = format!("{}/{}", records_path(record), escape(&id));
            self.call::<IgnoredAny>(Method::DELETE, &path, Bytes::new()).await?;
        }

        Ok(())
    }

    /// The records with this name and value.
    async fn ids_of(&self, record: &TxtRecord) -> Result<Vec<String>, Failure> {
        let path = format!("{}?type=TXT&per_page=1000&name={}", records_path(record), escape(&record.name));
        let stored: Vec<StoredRecord> = self.call(Method::GET, &path, Bytes::new()).await?;

        let matching = stored.into_iter().filter(|stored| stored.content.trim_matches('"') == record.value);
        Ok(matching.map(|stored| stored.id).collect())
    }

    async fn call<T: DeserializeOwned>(&self, method: Method, path: &str, body: Bytes) -> Result<T, Failure> {
        let mut request = Request::builder().method(method).uri(format!("{}/{path}", self.url)).body(body)?;
        request.headers_mut().clone_from(&self.headers);

        let response =
            self.http.send(request).await.map_err(|error| format!("cannot reach Cloudflare: {error}"))?;
        let status = response.status();

        let detail = match serde_json::from_slice::<Envelope<T>>(response.body()) {
            Ok(Envelope { result: Some(result), .. }) if status.is_success() => return Ok(result),
            Ok(Envelope { errors, .. }) => errors.into_iter().next().map(|problem| problem.message),
            Err(_) => None,
        };

        let detail = detail.unwrap_or_else(|| "unexpected response".into());
        let advice =
            if matches!(status.as_u16(), 400..=403) { format!("; {PERMISSIONS}") } else { String::new() };
        Err(format!("Cloudflare returned {status}: {detail:.200}{advice}").into())
    }
}

fn records_path(record: &TxtRecord) -> String {
    format!("zones/{}/dns_records", escape(&record.zone))
}

fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}
