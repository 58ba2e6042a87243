//! Keeps the ConfigMaps and Secrets that a remaining workload needs, or would after its next rollback.
//!
//! What was needed before the apply counts too. A dry run knows nothing else, and must list what the real run deletes.

use std::collections::BTreeMap;

use api::Kind;
use api::needs::{Strength, Thing};
use api::skein_v1::{Dependent, describe_dependents};
use api::typed::{ConfigMap, Secret};

use super::plan::{Kept, Live, Plan};
use super::{ApplySet, related};
use crate::client::ClientError;
use crate::commands::kubernetes::discovery::Discovered;
use crate::commands::kubernetes::files::ParsedObject;
use crate::commands::{CommandError, needs};

const KINDS: [&Kind; 2] = [ConfigMap::KIND, Secret::KIND];

/// By the UID of what they need.
pub type Users = BTreeMap<String, Vec<Dependent>>;

impl ApplySet<'_> {
    /// Call it before anything is applied. After a failure, the plan meets the same obstacle and reports it.
    pub async fn note_users(&mut self, manifests: &[ParsedObject]) {
        self.earlier_users = self.read_users(manifests).await.unwrap_or_default();
    }

    async fn read_users(&self, manifests: &[ParsedObject]) -> Result<Users, CommandError> {
        let is_in_manifests = |live: &Live| {
            let mut objects = manifests.iter().flatten();
            objects.any(|object| {
                (object.kind, &*object.namespace, &*object.name)
                    == (live.kind, live.object.namespace(), live.object.name())
            })
        };

        let discovered = Discovered::fetch(self.client).await?;
        let mut users = Users::new();
        for list in
            self.lists(&self.parent.inventory, &discovered).iter().filter(|list| KINDS.contains(&list.kind))
        {
            for live in related::list(self.client, list.kind, &list.path)
                .await?
                .iter()
                .filter(|live| !is_in_manifests(live))
            {
                users.insert(live.object.uid().into(), self.present_users(live).await?);
            }
        }

        Ok(users)
    }

    async fn present_users(&self, live: &Live) -> Result<Vec<Dependent>, ClientError> {
        needs::users_of(self.client, live.kind, live.object.namespace(), live.object.name()).await
    }

    pub(super) async fn keep_needed(&self, plan: &mut Plan) -> Result<(), CommandError> {
        let pruned_uids: Vec<String> = plan.pruned.iter().map(|live| live.object.uid().into()).collect();

        for live in std::mem::take(&mut plan.pruned) {
            match self.remaining_users(&live, &pruned_uids).await? {
                Some(users) => plan.kept.push((live, Kept::InUse(users))),
                None => plan.pruned.push(live),
            }
        }

        Ok(())
    }

    /// A phrase.
    async fn remaining_users(
        &self,
        live: &Live,
        pruned_uids: &[String],
    ) -> Result<Option<String>, ClientError> {
        if !KINDS.contains(&live.kind) {
            return Ok(None);
        }

        let earlier_users = self.earlier_users.get(live.object.uid()).cloned().unwrap_or_default();
        for mut users in [self.present_users(live).await?, earlier_users] {
            users.retain(|user| {
                !pruned_uids.contains(&user.uid)
                    && (user.strength > Strength::Rollback || user.is_rollback_target)
            });
            if !users.is_empty() {
                return Ok(Some(describe_dependents(&users)));
            }
        }

        // After a dry run, the cluster does not know of these.
        let thing = Thing::object(live.kind, live.object.namespace(), live.object.name());
        let needs_it =
            |applied: &&Live| api::needs::of(&applied.object).iter().any(|need| need.thing == thing);
        Ok(self.applied.iter().find(needs_it).map(ToString::to_string))
    }
}
