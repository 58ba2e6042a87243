//! Keeps one ACME certificate current: waits until it is due, checks the challenges, orders it and reports
//! the result. `ingress::acme` decides the times, which are Unix seconds.
//!
//! A Secret that covers the host names is left alone until it is due for renewal, whoever created it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::events::{Report, Subject};
use agent_cluster::store::{list_shared, read_json};
use agent_objects::objects::Target;
use api::certificates::{renew_before_s, solvers};
use api::ingress::{ACME_RETRY, ACME_SELF_CHECK};
use api::typed::{Acme, CertificateSpec, DnsSolver, Ingress, IngressClass, Secret};
use api::{Object, keys};
use control::ingress_hosts::{GatewayObjects, Host, Hosts};
use http_client::{BufferedClient, Proxies};
use ingress::acme::dns::{NoAuthority, PROPAGATION_TIMEOUT};
use ingress::acme::{
    self, Account, Certificate, Failure, History, OrderRequest, Proofs, RenewalInfo, SelfCheckError, Session,
};
use ingress::signing::{self, SigningRequest, Validity};
use raft_store::{Revision, View};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use super::account::{self, Stored};
use super::dns::{Challenges, Placements};
use super::leader::{CHALLENGE_PREFIX, Leader, sleep_until, unix_seconds};
use super::reports::{REPORT_INTERVAL_S, Reports};
use super::requests::{CertificateDetails, NOTHING_REQUESTED};
use super::secrets::{apply_template, read_secret, secret_target, write_acme, write_secret};
use super::status::{self, State, format_time};

/// Prefix of each certificate's [`History`]; the namespace and name of its Secret follow.
const HISTORY_PREFIX: &str = "acme-history/";
/// An order with DNS-01 also gets the time for its records to propagate.
const ORDER_TIMEOUT: Duration = Duration::from_secs(240);
/// The delay after a failure that did not involve the CA.
const RETRY_S: i64 = 15;

/// The inputs of a certificate's task, which is restarted when they change.
#[derive(Clone, PartialEq)]
pub struct DesiredCertificate {
    pub owner: Subject,
    pub secret: String,
    pub names: BTreeSet<String>,
    pub issuer: Result<IssuerSettings, String>,
    /// The value of [`ACME_RETRY`].
    pub retry: String,
    pub certificate: Option<CertificateDetails>,
}

impl DesiredCertificate {
    /// Empty unless the owner is a Certificate.
    fn spec(&self) -> CertificateSpec<'_> {
        CertificateSpec::new(self.certificate.as_ref().map_or(&Value::Null, |certificate| &certificate.spec))
    }

    /// The store keys of the Secrets that hold the credentials of the solvers and the account.
    fn credential_keys(&self) -> BTreeSet<String> {
        let Ok(IssuerSettings { dns_solvers: Ok(selected), namespace, acme, .. }) = &self.issuer else {
            return BTreeSet::new();
        };

        let references = selected.values().filter_map(|solver| solvers::credentials(DnsSolver::new(solver)));
        let names =
            references.map(|reference| reference.name()).chain(account::provided_secrets(Acme::new(acme)));
        names.map(|name| keys::object(Secret::KIND, namespace, name)).collect()
    }
}

#[derive(Clone, PartialEq)]
pub struct IssuerSettings {
    pub acme: Value,
    /// The namespace of the Secrets with the account and the solvers' credentials.
    pub namespace: String,
    pub has_self_check: bool,
    /// The `dns01` solver of each name that does not use HTTP-01, or why a name has no solver.
    pub dns_solvers: Result<BTreeMap<String, Value>, String>,
    pub resolvers: Vec<SocketAddr>,
}

/// The inputs of one attempt.
struct Attempt<'a> {
    issuer: &'a IssuerSettings,
    secret: Option<&'a Object>,
    current: Option<&'a Certificate>,
    challenges: Challenges<'a>,
}

struct Task<'a> {
    leader: &'a Leader,
    desired: &'a DesiredCertificate,
    secret_target: Target<'a>,
    /// The CA's renewal information, with the identifier of its certificate.
    renewal: (String, RenewalInfo),
    self_check_failing_since: Option<i64>,
    reports: Reports<'a>,
    /// Whether the Secret has been read. Until then, nothing is known for the status.
    has_read_secret: bool,
    /// The Secret's certificate, if it is the desired one.
    current: Option<Certificate>,
}

