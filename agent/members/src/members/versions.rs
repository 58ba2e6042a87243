//! The cluster version: checks that a joining node supports it, and raises it once every node supports a
//! newer one ([`raft_store::version`]).
//!
//! The version is never lowered, and nothing is assumed about a node that has not reported its versions.

use agent_cluster::identity::roster::{MEMBER_PREFIX, Member, read_members};
use agent_cluster::store::{PrefixChanges, Store};
use agent_cores::timing;
use api::skein_v1::VersionStatus;
use raft_store::version::raise;
use raft_store::{Command, Epoch, Outcome, Supported, Version, View};
use tracing::{info, warn};

/// Raises the version whenever possible. Runs while this node is the leader.
pub async fn run(store: &Store, epoch: Epoch) {
    let mut views = store.objects();
    let mut prefix_changes = PrefixChanges::watching([MEMBER_PREFIX]);
    let mut is_due = true;
    loop {
        let view = views.borrow_and_update().clone();
        is_due |= prefix_changes.poll_changed(&view);

        if is_due {
            is_due = !try_raise(store, epoch, &view).await;
        }
        drop(view);

        // A failed attempt is retried even if nothing changes.
        let changed = views.changed();
        let has_store_stopped = if is_due {
            matches!(tokio::time::timeout(timing::REQUEST_DEADLINE.get(), changed).await, Ok(Err(_)))
        } else {
            changed.await.is_err()
        };
        if has_store_stopped {
            return;
        }
    }
}

/// Raises the version if possible. Returns whether nothing is left to do.
async fn try_raise(store: &Store, epoch: Epoch, view: &View) -> bool {
    let Some(version) = raise(view.version(), read_members(view).iter().map(Member::version_range)) else {
        return true;
    };

    match store.propose_locally(Command::SetVersion { version, epoch }).await {
        Some(Outcome::Applied { .. }) => {
            info!(%version, "raised the cluster version: every node supports it");
            true
        }
        outcome => {
            warn!(%version, ?outcome, "cannot raise the cluster version yet");
            false
        }
    }
}

/// Why a binary with these supported versions cannot join this cluster. `None` if it can.
pub fn incompatibility(cluster: Version, binary: Supported) -> Option<String> {
    let Supported { oldest, newest } = binary;
    let advice = if binary.contains(cluster) {
        return None;
    } else if newest < cluster {
        "too old: upgrade skein on this machine, then join again"
    } else {
        "too new: upgrade skein on all nodes first, or join with the version that they run"
    };

    Some(format!(
        "the cluster is at version {cluster}, and the binary on this machine supports {oldest} to {newest}: it is {advice}"
    ))
}

/// For `cluster status`.
pub fn status(view: &View) -> VersionStatus {
    let mut members = read_members(view);
    members.retain(|member| member.version_range().newest <= view.version());

    let lagging_members: Vec<String> = members.into_iter().map(|member| member.name).collect();
    let ours = Supported::OURS;

    // If this binary supports a newer version, the members that do not are holding the cluster back.
    let is_held_back = ours.newest > view.version();
    VersionStatus {
        cluster: view.version().0,
        oldest: ours.oldest.0,
        newest: ours.newest.0,
        waits_for: if is_held_back { lagging_members } else { Vec::new() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incompatible_binary_gets_upgrade_advice() {
        let binary = |oldest, newest| Supported { oldest: Version(oldest), newest: Version(newest) };
        assert_eq!(incompatibility(Version(2), binary(1, 2)), None);
        assert!(
            incompatibility(Version(2), binary(1, 1))
                .is_some_and(|why| why.contains("upgrade skein on this machine"))
        );
        assert!(
            incompatibility(Version(2), binary(3, 4)).is_some_and(|why| why.contains("on all nodes first"))
        );
    }
}
