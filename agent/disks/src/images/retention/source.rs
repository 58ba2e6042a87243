//! Asks a pulled image's registry whether it still serves the image, and limits how often.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::events::Report;
use agent_objects::objects::image_records::{PULLED_BY, credentials_of_secret};
use api::reference::Reference;
use api::typed::{Image, Secret};
use api::{Object, keys};
use images::registry::{CONFIG_DIRECTORY, Credential, Registry, RegistryError};
use raft_store::View;

use super::plan::Cause;
use crate::images::Images;

const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CHECKS_PER_PASS: usize = 20;
const RETRY_DELAY_MS: u64 = 6 * 3_600_000;
const PRESSURE_RETRY_DELAY_MS: u64 = 300_000;
/// A registry may block a client that tries many passwords.
const MAX_CREDENTIALS: usize = 8;

#[derive(Debug, thiserror::Error)]
enum Unconfirmed {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error("its registry did not respond")]
    Timeout,
    #[error("its registry returned another digest")]
    OtherDigest,
    #[error("its record is invalid")]
    InvalidRecord,
}

impl Unconfirmed {
    /// Whether the registry's other images would fare no better.
    fn is_outage(&self) -> bool {
        match self {
            Unconfirmed::Registry(error) => !error.is_same_on_every_node() || error.retry_after().is_some(),
            Unconfirmed::Timeout => true,
            Unconfirmed::OtherDigest | Unconfirmed::InvalidRecord => false,
        }
    }
}

#[derive(Default)]
pub struct SourceChecks {
    /// The time of the last failure, by the name of the Image object.
    failures_ms: BTreeMap<String, u64>,
    checks_in_pass: usize,
    /// The registries that are not asked again in this pass.
    failed_registries: BTreeSet<String>,
}

impl SourceChecks {
    pub fn begin_pass(&mut self, view: &View) {
        self.failures_ms.retain(|name, _| view.get(keys::object(Image::KIND, "", name).as_bytes()).is_some());
        self.checks_in_pass = 0;
        self.failed_registries.clear();
    }

    /// Whether the image can be pulled again. The first failure is an event.
    pub async fn confirm(&mut self, images: &Images, view: &View, image: &Object, cause: &Cause) -> bool {
        let Ok(name) = Reference::parse(Image::of(image).spec().reference()) else { return false };
        if !self.is_due(image.name(), name.registry(), cause, clock::millis()) {
            return false;
        }

        self.checks_in_pass += 1;
        let credentials = pull_credentials(images, view, image, &name).await;
        let result =
            tokio::time::timeout(TIMEOUT, check_with_logins(images, image, &name, &credentials)).await;
        let Err(error) = result.unwrap_or(Err(Unconfirmed::Timeout)) else { return true };

        if error.is_outage() {
            self.failed_registries.insert(name.registry().into());
        }
        if self.failures_ms.insert(image.name().into(), clock::millis()).is_none() {
            let message = format!(
                "Keeping the unused image {name}, because it may not be possible to pull it again: {error}"
            );
            Report::normal(Image::KIND, image, "ImageKept", &message).send(&images.cluster).await;
        }

        false
    }

    fn is_due(&self, object_name: &str, registry: &str, cause: &Cause, now_ms: u64) -> bool {
        let delay_ms =
            if matches!(cause, Cause::Pressure { .. }) { PRESSURE_RETRY_DELAY_MS } else { RETRY_DELAY_MS };

        self.checks_in_pass < MAX_CHECKS_PER_PASS
            && !self.failed_registries.contains(registry)
            && self.failures_ms.get(object_name).is_none_or(|failed_ms| now_ms >= failed_ms + delay_ms)
    }
}

/// Adds this node's logins for the namespaces that have pulled the image.
async fn check_with_logins(
    images: &Images,
    image: &Object,
    name: &Reference,
    pull_secrets: &[Credential],
) -> Result<(), Unconfirmed> {
    let namespaces: Vec<&str> =
        image.annotation(PULLED_BY).unwrap_or_default().split_terminator(',').collect();
    let mut logins = images.logins.select(name, &namespaces).await;

    let result = check(image, name, &logins.after(pull_secrets)).await;
    if let Err(Unconfirmed::Registry(error)) = &result
        && logins.renew(error).await
    {
        return check(image, name, &logins.after(pull_secrets)).await;
    }

    result
}

/// A registry's clean-up may delete the manifests below an index and leave the index, so each is requested.
async fn check(image: &Object, name: &Reference, credentials: &[Credential]) -> Result<(), Unconfirmed> {
    let digests = control::revision_images::digests_of(image);
    if digests.is_empty() {
        return Err(Unconfirmed::InvalidRecord);
    }

    for digest in digests {
        let by_digest = Reference::parse(&format!("{}/{}@{digest}", name.registry(), name.path()));
        let by_digest = by_digest.map_err(|_| Unconfirmed::InvalidRecord)?;
        let registry = Registry::new(&by_digest, Path::new(CONFIG_DIRECTORY), credentials)?;

        if registry.digest().await?.to_string() != digest {
            return Err(Unconfirmed::OtherDigest);
        }
    }

    Ok(())
}

/// The credentials for this image in the pull secrets of the namespaces that have pulled it.
async fn pull_credentials(images: &Images, view: &View, image: &Object, name: &Reference) -> Vec<Credential> {
    let Some(namespaces) = image.annotation(PULLED_BY) else { return Vec::new() };
    let Ok(cipher) = images.objects.cipher(Secret::KIND).await else { return Vec::new() };
    let mirrors = images::registry::mirrors(Path::new(CONFIG_DIRECTORY), name.registry()).unwrap_or_default();
    let servers: Vec<&str> = mirrors.iter().map(String::as_str).chain([name.registry()]).collect();

    let mut credentials = Vec::new();
    for namespace in namespaces.split(',') {
        let prefix = keys::prefix(Secret::KIND, Some(namespace));
        let secrets = view.prefix(prefix.as_bytes(), None).filter_map(|entry| cipher.read(entry).ok());

        for credential in secrets.filter_map(|secret| credentials_of_secret(&secret)).flatten() {
            let applies = servers.iter().any(|server| credential.applies_to(server, name.path()));
            if applies && !credentials.contains(&credential) {
                credentials.push(credential);
            }
        }
    }

    credentials.truncate(MAX_CREDENTIALS);
    credentials
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_check_is_repeated_later_and_sooner_under_pressure() {
        let mut checks = SourceChecks::default();
        checks.failures_ms.insert("app".into(), 0);

        let causes = [Cause::Expired { seconds: 1 }, Cause::Pressure { node: "a".into() }];
        let due_at = |now_ms| causes.each_ref().map(|cause| checks.is_due("app", "r.io", cause, now_ms));

        assert_eq!(due_at(1), [false, false]);
        assert_eq!(due_at(PRESSURE_RETRY_DELAY_MS), [false, true]);
        assert_eq!(due_at(RETRY_DELAY_MS), [true, true]);
    }
}