/// Runs until it is aborted.
pub async fn maintain(leader: Arc<Leader>, desired: DesiredCertificate) {
    let mut task = Task {
        leader: &leader,
        desired: &desired,
        secret_target: secret_target(&desired.owner.namespace, &desired.secret),
        renewal: Default::default(),
        self_check_failing_since: None,
        reports: Reports::new(&leader.cluster, &desired.owner, &desired.secret),
        has_read_secret: false,
        current: None,
    };

    let mut changes = leader.cluster.store.subscribe();
    changes.set_keys(desired.credential_keys().into_iter().chain([task.secret_key()]));

    loop {
        drop(changes.view());
        let mut next_step_at = task.step().await.unwrap_or_else(|error| {
            task.reports.order_failed(&error.to_string());
            unix_seconds() + RETRY_S
        });

        if task.write_status().await.is_err() {
            next_step_at = next_step_at.min(unix_seconds() + RETRY_S);
        }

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
            return Err(NOTHING_REQUESTED.into());
        }

        let issuer = desired.issuer.as_ref().map_err(String::clone)?;
        let revision = self.secret_revision();
        let secret = read_secret(&leader.objects, self.secret_target).await?;
        let current = self.adopt(issuer, secret.as_ref()).await?;
        if let Some(current) = &current
            && let Some(next_step_at) = self.next_renewal_check(issuer, current).await
        {
            self.reports.up_to_date();
            return Ok(next_step_at);
        }

        let dns_solvers = issuer.dns_solvers.as_ref().map_err(String::clone)?;
        let http_names: Vec<&str> = desired
            .names
            .iter()
            .filter(|name| !dns_solvers.contains_key(*name))
            .map(String::as_str)
            .collect();
        if desired.certificate.is_some() {
            check_host_ownership(&leader.cluster.store.view(), &desired.owner.namespace, &http_names)?;
        }

        let mut history = self.history(issuer);
        if unix_seconds() < history.next_order_at() {
            self.report_back_off(&history)?;
            return Ok(history.next_order_at().min(unix_seconds() + REPORT_INTERVAL_S));
        }

        // An earlier leader may have died during an order that took longer than the back-off.
        if history.has_failed() && self.reports.failure().is_none() {
            self.reports.order_failed(&format!("{}. Retrying now", history.reason));
        }

        if issuer.has_self_check
            && let Err(error) = leader.self_check(&http_names).await?
            && let next_step_at = self.self_check_failed(&error)
            && !history.may_order_unchecked(current.as_ref(), unix_seconds())
        {
            return Ok(next_step_at);
        }

        self.self_check_failing_since = None;

        // An order takes a while. If this fails, the write after the step makes up for it.
        _ = self.write_status().await;

        let challenges = Challenges {
            owner: &desired.owner,
            solvers: dns_solvers,
            namespace: &issuer.namespace,
            resolvers: &issuer.resolvers,
            has_self_check: issuer.has_self_check,
        };
        let attempt = Attempt { issuer, secret: secret.as_ref(), current: current.as_ref(), challenges };
        self.attempt(&attempt, revision, &mut history).await?;

        // The history now has the outcome, which the next step reports.
        Ok(unix_seconds())
    }

    /// The Secret's certificate, if it is the desired one. The Secret then also gets a Certificate's template.
    async fn adopt(
        &mut self,
        issuer: &IssuerSettings,
        secret: Option<&Object>,
    ) -> Result<Option<Certificate>, Failure> {
        let spec = self.desired.spec();
        let server = Acme::new(&issuer.acme).server();

        self.has_read_secret = true;
        self.current = secret
            .filter(|secret| signing::has_requested_key(spec, secret))
            .and_then(|secret| Certificate::from_secret(secret, &self.desired.names, server));

        if self.current.is_some() && spec.secret_template().exists() {
            let set_metadata = |secret: &mut Object| apply_template(secret, spec);
            write_secret(&self.leader.objects, self.secret_target, &json!({}), false, set_metadata).await?;
        }

        Ok(self.current.clone())
    }

    /// A Certificate's `renewBefore` can only bring the renewal forward.
    fn renews_at(&self, current: &Certificate) -> i64 {
        let (id, info) = &self.renewal;
        let window = if current.id.as_ref() == Some(id) { info.window.as_ref() } else { None };
        let due = current.renews_at(window);

        let spec = self.desired.spec();
        let margin_s = renew_before_s(spec, current.lifetime());
        let is_requested = !spec.renew_before().is_empty() || spec.renew_before_percentage() != 0;
        if is_requested && margin_s < current.lifetime() {
            due.min(current.not_after - margin_s)
        } else {
            due
        }
    }

    /// Does nothing unless the owner is a Certificate.
    async fn write_status(&self) -> Result<(), Failure> {
        let Some(certificate) = &self.desired.certificate else { return Ok(()) };
        if !self.has_read_secret {
            return Ok(());
        }

        let valid_certificate = self.current.as_ref().filter(|current| unix_seconds() < current.not_after);
        let validity = valid_certificate.map(|current| Validity {
            not_before: current.not_before,
            not_after: current.not_after,
            renews_at: self.renews_at(current),
        });
        let state = match (validity, self.reports.failure()) {
            (Some(validity), None) => State::Issued(validity),
            (Some(validity), Some(failure)) => State::RenewalFailed(validity, failure.into()),
            (None, None) => State::Ordering,
            (None, Some(failure)) => State::Failed(failure.into()),
        };

        status::write(&self.leader.objects, &self.desired.owner, certificate.generation, &state).await
    }

    /// The time of the next step, unless the certificate is due.
    async fn next_renewal_check(&mut self, issuer: &IssuerSettings, current: &Certificate) -> Option<i64> {
        let Some(id) = &current.id else {
            return Some(self.renews_at(current)).filter(|due| unix_seconds() < *due);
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
                self.reports.warn("RenewalRequested", &message);
            }

            self.renewal.1 =
                RenewalInfo { window: new_info.window.or(self.renewal.1.window.take()), ..new_info };
        }

        let due = self.renews_at(current);
        (unix_seconds() < due).then_some(due.min(self.renewal.1.refresh_at))
    }

    /// Makes one attempt, and records its outcome in the history. `revision` is that of the Secret.
    async fn attempt(
        &self,
        attempt: &Attempt<'_>,
        revision: Option<Revision>,
        history: &mut History,
    ) -> Result<(), Failure> {
        let Attempt { issuer, current, .. } = *attempt;
        let placements = match self.placements(attempt).await {
            Ok(placements) => placements,
            Err(error) => {
                history.record_setup_failure(unix_seconds());
                history.record_failure(error.to_string(), None, unix_seconds());
                return self.save(history, current).await;
            }
        };

        // If the Secret changed during the wait, the next step looks at it again.
        let _order_guard = self.leader.order_lock.lock().await;
        if self.secret_revision() != revision {
            return Ok(());
        }

        // Certificates are rate-limited, so none is ordered unless it can be stored.
        self.store(issuer, &json!({"tls.crt": "AA==", "tls.key": "AA=="}), true).await?;

        let session = Session::new(issuer_http_client(issuer).await?);
        let outcome = match account::open(&self.leader.objects, issuer, &session, Stored::Use).await {
            Ok(account) => {
                history.record_order_start(current, unix_seconds());
                self.save(history, current).await?;

                let order = self.order_or_register(attempt, &account, &session, &placements);
                let outcome = timeout(order_timeout(&placements), order).await;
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

    /// The CA may see more than this node does: if it has found the records of the certificate that is being renewed,
    /// or if this node's queries are intercepted.
    async fn placements(&self, attempt: &Attempt<'_>) -> Result<Placements, Failure> {
        let may_skip_check = |error: &Failure| attempt.current.is_some() || error.is::<NoAuthority>();
        let error = match attempt.challenges.prepare(self.leader).await {
            Err(error) if attempt.challenges.has_self_check && may_skip_check(&error) => error,
            outcome => return outcome,
        };

        let unchecked = Challenges { has_self_check: false, ..attempt.challenges };
        let placements = unchecked.prepare(self.leader).await?;

        let message =
            format!("Ordering for Secret {} without checking its TXT records: {error}", self.desired.secret);
        self.reports.warn("SelfCheckSkipped", &message);
        Ok(placements)
    }

    async fn store(&self, issuer: &IssuerSettings, data: &Value, dry_run: bool) -> Result<(), Failure> {
        let server = Acme::new(&issuer.acme).server();
        let spec = self.desired.spec();
        Ok(write_acme(&self.leader.objects, self.secret_target, server, spec, data, dry_run).await?)
    }

    /// Orders once more with a new account if the CA has lost this one.
    async fn order_or_register(
        &self,
        attempt: &Attempt<'_>,
        account: &Account,
        session: &Session,
        placements: &Placements,
    ) -> Result<Certificate, Failure> {
        let outcome = self.order(attempt, account, placements).await;
        if !outcome.as_ref().is_err_and(acme::is_unknown_account) {
            return outcome;
        }

        let account = account::open(&self.leader.objects, attempt.issuer, session, Stored::Replace).await?;
        self.reports.warn(
            "AccountReplaced",
            "The CA no longer knew the issuer's account, so it was registered again",
        );
        self.order(attempt, &account, placements).await
    }

    /// Earlier releases ignored the profile, so one that the CA lacks must not stop renewals.
    fn profile<'a>(&self, issuer: &'a IssuerSettings, account: &Account) -> Option<&'a str> {
        match Acme::new(&issuer.acme).profile() {
            "" => None,
            profile if account.offers_profile(profile) => Some(profile),
            profile => {
                let message = format!(
                    "The CA does not offer the profile {profile:?}, so its default applies: correct the issuer"
                );
                self.reports.warn("ProfileIgnored", &message);
                None
            }
        }
    }

    async fn order(
        &self,
        attempt: &Attempt<'_>,
        account: &Account,
        placements: &Placements,
    ) -> Result<Certificate, Failure> {
        let names = &self.desired.names;
        let signing_request = SigningRequest::new(names, self.desired.spec(), attempt.secret)?;
        let request = OrderRequest {
            names,
            dns_names: placements.keys().cloned().collect(),
            replaces: attempt.current.and_then(|current| current.id.as_deref()),
            profile: self.profile(attempt.issuer, account),
            signing_request: &signing_request.der,
        };

        let chain = account.order(&request, |proofs| self.publish(attempt, placements, proofs)).await?;
        let data = signing_request.secret_data(&chain);

        let server = Acme::new(&attempt.issuer.acme).server();
        let certificate = Certificate::from_secret(&Object(json!({"data": data})), names, server);
        let certificate = certificate.filter(|certificate| unix_seconds() < certificate.renews_at(None)).ok_or(
            "the new certificate is for other names or is already due for renewal: check this node's clock",
        )?;
        self.store(attempt.issuer, &data, false).await?;

        let message = format!(
            "Secret {} has a new certificate; it will be renewed at {}, or when the CA suggests",
            self.secret_target.name,
            format_time(self.renews_at(&certificate))
        );

        Report::normal_about(&self.desired.owner, "Issued", &message).send(&self.leader.cluster).await;
        Ok(certificate)
    }

    async fn publish(
        &self,
        attempt: &Attempt<'_>,
        placements: &Placements,
        proofs: Proofs,
    ) -> Result<(), Failure> {
        for (token, response) in proofs.http {
            self.leader
                .put(&format!("{CHALLENGE_PREFIX}{token}"), response, order_timeout(placements))
                .await?;
        }

        if proofs.dns.is_empty() {
            return Ok(());
        }

        attempt.challenges.publish(self.leader, placements, proofs.dns).await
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

        // Corrected credentials end the back-off, as other new settings do.
        let mut settings = vec![json!(issuer.acme), json!(issuer.has_self_check), json!(self.desired.retry)];
        settings.extend(issuer.resolvers.iter().map(|address| json!(address)));
        for key in self.desired.credential_keys() {
            settings.push(json!(view.get(key.as_bytes()).map(|entry| entry.mod_revision().0)));
        }

        stored_history.unwrap_or_default().continued(subject, digest(settings.into()), unix_seconds())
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

        self.reports.order_failed(&format!("{}. Retrying at {time}{advice}", history.reason));
        Ok(())
    }

    /// Reports the failure, and returns the time of the next check.
    fn self_check_failed(&mut self, error: &SelfCheckError) -> i64 {
        self.reports.self_check_failed(&format!(
            "{error}. If the CA can reach the name but the nodes cannot, annotate the {} or its issuer with \
             {ACME_SELF_CHECK}=false",
            self.desired.owner.kind
        ));

        unix_seconds()
            + acme::self_check_delay_s(
                unix_seconds() - *self.self_check_failing_since.get_or_insert(unix_seconds()),
            )
    }
}

