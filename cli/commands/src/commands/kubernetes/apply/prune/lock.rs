//! Lets one command at a time apply a set, so that none prunes what another has just applied.
//!
//! The lock is an annotation of the parent, which its holder keeps changing. Another command takes it over once it has
//! seen one value for long enough, so no two clocks are compared. The holder checks it before each deletion.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::Object;
use hyper::Method;
use portable::clock;
use serde_json::json;

use super::parent::FIELD_MANAGER;
use super::plan::Live;
use super::{WRITE_ATTEMPTS, get_if_exists};
use crate::client::{Client, ClientError};
use crate::commands::CommandError;
use crate::output;

/// `HOLDER/NUMBER`, both random.
const ANNOTATION: &str = "skein.dev/applyset-lock";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
/// After this long without a renewal, the holder is taken to have ended.
const EXPIRY: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a command waits for one that is still running.
const TIMEOUT: Duration = Duration::from_secs(300);

pub struct Lock {
    client: Client,
    parent: Live,
    holder: String,
    is_acquired: AtomicBool,
    /// False for a user who may not change the parent.
    is_written: AtomicBool,
}

impl Lock {
    pub(super) fn new(client: &Client, parent: &Live) -> Lock {
        Lock {
            client: client.clone(),
            parent: parent.clone(),
            holder: format!("{:016x}/", clock::random_u64()),
            is_acquired: AtomicBool::new(false),
            is_written: AtomicBool::new(false),
        }
    }

    pub(super) fn is_acquired(&self) -> bool {
        self.is_acquired.load(Ordering::Relaxed)
    }

    pub(super) async fn acquire(&self) -> Result<(), CommandError> {
        let started = clock::monotonic();
        let mut seen: Option<(String, std::time::Instant)> = None;

        loop {
            let now = clock::monotonic();
            let parent = Object(self.client.get(&self.parent.path()).await?);
            let is_free = match (parent.annotation(ANNOTATION), &seen) {
                (None, _) => true,
                (Some(value), Some((seen_value, since))) if value == seen_value => now - *since >= EXPIRY,
                (Some(value), _) => {
                    if seen.is_none() {
                        eprintln!("Waiting for another command that applies the set {}", self.parent);
                    }
                    seen = Some((value.into(), now));
                    false
                }
            };

            if is_free && self.try_to_take(&parent).await? {
                self.is_acquired.store(true, Ordering::Relaxed);
                return Ok(());
            }
            if now - started >= TIMEOUT {
                return Err(CommandError::Timeout(format!(
                    "another command still applies the set {}: try again when it has finished",
                    self.parent
                )));
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn try_to_take(&self, parent: &Object) -> Result<bool, CommandError> {
        match self.write(parent, Some(self.new_value())).await {
            Ok(()) => self.is_written.store(true, Ordering::Relaxed),
            Err(error) if error.code() == Some(409) => return Ok(false),
            Err(error) if error.code() == Some(403) => {
                output::warn(&format!("cannot lock the set, so do not apply it twice at once: {error}"));
            }
            Err(error) => return Err(error.into()),
        }

        Ok(true)
    }

    /// Fails if another command has taken the lock over.
    pub(super) async fn renew(&self) -> Result<(), CommandError> {
        self.replace(Some(self.new_value())).await
    }

    /// Runs a command that may acquire the lock, renews it meanwhile, and then releases it.
    pub async fn hold_during(
        &self,
        work: impl Future<Output = Result<(), CommandError>>,
    ) -> Result<(), CommandError> {
        let renewals = async {
            loop {
                tokio::time::sleep(RENEWAL_INTERVAL).await;

                // The work itself reports a cluster that does not respond.
                if let Err(error @ CommandError::Failed(_)) = self.renew().await {
                    return error;
                }
            }
        };

        let result = tokio::select! {
            result = work => result,
            error = renewals => Err(error),
        };

        // A lock that cannot be released expires.
        let _ = tokio::time::timeout(RENEWAL_INTERVAL, self.replace(None)).await;
        result
    }

    async fn replace(&self, value: Option<String>) -> Result<(), CommandError> {
        if !self.is_written.load(Ordering::Relaxed) {
            return Ok(());
        }

        let is_own = |parent: &Object| {
            parent.annotation(ANNOTATION).is_some_and(|value| value.starts_with(&self.holder))
        };
        for _ in 0..WRITE_ATTEMPTS {
            let Some(parent) = get_if_exists(&self.client, &self.parent.path()).await?.filter(is_own) else {
                break;
            };

            match self.write(&parent, value.clone()).await {
                Err(error) if error.code() == Some(409) => {}
                result => return Ok(result?),
            }
        }

        Err(CommandError::Failed(format!(
            "another command has changed {}: try again when it has finished",
            self.parent
        )))
    }

    fn new_value(&self) -> String {
        format!("{}{:016x}", self.holder, clock::random_u64())
    }

    /// Fails with a conflict if the parent has changed since it was read.
    async fn write(&self, parent: &Object, value: Option<String>) -> Result<(), ClientError> {
        let metadata =
            json!({"resourceVersion": parent.resource_version(), "annotations": {ANNOTATION: value}});
        let path = format!("{}?fieldManager={FIELD_MANAGER}", self.parent.path());
        let body = json!({"metadata": metadata}).to_string();

        self.client
            .request_json(Method::PATCH, &path, "application/merge-patch+json", body.into())
            .await
            .map(drop)
    }
}
