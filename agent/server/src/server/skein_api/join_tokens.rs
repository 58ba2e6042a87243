//! The API handlers that list and revoke join tokens.
//!
//! A revocation deletes the token's record and stores nothing, so it needs no cluster version. Only the leader admits a
//! node, and that commits only if the record still exists.

use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::{JOIN_TOKEN_PREFIX, TokenRecord};
use agent_cluster::store::{TransactionBuilder, read_json};
use agent_objects::objects::{no_leader, write_error};
use api::errors::ApiError;
use api::skein_v1::JoinTokenInfo;
use jiff::Timestamp;
use raft_store::Entry;

use crate::server::http::{self, Reply};

const DELETIONS_PER_TRANSACTION: usize = 100;

pub async fn list(cluster: &Cluster) -> Reply {
    let view = cluster.store.linearizable_view().await.ok_or_else(no_leader)?;
    let entries = view.prefix(JOIN_TOKEN_PREFIX.as_bytes(), None);

    let mut tokens: Vec<JoinTokenInfo> = entries.filter_map(describe).collect();
    tokens.sort_by_key(|token| token.expires);

    http::reply(200, &tokens)
}

pub async fn revoke(cluster: &Cluster, id: &str) -> Reply {
    if !JoinTokenInfo::is_id(id) {
        return Err(ApiError::BadRequest("invalid ID of a join token: see 'skein token ls'".into()));
    }

    delete_records(cluster, &format!("{JOIN_TOKEN_PREFIX}{id}")).await
}

pub async fn revoke_all(cluster: &Cluster) -> Reply {
    delete_records(cluster, JOIN_TOKEN_PREFIX).await
}

/// Responds with the revoked tokens. A node that is cut off fails, rather than miss a token that it has not seen.
async fn delete_records(cluster: &Cluster, prefix: &str) -> Reply {
    let view = cluster.store.linearizable_view().await.ok_or_else(no_leader)?;
    let entries: Vec<&Entry> = view.prefix(prefix.as_bytes(), None).collect();

    for batch in entries.chunks(DELETIONS_PER_TRANSACTION) {
        let mut plan = TransactionBuilder::new();
        for entry in batch {
            plan = plan.delete(&String::from_utf8_lossy(entry.key()));
        }

        cluster.store.transact(plan.build(), None).await.map_err(write_error)?;
    }

    let revoked: Vec<JoinTokenInfo> = entries.into_iter().filter_map(describe).collect();
    http::reply(200, &revoked)
}

fn describe(entry: &Entry) -> Option<JoinTokenInfo> {
    let TokenRecord { expires, no_voter } = read_json(entry)?;
    let digits = entry.key().strip_prefix(JOIN_TOKEN_PREFIX.as_bytes())?.get(..JoinTokenInfo::ID_DIGITS)?;
    let id = String::from_utf8_lossy(digits).into_owned();

    Some(JoinTokenInfo { id, expires: Timestamp::from_second(expires).ok()?, no_voter })
}
