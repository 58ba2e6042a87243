//! Keeps self-signed and CA-signed certificates current, and the status of Certificates and their issuers.
//! `ingress::signing` makes the decisions. Times are Unix seconds.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::certificates::issuer_kind;
use api::network::SETTINGS_NAMESPACE;
use api::typed::{AnyObject, Certificate, CertificateSpec, Ingress, Issuer, Secret};
use api::{Kind, Object, keys};
use ingress::acme::Failure;
use ingress::signing::{self, Credential, SPEC_DIGEST_ANNOTATION, Validity};
use raft_store::View;
use serde_json::{Value, json};

use super::certificate::{Leader, sleep_until, unix_seconds};
use super::secrets::{read_secret, secret_target, write_secret};
use crate::events::Report;
use crate::objects::guards::list_shared;
use crate::objects::ingress::is_taken_over;
use crate::objects::{Part, Target, WriteOptions};
use crate::store::shared_object;

const RETRY_S: i64 = 15;
/// A lasting problem is reported again before its event expires.
const REPORT_INTERVAL_S: i64 = 1800;
/// Limits a contest with another writer of the Secret.
const MIN_INTERVAL_S: i64 = 2;
const MAX_CHAIN_LENGTH: usize = 8;

/// The namespace and name of a Secret.
pub type SecretName = (String, String);

/// The inputs of a task, which is restarted when they change.
#[derive(Clone, PartialEq)]
pub struct Desired {
    /// The object that gets the events and the status, reduced to its identity and generation.
    kind: &'static Kind,
    subject: Object,
    /// A Certificate's spec, or `None` for an issuer.
    spec: Option<Value>,
    /// The CA's Secret, or `None` for a self-signed certificate.
    authority: Result<Option<SecretName>, String>,
}

impl Desired {
    fn new(
        kind: &'static Kind,
        object: &Object,
        spec: Option<Value>,
        authority: Result<Option<SecretName>, String>,
    ) -> Desired {
        let metadata = json!({
            "namespace": object.namespace(), "name": object.name(), "uid": object.uid(), "generation": object.generation(),
        });
        Desired { kind, subject: Object(json!({"metadata": metadata})), spec, authority }
    }

    /// The Secret that the task writes.
    pub fn written_secret(&self) -> Option<SecretName> {
        if self.authority.is_ok() { self.secret_name() } else { None }
    }

    fn secret_name(&self) -> Option<SecretName> {
        Some((
            self.subject.namespace().into(),
            CertificateSpec::new(self.spec.as_ref()?).secret_name().into(),
        ))
    }
}

/// `None` for an ACME issuer.
fn authority_of(issuer: &Object) -> Option<Option<SecretName>> {
    let spec = Issuer::of(issuer).spec();
    let namespace =
        Some(issuer.namespace()).filter(|namespace| !namespace.is_empty()).unwrap_or(SETTINGS_NAMESPACE);
    (!spec.acme().exists())
        .then(|| spec.ca().exists().then(|| (namespace.into(), spec.ca().secret_name().into())))
}

fn issuer_in(view: &View, kind: &Kind, namespace: &str, name: &str) -> Option<Arc<Object>> {
    view.get(keys::object(kind, namespace, name).as_bytes()).and_then(shared_object)
}

