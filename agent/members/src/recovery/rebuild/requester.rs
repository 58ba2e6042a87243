//! The node's side of a rejoin: asks all other nodes once a second, and decides the next step from their
//! responses.
//!
//! It authenticates with the old key first. If no node responds to that, it tries the new key, because the
//! leader may have made the change and the response been lost.

use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::identity::credential::Credential;
use agent_cluster::identity::roster::{Member, Roster, id_of_key};
use agent_cluster::identity::{Identity, pki};
use agent_cluster::mesh::wire::{JoinResponse, Request, Response};
use agent_cluster::mesh::{Mesh, MeshError};
use agent_cores::timing;
use tokio::sync::mpsc;
use tracing::debug;

use super::RebuildError;

/// One member's response.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Reply {
    /// It is unreachable, or does not know this key.
    Unreachable,
    /// It is not the leader.
    NotLeader,
    /// The leader is still checking whether another machine runs as this member.
    NotYet,
    Refused(String),
    Duplicate(String),
    Welcome(JoinResponse),
}

/// The next step.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Next {
    Retry,
    /// No member knows this key, so try the other one.
    SwitchKey,
    GiveUp,
    Refused(String),
    Duplicate(String),
    Welcome(JoinResponse),
}

/// Decides the next step. `waited_ms` is the time since the last response that indicated progress.
fn next_step(waited_ms: u64, replies: &[Reply]) -> Next {
    for reply in replies {
        match reply {
            Reply::Duplicate(locations) => return Next::Duplicate(locations.clone()),
            Reply::Refused(why) => return Next::Refused(why.clone()),
            Reply::Welcome(answer) => return Next::Welcome(answer.clone()),
            Reply::NotYet => return Next::Retry,
            Reply::Unreachable | Reply::NotLeader => {}
        }
    }

    if waited_ms >= timing::REJOIN_TIMEOUT.as_millis() as u64 {
        Next::GiveUp
    } else if replies.iter().all(|reply| *reply == Reply::Unreachable) {
        Next::SwitchKey
    } else {
        Next::Retry
    }
}

/// Repeats the request until it is decided, as long as the untrusted store is still in place.
pub(super) async fn request_rejoin(
    identity: &Identity,
    key: &str,
    peers: &[Member],
    why: &str,
    is_same_store: impl Fn() -> bool,
) -> Result<Identity, RebuildError> {
    let request = Request::Replace {
        signing_request: pki::signing_request(key)?,
        life: clock::random_u64(),
        place: crate::members::duplicate_members::location(peers),
        why: why.to_owned(),
    };

    // The first of these is the one to authenticate with.
    let mut identities = [identity.clone(), with_new_key(identity, key)?];
    let mut last_progress = clock::millis();
    loop {
        let mesh = start_mesh(&identities[0], peers).await?;
        loop {
            if !is_same_store() {
                mesh.shutdown().await;
                return Err(RebuildError::Mounted);
            }

            let replies = request_from_all(&mesh, peers, &request).await;
            if replies.contains(&Reply::NotYet) {
                last_progress = clock::millis();
            }

            match next_step(clock::millis().saturating_sub(last_progress), &replies) {
                Next::Retry => tokio::time::sleep(Duration::from_secs(1)).await,
                Next::SwitchKey => break,
                next => {
                    let answer = conclude(next, identity, key);
                    mesh.shutdown().await;
                    return answer;
                }
            }
        }

        mesh.shutdown().await;
        identities.swap(0, 1);
    }
}

fn conclude(next: Next, identity: &Identity, key: &str) -> Result<Identity, RebuildError> {
    let invalid = |error: serde_json::Error| RebuildError::InvalidResponse(error.to_string());
    match next {
        Next::Welcome(JoinResponse::Welcome {
            cluster,
            epoch,
            certificate,
            ca_certificate,
            member,
            members,
            ..
        }) if cluster == identity.cluster => Ok(Identity {
            cluster,
            epoch,
            member: serde_json::from_str(&member).map_err(invalid)?,
            local_address: identity.local_address,
            network: identity.network,
            key: key.to_owned(),
            certificate,
            ca_certificate,
            known: serde_json::from_str(&members).map_err(invalid)?,
        }),
        Next::Welcome(JoinResponse::Refused(why)) | Next::Refused(why) => Err(RebuildError::Refused(why)),
        Next::Duplicate(locations) => Err(RebuildError::Duplicate(locations)),
        Next::GiveUp => Err(RebuildError::NoLeader(timing::REJOIN_TIMEOUT.as_secs())),
        Next::Welcome(_) | Next::Retry | Next::SwitchKey => {
            Err(RebuildError::InvalidResponse("it belongs to another cluster".into()))
        }
    }
}

