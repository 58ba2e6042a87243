//! Keeps the responses of credential helpers in memory, and limits how often and how many of them run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use images::registry::logins::Account;
use tokio::sync::{Mutex, Semaphore};
use tracing::warn;

use super::credential_helper::{Helper, HelperError};

const TIMEOUT: Duration = Duration::from_secs(20);
/// Helpers do not say when a token expires. Those of cloud registries last an hour or more.
const LIFETIME_MS: u64 = 300_000;
/// Pods with a misspelled image are denied again and again, which must not keep a helper running.
const MIN_INTERVAL_MS: u64 = 5_000;
const MAX_RUNNING: usize = 4;

static SLOTS: Semaphore = Semaphore::const_new(MAX_RUNNING);

#[derive(Clone, Copy)]
pub enum Freshness {
    Cached,
    /// The cached token is in doubt.
    Renewed,
}

struct Response {
    result: Result<Account, HelperError>,
    received_ms: u64,
}

impl Response {
    fn is_usable(&self, freshness: Freshness, now_ms: u64) -> bool {
        let lifetime_ms = match (&self.result, freshness) {
            (Ok(_), Freshness::Cached) => LIFETIME_MS,
            _ => MIN_INTERVAL_MS,
        };

        now_ms < self.received_ms + lifetime_ms
    }
}

/// Locked while its helper runs, so that concurrent pulls share one run.
type Entry = Arc<Mutex<Option<Response>>>;

/// At most one entry for each file.
#[derive(Default)]
pub struct Tokens(parking_lot::Mutex<BTreeMap<Helper, Entry>>);

impl Tokens {
    pub async fn get(&self, helper: &Helper, freshness: Freshness) -> Result<Account, HelperError> {
        let entry = self.0.lock().entry(helper.clone()).or_default().clone();
        let mut last = entry.lock().await;
        if let Some(response) = last.as_ref()
            && response.is_usable(freshness, clock::millis())
        {
            return response.result.clone();
        }

        let _slot = SLOTS.acquire().await;
        let result = helper.get(TIMEOUT).await;
        if let Err(error) = &result
            && last.as_ref().is_none_or(|response| response.result != result)
        {
            warn!(%error, "a credential helper failed");
        }

        *last = Some(Response { result: result.clone(), received_ms: clock::millis() });
        result
    }

    pub fn retain(&self, configured: &[Helper]) {
        self.0.lock().retain(|helper, _| configured.contains(helper));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_and_rejected_tokens_expire_early() {
        let account = Account::from_helper_output(br#"{"Username": "u", "Secret": "s"}"#).unwrap();
        let token = Response { result: Ok(account), received_ms: 0 };
        let failure = Response { result: Err(HelperError::Missing { program: "p".into() }), received_ms: 0 };

        for (response, freshness, end_ms) in [
            (&token, Freshness::Cached, LIFETIME_MS),
            (&token, Freshness::Renewed, MIN_INTERVAL_MS),
            (&failure, Freshness::Cached, MIN_INTERVAL_MS),
        ] {
            assert!(response.is_usable(freshness, end_ms - 1));
            assert!(!response.is_usable(freshness, end_ms));
        }
    }
}
