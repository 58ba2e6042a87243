//! Adds and removes nodes: checks the token and name, and manages the key, address block and Node object.
//!
//! A request is answered only after the change is committed.

use std::collections::BTreeSet;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::identity::pki::{self, Token};
use agent_cluster::identity::roster;
use agent_cluster::identity::roster::{JOIN_TOKEN_PREFIX, Member, TokenRecord, read_members};
use agent_cluster::keyring::data_keys::KeyAccess;
use agent_cluster::keyring::rotation::{self, ROTATION_KEY};
use agent_cluster::keyring::signing::{self, SignError};
use agent_cluster::keyring::trust::Trust;
use agent_cluster::mesh::wire::{JoinRequest, JoinResponse, NO_VOTER_PREFIX, WITNESS_PREFIX};
use agent_cluster::store::{self, Attempts, Store, TransactError, TransactionBuilder, read_object};
use agent_cores::timing;
use api::network::ClusterNetwork;
use api::prefix::Ipv4Net;
use api::skein_v1::obstacles::{Absence, ObstacleKind, Operation, QuorumCheck};
use api::typed::Node;
use api::{Object, duration, keys};
use raft_store::{NodeId, Transaction, View};
use serde_json::json;

use crate::members::node_settings::{self, NodeSettings};
use control::health::{Health, nodes_with_health};
use control::obstacles::Voters;

/// The tolerated clock skew between the node that creates a token and the one that checks it.
const TOKEN_CLOCK_SKEW_S: i64 = 86_400;

/// A join was rejected or failed.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(
        "the join token is unknown, has expired, was revoked, or was invalidated when a node was removed: create a new one with 'skein token create' on a cluster node"
    )]
    Token,
    #[error(
        "no node can join while the cluster replaces compromised keys: wait until 'skein cluster rotate --status' shows that it is complete, and create a new token"
    )]
    ReplacingKeys,
    #[error(
        "the name \"{0}\" is taken by another node: choose another with --name. If that node is gone or has lost its disk, remove it ('skein node rm {0}') and create a new token"
    )]
    Name(String),
    #[error(
        "the address {0} is taken by node \"{1}\": choose another with --address, or remove that node and create a new token"
    )]
    Address(std::net::SocketAddr, String),
    #[error(
        "an earlier join already registered this machine as \"{0}\": join with --name {0}, or run 'skein node rm {0}' and create a new token"
    )]
    KnownAs(String),
    #[error(
        "an earlier join already registered this machine without --no-voter: run 'skein node rm {0}' and create a new token"
    )]
    MayVote(String),
    #[error(
        "some nodes are too old for 'skein join --no-voter': omit the flag, and use a token from 'skein token create --no-voter'"
    )]
    NoVoterUnsupported,
    #[error("a witness needs cluster version 8: upgrade the nodes that 'skein cluster status' lists")]
    WitnessUnsupported,
    #[error("a witness must vote: omit --no-voter, here and when you create the token")]
    WitnessWithoutVote,
    #[error(
        "an earlier join already registered this machine with another choice of --witness: run 'skein node rm {0}' and create a new token"
    )]
    OtherRole(String),
    #[error("invalid node name \"{0}\": use only lowercase letters, digits, '-' and '.'")]
    BadName(String),
    #[error(
        "the cluster is full: its pod range {range} has addresses for {nodes} node(s). Remove a node with 'skein node rm', or create a cluster with a larger --pod-cidr"
    )]
    Full { range: Ipv4Net, nodes: u32 },
    #[error("{0}")]
    Pki(#[from] pki::PkiError),
    #[error("{0}")]
    Write(#[from] TransactError),
    #[error("{0}")]
    Sign(#[from] SignError),
}

impl JoinError {
    /// Whether the join failed because the leader changed or there is none, so that a retry may succeed.
    pub fn is_leadership_error(&self) -> bool {
        matches!(self, JoinError::Write(error) if error.is_leadership_error())
    }
}

/// Creates and stores a join token.
pub async fn create_token(cluster: &Cluster, no_voter: bool) -> Result<Token, JoinError> {
    let mut bytes = [0u8; 16];
    clock::fill_random(&mut bytes);

    // A node that cannot confirm its state may still be able to write.
    let view = cluster.store.linearizable_view().await.unwrap_or_else(|| cluster.store.view());
    let token = Token { ca_hash: authority_hash(cluster, &view)?, secret: pki::hex(&bytes) };

    let record = TokenRecord {
        expires: clock::agreed().as_second() + timing::TOKEN_LIFETIME.as_secs() as i64,
        no_voter,
    };
    let key = format!("{JOIN_TOKEN_PREFIX}{}", token.secret_hash());
    let value = serde_json::to_vec(&record).unwrap_or_default();
    let plan = TransactionBuilder::new().put_with_ttl(&key, value, timing::TOKEN_LIFETIME);
    cluster.store.transact(plan.build(), None).await?;

    Ok(token)
}

/// The hash of the CA by which a joining node verifies any member.
pub(super) fn authority_hash(cluster: &Cluster, view: &View) -> Result<[u8; 32], pki::PkiError> {
    use sha2::Digest;

    let authority = pki::certificate_der(Trust::current(cluster, view).oldest_root())?;
    Ok(sha2::Sha256::digest(authority).into())
}

/// What a node is to the cluster. It is chosen when the node joins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Ordinary,
    NoVoter,
    Witness,
}

impl Role {
    /// What precedes the secret in a join request.
    pub fn prefix(self) -> &'static str {
        match self {
            Role::Ordinary => "",
            Role::NoVoter => NO_VOTER_PREFIX,
            Role::Witness => WITNESS_PREFIX,
        }
    }

    /// The role that a request asks for, and its bare secret.
    pub fn split(secret: &str) -> (Role, &str) {
        let strip = |role: Role| Some((role, secret.strip_prefix(role.prefix())?));
        strip(Role::NoVoter).or_else(|| strip(Role::Witness)).unwrap_or((Role::Ordinary, secret))
    }
}