/// By the UID of the subject and the name of the Secret. Certificates precede Ingresses, and the oldest gets a Secret.
pub fn desired(ingresses: &[&Object], view: &View) -> BTreeMap<(String, String), Desired> {
    let list_unless_taken_over =
        |kind| if is_taken_over(kind, view) { Vec::new() } else { list_shared(view, kind, None) };
    let mut tasks = Vec::new();
    let mut owners = BTreeMap::<SecretName, usize>::new();

    // Issuers get a task for their status.
    for kind in super::ISSUERS {
        let issuers = list_unless_taken_over(kind).into_iter();
        tasks.extend(
            issuers.filter_map(|issuer| Some(Desired::new(kind, &issuer, None, Ok(authority_of(&issuer)?)))),
        );
    }

    // Certificates claim their Secrets, the oldest first.
    let mut certificates = list_unless_taken_over(Certificate::KIND);
    certificates.sort_by_key(|certificate| certificate.meta().creation_timestamp().timestamp());

    for certificate in certificates {
        let spec = Certificate::of(&certificate).spec();
        let kind = issuer_kind(spec.issuer_ref().kind());
        let name = spec.issuer_ref().name();
        let secret_id: SecretName = (certificate.namespace().into(), spec.secret_name().into());
        let authority = match (issuer_in(view, kind, certificate.namespace(), name), owners.get(&secret_id)) {
            _ if is_taken_over(kind, view) => Err(format!("cert-manager has taken over {}: complete its installation", kind.plural)),
            (_, Some(owner_index)) => Err(format!("it belongs to Certificate {}", tasks[*owner_index].subject.name())),
            (None, _) => Err(format!("{} {name} not found", kind.kind)),
            (Some(issuer), _) => authority_of(&issuer).ok_or_else(|| {
                "skein orders ACME certificates only for Ingresses: annotate the Ingress with the issuer, or install cert-manager".into()
            }),
        };

        if authority.is_ok() {
            owners.insert(secret_id, tasks.len());
        }

        tasks.push(Desired::new(Certificate::KIND, &certificate, Some(spec.json().clone()), authority));
    }

    // Ingresses get the remaining Secrets. Those that share one pool their hosts.
    for ingress in ingresses {
        let Some((kind, name)) = api::ingress::issuer(ingress).map(|(kind, name)| (issuer_kind(kind), name))
        else {
            continue;
        };

        let issuer = issuer_in(view, kind, ingress.namespace(), name).filter(|_| !is_taken_over(kind, view));
        let Some(authority) = issuer.and_then(|issuer| authority_of(&issuer)) else { continue };

        let tls_entries = Ingress::of(ingress).spec().tls();
        if tls_entries.is_empty()
            || tls_entries.clone().any(|tls| tls.hosts().is_empty() || tls.secret_name().is_empty())
        {
            let message = "spec.tls must specify hosts and a secretName".into();
            tasks.push(Desired::new(Ingress::KIND, ingress, Some(json!({})), Err(message)));
        }

        for tls in tls_entries.filter(|tls| !tls.hosts().is_empty() && !tls.secret_name().is_empty()) {
            let index = *owners.entry((ingress.namespace().into(), tls.secret_name().into())).or_insert_with(|| {
                let spec = json!({"secretName": tls.secret_name(), "issuerRef": {"kind": kind.kind, "name": name}, "usages": ["signing", "server auth"]});
                tasks.push(Desired::new(Ingress::KIND, ingress, Some(spec), Ok(authority.clone())));
                tasks.len() - 1
            });

            if let Desired { kind, spec: Some(spec), .. } = &mut tasks[index]
                && *kind == Ingress::KIND
            {
                for host in tls.hosts() {
                    CertificateSpec::edit_json(spec).dns_names().push(host);
                }
            }
        }
    }

    // A chain of signers that does not end is circular.
    let signer_index = |index: &usize| owners.get(tasks[*index].authority.as_ref().ok()?.as_ref()?).copied();
    let is_circular =
        |index: &usize| std::iter::successors(Some(*index), signer_index).nth(MAX_CHAIN_LENGTH).is_some();
    for index in owners.values().copied().filter(is_circular).collect::<Vec<_>>() {
        tasks[index].authority =
            Err("its chain of CAs is circular: start it with a selfSigned issuer".into());
    }

    tasks
        .into_iter()
        .map(|task| ((task.subject.uid().into(), task.secret_name().unwrap_or_default().1), task))
        .collect()
}

/// Runs until it is aborted.
pub async fn maintain(leader: Arc<Leader>, desired: Desired) {
    let mut changes = leader.cluster.store.subscribe();
    let secrets = desired.secret_name().into_iter().chain(desired.authority.clone().unwrap_or_default());
    changes.set_keys(secrets.map(|(namespace, name)| keys::object(Secret::KIND, &namespace, &name)));

    let mut last_warning = (String::new(), 0);
    let mut issued_at = 0;
    loop {
        drop(changes.view());
        let outcome =
            step(&leader, &desired, &mut issued_at).await.map_err(|error| match desired.secret_name() {
                Some((_, name)) => format!("Cannot issue a certificate for Secret {name:?}: {error}"),
                None => error.to_string(),
            });
        let is_published = write_status(&leader, &desired, &outcome).await.is_ok();

        if let Err(error) = &outcome
            && (last_warning.0 != *error || unix_seconds() >= last_warning.1 + REPORT_INTERVAL_S)
        {
            Report::warning(desired.kind, &desired.subject, "IssueFailed", error)
                .send_in_background(&leader.cluster);
            last_warning = (error.clone(), unix_seconds());
        }

        let next_step_at = match outcome {
            Ok((_, next_step_at)) if is_published => next_step_at,
            _ => unix_seconds() + RETRY_S,
        };
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = sleep_until(next_step_at) => {}
        }
    }
}

