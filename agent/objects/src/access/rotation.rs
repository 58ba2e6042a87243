//! On the leader: advances a key rotation (`agent_cluster::keyring::rotation`), and revokes what the old keys have signed.

use std::collections::BTreeSet;

use agent_cluster::identity::roster::{JOIN_TOKEN_PREFIX, MEMBER_PREFIX, read_members};
use agent_cluster::keyring::data_keys::KeyAccess;
use agent_cluster::keyring::rotation::phases::{Progress, Task};
use agent_cluster::keyring::rotation::{self, REPORT_PREFIX, ROTATION_KEY, RotationError};
use agent_cluster::keyring::trust::Trust;
use agent_cluster::keyring::{OpenError, Ring, reencryption};
use agent_cluster::store::{self, Store, TransactError, TransactionBuilder};
use agent_cores::timing;
use api::service_accounts::ROOT_CA;
use api::skein_v1::LEGACY_CREDENTIALS;
use api::typed::{ConfigMap, Namespace, Node};
use control::health::Health;
use raft_store::{Epoch, NodeId, View};
use tokio::sync::watch;
use tracing::warn;

use super::credentials;

/// The number of keys that one transaction deletes.
const REVOCATION_BATCH: usize = 1_000;

/// The members that have not confirmed the current keys.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Unconfirmed {
    /// The rotation waits for these.
    pub live: Vec<String>,
    /// These are down, or do not follow the cluster state.
    pub absent: Vec<String>,
}

impl Unconfirmed {
    /// `unreachable` decides only about the members that have no Node object.
    pub fn of(view: &View, trust: &Trust, unreachable: &BTreeSet<NodeId>) -> Unconfirmed {
        let mut unconfirmed = Unconfirmed::default();

        for member in read_members(view) {
            if rotation::has_confirmed(view, &member.name, trust) {
                continue;
            }

            // Deleting a Node object does not hide a live node, which creates it again.
            let is_live = match store::get(view, Node::KIND, "", &member.name) {
                Some(node) => Health::of(&node) == Health::Healthy,
                None => !unreachable.contains(&member.node_id()),
            };

            if is_live {
                unconfirmed.live.push(member.name);
            } else {
                unconfirmed.absent.push(member.name);
            }
        }

        unconfirmed
    }
}

/// The namespaces whose pods have not been given the accepted CAs. A terminating one is no longer updated.
pub fn unpublished_namespaces(view: &View, trust: &Trust) -> Vec<String> {
    let data = serde_json::json!({"ca.crt": trust.roots()});
    let is_outdated = |namespace: &str| {
        let map = store::get(view, ConfigMap::KIND, namespace, ROOT_CA);
        map.is_some_and(|map| *ConfigMap::of(&map).data().json() != data)
    };

    let namespaces = store::list(view, Namespace::KIND, None);
    let outdated =
        namespaces.iter().filter(|namespace| !namespace.is_deleting() && is_outdated(namespace.name()));
    outdated.map(|namespace| namespace.name().into()).collect()
}

/// Runs while this node is the leader. `unreachable` has the members that the voters' probes do not reach.
pub async fn lead(keyring: &KeyAccess, epoch: Epoch, mut unreachable: watch::Receiver<BTreeSet<NodeId>>) {
    let store = &keyring.cluster.store;
    let is_advancing = |view: &View| rotation::read(view).is_some_and(|(current, _)| current.is_advancing());
    let mut requests = store.subscribe().key(ROTATION_KEY);

    while requests.wait_for(is_advancing).await.is_ok() {
        let subscription = store.subscribe().kinds(&[Node::KIND, Namespace::KIND, ConfigMap::KIND]);
        let mut changes = subscription.key(ROTATION_KEY).prefix(REPORT_PREFIX).prefix(MEMBER_PREFIX);

        while is_advancing(&store.view()) {
            let unreachable_nodes = unreachable.borrow_and_update().clone();
            if let Err(error) = advance(keyring, epoch, changes.view(), &unreachable_nodes).await {
                warn!(%error, "cannot advance the key rotation; will retry");
                tokio::time::sleep(timing::REQUEST_DEADLINE.get()).await;
                continue;
            }

            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                Ok(()) = unreachable.changed() => {}
            }

            // Limits how often a constantly changing state is checked.
            tokio::time::sleep(timing::RETRY_PAUSE).await;
        }
    }
}

/// Begins the next phase if it is due.
async fn advance(
    keyring: &KeyAccess,
    epoch: Epoch,
    view: View,
    unreachable: &BTreeSet<NodeId>,
) -> Result<(), RotationError> {
    let store = &keyring.cluster.store;
    let Some((current, began_at)) = rotation::read(&view) else { return Ok(()) };

    let trust = Trust::current(&keyring.cluster, &view);
    let progress = Progress {
        began_at,
        have_nodes_confirmed: Unconfirmed::of(&view, &trust, unreachable).live.is_empty(),
        are_roots_published: unpublished_namespaces(&view, &trust).is_empty(),
    };
    let Some(transition) = current.advance(progress) else { return Ok(()) };

    for task in &transition.tasks {
        match *task {
            Task::Reencrypt => {
                let ring = Ring::from_view(&view).ok_or(OpenError::Absent)?;
                let keys = keyring.open(&ring)?.only_data_keys();
                reencryption::run(store, epoch, &keys).await?;
            }
            Task::Revoke { credentials_until, join_tokens_until } => {
                let newest_view = store.linearizable_view().await.ok_or(TransactError::NoLeader)?;
                let keys = revoked_keys(&newest_view, credentials_until, join_tokens_until);
                revoke(store, epoch, &keys).await?;
            }
        }
    }

    rotation::commit(keyring, epoch, &view, &transition, None).await
}

