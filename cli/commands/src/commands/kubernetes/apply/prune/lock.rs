//! Lets one command at a time apply a set, so that none prunes what another has just applied.
//!
//! The lock is a Lease beside the parent, whose holder keeps changing it. Another command takes it over once it has
//! seen one value for long enough, so no two clocks are compared. The holder checks it before each deletion.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::{Kind, Object};
use hyper::Method;
use portable::clock;
use serde_json::json;

use super::parent::FIELD_MANAGER;
use super::plan::Live;
use super::{WRITE_ATTEMPTS, get_if_exists};
use crate::client::{Client, ClientError};
use crate::commands::CommandError;
use crate::commands::kubernetes::resources;
use crate::output;

/// Leaves room for the prefix of the Lease's name.
const MAX_NAME_CHARACTERS: usize = 200;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
/// After this long without a renewal, the holder is taken to have ended.
const EXPIRY: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a command waits for one that is still running.
const TIMEOUT: Duration = Duration::from_secs(300);

pub struct Lock {
    client: Client,
    parent: Live,
    kind: &'static Kind,
    name: String,
    /// The Lease's holder is this and a number, both random.
    holder: String,
    is_acquired: AtomicBool,
    /// False for a user who may not write Leases.
    is_written: AtomicBool,
}

impl Lock {
    pub(super) fn new(client: &Client, parent: &Live) -> Result<Lock, CommandError> {
        let parent_name: String = parent.object.name().chars().take(MAX_NAME_CHARACTERS).collect();

        Ok(Lock {
            client: client.clone(),
            kind: resources::kind("leases")?,
            name: format!("applyset-{parent_name}.{}", parent.kind.singular)
                .replace("..", ".")
                .replace("-.", "."),
            parent: parent.clone(),
            holder: format!("{:016x}/", clock::random_u64()),
            is_acquired: AtomicBool::new(false),
            is_written: AtomicBool::new(false),
        })
    }

    pub(super) fn is_acquired(&self) -> bool {
        self.is_acquired.load(Ordering::Relaxed)
    }

    pub(super) async fn acquire(&self) -> Result<(), CommandError> {
        let started = clock::monotonic();
        let mut seen: Option<(String, std::time::Instant)> = None;

        loop {
            let now = clock::monotonic();
            let lease = match get_if_exists(&self.client, &self.path()).await {
                Err(error) if error.code() == Some(403) => None,
                result => result?,
            };

            let is_free = match (lease.as_ref().map(holder_of), &seen) {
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

            if is_free && self.try_to_take(lease.as_ref()).await? {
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

    async fn try_to_take(&self, expired: Option<&Object>) -> Result<bool, CommandError> {
        match self.write(expired).await {
            Ok(()) => self.is_written.store(true, Ordering::Relaxed),
            Err(error) if error.code() == Some(409) || (error.code() == Some(404) && expired.is_some()) => {
                return Ok(false);
            }
            Err(error) if error.code() == Some(403) => {
                output::warn(&format!("cannot lock the set, so do not apply it twice at once: {error}"));
            }
            Err(error) => return Err(error.into()),
        }

        Ok(true)
    }

    /// Fails if another command has taken the lock over.
    pub(super) async fn renew(&self) -> Result<(), CommandError> {
        self.change(Change::Renew).await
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
        let _ = tokio::time::timeout(RENEWAL_INTERVAL, self.change(Change::Release)).await;
        result
    }

    async fn change(&self, change: Change) -> Result<(), CommandError> {
        if !self.is_written.load(Ordering::Relaxed) {
            return Ok(());
        }

        let is_own = |lease: &Object| holder_of(lease).starts_with(&self.holder);
        for _ in 0..WRITE_ATTEMPTS {
            let Some(lease) = get_if_exists(&self.client, &self.path()).await?.filter(is_own) else { break };

            let result = match change {
                Change::Renew => self.write(Some(&lease)).await,
                Change::Release => self.delete(&lease).await,
            };
            match result {
                Err(error) if error.code() == Some(409) => {}
                result => return Ok(result?),
            }
        }

        Err(CommandError::Failed(format!(
            "another command has taken over the set {}: try again when it has finished",
            self.parent
        )))
    }

    fn path(&self) -> String {
        resources::path(self.kind, self.parent.object.namespace(), &self.name)
    }

    /// Fails with a conflict unless the Lease is still as it was read.
    async fn write(&self, old: Option<&Object>) -> Result<(), ClientError> {
        let (method, path) = match old {
            Some(_) => (Method::PUT, self.path()),
            None => (Method::POST, self.kind.path(Some(self.parent.object.namespace()))),
        };
        let lease = json!({
            "apiVersion": self.kind.api_version(), "kind": self.kind.kind,
            "metadata": {"name": self.name, "resourceVersion": old.and_then(Object::resource_version)},
            "spec": {"holderIdentity": format!("{}{:016x}", self.holder, clock::random_u64())},
        });

        let path = format!("{path}?fieldManager={FIELD_MANAGER}");
        self.client.request_json(method, &path, "application/json", lease.to_string().into()).await.map(drop)
    }

    async fn delete(&self, lease: &Object) -> Result<(), ClientError> {
        let options = json!({"preconditions": {"resourceVersion": lease.resource_version()}});
        self.client
            .request_json(Method::DELETE, &self.path(), "application/json", options.to_string().into())
            .await
            .map(drop)
    }
}

#[derive(Clone, Copy)]
enum Change {
    Renew,
    Release,
}

fn holder_of(lease: &Object) -> &str {
    lease.text("/spec/holderIdentity")
}
