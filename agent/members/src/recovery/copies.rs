//! Refuses a copy of a running node's disk before it acts as that node, so that the original can continue.
//!
//! Each start of the agent appends a random ID to the disk's [`Starts`]. This sequence makes the refusal safe:
//!
//! 1. Start S records itself, and only then opens the mesh and the store, starts a pod or attaches a volume.
//! 2. The disk is copied, so the copy's history ends with S. The original continues in S, or in later starts.
//! 3. The copy boots. Before step 1, it sends S to the node's listed address, on a connection that no member takes
//!    for the node's (`mesh::original`).
//! 4. The agent there proves that it has the node's key, and finds S in its own history. So its disk continues the
//!    copy's, and no agent has run on the copy since they parted: that would have appended an ID which the original
//!    lacks. Every vote, acknowledgement and write to a volume under this identity is the original's.
//! 5. The copy records the refusal and exits. It does not ask again, or it would slip in while the original restarts.
//!
//! To Raft, the copy was never switched on. Neither a quorum nor a timeout is part of the proof.
//!
//! Without the proof the agent starts, and [`duplicate_members`] stops both machines if two are running. That
//! is so if nobody responds at the address, if the copy has the address itself, if it has started before, and if S is
//! no longer in the history. A copy that includes the memory continues S without step 3, so a machine that has itself
//! run the last start never asks, and neither does one whose store was found to have lost what it acknowledged.

use std::fs;
use std::path::{Path, PathBuf};

use agent_cluster::cluster::Cluster;
use agent_cluster::config::Config;
use agent_cluster::events::Report;
use agent_cluster::identity::stores::Stores;
use agent_cluster::identity::{self, Identity};
use agent_cluster::mesh::original;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::{clock, store};
use agent_cores::timing;
use api::typed::Node;
use raft_store::{FileDisk, FileDiskError, NodeId};
use serde::{Deserialize, Serialize};
use tracing::{debug, warn};

use super::rebuild;
use crate::members::{address, duplicate_members};

/// A copy that is older by this many starts is not recognized.
const MAX_STARTS: usize = 256;
/// Why the store of a refused copy is not trusted, should the copy replace its original.
const OUTDATED_STORE: &str = "the store is a copy that was made while the node continued on another machine";

/// The latest starts of the agent on this disk, including those before it was copied.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Starts {
    /// The boot number of the last one.
    boot: u64,
    /// Oldest first.
    ids: Vec<u64>,
}

impl Starts {
    /// Records this start. Call it after [`identity::next_boot`], and before acting as the node.
    pub fn record(config: &Config, boot: u64) -> Starts {
        let id = clock::random_u64();
        let starts = Starts::read(&config.data).followed_by(boot, id);

        // After a failure, the boot number shows that the history is incomplete.
        if let Err(error) = starts.write(config, id) {
            warn!(%error, "cannot record this start: if a copy of this disk is started, both machines will stop");
        }

        starts
    }