/// The keys of the credentials and join tokens that were created up to these revisions.
fn revoked_keys(view: &View, credentials_until: u64, join_tokens_until: u64) -> Vec<String> {
    let mut keys = Vec::new();

    for (prefix, until) in [(credentials::PREFIX, credentials_until), (JOIN_TOKEN_PREFIX, join_tokens_until)]
    {
        let entries = view.prefix(prefix.as_bytes(), None).filter(|entry| entry.create_revision().0 <= until);
        keys.extend(entries.map(|entry| String::from_utf8_lossy(entry.key()).into_owned()));
    }

    // Deleting this marker would accept the legacy credentials again.
    keys.retain(|key| *key != credentials::key(LEGACY_CREDENTIALS));
    keys
}

async fn revoke(store: &Store, epoch: Epoch, keys: &[String]) -> Result<(), TransactError> {
    // Only the first CA has signed any. Without their revocation, a later CA's key would make an administrator.
    credentials::revoke(store, LEGACY_CREDENTIALS).await?;

    for batch in keys.chunks(REVOCATION_BATCH) {
        let plan = batch.iter().fold(TransactionBuilder::new(), |plan, key| plan.delete(key));
        store.transact(plan.build(), Some(epoch)).await?;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use api::keys;
    use raft_store::Op;
    use serde_json::{Value, json};

    use super::*;
    use agent_cluster::identity::roster;
    use agent_cluster::testing::{Bed, view};

    fn entry(key: String, value: Value) -> (String, Vec<u8>) {
        (key, value.to_string().into())
    }

    #[test]
    fn only_live_nodes_are_waited_for() {
        let trust = Trust { serial: 2, ..Trust::initial("ca") };
        let mut entries = Vec::new();

        for (id, name, ready, serial) in [
            (1, "confirmed", Some("True"), 2),
            (2, "dead", Some("Unknown"), 1),
            (3, "deleted", None, 1),
            (4, "deleted-and-dead", None, 1),
            (5, "slow", Some("True"), 1),
        ] {
            let member = json!({"name": name, "id": id, "key": "", "address": "10.0.0.1:7443", "api_port": 1, "block": 0});
            entries.push(entry(roster::key(name), member));
            entries.push(entry(rotation::report_key(name), json!(serial)));

            if let Some(ready) = ready {
                let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
                let node = json!({"kind": "Node", "metadata": {"name": name}, "status": status});
                entries.push(entry(keys::object(Node::KIND, "", name), node));
            }
        }

        let unconfirmed = Unconfirmed::of(&view(&entries), &trust, &[NodeId(4), NodeId(5)].into());
        assert_eq!(unconfirmed.live, ["deleted", "slow"]);
        assert_eq!(unconfirmed.absent, ["dead", "deleted-and-dead"]);
    }

    #[test]
    fn a_terminating_namespace_is_not_waited_for() {
        let mut entries = Vec::new();

        for (name, ca, deletion) in [
            ("current", "new", None),
            ("outdated", "old", None),
            ("ending", "old", Some("2026-01-01T00:00:00Z")),
        ] {
            let mut namespace = json!({"kind": "Namespace", "metadata": {"name": name}});
            if let Some(deletion) = deletion {
                namespace["metadata"]["deletionTimestamp"] = json!(deletion);
            }

            let map = json!({"kind": "ConfigMap", "metadata": {"name": ROOT_CA}, "data": {"ca.crt": ca}});
            entries.push(entry(keys::object(Namespace::KIND, "", name), namespace));
            entries.push(entry(keys::object(ConfigMap::KIND, name, ROOT_CA), map));
        }

        assert_eq!(unpublished_namespaces(&view(&entries), &Trust::initial("new")), ["outdated"]);
    }

    #[test]
    fn revocation_goes_by_creation_and_keeps_the_legacy_marker() {
        let put = |keys: &[&str]| {
            keys.iter().map(|key| Op::Put { key: (*key).into(), value: "{}".into() }).collect()
        };
        let mut bed = Bed::new(&[]);
        bed.write(put(&["u/legacy", "u/old", "t/old"]));

        let switched_at = bed.view().revision().0;
        bed.write(put(&["u/old", "u/new", "t/new"]));

        assert_eq!(revoked_keys(&bed.view(), switched_at, switched_at), ["u/old", "t/old"]);
        assert_eq!(revoked_keys(&bed.view(), u64::MAX, u64::MAX), ["u/new", "u/old", "t/new", "t/old"]);
    }
}
