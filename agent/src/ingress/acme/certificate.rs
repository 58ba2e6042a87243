//! Keeps one ACME certificate current: waits until it is due, checks the challenge URL, orders it and reports
//! the result. `ingress::acme` decides the times, which are Unix seconds.
//!
//! A Secret that covers the host names is left alone until it is due for renewal, whoever created it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::ingress::{ACME_RETRY, ACME_SELF_CHECK};
use api::typed::{Acme, Ingress, Secret};
use api::{Object, keys};
use ingress::acme::{
    self, Account, Certificate, Failure, History, Http, Proxies, RenewalInfo, SelfCheckError, Session,
};
use raft_store::{Epoch, Revision};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::timeout;

use super::secrets::{read_secret, secret_target, write_acme};
use crate::clock;
use crate::cluster::Cluster;
use crate::events::Report;
use crate::objects::{Objects, Target};
use crate::pods::probing::tls;
use crate::store::{TransactionBuilder, read_json};

/// Prefix of the challenge responses in the store; a token follows. Anyone can read them over HTTP.
pub const CHALLENGE_PREFIX: &str = "acme/";
/// Prefix of each certificate's [`History`]; the namespace and name of its Secret follow.
const HISTORY_PREFIX: &str = "acme-history/";
const ORDER_TIMEOUT: Duration = Duration::from_secs(240);
const SELF_CHECK_PROOF_LIFETIME: Duration = Duration::from_secs(3600);
/// The delay after a failure that did not involve the CA.
const RETRY_S: i64 = 15;
/// A lasting problem is reported again before its event expires.
const REPORT_INTERVAL_S: i64 = 1800;
const MAX_CONCURRENT_LOOKUPS: usize = 32;

/// The inputs of a certificate's task, which is restarted when they change.
#[derive(Clone, PartialEq)]
pub struct DesiredCertificate {
    /// The namespace, name and UID of the Ingress that gets the events.
    pub ingress: Object,
    pub secret: String,
    pub names: BTreeSet<String>,
    pub issuer: Result<IssuerSettings, String>,
    /// The value of [`ACME_RETRY`].
    pub retry: String,
}

#[derive(Clone, PartialEq)]
pub struct IssuerSettings {
    pub acme: Value,
    /// The namespace of the account's Secret.
    pub namespace: String,
    pub has_self_check: bool,
}

/// What the tasks of one leadership epoch share.
pub struct Leader {
    pub cluster: Arc<Cluster>,
    pub objects: Objects,
    epoch: Epoch,
    /// Orders run one at a time, so that an issuer gets only one account.
    order_lock: Mutex<()>,
    /// Limits concurrent self-checks and requests for renewal information.
    lookups: Semaphore,
    self_check_token: String,
    self_check_proof: String,
}

impl Leader {
    pub fn new(cluster: Arc<Cluster>, objects: Objects, epoch: Epoch) -> Leader {
        Leader {
            cluster,
            objects,
            epoch,
            order_lock: Mutex::default(),
            lookups: Semaphore::new(MAX_CONCURRENT_LOOKUPS),
            self_check_token: format!("self-check-{}", clock::uuid()),
            self_check_proof: clock::uuid(),
        }
    }

    async fn put(&self, key: &str, value: impl AsRef<[u8]>, lifetime: Duration) -> Result<(), Failure> {
        let transaction = TransactionBuilder::new().put_with_ttl(key, value, lifetime).build();
        Ok(self.cluster.store.transact(transaction, Some(self.epoch)).await.map(drop)?)
    }

