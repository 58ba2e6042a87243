//! Claims on the addresses that users choose for their pods.
//!
//! A node claims an address in the store before it attaches the pod, so two running pods never have the same one.
//! All nodes route the address to the claim's node, and none allocates it to another pod. As in Docker, a container
//! that is stopped or not yet started does not keep another one from taking its address.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::store::{Attempts, Store, TransactError, TransactionBuilder, shared_object};
use api::containers::sandbox::{self, Sandbox};
use api::typed::Pod;
use api::{Object, containers, keys};
use raft_store::{Entry, NodeId, View};

/// The address follows. The value is `NODE UID KEY`, of the pod.
pub const CLAIMS_PREFIX: &str = "a/fixed-addresses/";
const RETRY_DELAY: Duration = Duration::from_secs(5);

struct Claim<'a> {
    address: Ipv4Addr,
    node: &'a str,
    uid: &'a str,
    pod_key: &'a str,
}

impl<'a> Claim<'a> {
    fn of(entry: &'a Entry) -> Option<Claim<'a>> {
        let address = str::from_utf8(entry.key()).ok()?.strip_prefix(CLAIMS_PREFIX)?.parse().ok()?;
        let mut words = str::from_utf8(entry.value()).ok()?.splitn(3, ' ');
        Some(Claim { address, node: words.next()?, uid: words.next()?, pod_key: words.next()? })
    }

    /// Its pod, if that still exists and asks for the address.
    fn pod(&self, view: &View) -> Option<Arc<Object>> {
        let pod = shared_object(view.get(self.pod_key.as_bytes())?).filter(|pod| pod.uid() == self.uid)?;
        let endpoints = Sandbox::of(&pod).ok()?.networks?;
        endpoints.iter().any(|endpoint| endpoint.address == Some(self.address)).then_some(pod)
    }
}

pub fn key(address: Ipv4Addr) -> String {
    format!("{CLAIMS_PREFIX}{address}")
}

/// The claimed addresses and their nodes.
pub fn claimed_addresses(view: &View) -> BTreeMap<Ipv4Addr, String> {
    let claims = view.prefix(CLAIMS_PREFIX.as_bytes(), None).filter_map(Claim::of);
    claims.map(|claim| (claim.address, claim.node.into())).collect()
}

/// Checks that no other running pod has claimed the address or was given it by its node.
pub fn check_free(view: &View, pod: &Object, address: Ipv4Addr) -> Result<(), String> {
    let claimant = view.get(key(address).as_bytes()).and_then(Claim::of).and_then(|claim| claim.pod(view));

    let prefix = keys::prefix(Pod::KIND, None);
    let address_text = address.to_string();
    let entries = view.prefix(prefix.as_bytes(), None);
    let candidates = entries
        .filter(|entry| str::from_utf8(entry.value()).is_ok_and(|document| document.contains(&address_text)));
    let holders =
        candidates.filter_map(shared_object).filter(|other| sandbox::addresses(other).contains(&address));

    let conflicting_pod = claimant
        .into_iter()
        .chain(holders)
        .find(|other| other.uid() != pod.uid() && !Pod::of(other).has_ended());
    let name = match &conflicting_pod {
        None => return Ok(()),
        Some(other) if other.namespace() == pod.namespace() => containers::names::display_name(&other.0),
        Some(_) => "a pod in another namespace",
    };

    Err(format!("address {address} is already in use by {name}: choose another with --ip"))
}

/// Claims an address for a pod on this node. Writes nothing if it has the claim already.
pub async fn claim(store: &Store, node: &str, pod: &Object, address: Ipv4Addr) -> Result<(), String> {
    let value = format!("{node} {} {}", pod.uid(), keys::object(Pod::KIND, pod.namespace(), pod.name()));
    let key = key(address);
    let mut view = store.view();
    let unavailable = |cause: &dyn std::fmt::Display| format!("cannot reserve address {address}: {cause}");

    let mut attempts = Attempts::default();
    while attempts.next().await.is_some() {
        if view.get(key.as_bytes()).is_some_and(|entry| entry.value() == value.as_bytes()) {
            return Ok(());
        }

        view = store.linearizable_view().await.ok_or_else(|| unavailable(&"the cluster has no leader"))?;
        check_free(&view, pod, address)?;

        let entry = view.get(key.as_bytes());
        let mut transaction = TransactionBuilder::new().expect_unchanged(&key, entry);
        if let Some(Claim { pod_key, .. }) = entry.and_then(Claim::of) {
            // Its pod may be starting again.
            transaction = transaction.expect_unchanged(pod_key, view.get(pod_key.as_bytes()));
        }

        match store.transact(transaction.put(&key, value.clone()).build(), None).await {
            Ok(revision) => view = store.view_at_least(revision).await.unwrap_or(view),
            Err(TransactError::CompareFailed { .. }) => {}
            Err(error) => return Err(unavailable(&error)),
        }
    }

    Err(unavailable(&"too many concurrent changes"))
}

/// On the leader, deletes the claims that their pods no longer need. Runs until the process ends.
pub async fn release_unused(store: Store, me: NodeId) {
    let mut changes = store.subscribe().prefix(CLAIMS_PREFIX);
    let mut leadership = store.leadership();
    loop {
        let view = changes.view();
        let is_leader = leadership.borrow_and_update().leader == Some(me);
        let entries: Vec<Entry> = if is_leader {
            view.prefix(CLAIMS_PREFIX.as_bytes(), None).cloned().collect()
        } else {
            Vec::new()
        };
        changes.set_keys(entries.iter().filter_map(Claim::of).map(|claim| claim.pod_key.into()));

        let mut has_failed = false;
        for entry in &entries {
            let Some(claim) = Claim::of(entry).filter(|claim| claim.pod(&view).is_none()) else { continue };
            let transaction = TransactionBuilder::new()
                .expect_unchanged(&key(claim.address), Some(entry))
                .expect_unchanged(claim.pod_key, view.get(claim.pod_key.as_bytes()))
                .delete(&key(claim.address));
            has_failed |= store.transact(transaction.build(), None).await.is_err();
        }

        drop(view);
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            changed = leadership.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY_DELAY), if has_failed => {}
        }
    }
}