/// This node's future identity, for members that already list it. Members check only the key of a certificate.
fn with_new_key(identity: &Identity, key: &str) -> Result<Identity, RebuildError> {
    let certificate = pki::self_signed_certificate(key)?;
    let hash = pki::key_hash(&pki::certificate_der(&certificate)?)?;
    let member = Member { id: id_of_key(&hash), key: pki::hex(&hash), ..identity.member.clone() };
    Ok(Identity { member, key: key.to_owned(), certificate, ..identity.clone() })
}

/// Starts a temporary mesh for the request. The previous mesh may still be releasing the port.
async fn start_mesh(identity: &Identity, peers: &[Member]) -> Result<Mesh, RebuildError> {
    let credential = Credential::new(identity)?;
    let roster = Roster::default();
    roster.replace(peers.iter().chain([&identity.member]).cloned().collect());

    let max_retries = 100;
    for attempt in 0..=max_retries {
        // Incoming messages are dropped. The mesh answers pings itself.
        let (incoming, _) = mpsc::channel(1);
        match Mesh::start(identity, &credential, roster.clone(), incoming) {
            Err(MeshError::Listen { .. }) if attempt < max_retries => {
                tokio::time::sleep(timing::RETRY_PAUSE).await;
            }
            opened => return Ok(opened?),
        }
    }

    Err(RebuildError::NoPeers)
}

#[expect(clippy::disallowed_methods, reason = "driver: all tasks are awaited here")]
async fn request_from_all(mesh: &Mesh, peers: &[Member], request: &Request) -> Vec<Reply> {
    let mut tasks = tokio::task::JoinSet::new();
    for other in peers {
        let mesh = mesh.clone();
        let to = other.node_id();
        let request = request.clone();
        tasks.spawn(async move {
            (to, mesh.request_with_timeout(to, request, timing::LEADER_REQUEST_TIMEOUT).await)
        });
    }

    let mut replies = Vec::new();
    while let Some(answer) = tasks.join_next().await {
        replies.push(match answer {
            Ok((_, Ok(Response::Admitted(answer)))) => Reply::Welcome(answer),
            Ok((_, Ok(Response::DuplicateIdentity(locations)))) => Reply::Duplicate(locations),
            Ok((_, Ok(Response::Refused(why)))) => Reply::Refused(why),
            Ok((_, Ok(Response::NotYet))) => Reply::NotYet,
            Ok((_, Ok(_))) => Reply::NotLeader,
            Ok((to, Err(error))) => {
                debug!(%to, %error, "node is unreachable");
                Reply::Unreachable
            }
            Err(_) => Reply::Unreachable,
        });
    }

    replies
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOON: u64 = 1_000;
    const LATE: u64 = timing::REJOIN_TIMEOUT.as_millis() as u64;

    #[test]
    fn the_leaders_response_takes_precedence() {
        let refused = Reply::Refused("no".into());
        assert_eq!(next_step(SOON, &[Reply::NotLeader, refused.clone()]), Next::Refused("no".into()));
        assert_eq!(next_step(LATE, &[Reply::Unreachable, refused]), Next::Refused("no".into()));

        let welcome = JoinResponse::Refused("stands for any".into());
        let replies = [Reply::NotLeader, Reply::Welcome(welcome.clone())];
        assert_eq!(next_step(SOON, &replies), Next::Welcome(welcome));

        let duplicate = [Reply::NotYet, Reply::Duplicate("a and b".into())];
        assert_ne!(next_step(SOON, &duplicate), Next::GiveUp);
    }

    #[test]
    fn the_node_waits_when_asked_to_and_gives_up_without_a_leader() {
        assert_eq!(next_step(SOON, &[Reply::NotLeader, Reply::NotYet]), Next::Retry);
        assert_eq!(next_step(SOON, &[Reply::NotLeader, Reply::Unreachable]), Next::Retry);
        assert_eq!(next_step(LATE, &[Reply::NotLeader, Reply::Unreachable]), Next::GiveUp);
    }

    #[test]
    fn the_other_key_is_tried_if_no_member_knows_this_one() {
        assert_eq!(next_step(SOON, &[Reply::Unreachable, Reply::Unreachable]), Next::SwitchKey);
        assert_eq!(next_step(LATE, &[Reply::Unreachable, Reply::Unreachable]), Next::GiveUp);
    }
}