    /// The outer error means that the check could not run.
    async fn self_check(&self, names: &BTreeSet<String>) -> Result<Result<(), SelfCheckError>, Failure> {
        let _permit = self.lookups.acquire().await?;
        let token = &self.self_check_token;
        let proof = self.self_check_proof.as_bytes();

        let key = format!("{CHALLENGE_PREFIX}{token}");
        if self.cluster.store.view().get(key.as_bytes()).is_none() {
            self.put(&key, proof, SELF_CHECK_PROOF_LIFETIME).await?;
        }

        let http = Http::new(Proxies::from_environment()?, tls::without_verification()?);
        for name in names {
            if let Err(error) = acme::self_check(&http, name, token, proof).await {
                return Ok(Err(error));
            }
        }

        Ok(Ok(()))
    }
}

struct Task<'a> {
    leader: &'a Leader,
    desired: &'a DesiredCertificate,
    secret_target: Target<'a>,
    /// The CA's renewal information, with the identifier of its certificate.
    renewal: (String, RenewalInfo),
    self_check_failing_since: Option<i64>,
    /// The last warning and its time.
    last_warning: (String, i64),
}

/// Runs until it is aborted.
pub async fn maintain(leader: Arc<Leader>, desired: DesiredCertificate) {
    let mut task = Task {
        leader: &leader,
        desired: &desired,
        secret_target: secret_target(desired.ingress.namespace(), &desired.secret),
        renewal: Default::default(),
        self_check_failing_since: None,
        last_warning: Default::default(),
    };

    let mut changes = leader.cluster.store.subscribe().key(task.secret_key());
    loop {
        drop(changes.view());
        let next_step_at = task.step().await.unwrap_or_else(|error| {
            task.warn(
                "OrderFailed",
                format!("Failed to obtain a certificate for Secret {:?}: {error}", desired.secret),
            );
            unix_seconds() + RETRY_S
        });

        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = sleep_until(next_step_at) => {}
        }
    }
}