/// Admits a node. Runs only on the leader.
pub async fn join(keyring: &KeyAccess, request: &JoinRequest) -> Result<JoinResponse, JoinError> {
    let cluster = &keyring.cluster;
    let (requested_role, secret) = Role::split(&request.secret);
    // Only the secret's hash is needed here.
    let token = Token { ca_hash: [0; 32], secret: secret.into() };
    let view = cluster.store.linearizable_view().await.ok_or(TransactError::NoLeader)?;
    let token_key = format!("{JOIN_TOKEN_PREFIX}{}", token.secret_hash());
    let record = token_record(&view, &token_key).ok_or(JoinError::Token)?;

    if api::names::problem(api::names::NameForm::Subdomain, &request.name).is_some() {
        return Err(JoinError::BadName(request.name.clone()));
    }

    // A restore keeps a node's labels, but not its member record. A repeated join finds them on the Node.
    let was_witness = NodeSettings::saved(&view, &request.name).is_some_and(|settings| settings.is_witness())
        || super::witness::is_marked(&view, &request.name);
    let role = match requested_role {
        Role::Witness if view.version() < control::features::WITNESSES => {
            return Err(JoinError::WitnessUnsupported);
        }
        Role::Witness if record.no_voter => return Err(JoinError::WitnessWithoutVote),
        Role::Ordinary if record.no_voter => Role::NoVoter,
        Role::Ordinary if view.version() >= control::features::WITNESSES && was_witness => Role::Witness,
        role => role,
    };

    let authority = signing::authority(keyring)?;
    let certificate = signing::sign_for_cluster(&authority, request, cluster)?;
    let hash = pki::key_hash(&pki::certificate_der(&certificate)?)?;
    let member = add_member(&cluster.store, cluster.network(), request, hash, (&token_key, role)).await?;
    if requested_role == Role::NoVoter && !member.no_voter {
        return Err(JoinError::MayVote(member.name));
    }
    if member.witness != (role == Role::Witness) {
        return Err(JoinError::OtherRole(member.name));
    }

    let view = cluster.store.view();
    let mut members = read_members(&view);
    if members.iter().all(|other| other.id != member.id) {
        members.push(member.clone());
    }

    tracing::info!(name = %member.name, address = %member.address, "a node joined");

    Ok(JoinResponse::Welcome {
        cluster: cluster.identity.cluster.clone(),
        epoch: cluster.identity.epoch,
        certificate,
        ca_certificate: Trust::current(cluster, &view).roots(),
        ca_key: None,
        member: serde_json::to_string(&member).unwrap_or_default(),
        members: serde_json::to_string(&members).unwrap_or_default(),
    })
}

/// A token's record, if the token is still valid. The store expires it, but restarts that timer with each new
/// leader. The expiry date comes from another node's clock, so it is only a backstop.
fn token_record(view: &View, key: &str) -> Option<TokenRecord> {
    let record: TokenRecord = store::get_json(view, key)?;
    (record.expires + TOKEN_CLOCK_SKEW_S >= clock::agreed().as_second()).then_some(record)
}