    fn read(data: &Path) -> Starts {
        let bytes = fs::read(history_path(data)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    fn write(&self, config: &Config, id: u64) -> Result<(), Box<dyn std::error::Error>> {
        identity::write_runtime_file(&own_start_path(config), id.to_string().as_bytes())?;
        Ok(identity::write_durably(&history_path(&config.data), &serde_json::to_vec(self)?)?)
    }

    fn followed_by(mut self, boot: u64, id: u64) -> Starts {
        self.ids.push(id);
        self.ids.drain(..self.ids.len().saturating_sub(MAX_STARTS));

        Starts { boot, ids: self.ids }
    }

    /// The start with which another machine can prove this disk a copy. `None` if a later one is not recorded, as by
    /// an earlier release, or if this machine has run it since it booted.
    fn evidence(&self, last_boot: u64, own_start: Option<u64>) -> Option<u64> {
        self.ids.last().copied().filter(|id| self.boot == last_boot && own_start != Some(*id))
    }

    /// Whether this history continues that of a disk whose last start has this ID.
    fn continues(&self, last_start: u64) -> bool {
        self.ids.contains(&last_start)
    }
}

fn history_path(data: &Path) -> PathBuf {
    data.join("member").join(identity::STARTS_FILE)
}

/// Holds the ID of this machine's last start, until it reboots.
fn own_start_path(config: &Config) -> PathBuf {
    config.run.join("start")
}

/// Fails with the advice for the operator if this disk is proven to be a copy. The agent must not start then.
pub async fn check(config: &Config, identity: &Identity) -> Result<(), String> {
    let Some(last_start) = evidence(config, identity) else { return Ok(()) };
    let request = Request::CheckCopy { last_start, place: duplicate_members::location([&identity.member]) };

    let response = original::request(identity, &request);
    let original = match tokio::time::timeout(timing::COPY_CHECK_TIMEOUT.get(), response).await {
        Ok(Ok(Response::DuplicateIdentity(location))) => location,
        outcome => {
            debug!(?outcome, "no other machine has proven this disk to be a copy");
            return Ok(());
        }
    };

    let advice =
        refusal_message(&identity.member.name, &original, &duplicate_members::marker_path(&config.data));
    rebuild::mark_untrusted(&Stores::in_data_dir(&config.data), OUTDATED_STORE);
    duplicate_members::record_on_disk(&config.data, &advice);

    Err(advice)
}

fn evidence(config: &Config, identity: &Identity) -> Option<u64> {
    // The request would not leave this machine. This is the case at an ordinary boot, which thus never waits.
    if address::local_addresses().contains(&identity.member.address.ip()) {
        return None;
    }

    let own_start = fs::read_to_string(own_start_path(config)).ok().and_then(|text| text.parse().ok());
    let last_start = Starts::read(&config.data).evidence(identity::last_boot(&config.data), own_start)?;

    let stores = Stores::in_data_dir(&config.data);
    let has_lost_data = rebuild::marked_untrusted(&stores).is_some_and(|why| why != OUTDATED_STORE);
    // A directory that is shared with the running agent is no copy, and must not be marked as one.
    let log = stores.log_dir();
    let is_shared = log.is_dir() && matches!(FileDisk::open(&log), Err(FileDiskError::InUse { .. }));

    (!has_lost_data && !is_shared).then_some(last_start)
}

fn refusal_message(name: &str, original: &str, marker: &Path) -> String {
    format!(
        "this machine's disk is an outdated copy of node {name}, which is running on {original} and needs no \
         repair. To use this machine as another node, run 'skein node reset' here and join under a new name. To \
         let it replace {name}, with the older data in its volumes, power off the other machine permanently and \
         delete {}",
        marker.display()
    )
}

/// Handles the request of a starting agent on another machine.
pub fn handle_check(
    cluster: &Cluster,
    starts: &Starts,
    from: NodeId,
    last_start: u64,
    copy: &str,
) -> Response {
    if from != cluster.me() || !starts.continues(last_start) {
        return Response::Done;
    }

    let name = cluster.name();
    let message = format!(
        "an outdated copy of the disk of {name} was started on {copy}, and was refused before it acted as the \
         node; {name} needs no repair. Switch the copy off, or run 'skein node reset' on it"
    );
    warn!("{message}");

    if let Some(node) = store::get(&cluster.store.view(), Node::KIND, "", name) {
        Report::warning(Node::KIND, &node, "CopyRefused", &message).send_in_background(cluster);
    }

    Response::DuplicateIdentity(duplicate_members::location([&cluster.identity.member]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn started(starts: &Starts, id: u64) -> Starts {
        starts.clone().followed_by(starts.boot + 1, id)
    }

    fn is_refused(starting: &Starts, running: &Starts) -> bool {
        starting.evidence(starting.boot, None).is_some_and(|id| running.continues(id))
    }

    #[test]
    fn copy_of_the_running_start_or_an_earlier_one_is_refused() {
        let copy = started(&started(&Starts::default(), 10), 11);

        assert!(is_refused(&copy, &copy));
        assert!(is_refused(&copy, &started(&started(&copy, 12), 13)));
    }

    #[test]
    fn disks_that_have_both_been_started_prove_nothing() {
        let common = started(&Starts::default(), 10);
        let copy = started(&common, 20);

        for original in [common.clone(), started(&common, 11), started(&started(&common, 11), 12)] {
            assert!(!is_refused(&copy, &original), "the copy may have voted: {original:?}");
        }
        assert!(!is_refused(&started(&common, 11), &copy), "nor can the copy refuse the original");
    }

    #[test]
    fn disk_that_may_have_acted_since_its_last_record_has_no_evidence() {
        let starts = started(&Starts::default(), 10);

        assert_eq!(starts.evidence(1, Some(9)), Some(10));
        assert_eq!(starts.evidence(2, None), None, "a start was not recorded");
        assert_eq!(starts.evidence(1, Some(10)), None, "the memory may have been copied too");
        assert_eq!(Starts::default().evidence(0, None), None);
    }

    #[test]
    fn oldest_starts_are_forgotten() {
        let starts = (0..=MAX_STARTS as u64).fold(Starts::default(), |starts, id| started(&starts, id));

        assert_eq!(starts.ids.len(), MAX_STARTS);
        assert!(!starts.continues(0) && starts.continues(1));
    }
}
