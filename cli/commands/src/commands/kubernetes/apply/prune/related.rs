//! Reads the objects that show what the garbage collector would delete after a prune.
//!
//! Objects name their owners, not their dependents, so the search starts at what must be protected.

use std::collections::BTreeSet;

use api::Object;
use api::kinds::Kind;
use api::typed::PersistentVolumeClaim;

use super::plan::{DATA_KINDS, Live, Related, Rules};
use super::{find_kind, get_if_exists};
use crate::client::{Client, ClientError};
use crate::commands::CommandError;
use crate::commands::kubernetes::discovery::Discovered;
use crate::commands::kubernetes::resources;

pub async fn list(client: &Client, kind: &'static Kind, path: &str) -> Result<Vec<Live>, ClientError> {
    let list = Object(resources::list_if_served(client, path).await?);
    Ok(list.list("/items").iter().map(|item| Live { kind, object: Object(item.clone()) }).collect())
}

/// What [`Rules::plan`] needs. Fails if the user may not read some of it.
pub async fn fetch(
    client: &Client,
    discovered: &Discovered,
    rules: &Rules<'_>,
    obsolete: &[Live],
) -> Result<Related, CommandError> {
    if obsolete.is_empty() {
        return Ok(Related::new());
    }

    let failure = |error: ClientError| {
        CommandError::Failed(format!("cannot check what else would be deleted: {error}"))
    };
    let mut protected: Vec<Live> = rules.needed().cloned().collect();
    if !rules.prunes_data {
        protected.extend(data_within_reach(client, obsolete).await.map_err(failure)?);
    }

    with_owners(client, discovered, protected).await.map_err(failure)
}

/// The objects with data that these members could own.
async fn data_within_reach(client: &Client, obsolete: &[Live]) -> Result<Vec<Live>, ClientError> {
    let candidates: Vec<&Live> = obsolete.iter().filter(|member| !member.holds_data()).collect();
    if candidates.is_empty() {
        return Ok(Vec::new());
    }

    let are_namespaced = candidates.iter().all(|member| member.kind.namespaced);
    let mut data = Vec::new();
    for kind in DATA_KINDS {
        match list(client, kind, &kind.path(None)).await {
            Err(error) if are_namespaced && error.code() == Some(403) => {}
            objects => data.extend(objects?),
        }
    }

    if are_namespaced {
        // A reference from outside the owner's namespace is invalid in Kubernetes, but skein's collector follows it.
        let uids: BTreeSet<&str> = candidates.iter().map(|member| member.object.uid()).collect();
        data.retain(|live| live.owner_uids().any(|uid| uids.contains(uid)));

        let kind = PersistentVolumeClaim::KIND;
        let namespaces: BTreeSet<&str> = candidates.iter().map(|member| member.object.namespace()).collect();
        for namespace in namespaces {
            data.extend(list(client, kind, &kind.path(Some(namespace))).await?);
        }
    }

    Ok(data)
}

async fn with_owners(
    client: &Client,
    discovered: &Discovered,
    mut pending: Vec<Live>,
) -> Result<Related, ClientError> {
    let mut related = Related::new();
    let mut requested_paths = BTreeSet::new();
    while let Some(live) = pending.pop() {
        for owner in live.object.meta().owner_references() {
            let name = match owner.api_version().split_once('/') {
                Some((group, _)) => format!("{}.{group}", owner.kind()),
                None => owner.kind().to_string(),
            };
            let Some(kind) = find_kind(discovered, &name) else { continue };

            let path = resources::path(kind, live.object.namespace(), owner.name());
            let is_valid_owner = live.kind.namespaced || !kind.namespaced;
            if is_valid_owner && requested_paths.insert(path.clone()) {
                pending.extend(get_if_exists(client, &path).await?.map(|object| Live { kind, object }));
            }
        }

        related.insert(live.object.uid().into(), live);
    }

    Ok(related)
}
