//! Reads the Secrets of an ACME issuer's account, and stores a new account. The caller holds the order lock.

use agent_objects::objects::Objects;
use api::typed::{Acme, CertificateSpec};
use ingress::acme::{Account, Failure, Registration, Session};
use serde_json::Value;

use super::certificate::IssuerSettings;
use super::secrets::{read_secret, secret_target, write_acme};

/// What to do with an account that is in the Secret.
#[derive(Clone, Copy)]
pub enum Stored {
    Use,
    Replace,
}

/// The names of the account's Secrets that only the user writes.
pub fn provided_secrets(acme: Acme<'_>) -> Vec<&str> {
    let binding = acme.external_account_binding();
    let binding_secret = binding.exists().then(|| binding.key_secret_ref().name());
    let key_secret = acme.disable_account_key_generation().then(|| acme.private_key_secret_ref().name());

    binding_secret.into_iter().chain(key_secret).collect()
}

pub async fn open(
    objects: &Objects,
    issuer: &IssuerSettings,
    session: &Session,
    stored: Stored,
) -> Result<Account, Failure> {
    let acme = Acme::new(&issuer.acme);
    let target = secret_target(&issuer.namespace, acme.private_key_secret_ref().name());
    let account_secret = read_secret(objects, target).await?;
    let binding_secret = match acme.external_account_binding().key_secret_ref().name() {
        "" => None,
        name => read_secret(objects, secret_target(&issuer.namespace, name)).await?,
    };

    let registration = Registration {
        issuer: acme,
        account_secret: account_secret.as_ref(),
        binding_secret: binding_secret.as_ref(),
    };
    let (account, new_data) = match stored {
        Stored::Use => registration.open(session.clone()).await?,
        Stored::Replace => registration.register(session.clone()).await?,
    };

    if let Some(data) = new_data {
        let no_template = CertificateSpec::new(&Value::Null);
        write_acme(objects, target, acme.server(), no_template, &data, false).await?;
    }

    Ok(account)
}
