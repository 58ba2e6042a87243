//! Finds the users of a claim, and deletes a claim only if it has none.
//!
//! A plain deletion accepts a claim that is in use, and its data is lost when the last pod ends.

use std::sync::Arc;

use api::Object;
use api::containers::names;
use api::errors::ApiError;
use api::typed::{PersistentVolumeClaim, StatefulSet};
use raft_store::View;

use super::delete::DeleteOptions;
use super::{Objects, Target, network, references, state_conflict};

/// The pods and workloads that can use the claims of one namespace.
pub struct ClaimUsers(Vec<Arc<Object>>);

impl ClaimUsers {
    pub fn in_namespace(view: &View, namespace: &str) -> ClaimUsers {
        ClaimUsers(references::possible_users(view, Some(namespace)))
    }

    pub fn of<'a>(&'a self, claim: &'a str) -> impl Iterator<Item = &'a Arc<Object>> {
        self.0.iter().filter(move |user| {
            docker_compat::inspect::claims(&user.0).any(|name| name == claim)
                || is_claim_of_replica(user, claim)
        })
    }
}

/// Whether a StatefulSet wants a pod with this claim. That pod may not exist at the moment.
fn is_claim_of_replica(set: &Object, claim: &str) -> bool {
    if set.kind() != StatefulSet::KIND.kind {
        return false;
    }

    let spec = StatefulSet::of(set).spec();
    let first_ordinal = spec.ordinals().start();
    let ordinals = first_ordinal..first_ordinal + spec.replicas().unwrap_or(0);
    spec.volume_claim_templates().any(|template| {
        let prefix = format!("{}-{}-", template.metadata().name(), set.name());
        let ordinal = claim.strip_prefix(&prefix).and_then(|ordinal| ordinal.parse::<i64>().ok());
        ordinal.is_some_and(|ordinal| ordinals.contains(&ordinal))
    })
}

impl Objects {
    /// Fails with a conflict if the claim is in use or was recreated when the deletion commits. The pod with the UID
    /// `leaving_pod_uid` does not count as a user.
    pub async fn delete_unused_claim(
        &self,
        claim: &Object,
        leaving_pod_uid: Option<&str>,
    ) -> Result<(), ApiError> {
        let check_unused = |claim: &Object, view: &View| {
            let users = ClaimUsers::in_namespace(view, claim.namespace());
            let Some(user) = users.of(claim.name()).find(|user| Some(user.uid()) != leaving_pod_uid) else {
                return Ok(());
            };

            // Docker's clients look for the words "volume is in use".
            Err(state_conflict(format!(
                "cannot remove {}: volume is in use by {}: remove that before the volume",
                names::display_name(&claim.0),
                network::user_title(user)
            )))
        };

        let target = Target::of(PersistentVolumeClaim::KIND, claim);
        self.delete_if(target, &DeleteOptions::with_uid_of(claim), check_unused).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_stateful_set_uses_the_claims_of_its_current_replicas() {
        let spec = json!({"replicas": 2, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]});
        let set = Object(json!({"kind": "StatefulSet", "metadata": {"name": "db"}, "spec": spec}));

        let claims = ["data-db-0", "data-db-1", "data-db-2", "data-db-old-0", "wal-db-0"];
        assert_eq!(claims.map(|claim| is_claim_of_replica(&set, claim)), [true, true, false, false, false]);
    }
}