/// Issues the certificate if it is due. Returns its validity, and the time of the next step.
async fn step(
    leader: &Leader,
    desired: &Desired,
    issued_at: &mut i64,
) -> Result<(Option<Validity>, i64), Failure> {
    let (authority, expiry) = match desired.authority.clone()? {
        Some((namespace, name)) => {
            let ca_secret = read_secret(&leader.objects, secret_target(&namespace, &name)).await?;
            let ca_secret =
                ca_secret.ok_or_else(|| format!("the CA's Secret {name} is not in namespace {namespace}: create it, or its Certificate, there"))?;
            let (authority, expiry) = Credential::authority(&ca_secret, unix_seconds())
                .map_err(|error| format!("the CA's Secret {name}: {error}"))?;
            (Some(authority), expiry)
        }
        None => (None, i64::MAX),
    };

    let Some(spec) = desired.spec.as_ref().map(CertificateSpec::new) else { return Ok((None, expiry)) };
    let target = secret_target(desired.subject.namespace(), spec.secret_name());

    let old_secret = read_secret(&leader.objects, target).await?;
    let current = old_secret
        .as_ref()
        .and_then(|old_secret| signing::current_validity(spec, authority.as_ref(), old_secret));
    let is_due = current.is_none_or(|current| current.renews_at <= unix_seconds());
    let data = if is_due {
        sleep_until(*issued_at + MIN_INTERVAL_S).await;
        *issued_at = unix_seconds();
        signing::issue(spec, authority.as_ref(), old_secret.as_ref(), unix_seconds())?
    } else {
        json!({})
    };

    let written_secret = write_secret(&leader.objects, target, &data, false, |secret| {
        set_secret_metadata(secret, spec, desired)
    })
    .await?;
    let validity = signing::current_validity(spec, authority.as_ref(), &written_secret)
        .ok_or("the Secret was changed meanwhile")?;

    if is_due {
        let message = format!(
            "Secret {} has a new certificate; it will be renewed at {}",
            target.name,
            format_time(validity.renews_at)
        );
        Report::normal(desired.kind, &desired.subject, "Issued", &message).send(&leader.cluster).await;
    }

    Ok((Some(validity), validity.renews_at.min(expiry)))
}

/// With cert-manager's annotations, it keeps the certificate when it takes over.
fn set_secret_metadata(secret: &mut Object, spec: CertificateSpec<'_>, desired: &Desired) {
    for (key, value) in spec.secret_template().labels().iter() {
        secret.set_label(key, value);
    }

    for (key, value) in spec.secret_template().annotations().iter() {
        secret.set_annotation(key, value);
    }

    let name = if desired.kind == Certificate::KIND { desired.subject.name() } else { spec.secret_name() };
    secret.set_annotation("cert-manager.io/certificate-name", name);
    secret.set_annotation("cert-manager.io/issuer-name", spec.issuer_ref().name());
    secret.set_annotation("cert-manager.io/issuer-kind", issuer_kind(spec.issuer_ref().kind()).kind);
    secret.set_annotation(SPEC_DIGEST_ANNOTATION, &signing::spec_digest(spec));
}

fn format_time(seconds: i64) -> String {
    jiff::Timestamp::from_second(seconds).unwrap_or(jiff::Timestamp::MAX).to_string()
}

/// Writes the status of a Certificate or an issuer.
async fn write_status(
    leader: &Leader,
    desired: &Desired,
    outcome: &Result<(Option<Validity>, i64), String>,
) -> Result<(), Failure> {
    if desired.kind == Ingress::KIND {
        return Ok(());
    }

    let (state, reason, message) = match outcome {
        Ok((Some(_), _)) => ("True", "Ready", "The certificate is up to date"),
        Ok((None, _)) => ("True", "IsReady", "The issuer can sign certificates"),
        Err(error) => ("False", "Failed", error.as_str()),
    };

    let with_status = |old: &Object| {
        let unchanged_condition =
            AnyObject::of(old).status().conditions().find(|condition| condition.status().as_str() == state);
        let since = unchanged_condition.map_or_else(
            || format_time(unix_seconds()),
            |condition| condition.last_transition_time().as_str().into(),
        );
        let mut status = json!({"conditions": [{
            "type": "Ready", "status": state, "reason": reason, "message": message,
            "lastTransitionTime": since, "observedGeneration": desired.subject.generation(),
        }]});

        if let Ok((Some(Validity { not_before, not_after, renews_at }), _)) = outcome {
            for (field, at) in
                [("notBefore", not_before), ("notAfter", not_after), ("renewalTime", renews_at)]
            {
                status[field] = format_time(*at).into();
            }
        }

        let mut new = old.clone();
        AnyObject::edit(&mut new).status().set_json(status);
        Ok(new)
    };

    let target =
        Target { kind: desired.kind, namespace: desired.subject.namespace(), name: desired.subject.name() };
    let options = WriteOptions { part: Part::Status, ..WriteOptions::default() };

    Ok(leader.objects.change(target, options, with_status).await.map(drop)?)
}
