//! Keeps backups away from passwords that the holder of compromised keys may know (docs/security/keys.md).
//!
//! Replacing the keys marks the configured password. The write that drops that password from the settings stores its
//! hash in place of the mark, so that it is refused for good. The hash is salted and slow, like restic's own.

use agent_cluster::clock;
use agent_cluster::keyring::data_keys::{EXPOSED_BACKUP_KEY, KeyAccess};
use agent_cluster::store::{self, TransactionBuilder};
use agent_objects::access::password_hashes;
use raft_store::View;
use serde_json::json;

use super::BackupError;
use super::settings::{SETTINGS, Settings};

/// The key of the argon2id hashes of exposed passwords that are no longer configured.
const HASHES_KEY: &str = "s/backup-exposed-passwords";

/// Whether somebody else may know the configured password.
pub fn is_exposed(view: &View) -> bool {
    view.get(EXPOSED_BACKUP_KEY.as_bytes()).is_some()
}

/// The hashes of all exposed passwords, including the configured one.
pub struct ExposedPasswords(Vec<String>);

impl ExposedPasswords {
    pub async fn read(view: &View, keyring: &KeyAccess) -> Result<ExposedPasswords, BackupError> {
        let mut hashes: Vec<String> = store::get_json(view, HASHES_KEY).unwrap_or_default();

        // Settings that were restored without their keys have no password to remember.
        if is_exposed(view)
            && let Ok(settings) = Settings::from_view(view)
            && let Ok(repository) = settings.decrypt_repository(&*keyring.data_keys().await?)
        {
            let hashing = clock::blocking(move || password_hashes::hash(&repository.credentials.password));
            hashes.push(hashing.await.map_err(hashing_error)?.map_err(hashing_error)?);
        }

        Ok(ExposedPasswords(hashes))
    }

    /// Fails if the password is one of them.
    pub async fn check(&self, password: &str) -> Result<(), BackupError> {
        let hashes = self.0.clone();
        let password = zeroize::Zeroizing::new(password.to_owned());
        let search =
            clock::blocking(move || hashes.iter().any(|hash| password_hashes::verify(&password, hash)));

        if search.await.map_err(hashing_error)? { Err(BackupError::Exposed) } else { Ok(()) }
    }

    /// Extends a write that drops the configured password. `view` is the one that they were read from.
    pub fn remember(&self, plan: TransactionBuilder, view: &View) -> TransactionBuilder {
        let plan = plan.expect_unchanged(EXPOSED_BACKUP_KEY, view.get(EXPOSED_BACKUP_KEY.as_bytes()));
        if !is_exposed(view) {
            return plan;
        }

        plan.expect_unchanged(SETTINGS, view.get(SETTINGS.as_bytes()))
            .delete(EXPOSED_BACKUP_KEY)
            .put(HASHES_KEY, json!(self.0).to_string())
    }
}

fn hashing_error(error: impl std::fmt::Display) -> BackupError {
    BackupError::Invalid(format!("cannot hash the repository's password: {error}"))
}
