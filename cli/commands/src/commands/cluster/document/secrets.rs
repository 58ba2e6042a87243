//! Reads the secrets that a cluster file refers to. They are kept apart from the document, so no output has them.

use std::collections::BTreeMap;
use std::path::Path;

use api::skein_v1::{BackupCredentials, SecretSetting, WebhookTarget};

use super::fields::{Problem, Switch};
use super::model::{Credentials, Document, Webhook};
use super::values::{Label, Reference};

type Reader<'a> = &'a dyn Fn(&Reference) -> Result<String, String>;

/// A setting that has secrets.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Owner {
    Backups,
    Heartbeat,
    Receiver(Label),
}

#[derive(Default)]
pub struct Secrets {
    pub backups: Option<BackupCredentials>,
    pub heartbeat: Option<WebhookTarget>,
    pub receivers: BTreeMap<Label, WebhookTarget>,
}

impl Secrets {
    /// Removes all references from a document, and reads them.
    pub fn take(document: &mut Document, read: Reader<'_>) -> Result<Secrets, Problem> {
        let mut secrets = Secrets::default();
        let Some(settings) = &mut document.settings else { return Ok(secrets) };

        if let Some(Switch::On(backups)) = &mut settings.backups
            && let Some(credentials) = backups.credentials.take()
        {
            let section = Section { path: "settings.backups.credentials", read };
            secrets.backups = Some(section.credentials(credentials)?);
        }

        let Some(notifications) = &mut settings.notifications else { return Ok(secrets) };
        if let Some(Switch::On(heartbeat)) = &mut notifications.heartbeat
            && let Some(webhook) = heartbeat.webhook.take()
        {
            let section = Section { path: "settings.notifications.heartbeat.webhook", read };
            secrets.heartbeat = Some(section.webhook(webhook)?);
        }

        for (index, receiver) in notifications.receivers.iter_mut().flatten().enumerate() {
            let Some(webhook) = receiver.webhook.take() else { continue };
            let section =
                Section { path: &format!("settings.notifications.receivers.{index}.webhook"), read };
            secrets.receivers.insert(receiver.name.clone(), section.webhook(webhook)?);
        }

        Ok(secrets)
    }

    /// The requests that ask an agent whether it has these secrets.
    pub fn comparisons(&self) -> Vec<(Owner, SecretSetting)> {
        let backups = self.backups.clone().map(|secret| (Owner::Backups, SecretSetting::Backups(secret)));
        let heartbeat =
            self.heartbeat.clone().map(|secret| (Owner::Heartbeat, SecretSetting::Heartbeat(secret)));
        let receivers = self.receivers.clone().into_iter().map(|(name, target)| {
            (Owner::Receiver(name.clone()), SecretSetting::Receiver { name: name.0, target })
        });

        backups.into_iter().chain(heartbeat).chain(receivers).collect()
    }
}

/// A mapping of references.
struct Section<'a> {
    path: &'a str,
    read: Reader<'a>,
}

impl Section<'_> {
    fn credentials(&self, credentials: Credentials) -> Result<BackupCredentials, Problem> {
        Ok(BackupCredentials {
            password: self.value("password", Some(credentials.password))?,
            access_key_id: self.value("accessKeyID", credentials.access_key_id)?,
            secret_access_key: self.value("secretAccessKey", credentials.secret_access_key)?,
            region: credentials.region.unwrap_or_default(),
            ca_certificate: self.value("ca", credentials.ca)?,
        })
    }

    fn webhook(&self, Webhook { url, token, ca }: Webhook) -> Result<WebhookTarget, Problem> {
        let url = self.value("url", Some(url))?;
        if !url.starts_with("https://") && !url.starts_with("http://") {
            return Err(self.problem("url", "the URL must start with https:// or http://"));
        }

        Ok(WebhookTarget { url, token: self.value("token", token)?, ca_certificate: self.value("ca", ca)? })
    }

    /// Empty only without a reference.
    fn value(&self, key: &str, reference: Option<Reference>) -> Result<String, Problem> {
        let Some(reference) = reference else { return Ok(String::new()) };
        let text = (self.read)(&reference).map_err(|message| self.problem(key, &message))?;

        match text.trim_start_matches('\u{feff}').trim() {
            "" => Err(self.problem(key, "its file or variable is empty")),
            text => Ok(text.into()),
        }
    }

    fn problem(&self, key: &str, message: &str) -> Problem {
        Problem::at(&format!("{}.{key}", self.path), message)
    }
}

/// `directory` is that of the cluster file.
pub fn read(reference: &Reference, directory: &Path) -> Result<String, String> {
    match reference {
        Reference::Variable(name) => {
            std::env::var(name).map_err(|_| format!("the variable {name} is not set"))
        }
        Reference::File(path) => {
            let path = match (path.strip_prefix("~"), std::env::home_dir()) {
                (Ok(rest), Some(home)) => home.join(rest),
                _ => directory.join(path),
            };
            std::fs::read_to_string(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))
        }
    }
}
