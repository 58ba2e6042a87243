//! This node's part in a key rotation: it applies the accepted CAs to its listeners, saves them, and confirms each
//! phase once [`super::renewal`] has obtained a certificate that fits it.
//!
//! In a cluster that has never rotated its keys, it does nothing.

use std::sync::Arc;

use agent_cluster::clock::blocking;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::credential::Credential;
use agent_cluster::identity::pki::PkiError;
use agent_cluster::identity::{self, IdentityError};
use agent_cluster::keyring::trust::Trust;
use agent_cluster::keyring::{KEYRING_KEY, rotation};
use agent_cluster::store::{TransactError, TransactionBuilder};
use agent_cores::timing;
use raft_store::View;
use tracing::{info, warn};

#[derive(Debug, thiserror::Error)]
enum FollowError {
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error(transparent)]
    Save(#[from] IdentityError),
    #[error(transparent)]
    Confirm(#[from] TransactError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Runs until the store stops.
pub async fn run(cluster: Arc<Cluster>, credential: Credential) {
    let mut changes = cluster.store.subscribe().key(KEYRING_KEY);
    if changes.wait_for(|view| Trust::stored(view).is_some()).await.is_err() {
        return;
    }

    // A store that replays its log passes through CAs that have been dropped since. The saved ones are newer.
    while cluster.store.linearizable_view().await.is_none() {
        tokio::time::sleep(timing::SESSION_PAUSE).await;
    }

    let mut renewals = credential.watch();
    let mut saved_roots = cluster.identity.ca_certificate.clone();
    loop {
        renewals.mark_unchanged();
        let result = follow(&cluster, &credential, changes.view(), &mut saved_roots).await;
        if let Err(error) = &result {
            warn!(%error, "cannot follow the key rotation; will retry");
        }

        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            _ = renewals.changed() => {}
            () = tokio::time::sleep(timing::REQUEST_DEADLINE.get()), if result.is_err() => {}
        }
    }
}

async fn follow(
    cluster: &Cluster,
    credential: &Credential,
    view: View,
    saved_roots: &mut String,
) -> Result<(), FollowError> {
    let trust = Trust::current(cluster, &view);
    let roots = trust.roots();

    // The listeners come first, so that a full disk cannot keep a dropped CA in use.
    credential.set_roots(&roots)?;
    if *saved_roots != roots {
        let path = cluster.config.data.join("member").join("ca.crt");
        let text = roots.clone();
        blocking(move || identity::write_durably(&path, text.as_bytes())).await??;
        *saved_roots = roots;
    }

    if trust.is_current_chain(&credential.certificate())
        && !rotation::has_confirmed(&view, cluster.name(), &trust)
    {
        let plan =
            TransactionBuilder::new().put(&rotation::report_key(cluster.name()), trust.serial.to_string());
        let revision = cluster.store.transact(plan.build(), None).await?;
        let _ = cluster.store.view_at_least(revision).await;
        info!(serial = trust.serial, "this node uses the cluster's current keys");
    }

    Ok(())
}