/// Writes the member's record, its block and its Node object in one transaction.
async fn add_member(
    store: &Store,
    network: &ClusterNetwork,
    request: &JoinRequest,
    hash: [u8; 32],
    (token, role): (&str, Role),
) -> Result<Member, JoinError> {
    let mut attempts = Attempts::default();
    while attempts.next().await.is_some() {
        let view = store.linearizable_view().await.ok_or(TransactError::NoLeader)?;
        let members = read_members(&view);

        if rotation::read(&view).is_some_and(|(current, _)| current.forbids_joins()) {
            return Err(JoinError::ReplacingKeys);
        }

        // A retry by the same node, after a lost response, returns the existing record.
        if let Some(existing) = members.iter().find(|member| member.key == pki::hex(&hash)) {
            let is_retry = existing.name == request.name && existing.address == request.address;
            return if is_retry {
                Ok(existing.clone())
            } else {
                Err(JoinError::KnownAs(existing.name.clone()))
            };
        }

        if members.iter().any(|member| member.name == request.name) {
            return Err(JoinError::Name(request.name.clone()));
        }
        if let Some(owner) = members.iter().find(|member| member.address == request.address) {
            return Err(JoinError::Address(request.address, owner.name.clone()));
        }

        let block = free_block(network, &members)?;
        let member = Member {
            name: request.name.clone(),
            id: roster::id_of_key(&hash),
            key: pki::hex(&hash),
            address: request.address,
            api_port: request.api_port,
            block,
            no_voter: role == Role::NoVoter,
            witness: role == Role::Witness,
            // Its agent publishes the key once it has the cluster state.
            seal_key: String::new(),
            versions: None,
        };

        // The token may have been revoked in the meantime, or the keys declared compromised.
        let token_revision = view.get(token.as_bytes()).ok_or(JoinError::Token)?.mod_revision();
        let mut transaction = join_transaction(&member, network, &view);
        let guards = TransactionBuilder::new()
            .expect_revision(token, token_revision.0)
            .expect_unchanged(ROTATION_KEY, view.get(ROTATION_KEY.as_bytes()));
        transaction.compares.extend(guards.build().compares);

        match store.transact(transaction, None).await {
            Ok(revision) => {
                let _ = store.view_at_least(revision).await;
                return Ok(member);
            }
            Err(TransactError::CompareFailed { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }

    Err(TransactError::NoLeader.into())
}

/// The lowest block number that no member has.
fn free_block(network: &ClusterNetwork, members: &[Member]) -> Result<u16, JoinError> {
    let used_blocks: BTreeSet<u16> = members.iter().map(|member| member.block).collect();
    let pod_network = network.default_network();
    let block_number = (0..=u16::MAX)
        .find(|block| !used_blocks.contains(block))
        .filter(|block| pod_network.block(*block).is_some());
    block_number.ok_or(JoinError::Full { range: pod_network.cidr, nodes: pod_network.node_capacity() })
}

/// A removal was rejected or failed.
#[derive(Debug, thiserror::Error)]
pub enum RemoveError {
    #[error("node \"{0}\" not found: list the nodes with 'skein node ls'")]
    Unknown(String),
    #[error(
        "node \"{0}\" is alive: stop its agent, run 'skein node reset' on it, and wait until it is no \
         longer shown as alive; or add --force, which leaves its pods running until it learns of its removal"
    )]
    Alive(String),
    #[error("node \"{0}\" is the only voter: join a third node before you remove it")]
    OnlyVoter(String),
    #[error("without \"{0}\", {1}. Bring a failed node back first")]
    Quorum(String, String),
    #[error("{0}")]
    Write(#[from] TransactError),
}

/// Removes a member from the list. Its key is rejected from then on, and the leader removes it from the voters.
pub async fn remove(cluster: &Cluster, name: &str, force: bool) -> Result<(), RemoveError> {
    let mut attempts = Attempts::default();
    while attempts.next().await.is_some() {
        let view = cluster.store.linearizable_view().await.ok_or(TransactError::NoLeader)?;
        let members = read_members(&view);
        let member = members.iter().find(|member| member.name == name);
        let member = member.ok_or_else(|| RemoveError::Unknown(name.into()))?;

        let unreachable = members.iter().filter(|other| is_unreachable(cluster, &view, other));
        let unreachable = Absence::Silent.of_all(unreachable.map(|other| other.name.clone()));
        let is_down = unreachable.contains_key(name);
        let quorum = Voters::new(&view, &super::voters::members(&view), unreachable).without(name, is_down);
        check_removable(name, is_down, &quorum, force)?;

        let voters = view.members().voters.as_slice();
        match cluster.store.transact(removal_transaction(&view, member, voters), None).await {
            Ok(revision) => {
                let _ = cluster.store.view_at_least(revision).await;
                tracing::info!(name, "removed from the cluster");
                return Ok(());
            }
            Err(TransactError::CompareFailed { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }

    Err(TransactError::NoLeader.into())
}

/// The transaction that removes a member. It fails if a voter was removed concurrently, because removals that
/// are safe one by one may be unsafe together. It also deletes all join tokens, which anyone with access to
/// that node may know.
fn removal_transaction(view: &View, member: &Member, voters: &[NodeId]) -> Transaction {
    let members = read_members(view);
    let guarded_members =
        members.iter().filter(|other| other.id == member.id || voters.contains(&other.node_id()));
    let plan = guarded_members.fold(TransactionBuilder::new(), |plan, other| {
        let key = roster::key(&other.name);
        let revision = view.get(key.as_bytes()).map_or(0, |entry| entry.mod_revision().0);
        plan.expect_revision(&key, revision)
    });

    let tokens = view
        .prefix(JOIN_TOKEN_PREFIX.as_bytes(), None)
        .filter_map(|entry| String::from_utf8(entry.key().to_vec()).ok());
    let keys = member_keys(&member.name, member.block)
        .into_iter()
        .chain([super::duplicate_members::key(&member.name), super::encryption::report_key(&member.name)])
        .chain(tokens);

    let plan = keys.fold(plan, |plan, key| plan.delete(&key));
    let plan = super::former_members::record(plan, view, &member.name);
    rotation::with_removal(plan, view, &member.name).build()
}

/// Whether the member is unreachable, or has never been reachable.
fn is_unreachable(cluster: &Cluster, view: &View, member: &Member) -> bool {
    // Duplicates are rejected permanently, so there is no point in waiting for either.
    let is_duplicate = view.get(crate::members::duplicate_members::key(&member.name).as_bytes()).is_some();
    let dead = is_duplicate || nodes_with_health(view, Health::is_down).contains(&member.name);
    member.node_id() != cluster.me() && (dead || cluster.suspects().contains(&member.node_id()))
}

/// The rules of [`remove`]: a live node is removed only by force, and no node is removed if that would lose the quorum.
fn check_removable(name: &str, is_down: bool, quorum: &QuorumCheck, force: bool) -> Result<(), RemoveError> {
    // First, because the advice for a live node is to reset it.
    match quorum.obstacle().filter(|obstacle| Operation::Removal.is_stopped_by(obstacle.kind)) {
        Some(obstacle) if obstacle.kind == ObstacleKind::OnlyVoter => {
            Err(RemoveError::OnlyVoter(name.into()))
        }
        Some(obstacle) => Err(RemoveError::Quorum(name.into(), obstacle.message)),
        None if !force && !is_down => Err(RemoveError::Alive(name.into())),
        None => Ok(()),
    }
}

/// Keys of a member's record, its block and its Node object.
pub fn member_keys(name: &str, block: u16) -> [String; 3] {
    [roster::key(name), format!("a/block/{block}"), keys::object(Node::KIND, "", name)]
}

/// The transaction that adds a member, including the first one. An existing Node object of that name in `view` is kept.
pub fn join_transaction(member: &Member, network: &ClusterNetwork, view: &View) -> Transaction {
    let [_, _, node_key] = member_keys(&member.name, member.block);
    let existing_node =
        view.get(node_key.as_bytes()).and_then(read_object).map(Object::without_resource_version);

    let create_node = || {
        let mut node = new_node(member, network);
        if let Some(settings) = NodeSettings::saved(view, &member.name) {
            settings.apply(&mut node);
        }

        // Older agents run only on amd64 and do not label their nodes.
        if view.version() < control::features::PLATFORMS {
            for label in ARCHITECTURE_LABELS.iter() {
                node.set_label(label, "amd64");
            }
        }

        node
    };

    let mut node = existing_node.unwrap_or_else(create_node);
    super::witness::mark(&mut node, member.witness);
    join_transaction_with_node(member, &node)
}

/// Like [`join_transaction`], with the given Node object.
pub fn join_transaction_with_node(member: &Member, node: &Object) -> Transaction {
    let [member_key, block_key, node_key] = member_keys(&member.name, member.block);
    TransactionBuilder::new()
        .expect_absent(&member_key)
        .expect_absent(&block_key)
        .put(&member_key, serde_json::to_vec(member).unwrap_or_default())
        .put(&block_key, &member.name)
        .put(&node_key, node.to_vec())
        .delete(&node_settings::key(&member.name))
        .build()
}

/// Set by each node's agent.
pub const ARCHITECTURE_LABELS: [&str; 2] = ["kubernetes.io/arch", "beta.kubernetes.io/arch"];

/// The Node object of a node that has not reported yet.
pub fn new_node(member: &Member, network: &ClusterNetwork) -> Object {
    let pod_cidr = member.pod_cidr(network);
    Object(json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {
            "name": member.name, "uid": clock::uuid(), "creationTimestamp": duration::rfc3339(clock::agreed()),
            "labels": {
                "kubernetes.io/hostname": member.name, "kubernetes.io/os": "linux", "beta.kubernetes.io/os": "linux",
            },
        },
        "spec": {"podCIDR": pod_cidr, "podCIDRs": [pod_cidr]},
        "status": {
            "addresses": [{"type": "InternalIP", "address": member.address.ip().to_string()}, {"type": "Hostname", "address": member.name}],
            "conditions": [{"type": "Ready", "status": "False", "reason": "Joining", "message": "the agent has not reported yet",
                "lastHeartbeatTime": duration::rfc3339(clock::agreed()), "lastTransitionTime": duration::rfc3339(clock::agreed())}],
        },
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(n: u8) -> Member {
        Member {
            name: format!("host{n}"),
            id: u64::from(n),
            key: String::new(),
            address: ([10, 0, 0, n], 7443).into(),
            api_port: 6443,
            block: u16::from(n) - 1,
            no_voter: false,
            witness: false,
            seal_key: String::new(),
            versions: None,
        }
    }

    const VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn remove_b(voters: &str, down: &str, force: bool) -> Result<(), RemoveError> {
        let names = |letters: &str| letters.chars().map(String::from).collect();
        let absences = Absence::Silent.of_all(down.chars().map(String::from));
        let quorum = QuorumCheck::without("b", &names(voters), &absences, &BTreeSet::new());

        check_removable("b", down.contains('b'), &quorum, force)
    }

    #[test]
    fn dead_and_never_seen_nodes_can_be_removed_and_live_ones_only_by_force() {
        assert!(remove_b("abc", "b", false).is_ok());
        assert!(remove_b("acd", "bd", false).is_ok());
        assert!(matches!(remove_b("abc", "", false), Err(RemoveError::Alive(_))));
        assert!(remove_b("abc", "", true).is_ok());
    }

    #[test]
    fn nodes_get_blocks_until_the_pod_range_is_full() {
        let network =
            ClusterNetwork { pod_cidr: "10.48.0.0/15".parse().unwrap(), ..ClusterNetwork::default() };
        let members: Vec<Member> = (0..512).map(|block| Member { block, ..member(1) }).collect();
        assert_eq!(free_block(&network, &members[..256]).unwrap(), 256);
        assert_eq!(members[256].pod_cidr(&network), "10.49.0.0/24");
        assert_eq!(free_block(&network, &members[1..]).unwrap(), 0);
        assert!(matches!(free_block(&network, &members), Err(JoinError::Full { nodes: 512, .. })));
    }

    #[test]
    fn a_removal_that_would_lose_the_quorum_is_rejected() {
        for force in [false, true] {
            assert!(matches!(remove_b("abc", "c", force), Err(RemoveError::Quorum(..))));
            assert!(matches!(remove_b("b", "", force), Err(RemoveError::OnlyVoter(_))));
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn two_voters_cannot_be_removed_based_on_the_same_view() {
        let alone = agent_cluster::store::testing::single_node_store("enrol-leaving").await;
        let store = &alone.store;

        for n in 1..=4 {
            store
                .transact(join_transaction(&member(n), &ClusterNetwork::default(), &store.view()), None)
                .await
                .unwrap();
        }

        let view = store.linearizable_view().await.unwrap();
        let leave = |n: u8| store.transact(removal_transaction(&view, &member(n), &VOTERS), None);
        leave(4).await.expect("it is not a voter");
        leave(3).await.unwrap();
        assert!(
            matches!(leave(2).await, Err(TransactError::CompareFailed { .. })),
            "the removal must be checked again"
        );

        let names: Vec<String> = read_members(&store.view()).into_iter().map(|member| member.name).collect();
        assert_eq!(names, ["host1", "host2"]);
    }
}
