//! Ensures that only one node starts a new cluster epoch, because two would create two clusters.
//!
//! That node first claims the recovery on every survivor. Each survivor saves the claim, so that it outlasts
//! a restart, and reports it when asked. Only an operator can declare the claiming node lost.

use std::fs;
use std::path::{Path, PathBuf};

use agent_cluster::identity;
pub use api::skein_v1::recovery::Claimant;
use parking_lot::Mutex;
use tracing::warn;

use super::epoch_number;

/// The named node already holds the claim.
#[derive(Debug, thiserror::Error)]
#[error("{0} is about to start the new cluster epoch")]
pub struct AlreadyClaimed(String);

/// The claim that this node has accepted.
pub struct RecoveryClaim {
    path: PathBuf,
    claimant: Mutex<Option<Claimant>>,
}

impl RecoveryClaim {
    /// Loads the claim that an earlier run of the agent saved. This node's own claim is dropped: it has
    /// restarted, so its attempt is over.
    pub fn load(data: &Path, name: &str, epoch: u64) -> RecoveryClaim {
        let path = data.join("member").join("awaited.json");
        let claimant = fs::read(&path).ok().and_then(|text| serde_json::from_slice::<Claimant>(&text).ok());
        let is_pending =
            |claimant: &Claimant| claimant.name != name && epoch_number(claimant.epoch) > epoch_number(epoch);
        RecoveryClaim { path, claimant: Mutex::new(claimant.filter(is_pending)) }
    }

    pub fn claimant(&self) -> Option<Claimant> {
        self.claimant.lock().clone()
    }

    /// Accepts the claim of `next`, unless there is already one for an epoch that `instead_of` does not supersede.
    pub fn accept(&self, next: &Claimant, instead_of: &[u64]) -> Result<(), AlreadyClaimed> {
        let mut claimant = self.claimant.lock();
        if let Some(current) = claimant.as_ref().filter(|current| !instead_of.contains(&current.epoch)) {
            return Err(AlreadyClaimed(current.name.clone()));
        }

        // A full disk must not block the recovery. The claim then lasts only until the agent restarts.
        if let Err(error) = identity::write_durably(&self.path, &serde_json::to_vec(next).unwrap_or_default())
        {
            warn!(%error, awaited = %next.name, "cannot record which node is to start the new cluster epoch");
        }

        *claimant = Some(next.clone());
        Ok(())
    }

    /// Drops the claim, because the attempt failed or there is a leader.
    pub fn release(&self) {
        let mut claimant = self.claimant.lock();
        if claimant.take().is_some() {
            // A leftover file is at worst overly cautious: its node would have to be declared lost.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// This node's own claim, while the other nodes are asked to accept it. Released on drop unless it is kept.
pub struct ClaimGuard<'a>(Option<&'a RecoveryClaim>);

impl<'a> ClaimGuard<'a> {
    pub fn take(
        claim: &'a RecoveryClaim,
        claimant: &Claimant,
        instead_of: &[u64],
    ) -> Result<ClaimGuard<'a>, AlreadyClaimed> {
        claim.accept(claimant, instead_of)?;
        Ok(ClaimGuard(Some(claim)))
    }

    /// Keeps the claim as the epoch starts. No other node may start one until this node runs again.
    pub fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for ClaimGuard<'_> {
    fn drop(&mut self) {
        if let Some(claim) = self.0 {
            claim.release();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_claim_is_accepted_and_it_survives_a_restart() {
        let data = std::env::temp_dir().join(format!("skein-turn-{}", std::process::id()));
        fs::create_dir_all(data.join("member")).unwrap();

        let load = |name: &str, epoch: u64| RecoveryClaim::load(&data, name, epoch);
        let claimant = |name: &str, epoch: u64| Claimant { name: name.into(), epoch: epoch << 32 };
        let claim = load("c", 0);
        claim.accept(&claimant("a", 1), &[]).unwrap();
        assert!(matches!(claim.accept(&claimant("b", 1), &[]), Err(AlreadyClaimed(name)) if name == "a"));

        let claim = load("c", 0);
        assert_eq!(claim.claimant(), Some(claimant("a", 1)));

        claim.accept(&claimant("b", 1), &[1 << 32]).unwrap();
        assert_eq!(load("b", 0).claimant(), None, "the claimant has restarted, so its attempt is over");
        assert_eq!(load("c", 1 << 32).claimant(), None, "the claimed epoch has started");

        claim.release();
        assert_eq!(load("c", 0).claimant(), None);

        fs::remove_dir_all(&data).unwrap();
    }
}
