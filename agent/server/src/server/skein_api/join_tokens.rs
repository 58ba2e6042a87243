//! The API handler that lists the join tokens.

use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::{JOIN_TOKEN_PREFIX, TokenRecord};
use agent_cluster::store::read_json;
use agent_objects::objects::no_leader;
use api::skein_v1::JoinTokenInfo;
use jiff::Timestamp;
use raft_store::Entry;

use crate::server::http::{self, Reply};

/// The hex digits of a secret's hash that identify its token.
const ID_DIGITS: usize = 12;

pub async fn list(cluster: &Cluster) -> Reply {
    let view = cluster.store.linearizable_view().await.ok_or_else(no_leader)?;
    let entries = view.prefix(JOIN_TOKEN_PREFIX.as_bytes(), None);

    let mut tokens: Vec<JoinTokenInfo> = entries.filter_map(describe).collect();
    tokens.sort_by_key(|token| token.expires);

    http::reply(200, &tokens)
}

fn describe(entry: &Entry) -> Option<JoinTokenInfo> {
    let TokenRecord { expires, no_voter } = read_json(entry)?;
    let digits = entry.key().strip_prefix(JOIN_TOKEN_PREFIX.as_bytes())?.get(..ID_DIGITS)?;
    let id = String::from_utf8_lossy(digits).into_owned();

    Some(JoinTokenInfo { id, expires: Timestamp::from_second(expires).ok()?, no_voter })
}