fn order_timeout(placements: &Placements) -> Duration {
    if placements.is_empty() { ORDER_TIMEOUT } else { ORDER_TIMEOUT + PROPAGATION_TIMEOUT }
}

/// HTTP-01 proves every host that the proxy serves, so a Certificate must not ask for that of another namespace.
fn check_host_ownership(view: &View, namespace: &str, names: &[&str]) -> Result<(), Failure> {
    let ingresses = list_shared(view, Ingress::KIND, None);
    let classes = list_shared(view, IngressClass::KIND, None);
    let ingresses: Vec<&Object> = ingresses.iter().map(Arc::as_ref).collect();
    let classes: Vec<&Object> = classes.iter().map(Arc::as_ref).collect();

    let gateways = GatewayObjects::read(view);

    let hosts = names.iter().copied().map(Host::of_ingress).collect();
    let claimant = Object(json!({"metadata": {"namespace": namespace}}));
    let conflicts = Hosts::new(&ingresses, &classes, &gateways).conflicts(&claimant, hosts);

    match conflicts.first() {
        Some(conflict) => Err(format!(
            "host {} is used in another namespace: create the Certificate there, or use a dns01 solver",
            conflict.host
        )
        .into()),
        None => Ok(()),
    }
}

async fn issuer_http_client(issuer: &IssuerSettings) -> Result<BufferedClient, Failure> {
    acme::client_trusting(Proxies::from_environment()?, Acme::new(&issuer.acme).ca_bundle()).await
}
