//! Deletes a claim only if nothing needs it.
//!
//! A plain deletion accepts a claim that is in use, and its data is lost when the last pod ends.

use api::Object;
use api::containers::names;
use api::errors::ApiError;
use api::needs::Strength;
use api::typed::{ControllerRevision, PersistentVolumeClaim};
use raft_store::View;

use super::delete::DeleteOptions;
use super::users::{Graph, User};
use super::{Objects, Target, network, state_conflict};

/// Why a claim is deleted, which decides who keeps it.
#[derive(Debug, Clone, Copy)]
pub enum Deletion<'a> {
    /// A user has named it.
    ByName,
    /// It is pruned or cleaned up. The pod with this UID does not count.
    InBulk { leaving_pod_uid: Option<&'a str> },
}

impl Deletion<'_> {
    /// Scripts scale a workload down and then remove the claims of its former replicas.
    fn is_prevented_by(self, user: &User) -> bool {
        match self {
            Deletion::InBulk { leaving_pod_uid } => Some(user.object.uid()) != leaving_pod_uid,
            Deletion::ByName if user.names_it => user.object.kind() != ControllerRevision::KIND.kind,
            Deletion::ByName => user.strength >= Strength::Restart,
        }
    }
}

impl Objects {
    /// Fails with a conflict if the claim is in use or was recreated when the deletion commits.
    pub async fn delete_unused_claim(&self, claim: &Object, deletion: Deletion<'_>) -> Result<(), ApiError> {
        let check_unused = |claim: &Object, view: &View| {
            let graph = Graph::for_object(view, PersistentVolumeClaim::KIND, claim);
            let users = graph.users(PersistentVolumeClaim::KIND, claim);
            let Some(user) = users.into_iter().find(|user| deletion.is_prevented_by(user)) else {
                return Ok(());
            };

            // Docker's clients look for the words "volume is in use".
            Err(state_conflict(format!(
                "cannot remove {}: volume is in use by {}: remove that before the volume",
                names::display_name(&claim.0),
                network::user_title(&user.object)
            )))
        };

        let target = Target::of(PersistentVolumeClaim::KIND, claim);
        self.delete_if(target, &DeleteOptions::with_uid_of(claim), check_unused).await.map(drop)
    }
}
