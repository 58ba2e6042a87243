//! Certificates from issuers: the leader runs a task for each one, and every node answers ACME challenges.

mod certificate;
mod secrets;
mod signed;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::ingress::{ACME_RETRY, ACME_SELF_CHECK};
use api::typed::{Certificate, ClusterIssuer, Ingress, IngressTLS, Issuer};
use api::{Kind, Object, keys};
use ingress::Challenges;
use raft_store::View;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::Ingresses;
use crate::clock::spawn;
use crate::cluster::Cluster;
use crate::objects::Objects;
use crate::objects::ingress::is_taken_over;
use crate::store::{Store, read_unversioned};
use certificate::{CHALLENGE_PREFIX, DesiredCertificate, IssuerSettings, Leader};

const ISSUERS: [&Kind; 2] = [Issuer::KIND, ClusterIssuer::KIND];

pub fn challenge_lookup(store: Store) -> Challenges {
    Box::new(move |token| {
        let store = store.clone();
        let key = format!("{CHALLENGE_PREFIX}{token}");
        Box::pin(async move { Some(store.linearizable_view().await?.get(key.as_bytes())?.value().to_vec()) })
    })
}

/// By namespace and name of the Secret. Several Ingresses may share one; the oldest selects the issuer.
fn desired_certificates(
    ingresses: &Ingresses,
    view: &View,
) -> BTreeMap<(String, String), DesiredCertificate> {
    let mut certificates = BTreeMap::new();
    let has_address = |object: &&Object| !Ingress::of(object).status().load_balancer().ingress().is_empty();
    for ingress in ingresses.all_served().into_iter().filter(has_address) {
        let Some((kind, name)) = api::ingress::issuer(ingress) else { continue };
        let kind = api::certificates::issuer_kind(kind);
        let issuer = issuer_settings(ingress, kind, name, view);
        if is_taken_over(kind, view) || issuer.as_ref().is_ok_and(|issuer| issuer.acme.is_null()) {
            continue;
        }

        let tls_entries = Ingress::of(ingress).spec().tls();
        // Without `spec.tls`, an empty entry makes the task report what is missing.
        let empty_entry = tls_entries.is_empty().then_some(IngressTLS::new(&Value::Null));
        for tls in tls_entries.chain(empty_entry) {
            let identity =
                json!({"namespace": ingress.namespace(), "name": ingress.name(), "uid": ingress.uid()});
            let new_certificate = DesiredCertificate {
                ingress: Object(json!({"metadata": identity})),
                secret: tls.secret_name().into(),
                names: BTreeSet::new(),
                issuer: issuer.clone(),
                retry: String::new(),
            };

            let desired = certificates
                .entry((ingress.namespace().into(), new_certificate.secret.clone()))
                .or_insert(new_certificate);
            desired.names.extend(tls.hosts().map(String::from));
            desired.retry += ingress.annotation(ACME_RETRY).unwrap_or("");
        }
    }

    certificates
}

fn issuer_settings(ingress: &Object, kind: &Kind, name: &str, view: &View) -> Result<IssuerSettings, String> {
    let entry = view.get(keys::object(kind, ingress.namespace(), name).as_bytes());
    let issuer = entry.and_then(read_unversioned);
    let issuer = issuer.ok_or_else(|| format!("{} {name} not found", kind.kind))?;
    let flag = |object: &Object| {
        api::ingress::flag(object, ACME_SELF_CHECK)
            .map_err(|cause| format!("{} of {}: {}", cause.field, object.name(), cause.message))
    };

    Ok(IssuerSettings {
        acme: Issuer::of(&issuer).spec().acme().json().clone(),
        namespace: if kind.namespaced { ingress.namespace() } else { "kube-system" }.into(),
        has_self_check: flag(ingress)?.or(flag(&issuer)?).unwrap_or(true),
    })
}

/// A task with its inputs. It stops when this is dropped.
struct Task<T> {
    inputs: T,
    handle: JoinHandle<()>,
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

/// Stops and starts tasks until they have the desired inputs.
fn reconcile_tasks<K: Ord, T: Clone + PartialEq>(
    tasks: &mut BTreeMap<K, Task<T>>,
    desired: BTreeMap<K, T>,
    start: impl Fn(T) -> JoinHandle<()>,
) {
    tasks.retain(|key, task| desired.get(key) == Some(&task.inputs));
    for (key, desired) in desired {
        tasks.entry(key).or_insert_with(|| Task { inputs: desired.clone(), handle: start(desired) });
    }
}

/// Runs until the process ends, and is active while this node is the leader.
pub async fn run(cluster: Arc<Cluster>, objects: Objects) {
    let mut leadership = cluster.store.leadership();
    let mut ingresses = Ingresses::matching(|object| api::ingress::issuer(object).is_some());
    while let Ok(Some(epoch)) =
        leadership.wait_for(|current| current.epoch.is_some()).await.map(|current| current.epoch)
    {
        let kinds = [ISSUERS[0], ISSUERS[1], Certificate::KIND];
        let mut changes = cluster.store.subscribe().kinds(&Ingresses::KINDS).kinds(&kinds);
        changes.set_keys(kinds.map(|kind| api::definitions::key(kind.group, kind.plural)));

        let leader = Arc::new(Leader::new(cluster.clone(), objects.clone(), epoch));
        let mut acme_tasks = BTreeMap::new();
        let mut signing_tasks = BTreeMap::new();
        loop {
            let view = changes.view();
            ingresses.follow(&view);

            let mut acme_certificates = desired_certificates(&ingresses, &view);
            let signed_certificates = signed::desired(&ingresses.all_served(), &view);
            drop(view);

            for secret in signed_certificates.values().filter_map(signed::Desired::written_secret) {
                acme_certificates.remove(&secret);
            }

            reconcile_tasks(&mut acme_tasks, acme_certificates, |desired| {
                spawn(certificate::maintain(leader.clone(), desired))
            });
            reconcile_tasks(&mut signing_tasks, signed_certificates, |desired| {
                spawn(signed::maintain(leader.clone(), desired))
            });

            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                _ = leadership.wait_for(|current| current.epoch != Some(epoch)) => break,
            }
        }
    }
}
