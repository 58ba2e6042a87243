//! Ends the metric series of a custom resource when its definition is deleted.

use std::collections::BTreeSet;

use agent_cluster::metrics::METRICS;
use agent_cluster::store::Store;
use api::keys;
use api::typed::CustomResourceDefinition;
use raft_store::View;

/// Runs until the store stops.
pub async fn run(store: Store) {
    let mut changes = store.subscribe().kinds(&[CustomResourceDefinition::KIND]);
    let mut known = plurals(&changes.view());

    while changes.changed().await.is_ok() {
        let current = plurals(&changes.view());
        for plural in known.difference(&current) {
            METRICS.forget_resource(plural);
        }

        known = current;
    }
}

/// A definition's name is `PLURAL.GROUP`, so none has to be decoded.
fn plurals(view: &View) -> BTreeSet<String> {
    let prefix = keys::prefix(CustomResourceDefinition::KIND, None);
    let names = view
        .prefix(prefix.as_bytes(), None)
        .filter_map(|entry| str::from_utf8(&entry.key()[prefix.len()..]).ok());

    names.filter_map(|name| name.split_once('.')).map(|(plural, _)| plural.into()).collect()
}
