//! This node's registry logins, which pods of the namespaces that they name use beside their pull secrets.
//!
//! A login never leaves the node, except for the server that it names. Another node that pulls for a pod uses its own.

mod credential_helper;
mod files;
mod tokens;

use std::path::Path;
use std::time::Duration;

use agent_cluster::clock;
use api::reference::Reference;
use api::skein_v1::doctor::Finding;
use futures_util::future::join_all;
use images::registry::logins::{Account, LoginSource};
use images::registry::{CONFIG_DIRECTORY, Credential, RegistryError, login_targets};
use parking_lot::Mutex;
use tracing::warn;

use credential_helper::{Helper, HelperError};
use files::LoginFile;
use tokens::{Freshness, Tokens};

const DIRECTORY: &str = "/etc/skein/logins.d";

const DOCTOR_TOPIC: &str = "logins";
/// Shorter than a helper's timeout, so that the node's other findings arrive in time.
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Logins {
    tokens: Tokens,
    /// What was wrong with the files when they were last read.
    file_errors: Mutex<Vec<String>>,
}

/// A login that applies to an image.
struct Candidate {
    file: LoginFile,
    /// The servers that may get it.
    base_urls: Vec<String>,
}

/// The logins for one operation on one image.
pub(super) struct Selection<'a> {
    logins: &'a Logins,
    candidates: Vec<Candidate>,
    /// One for each candidate.
    accounts: Vec<Result<Account, HelperError>>,
}

impl Logins {
    /// Whether this node has a login for a pod's image. Runs no helper.
    pub async fn has_any(&self, image: &Reference, namespace: &str) -> bool {
        !self.candidates(image, &[namespace]).await.is_empty()
    }

    /// The logins of any of these namespaces for an image.
    pub(super) async fn select(&self, image: &Reference, namespaces: &[&str]) -> Selection<'_> {
        let candidates = self.candidates(image, namespaces).await;
        let accounts = self.accounts(&candidates, Freshness::Cached).await;

        Selection { logins: self, candidates, accounts }
    }

    /// What to append to a pod's failure. An invalid file may be meant for another namespace, so it is not named.
    pub fn invalid_file_hint(&self, node: &str) -> String {
        if self.file_errors.lock().is_empty() {
            return String::new();
        }

        format!("; node {node} ignores an invalid registry login: run 'skein doctor'")
    }

    /// Reads the files again. Runs no helper.
    pub async fn first_file_error(&self) -> Option<String> {
        self.read().await;
        self.file_errors.lock().first().cloned()
    }

    /// A finding for each file.
    pub async fn examine(&self) -> Vec<Finding> {
        let files = self.read().await;
        let mut findings = join_all(files.iter().map(|file| self.examine_file(file))).await;

        let errors = self.file_errors.lock().clone();
        findings.extend(errors.into_iter().map(|error| Finding::of(DOCTOR_TOPIC, Err(error))));
        findings
    }

    async fn examine_file(&self, file: &LoginFile) -> Finding {
        let path = file.path.display();
        let Ok(account) = tokio::time::timeout(DOCTOR_TIMEOUT, self.account(file, Freshness::Renewed)).await
        else {
            let text = format!(
                "{path}: its helper takes more than {DOCTOR_TIMEOUT:?}, so pulls are delayed, or fail if it hangs"
            );
            return Finding::note(DOCTOR_TOPIC, text);
        };

        let namespaces = file.login.namespaces.join(", ");
        let result = match account {
            Ok(_) => Ok(format!("{path}: {} for pods in {namespaces}", file.login.server)),
            Err(error) => Err(format!("{path}: {error}")),
        };

        Finding::of(DOCTOR_TOPIC, result)
    }

    async fn candidates(&self, image: &Reference, namespaces: &[&str]) -> Vec<Candidate> {
        let files = if namespaces.is_empty() { Vec::new() } else { self.read().await };
        if files.is_empty() {
            return Vec::new();
        }

        // The registry client reports an invalid hosts.toml.
        let targets = login_targets(Path::new(CONFIG_DIRECTORY), image.registry()).unwrap_or_default();
        let candidate = |file: LoginFile| {
            let named = targets.iter().filter(|target| {
                namespaces
                    .iter()
                    .any(|namespace| file.login.applies_to(namespace, &target.server, image.path()))
            });
            let base_urls: Vec<String> = named.map(|target| target.base_url.clone()).collect();

            (!base_urls.is_empty()).then_some(Candidate { file, base_urls })
        };

        files.into_iter().filter_map(candidate).collect()
    }

    /// Reads the valid files, logs new errors, and forgets the tokens of removed files.
    async fn read(&self) -> Vec<LoginFile> {
        let listing = clock::blocking(|| files::read_all(Path::new(DIRECTORY))).await.unwrap_or_default();

        let known_errors = std::mem::replace(&mut *self.file_errors.lock(), listing.errors.clone());
        for error in listing.errors.iter().filter(|error| !known_errors.contains(error)) {
            warn!(%error, "invalid registry login");
        }

        let helpers = listing.files.iter().filter_map(|file| match &file.login.source {
            LoginSource::Helper(name) => Some(Helper::new(name, &file.login.server)),
            LoginSource::Stored(_) => None,
        });
        self.tokens.retain(&helpers.collect::<Vec<_>>());

        listing.files
    }

    async fn accounts(
        &self,
        candidates: &[Candidate],
        freshness: Freshness,
    ) -> Vec<Result<Account, HelperError>> {
        join_all(candidates.iter().map(|candidate| self.account(&candidate.file, freshness))).await
    }

    async fn account(&self, file: &LoginFile, freshness: Freshness) -> Result<Account, HelperError> {
        match &file.login.source {
            LoginSource::Stored(account) => Ok(account.clone()),
            LoginSource::Helper(name) => {
                self.tokens.get(&Helper::new(name, &file.login.server), freshness).await
            }
        }
    }
}

impl Selection<'_> {
    /// The credentials to try: those of pull secrets first, then the node's.
    pub(super) fn after(&self, pull_secrets: &[Credential]) -> Vec<Credential> {
        let pairs = self.candidates.iter().zip(&self.accounts);
        let own = pairs
            .filter_map(|(candidate, account)| Some(account.as_ref().ok()?.credential(&candidate.base_urls)));

        pull_secrets.iter().cloned().chain(own).collect()
    }

    /// Asks the helpers again if a token may have expired. Returns whether there is a new one to try.
    pub(super) async fn renew(&mut self, error: &RegistryError) -> bool {
        if !error.includes_denial() {
            return false;
        }

        let renewed = self.logins.accounts(&self.candidates, Freshness::Renewed).await;
        let has_new = renewed.iter().zip(&self.accounts).any(|(new, old)| new.is_ok() && new != old);
        self.accounts = renewed;

        has_new
    }

    /// A failure's message, followed by what became of each login.
    pub(super) fn explain(&self, failure: String, node: &str) -> String {
        let notes = self.candidates.iter().zip(&self.accounts).map(|(candidate, account)| {
            let path = candidate.file.path.display();
            match account {
                Ok(_) => format!("; node {node} used its login {path}"),
                Err(error) => format!("; node {node} cannot use its login {path}: {error}"),
            }
        });

        std::iter::once(failure).chain(notes).collect()
    }
}