impl Task<'_> {
    /// Does what is due, and returns the time of the next step.
    async fn step(&mut self) -> Result<i64, Failure> {
        let leader = self.leader;
        let desired = self.desired;
        if desired.names.is_empty() || desired.secret.is_empty() {
            return Err("spec.tls must specify hosts and a secretName".into());
        }

        let issuer = desired.issuer.as_ref().map_err(String::clone)?;
        let server = Acme::new(&issuer.acme).server();
        let revision = self.secret_revision();
        let current = read_secret(&leader.objects, self.secret_target).await?;
        let current = current.and_then(|secret| Certificate::from_secret(&secret, &desired.names, server));
        if let Some(current) = &current
            && let Some(next_step_at) = self.next_renewal_check(issuer, current).await
        {
            return Ok(next_step_at);
        }

        if let Some(name) = desired.names.iter().find(|name| name.starts_with('*')) {
            let advice =
                "requires the DNS-01 challenge, which skein does not support: list each host name instead";
            return Err(format!("{name} {advice}").into());
        }

        let mut history = self.history(issuer);
        if unix_seconds() < history.next_order_at() {
            self.report_back_off(&history)?;
            return Ok(history.next_order_at().min(unix_seconds() + REPORT_INTERVAL_S));
        }

        if issuer.has_self_check
            && let Err(error) = leader.self_check(&desired.names).await?
            && let next_step_at = self.self_check_failed(&error)
            && !history.may_order_unchecked(current.as_ref(), unix_seconds())
        {
            return Ok(next_step_at);
        }

        self.self_check_failing_since = None;
        let _order_guard = leader.order_lock.lock().await;

        // If the Secret changed during the wait, the next step looks at it again.
        if self.secret_revision() == revision {
            self.attempt(issuer, current.as_ref(), &mut history).await?;
        }

        Ok(unix_seconds())
    }

    /// The time of the next step, unless the certificate is due.
    async fn next_renewal_check(&mut self, issuer: &IssuerSettings, current: &Certificate) -> Option<i64> {
        let Some(id) = &current.id else {
            return Some(current.renews_at(None)).filter(|due| unix_seconds() < *due);
        };
        if self.renewal.0 != *id {
            self.renewal = (id.clone(), RenewalInfo::default());
        }

        if unix_seconds() >= self.renewal.1.refresh_at {
            let _permit = self.leader.lookups.acquire().await;
            let new_info = match issuer_http_client(issuer).await {
                Ok(http) => {
                    RenewalInfo::fetch(&http, Acme::new(&issuer.acme).server(), id, unix_seconds()).await
                }
                // The order will report it.
                Err(_) => RenewalInfo { window: None, refresh_at: unix_seconds() + REPORT_INTERVAL_S },
            };

            let is_urgent =
                new_info.window.as_ref().is_some_and(|window| window.end.as_second() <= unix_seconds());
            if is_urgent && unix_seconds() < current.renews_at(None) {
                let secret = self.secret_target.name;
                let message =
                    format!("The CA asks to renew Secret {secret} now; its certificate may be revoked");
                self.warn("RenewalRequested", message);
            }

            self.renewal.1 =
                RenewalInfo { window: new_info.window.or(self.renewal.1.window.take()), ..new_info };
        }

        let due = current.renews_at(self.renewal.1.window.as_ref());
        (unix_seconds() < due).then_some(due.min(self.renewal.1.refresh_at))
    }

    /// Makes one attempt, and records its outcome in the history.
    async fn attempt(
        &self,
        issuer: &IssuerSettings,
        current: Option<&Certificate>,
        history: &mut History,
    ) -> Result<(), Failure> {
        // Certificates are rate-limited, so none is ordered unless it can be stored.
        let placeholder = json!({"tls.crt": "AA==", "tls.key": "AA=="});
        write_acme(
            &self.leader.objects,
            self.secret_target,
            Acme::new(&issuer.acme).server(),
            &placeholder,
            true,
        )
        .await?;

        let session = Session::new(issuer_http_client(issuer).await?);
        let outcome = match self.account(issuer, session.clone()).await {
            Ok(account) => {
                history.record_order_start(current, unix_seconds());
                self.save(history, current).await?;
                let outcome = timeout(ORDER_TIMEOUT, self.order(issuer, &account, current)).await;
                outcome.unwrap_or_else(|_| Err("the certificate authority timed out".into()))
            }
            Err(error) => {
                history.record_setup_failure(unix_seconds());
                Err(error)
            }
        };

        match outcome {
            Ok(certificate) => history.record_issuance(&certificate, unix_seconds()),
            Err(error) => history.record_failure(error.to_string(), session.retry_after(), unix_seconds()),
        }

        self.save(history, current).await
    }

    async fn account(&self, issuer: &IssuerSettings, session: Session) -> Result<Account, Failure> {
        let objects = &self.leader.objects;
        let acme = Acme::new(&issuer.acme);
        let target = secret_target(&issuer.namespace, acme.private_key_secret_ref().name());
        let (account, new_account_data) =
            Account::open(session, acme, read_secret(objects, target).await?.as_ref()).await?;
        if let Some(data) = new_account_data {
            write_acme(objects, target, acme.server(), &data, false).await?;
        }

        Ok(account)
    }

    async fn order(
        &self,
        issuer: &IssuerSettings,
        account: &Account,
        current: Option<&Certificate>,
    ) -> Result<Certificate, Failure> {
        let leader = self.leader;
        let names = &self.desired.names;

        let server = Acme::new(&issuer.acme).server();
        let publish = |token, proof: String| async move {
            leader.put(&format!("{CHALLENGE_PREFIX}{token}"), proof, ORDER_TIMEOUT).await
        };

        let data = account.order(names, current.and_then(|current| current.id.as_deref()), publish).await?;
        let certificate = Certificate::from_secret(&Object(json!({"data": data})), names, server);
        let certificate = certificate.filter(|certificate| unix_seconds() < certificate.renews_at(None)).ok_or(
            "the new certificate is for other names or is already due for renewal: check this node's clock",
        )?;
        write_acme(&leader.objects, self.secret_target, server, &data, false).await?;

        let message = format!(
            "Secret {} has a new certificate; it will be renewed at {}, or when the CA suggests",
            self.secret_target.name,
            jiff::Timestamp::from_second(certificate.renews_at(None))?
        );

        Report::normal(Ingress::KIND, &self.desired.ingress, "Issued", &message).send(&leader.cluster).await;
        Ok(certificate)
    }

    fn secret_key(&self) -> String {
        keys::object(Secret::KIND, self.secret_target.namespace, self.secret_target.name)
    }

    fn secret_revision(&self) -> Option<Revision> {
        self.leader.cluster.store.view().get(self.secret_key().as_bytes()).map(|entry| entry.mod_revision())
    }

    fn history_key(&self) -> String {
        format!("{HISTORY_PREFIX}{}/{}", self.secret_target.namespace, self.secret_target.name)
    }

    /// Must follow a linearizable read, so that it includes the last [`Task::save`].
    fn history(&self, issuer: &IssuerSettings) -> History {
        let view = self.leader.cluster.store.view();
        let entry = view.get(self.history_key().as_bytes());
        let stored_history: Option<History> = entry.and_then(read_json);
        let digest = |inputs: Value| hex::encode(&Sha256::digest(inputs.to_string())[..8]);
        let subject = digest(json!([Acme::new(&issuer.acme).server(), self.desired.names]));
        let settings = digest(json!([issuer.acme, issuer.has_self_check, self.desired.retry]));

        stored_history.unwrap_or_default().continued(subject, settings, unix_seconds())
    }

    async fn save(&self, history: &History, current: Option<&Certificate>) -> Result<(), Failure> {
        let retention = Duration::from_secs(history.retention_s(current, unix_seconds()));
        self.leader.put(&self.history_key(), serde_json::to_vec(history)?, retention).await
    }

    fn report_back_off(&mut self, history: &History) -> Result<(), Failure> {
        let time = jiff::Timestamp::from_second(history.next_order_at())?;
        let advice = if history.is_throttled() {
            ", as the CA requested".into()
        } else {
            format!("; to retry now, set the annotation {ACME_RETRY} to a new value")
        };

        let secret = self.secret_target.name;
        let reason = &history.reason;
        let message = format!(
            "Failed to obtain a certificate for Secret {secret:?}: {reason}. Retrying at {time}{advice}"
        );
        self.warn("OrderFailed", message);

        Ok(())
    }

    /// Reports the failure, and returns the time of the next check.
    fn self_check_failed(&mut self, error: &SelfCheckError) -> i64 {
        let message = format!(
            "Waiting to order a certificate for Secret {:?}: {error}. If the CA can reach the name but the nodes \
             cannot, annotate the Ingress or its issuer with {ACME_SELF_CHECK}=false",
            self.secret_target.name
        );

        self.warn("SelfCheckFailed", message);
        unix_seconds()
            + acme::self_check_delay_s(
                unix_seconds() - *self.self_check_failing_since.get_or_insert(unix_seconds()),
            )
    }

    fn warn(&mut self, reason: &str, message: String) {
        if self.last_warning.0 != message || unix_seconds() >= self.last_warning.1 + REPORT_INTERVAL_S {
            Report::warning(Ingress::KIND, &self.desired.ingress, reason, &message)
                .send_in_background(&self.leader.cluster);
            self.last_warning = (message, unix_seconds());
        }
    }
}

async fn issuer_http_client(issuer: &IssuerSettings) -> Result<Http, Failure> {
    Http::trusting(Proxies::from_environment()?, Acme::new(&issuer.acme).ca_bundle()).await
}

/// Short sleeps notice a change of the wall clock.
pub async fn sleep_until(time: i64) {
    while unix_seconds() < time {
        tokio::time::sleep(Duration::from_secs((time - unix_seconds()).clamp(1, 60).unsigned_abs())).await;
    }
}

pub fn unix_seconds() -> i64 {
    clock::agreed().as_second()
}
