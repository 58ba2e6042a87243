//! ACME certificates for Ingresses: the leader runs a task for each one, and every node answers challenges.

mod certificate;
mod secrets;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::ingress::{ACME_RETRY, ACME_SELF_CHECK};
use api::typed::{ClusterIssuer, Ingress, IngressTLS, Issuer};
use api::{Kind, Object, keys};
use ingress::Challenges;
use raft_store::View;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::Ingresses;
use crate::clock::spawn;
use crate::cluster::Cluster;
use crate::objects::Objects;
use crate::store::Store;
use certificate::{DesiredCertificate, IssuerSettings, Leader, PROOFS};

pub fn proofs(store: Store) -> Challenges {
    Box::new(move |token| {
        let (store, key) = (store.clone(), format!("{PROOFS}{token}"));
        Box::pin(async move { Some(store.linearizable().await?.get(key.as_bytes())?.value().to_vec()) })
    })
}

/// By namespace and name of the Secret. Several Ingresses may share one; the oldest selects the issuer.
fn desired_certificates(
    ingresses: &Ingresses,
    view: &View,
) -> BTreeMap<(String, String), DesiredCertificate> {
    let mut all = BTreeMap::new();
    let served = |one: &&Object| !Ingress::of(one).status().load_balancer().ingress().is_empty();
    for ingress in ingresses.ours().into_iter().filter(served) {
        let Some((kind, name)) = api::ingress::issuer(ingress) else { continue };
        let kind = if kind == Issuer::KIND.kind { Issuer::KIND } else { ClusterIssuer::KIND };
        if view.get(definition_key(kind).as_bytes()).is_some() {
            continue;
        }
        let issuer = issuer_settings(ingress, kind, name, view);
        let listed = Ingress::of(ingress).spec().tls();
        let absent = listed.is_empty().then_some(IngressTLS::new(&Value::Null));
        for tls in listed.chain(absent) {
            let identity =
                json!({"namespace": ingress.namespace(), "name": ingress.name(), "uid": ingress.uid()});
            let new = DesiredCertificate {
                ingress: Object(json!({"metadata": identity})),
                secret: tls.secret_name().into(),
                names: BTreeSet::new(),
                issuer: issuer.clone(),
                retry: String::new(),
            };
            let desired = all.entry((ingress.namespace().into(), new.secret.clone())).or_insert(new);
            desired.names.extend(tls.hosts().map(String::from));
            desired.retry += ingress.annotation(ACME_RETRY).unwrap_or("");
        }
    }
    all
}

/// Once this definition exists, cert-manager handles the issuers of this kind.
fn definition_key(kind: &Kind) -> String {
    api::definitions::key(kind.group, kind.plural)
}

fn issuer_settings(ingress: &Object, kind: &Kind, name: &str, view: &View) -> Result<IssuerSettings, String> {
    let entry = view.get(keys::object(kind, ingress.namespace(), name).as_bytes());
    let issuer = entry.and_then(|entry| Object::from_slice(entry.value()).ok());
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

/// A certificate's task, which stops when this is dropped.
struct Task(DesiredCertificate, JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.1.abort();
    }
}

/// Runs until the process ends, and is active while this node is the leader.
pub async fn run(cluster: Arc<Cluster>, objects: Objects) {
    let (mut leadership, mut ingresses) = (cluster.store.leadership(), Ingresses::new());
    while let Ok(Some(epoch)) = leadership.wait_for(|now| now.epoch.is_some()).await.map(|now| now.epoch) {
        let issuers = [Issuer::KIND, ClusterIssuer::KIND];
        let changes = cluster.store.subscribe().kinds(&Ingresses::KINDS).kinds(&issuers);
        let mut changes = issuers.iter().fold(changes, |changes, kind| changes.key(definition_key(kind)));
        let leader = Arc::new(Leader::new(cluster.clone(), objects.clone(), epoch));
        let mut tasks: BTreeMap<(String, String), Task> = BTreeMap::new();
        loop {
            let view = changes.view();
            ingresses.follow(&view);
            let desired = desired_certificates(&ingresses, &view);
            drop(view);
            tasks.retain(|key, task| desired.get(key) == Some(&task.0));
            for (key, desired) in desired {
                let start = || Task(desired.clone(), spawn(certificate::maintain(leader.clone(), desired)));
                tasks.entry(key).or_insert_with(start);
            }
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                _ = leadership.wait_for(|now| now.epoch != Some(epoch)) => break,
            }
        }
    }
}
